//! An NBD server: a file of the cluster, or each regular file of a directory, is a block device (`docs/use/NBD.md`).
//!
//! | module | job |
//! |---|---|
//! | [`wire`] | the protocol as a pure state machine |
//! | `exports`, `image` | the files that are served, and the open images that connections share |
//! | `tenure` | the lock and the claim that make this server an image's only writer |
//! | `disk` | what each command does to a file |
//! | `negotiation`, `transmission` | the two phases of a connection |

mod disk;
mod exports;
mod image;
mod negotiation;
mod stats;
mod tenure;
mod transmission;
#[doc(hidden)]
pub mod wire;

use exports::Exports;
use fs_client::client::{Client, Error, OpenOptions};
use futures_util::future::BoxFuture;
use protocol::claim::Step;
use stats::Stats;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

/// Further connections are closed at once.
const CONNECTIONS_MAX: usize = 256;
/// Bytes of the requests in progress on all connections. Further requests wait in their sockets.
const BYTES_MAX: usize = 512 << 20;
/// A peer that has vanished is disconnected after about this long, which frees its image's lock.
const PEER_TIMEOUT: Duration = Duration::from_secs(120);
/// How long requests in progress may take after a stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Between two attempts to record claims and fences.
const RECORD_INTERVAL: Duration = Duration::from_secs(1);
/// After a failed accept, such as for lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The settings of a server.
#[derive(Clone, Default)]
pub struct Options {
    /// With it, clients must begin with STARTTLS.
    pub tls: Option<TlsAcceptor>,
    /// No export can be written, and no lock is taken.
    pub read_only: bool,
    /// A name of at most 128 bytes that no other server has. With it, a server that starts again is still fenced.
    pub name: Option<String>,
    /// Only DISC says that a client has left. Otherwise closing a connection without a change in progress does too.
    pub requires_disconnect: bool,
}

/// Where clients connect.
#[derive(Debug)]
pub enum Listener {
    /// A TCP port.
    Tcp(TcpListener),
    /// A Unix socket.
    Unix(UnixListener),
}

trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Socket for T {}

impl Listener {
    /// `runtime` watches the socket.
    async fn accept(&self, runtime: &Handle) -> io::Result<Box<dyn Socket>> {
        use rustix::net::sockopt;
        match self {
            Self::Unix(listener) => {
                let stream = listener.accept().await?.0.into_std()?;
                let _within = runtime.enter();
                Ok(Box::new(UnixStream::from_std(stream)?))
            }
            Self::Tcp(listener) => {
                let stream = listener.accept().await?.0.into_std()?;
                stream.set_nodelay(true)?;
                sockopt::set_socket_keepalive(&stream, true)?;
                sockopt::set_tcp_keepidle(&stream, PEER_TIMEOUT / 2)?;
                sockopt::set_tcp_keepintvl(&stream, PEER_TIMEOUT / 12)?;
                sockopt::set_tcp_keepcnt(&stream, 6)?;
                let _within = runtime.enter();
                Ok(Box::new(TcpStream::from_std(stream)?))
            }
        }
    }
}

/// What all connections share.
struct Shared {
    exports: Exports,
    /// Where connections run. On the engine's thread, requests that arrive together leave for a data server in one packet. TLS
    /// would take too much of that thread.
    runtime: Handle,
    tls: Option<TlsAcceptor>,
    requires_disconnect: bool,
    bytes: Arc<Semaphore>,
    stats: Stats,
    is_stopping: watch::Sender<bool>,
}

/// A server for one file or directory.
pub struct Server(Arc<Shared>);

