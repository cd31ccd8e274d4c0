//! `zabfs s3`, and the gateway of `zabfs dev`.

use super::key::{self, KeyCommand};
use super::{CommandLine, GatewayFlags, client_builder, with_client};
use crate::client_arguments::ClientArguments;
use crate::runtime::Termination;
use crate::systemd;
use crate::{flag_values, http};
use anyhow::{Context as _, anyhow, ensure};
use clap::{Args, Subcommand};
use fs_client::client::{Builder, Client, Credentials};
use protocol::object::lifecycle::DAY_SECONDS;
use protocol::text::escape_path;
use s3_gateway::{Gateway, Options};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::oneshot;

const DEFAULT_ROOT: &str = "/buckets";
const PURPOSE: &str = "S3 clients";

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct S3Command {
    #[command(subcommand)]
    command: Option<Subcommands>,
    /// The directory of the cluster whose subdirectories are the buckets; it is created if it is missing
    #[arg(long, value_name = "PATH", default_value = DEFAULT_ROOT)]
    root: PathBuf,
    /// PORT (on 127.0.0.1), :PORT (on all addresses) or HOST:PORT
    #[arg(long, value_name = "ADDRESS", default_value = "9000", value_parser = http::listen_address)]
    listen: SocketAddr,
    /// Abort multipart uploads that began so long ago
    #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = flag_values::seconds(1..=u32::MAX))]
    upload_expiry: u32,
    /// BUCKET.NAME addresses a bucket, and other host names with dots are refused; may be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = parse_domain)]
    domain: Vec<String>,
    /// Pages of this origin, such as https://app.example.org or *, may use buckets without CORS rules; may be repeated
    #[arg(long, value_name = "ORIGIN", value_delimiter = ',', value_parser = parse_origin)]
    cors_origin: Vec<String>,
    /// Write one line of JSON for each request to standard output
    #[arg(long)]
    access_log: bool,
    /// The length of a day in lifecycle rules, for tests
    #[arg(long, hide = true, conflicts_with = "service", value_parser = flag_values::seconds(1..=DAY_SECONDS))]
    lifecycle_day: Option<u32>,
    #[command(flatten)]
    flags: GatewayFlags,
}

#[derive(Debug, Subcommand)]
enum Subcommands {
    /// Access keys of S3 clients: create, list, delete
    #[command(subcommand)]
    Key(KeyCommand),
}

/// Also takes the name as it is in an endpoint or a wildcard certificate.
fn parse_domain(text: &str) -> Result<String, &'static str> {
    let text = text.trim().to_ascii_lowercase();
    let host = text.split_once("://").map_or(&*text, |(_, host)| host).trim_end_matches('/');
    let name =
        host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(host, |(name, _)| name);
    let name = name.trim_start_matches("*.").trim_matches('.');
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    let is_name = name.split('.').all(is_label) && name.parse::<Ipv4Addr>().is_err();
    is_name.then(|| name.to_owned()).ok_or("give a host name, such as s3.example.org")
}

/// As browsers send it.
fn parse_origin(text: &str) -> Result<String, &'static str> {
    let origin = text.trim().trim_end_matches('/').to_ascii_lowercase();
    let is_plain = origin.bytes().all(|byte| byte.is_ascii_graphic()) && origin.matches('*').count() <= 1;
    match origin.split_once("://").filter(|(_, host)| is_plain && !host.contains('/')) {
        Some(("http", _)) => Ok(origin.trim_end_matches(":80").to_owned()),
        Some(("https", _)) => Ok(origin.trim_end_matches(":443").to_owned()),
        None if origin != "*" => {
            Err("give a scheme and a host with at most one *, such as https://app.example.org, or only *")
        }
        _ => Ok(origin),
    }
}

