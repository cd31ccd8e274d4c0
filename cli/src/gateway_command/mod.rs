//! `zabfs s3` and `zabfs nbd`: what both gateways share.

mod key;
mod key_import;
mod nbd;
mod renewal;
mod s3;

pub(crate) use nbd::NbdCommand;
pub(crate) use s3::{DevGateway, S3Command};

use crate::client_arguments::ClientArguments;
use crate::metrics_flags::MetricsFlags;
use crate::serve::background;
use crate::tree_command::path;
use crate::znode_session::with_session;
use anyhow::{Context as _, anyhow};
use clap::Args;
use fs_client::client::{Builder, Client};
use metadata_server::server::ZooKeeperTlsOptions;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::ffi::OsString;
use std::net::SocketAddr;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use tokio_rustls::TlsAcceptor;

/// Threads for connections, hashing and TLS. The client's engine has its own.
const WORKERS_MAX: usize = 8;

#[derive(Debug, Args)]
struct GatewayFlags {
    /// Serve with TLS: the certificate chain (PEM)
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// Its private key (PEM, unencrypted)
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Serve another address than loopback without the protection of TLS
    #[arg(long)]
    insecure: bool,
    /// Run as a systemd service from now on, and return; NAME tells several apart
    #[arg(long, value_name = "NAME", num_args = 0..=1, require_equals = true, default_missing_value = "")]
    service: Option<String>,
    #[command(flatten)]
    metrics: MetricsFlags,
    #[command(flatten)]
    client: ClientArguments,
}

/// The arguments of a service's command.
#[derive(Default)]
struct CommandLine(Vec<OsString>);

impl CommandLine {
    fn flag(&mut self, name: &str, is_set: bool) {
        self.0.extend(is_set.then(|| name.into()));
    }

    fn value(&mut self, name: &str, value: Option<impl Into<OsString>>) {
        self.0.extend(value.into_iter().flat_map(|value| [name.into(), value.into()]));
    }

    /// A path of this machine.
    fn local(&mut self, name: &str, path: Option<impl AsRef<Path>>) -> anyhow::Result<()> {
        self.value(name, path.map(std::path::absolute).transpose()?);
        Ok(())
    }
}

impl GatewayFlags {
    fn tls(
        &self,
        listen: SocketAddr,
        client_authorities: Option<PathBuf>,
    ) -> anyhow::Result<Option<TlsAcceptor>> {
        let (Some(certificate), Some(key)) = (&self.tls_cert, &self.tls_key) else { return Ok(None) };
        let mut options = ZooKeeperTlsOptions::new(listen, certificate.clone(), key.clone());
        options.client_authorities = client_authorities;
        renewal::acceptor(options).map(Some).map_err(|why| anyhow!(why))
    }

    /// A path of the cluster, for one that may be on a mount of this machine.
    fn in_cluster(&self, given: &Path) -> anyhow::Result<PathBuf> {
        if !path::is_on_mount(given) {
            return Ok(Path::new("/").join(given));
        }
        let client = self.client.resolve(&["client", "admin"])?;
        let found = with_session(client, async |znodes, _| path::in_tree(znodes.session(), given).await)?;
        Ok(OsString::from_vec(found).into())
    }

    /// Installs the unit `zabfs-KIND[-NAME].service`, which runs `zabfs KIND` with the arguments `own` and these flags.
    fn install(&self, kind: &str, name: &str, mut own: CommandLine) -> anyhow::Result<ExitCode> {
        own.local("--tls-cert", self.tls_cert.as_ref())?;
        own.local("--tls-key", self.tls_key.as_ref())?;
        own.flag("--insecure", self.insecure);
        own.value("--metrics-listen", self.metrics.address().map(|address| address.to_string()));
        own.local("--dir", self.client.directory())?;
        own.local("--identity", self.client.identity.as_ref())?;
        self.client.metadata.iter().for_each(|server| own.value("--metadata", Some(server)));
        let unit = admin::install_gateway(kind, name, &own.0)?;
        println!("{unit} runs, and starts at boot. 'systemctl disable --now {unit}' ends it.");
        Ok(ExitCode::SUCCESS)
    }

    /// Prepares the process for serving.
    fn start(&self) -> anyhow::Result<()> {
        let limit = getrlimit(Resource::Nofile);
        // The usual 1,024 descriptors are fewer than the connections that are allowed.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
        self.client.directory().inspect(|dir| background::start_for_client(dir));
        self.metrics.serve()
    }
}

fn client_builder(arguments: &ClientArguments) -> anyhow::Result<Builder> {
    let identity = arguments.resolve(&["client", "admin"])?.identity;
    Ok(Client::builder(arguments.directory().unwrap_or_default())
        .servers(&arguments.metadata)
        .identity(identity))
}

/// Runs `body` with a client, and closes that whatever the result.
fn with_client(
    builder: Builder,
    body: impl AsyncFnOnce(&Client) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    // One processor is left for the engine.
    let workers =
        std::thread::available_parallelism().map_or(1, |count| (count.get() - 1).clamp(1, WORKERS_MAX));
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(workers).enable_all().build();
    runtime.context("cannot start the gateway's threads")?.block_on(async {
        let client = builder.connect().await?;
        let result = body(&client).await;
        result.and(client.close().await.map_err(Into::into))
    })
}