impl Server {
    /// `path` is a regular file or a directory of `client`, whose cache mode should be strict.
    ///
    /// # Errors
    /// It is neither, or the client's user may not read it.
    pub async fn new(client: &Client, path: impl Into<PathBuf>, options: Options) -> Result<Self, Error> {
        let lasting = options.name.map(|name| format!("{name}{}", protocol::claim::PROCESS_SEPARATOR));
        let name = format!("{}{:016x}", lasting.unwrap_or_default(), RandomState::new().hash_one(()));
        Ok(Self(Arc::new(Shared {
            exports: Exports::new(client, path.into(), options.read_only, name).await?,
            runtime: if options.tls.is_some() { Handle::current() } else { client.runtime().await? },
            tls: options.tls,
            requires_disconnect: options.requires_disconnect,
            bytes: Arc::new(Semaphore::new(BYTES_MAX)),
            stats: Stats::default(),
            is_stopping: watch::Sender::new(false),
        })))
    }

    /// Serves until `stop`. Then it answers the requests in progress, and closes the connections.
    pub async fn serve(self, listener: Listener, stop: impl Future<Output = ()>) {
        // `stop` stays outside the box, as it need not be `Send`.
        let (stopping, stopped) = oneshot::channel();
        let mut serving = self.serve_boxed(listener, stopped);
        tokio::select! {
            () = stop => drop(stopping),
            () = &mut serving => return,
        }
        serving.await;
    }

    /// Neither generic nor `async`, so that this crate compiles the future, and its callers do not.
    fn serve_boxed(self, listener: Listener, stopped: oneshot::Receiver<()>) -> BoxFuture<'static, ()> {
        Box::pin(self.serve_until(listener, async { drop(stopped.await) }))
    }

    async fn serve_until(self, listener: Listener, stop: impl Future<Output = ()>) {
        let mut connections = JoinSet::new();
        let recording = async {
            loop {
                tokio::time::sleep(RECORD_INTERVAL).await;
                self.0.exports.record().await;
            }
        };
        tokio::select! {
            () = recording => {}
            () = stop => {}
            () = self.accept(listener, &mut connections) => {}
            () = protocol::metrics::offer(|| self.0.stats.metrics()) => {}
        }
        self.0.is_stopping.send_replace(true);
        let ended = async {
            while connections.join_next().await.is_some() {}
            self.0.exports.record().await;
        };
        let _ = tokio::time::timeout(STOP_TIMEOUT, ended).await;
    }

    async fn accept(&self, listener: Listener, connections: &mut JoinSet<()>) {
        loop {
            let Ok(socket) = listener.accept(&self.0.runtime).await else {
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            while connections.try_join_next().is_some() {}
            if connections.len() >= CONNECTIONS_MAX {
                self.0.stats.counts().refused_connections += 1;
                continue;
            }
            let shared = self.0.clone();
            let serving = async move {
                shared.stats.counts().connections += 1;
                if let Err(error) = converse(&shared, socket).await {
                    tracing::debug!("a connection has ended: {error}");
                }
                shared.stats.counts().connections -= 1;
            };
            connections.spawn_on(serving, &self.0.runtime);
        }
    }
}

/// Lets the servers that are fenced from an image take new writers. Their old guests must have ended.
///
/// # Errors
/// It is no regular file that the client's user may write, or the cluster's upgrade is not finished.
pub async fn unfence(client: &Client, image: &Path) -> Result<(), Error> {
    let file = client.open(image, OpenOptions::new().write(true)).await?;
    file.claim(Step::Vacate(image.as_os_str().as_encoded_bytes().to_vec())).await?;
    file.claim(Step::Unfence).await
}

async fn converse(shared: &Arc<Shared>, socket: Box<dyn Socket>) -> io::Result<()> {
    let (mut stopping, mut attached) = (shared.is_stopping.subscribe(), None);
    let agreed = tokio::select! {
        agreed = negotiation::negotiate(shared, socket, &mut attached) => agreed,
        _ = stopping.wait_for(|is_stopping| *is_stopping) => Ok(None),
    };
    match (agreed, attached) {
        (Ok(Some(agreed)), _) => transmission::transmit(shared, agreed).await,
        (ended, Some(image)) => {
            shared.exports.detach(&image, true).await;
            ended.map(drop)
        }
        (ended, None) => ended.map(drop),
    }
}