impl S3Command {
    pub(crate) fn serves(&self) -> bool {
        self.command.is_none()
    }

    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        if let Some(Subcommands::Key(command)) = self.command {
            return command.run();
        }
        let options = Options {
            tls: self.flags.tls(self.listen, None)?,
            upload_expiry: Duration::from_secs(self.upload_expiry.into()),
            domains: self.domain.clone(),
            cors_origins: self.cors_origin.clone(),
            access_log: self.access_log,
            day_seconds: self.lifecycle_day.unwrap_or(DAY_SECONDS),
            ..Options::default()
        };
        ensure!(
            self.listen.ip().to_canonical().is_loopback() || options.tls.is_some() || self.flags.insecure,
            "on {} others could read objects and repeat requests; give --tls-cert and --tls-key, or --insecure",
            self.listen
        );
        let root = self.flags.in_cluster(&self.root)?;
        if let Some(name) = &self.flags.service {
            let mut line = CommandLine::default();
            line.value("--root", Some(root));
            line.value("--listen", Some(self.listen.to_string()));
            line.value("--upload-expiry", Some(self.upload_expiry.to_string()));
            self.domain.iter().for_each(|domain| line.value("--domain", Some(domain)));
            self.cors_origin.iter().for_each(|origin| line.value("--cors-origin", Some(origin)));
            line.flag("--access-log", self.access_log);
            return self.flags.install("s3", name, line);
        }
        let (listener, scheme) =
            (http::bind(self.listen, PURPOSE)?, if options.tls.is_some() { "https" } else { "http" });
        self.flags.start()?;
        with_client(builder(&self.flags.client)?, async |client| {
            let (gateway, mut termination) = (open(client, &root, options).await?, Termination::catch());
            tracing::info!(
                "the buckets in {} are at {scheme}://{}",
                escape_path(&root),
                listener.local_addr()?
            );
            systemd::notify_ready();
            gateway.serve(TcpListener::from_std(listener)?, termination.received()).await;
            Ok(())
        })?;
        Ok(ExitCode::SUCCESS)
    }
}

fn builder(arguments: &ClientArguments) -> anyhow::Result<Builder> {
    Ok(client_builder(arguments)?.name("zabfs-s3").outlast_silence(false))
}

async fn open(client: &Client, root: &Path, mut options: Options) -> anyhow::Result<Gateway> {
    options.root_path = Some(root.to_owned());
    let superuser = client.with_credentials(Credentials::new(0, 0));
    for place in root.ancestors().filter(|place| place.ends_with(".snap")) {
        // Only a real directory of this name has a second link.
        ensure!(
            superuser.metadata(place).await.is_ok_and(|found| found.nlink() > 1),
            "the root cannot be in a snapshot; serve the live directory, and read the keys below .snap/NAME/ in each bucket"
        );
    }
    if superuser.metadata(root).await.is_err() && client.create_dir_all(root).await.is_err() {
        superuser.create_dir_all(root).await?;
    }
    Gateway::new(&superuser.open_dir(root).await?, options).await.map_err(|error| match error.errno() {
        libc::EROFS | libc::EPERM => {
            anyhow!("a gateway needs a certificate without limits, since it reads every access key")
        }
        _ => error.into(),
    })
}

/// The gateway of `zabfs dev`, on a thread of its own until it is dropped.
pub(crate) struct DevGateway(Option<(oneshot::Sender<()>, JoinHandle<anyhow::Result<()>>)>);

impl DevGateway {
    /// Prints a command that uses it.
    pub(crate) fn start(arguments: &ClientArguments, port: u16) -> anyhow::Result<Self> {
        let listener = http::bind((Ipv4Addr::LOCALHOST, port).into(), PURPOSE)?;
        let (address, builder, key) =
            (listener.local_addr()?, builder(arguments)?, key::ensure(arguments, "dev")?);
        let ((stop, stopped), (ready, is_ready)) = (oneshot::channel(), oneshot::channel());
        let thread = std::thread::spawn(move || {
            with_client(builder, async |client| {
                let gateway = open(client, Path::new(DEFAULT_ROOT), Options::default()).await?;
                let _ = ready.send(());
                gateway.serve(TcpListener::from_std(listener)?, async { drop(stopped.await) }).await;
                Ok(())
            })
        });
        if is_ready.blocking_recv().is_err() {
            let ended = thread.join().map_err(|_| anyhow!("its thread has panicked")).flatten();
            return ended.map(|()| Self(None)).context("cannot start the S3 gateway");
        }
        println!(
            "S3 clients see the mount's directory buckets:\n    AWS_ACCESS_KEY_ID={} AWS_SECRET_ACCESS_KEY={} aws --endpoint-url \
             http://{address} s3 ls",
            key.id, key.secret
        );
        Ok(Self(Some((stop, thread))))
    }
}

impl Drop for DevGateway {
    fn drop(&mut self) {
        let Some((stop, thread)) = self.0.take() else { return };
        drop(stop);
        if let Ok(Err(error)) = thread.join() {
            tracing::error!("the S3 gateway has failed: {error:#}");
        }
    }
}
