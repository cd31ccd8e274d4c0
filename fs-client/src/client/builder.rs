//! Finding a cluster, and starting the engine's thread.

use super::thread::{Link, Queue};
use super::vfs::{Settings, Vfs};
use super::{CacheMode, Client, Credentials, Dir, Error, Result};
use crate::connection::{self, Connection};
use crate::engine::permissions::Policy;
use crate::meta::MetaConfig;
use crate::mount::RunError;
use crate::mount_options::SESSION_TIMEOUT_DEFAULT;
use protocol::text::{self, escape, escape_path};
use protocol::transport::{HostPort, Resolver};
use protocol::{Errno, InodeId};
use serde::Deserialize;
use std::path::PathBuf;
use std::time::Duration;
use tokio::runtime::LocalOptions;
use tokio::sync::oneshot;

/// Longest name of a client.
const NAME_BYTES_MAX: usize = 128;

/// The part of `cluster.json` that a client needs.
#[derive(Deserialize)]
struct ClusterFile {
    metadata: Vec<Server>,
}

#[derive(Deserialize)]
struct Server {
    address: HostPort,
}

/// The settings of a [`Client`].
#[derive(Clone, Debug)]
#[must_use]
pub struct Builder {
    directory: PathBuf,
    servers: Vec<String>,
    identity: Option<PathBuf>,
    root: String,
    credentials: Option<Credentials>,
    cache: CacheMode,
    session_timeout: Duration,
    outlasts_silence: bool,
    name: String,
}

impl Builder {
    pub(super) fn new(directory: PathBuf) -> Self {
        Self {
            directory,
            servers: Vec::new(),
            identity: None,
            root: "/".to_owned(),
            credentials: None,
            cache: CacheMode::Strict,
            session_timeout: SESSION_TIMEOUT_DEFAULT,
            outlasts_silence: true,
            name: "library".to_owned(),
        }
    }

    /// Metadata servers as `HOST:PORT`, in place of those in the directory's `cluster.json`.
    pub fn servers(self, servers: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { servers: servers.into_iter().map(Into::into).collect(), ..self }
    }

    /// A directory with `ca.pem`, `cert.pem` and `key.pem`, in place of the cluster directory's `client/tls` or `admin/tls`.
    pub fn identity(self, directory: impl Into<PathBuf>) -> Self {
        Self { identity: Some(directory.into()), ..self }
    }

    /// The cluster's directory that is the client's `/`. Neither `..` nor a symbolic link leaves it.
    pub fn root(self, path: impl Into<String>) -> Self {
        Self { root: path.into(), ..self }
    }

    /// The user that calls are made as. The default is [this process's](Credentials::of_process).
    pub fn credentials(self, credentials: Credentials) -> Self {
        Self { credentials: Some(credentials), ..self }
    }

    /// When a change returns. The default is [`CacheMode::Strict`], whatever the cluster's setting for mounts: with
    /// [`CacheMode::Full`], a process that ends without [`Client::close`] loses its last second of work.
    pub fn cache(self, cache: CacheMode) -> Self {
        Self { cache, ..self }
    }

    /// How long the client may be silent before others can take its locks and leases. The default is 10 s.
    pub fn session_timeout(self, session_timeout: Duration) -> Self {
        Self { session_timeout, ..self }
    }

    /// With `false`, the session ends when its timeout has passed, and frees its files without names. By default it stays
    /// until it is in another client's way, for a day at most.
    pub fn outlast_silence(self, outlasts_silence: bool) -> Self {
        Self { outlasts_silence, ..self }
    }

    /// The name under which `zabfs status` lists the session, in parentheses. It has at most 128 bytes.
    pub fn name(self, name: impl Into<String>) -> Self {
        Self { name: name.into(), ..self }
    }

    /// Starts a thread for the client, and opens its session.
    ///
    /// # Errors
    /// The cluster's files are not usable, no server accepts the client within 30 s, or the root is no directory.
    pub async fn connect(mut self) -> Result<Client> {
        if self.name.len() > NAME_BYTES_MAX {
            return Err(Error::new(
                Errno::EINVAL,
                format!("a client's name has at most {NAME_BYTES_MAX} bytes"),
            ));
        }
        let credentials = self.credentials.take().unwrap_or_else(Credentials::of_process);
        let ((link, queue), (ready, connected)) = (Link::new(), oneshot::channel());
        self.spawn(queue, ready)?;
        let root = connected.await.map_err(thread_error)??;
        Ok(Client { root: Dir::new(link, root, credentials) })
    }

