//! `zabfs nbd`.

use super::{CommandLine, GatewayFlags, client_builder, with_client};
use crate::http;
use crate::runtime::Termination;
use crate::systemd;
use anyhow::{Context as _, anyhow, ensure};
use clap::Args;
use nbd_gateway::{Listener, Options, Server};
use protocol::claim::SERVER_BYTES_MAX;
use protocol::crc32c::crc32c;
use protocol::text::escape_path;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use tokio::net::{TcpListener, UnixListener};

#[derive(Debug, Args)]
pub(crate) struct NbdCommand {
    /// A raw image, or a directory of them: on a mount of this machine, or from the root of the file system
    path: PathBuf,
    /// PORT (on 127.0.0.1), :PORT (on all addresses) or HOST:PORT
    #[arg(long, value_name = "ADDRESS", default_value = "10809", value_parser = http::listen_address)]
    listen: SocketAddr,
    /// Listen on this Unix socket instead
    #[arg(long, value_name = "FILE", conflicts_with = "listen")]
    socket: Option<PathBuf>,
    /// Allow no writes, and take no lock
    #[arg(long)]
    read_only: bool,
    /// Require client certificates from these authorities (PEM)
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_ca: Option<PathBuf>,
    /// A name that no other server has, by which it is fenced; with it, only a proper disconnect ends a guest [default: from the host and address]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Let the servers that are fenced from the image PATH take writers again, and return; end their old guests first
    #[arg(long, conflicts_with_all = ["listen", "socket", "read_only", "service", "name"])]
    unfence: bool,
    #[command(flatten)]
    flags: GatewayFlags,
}

impl NbdCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        if self.unfence {
            return self.lift_fences();
        }
        ensure!(
            self.name.as_ref().is_none_or(|name| (1..=SERVER_BYTES_MAX).contains(&name.len())),
            "--name has 1 to {SERVER_BYTES_MAX} bytes"
        );
        let options = Options {
            name: self.name.clone().or_else(|| self.default_name()),
            requires_disconnect: self.name.is_some(),
            tls: self.flags.tls(self.listen, self.tls_ca.clone())?,
            read_only: self.read_only,
        };
        ensure!(
            self.listen.ip().to_canonical().is_loopback() || self.tls_ca.is_some() || self.flags.insecure,
            "NBD has no passwords, so on {} anyone could use the image; give --tls-cert, --tls-key and --tls-ca, or --insecure",
            self.listen
        );
        let path = self.flags.in_cluster(&self.path)?;
        if let Some(name) = &self.flags.service {
            let mut line = CommandLine(vec![path.into()]);
            line.value("--listen", self.socket.is_none().then(|| self.listen.to_string()));
            line.local("--socket", self.socket.as_ref())?;
            line.local("--tls-ca", self.tls_ca.as_ref())?;
            let host = crate::machine::host_name();
            line.value("--name", Some(self.name.clone().unwrap_or_else(|| format!("{host}/{name}"))));
            line.flag("--read-only", self.read_only);
            return self.flags.install("nbd", name, line);
        }
        self.flags.start()?;
        with_client(client_builder(&self.flags.client)?.name("zabfs-nbd"), async |client| {
            let (server, mut termination) =
                (Server::new(client, &path, options).await?, Termination::catch());
            let (listener, place) = self.bind()?;
            tracing::info!("{} is served on {place}", escape_path(&path));
            systemd::notify_ready();
            server.serve(listener, termination.received()).await;
            self.socket.as_deref().inspect(|socket| remove_if_stale(socket));
            Ok(())
        })?;
        Ok(ExitCode::SUCCESS)
    }

    /// An old guest reconnects to the same address. It cannot find a port that the kernel picks anew.
    fn default_name(&self) -> Option<String> {
        let address = match &self.socket {
            Some(socket) => std::path::absolute(socket).ok()?.into_os_string(),
            None if self.listen.port() == 0 => return None,
            None => self.listen.to_string().into(),
        };
        Some(format!("{}@{:08x}", crate::machine::host_name(), crc32c(address.as_encoded_bytes())))
    }

    fn lift_fences(&self) -> anyhow::Result<ExitCode> {
        let path = self.flags.in_cluster(&self.path)?;
        with_client(client_builder(&self.flags.client)?, async |client| {
            nbd_gateway::unfence(client, &path).await.map_err(|error| match error.errno() {
                libc::EOPNOTSUPP => {
                    anyhow!("until 'zabfs upgrade finish', restart the fenced server instead")
                }
                _ => error.into(),
            })
        })?;
        println!("every server takes writers of {} again", escape_path(&path));
        Ok(ExitCode::SUCCESS)
    }

    fn bind(&self) -> anyhow::Result<(Listener, String)> {
        let Some(socket) = &self.socket else {
            let listener = TcpListener::from_std(http::bind(self.listen, "NBD clients")?)?;
            let place = listener.local_addr()?.to_string();
            return Ok((Listener::Tcp(listener), place));
        };
        remove_if_stale(socket);
        let place = escape_path(socket).to_string();
        Ok((
            Listener::Unix(UnixListener::bind(socket).with_context(|| format!("cannot listen on {place}"))?),
            place,
        ))
    }
}

/// Removes a socket on which no server listens.
fn remove_if_stale(socket: &Path) {
    let is_socket = socket.symlink_metadata().is_ok_and(|found| found.file_type().is_socket());
    if is_socket
        && UnixStream::connect(socket).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    {
        // If it stays, the next bind says so.
        let _ = std::fs::remove_file(socket);
    }
}