    /// Starts the engine's thread.
    fn spawn(self, queue: Queue, ready: oneshot::Sender<Result<InodeId>>) -> Result<()> {
        let run = move || match tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build_local(LocalOptions::default())
        {
            Ok(runtime) => {
                runtime.block_on(self.run(queue, ready));
                runtime.shutdown_background();
            }
            Err(error) => drop(ready.send(Err(thread_error(error)))),
        };
        std::thread::Builder::new().name("zabfs-client".to_owned()).spawn(run).map(drop).map_err(thread_error)
    }

    async fn run(self, queue: Queue, ready: oneshot::Sender<Result<InodeId>>) {
        let name = format!("({})", self.name);
        let connection = match self.open(&name).await {
            Ok(connection) => connection,
            Err(error) => return drop(ready.send(Err(error))),
        };
        let Connection { root, read_only, .. } = connection;
        let vfs = Vfs::new(
            connection.data.clone(),
            Settings { root, read_only, name, cache: self.cache, outlasts_silence: self.outlasts_silence },
            Policy::of_machine(),
        );
        vfs.enable_rescues(connection.cluster());
        // If the caller is gone, so is the last handle, which ends the queue.
        let _ = ready.send(Ok(root));
        let closed = queue.serve(vfs).await;
        connection.close("the client ends").await;
        closed.report();
    }

    async fn open(&self, name: &str) -> Result<Connection> {
        let servers = self.find_servers()?;
        let resolver = Resolver::new(servers.iter().cloned());
        resolver.resolve_blocking();
        let addresses: Vec<_> =
            servers.iter().filter_map(HostPort::literal).chain(resolver.addresses()).collect();
        if addresses.is_empty() {
            let causes: String = resolver.errors().iter().map(|error| format!("; {error}")).collect();
            return Err(Error::new(
                Errno(libc::EHOSTUNREACH),
                format!("no metadata server has an address{causes}"),
            ));
        }
        let tls = |role: &str| self.directory.join(role).join("tls");
        let found = || ["client", "admin"].map(tls).into_iter().find(|path| path.join("cert.pem").exists());
        let identity = self.identity.clone().or_else(found).unwrap_or_else(|| tls("client"));
        let config =
            MetaConfig { session_timeout: self.session_timeout, ..connection::config(addresses, name) };
        Connection::open(&identity, resolver, config, &self.root).await.map_err(|error| match error {
            RunError::Identity { .. } => Error::new(Errno::EACCES, error.to_string()),
            RunError::Subtree { path, why } => Error::new(
                Errno::ENOENT,
                format!("cannot use '{}' of the cluster as the root: {why}", escape(&path)),
            ),
            error => Error::new(Errno(libc::EHOSTUNREACH), error.to_string()),
        })
    }

    fn find_servers(&self) -> Result<Vec<HostPort>> {
        if !self.servers.is_empty() {
            let parsed =
                self.servers.iter().map(|server| server.parse::<HostPort>()).collect::<Result<_, _>>();
            return parsed.map_err(|error| Error::new(Errno::EINVAL, error.to_string()));
        }
        let path = self.directory.join("cluster.json");
        let text = text::read(&path).map_err(|error| {
            let errno = error.raw_os_error().map_or(Errno::EINVAL, Errno);
            Error::new(errno, format!("cannot read the cluster file {}: {error}", escape_path(&path)))
        })?;
        let file: ClusterFile = serde_json::from_str(&text).map_err(|error| {
            Error::new(
                Errno::EINVAL,
                format!("the cluster file {} does not parse: {error}", escape_path(&path)),
            )
        })?;
        Ok(file.metadata.into_iter().map(|server| server.address).collect())
    }
}

fn thread_error(error: impl std::fmt::Display) -> Error {
    Error::new(Errno::EIO, format!("cannot start the client's thread: {error}"))
}
