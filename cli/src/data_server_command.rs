//! `zabfs data-server`.

use crate::address::{self, Seeds};
use crate::cluster_file;
use crate::metrics_flags::MetricsFlags;
use crate::{file_system, runtime};
use anyhow::Context as _;
use clap::Args;
use data_server::DataServerConfig;
use data_server::driver::ScrubIntervals;
use protocol::transport::{HostPort, address_warnings};
use protocol::{DataServerId, units};
use std::path::PathBuf;
use std::process::ExitCode;

/// Run a data server in the foreground until SIGTERM or SIGINT
#[derive(Debug, Args)]
pub(crate) struct DataServerCommand {
    /// Its directory, with the chunk store; made if it does not exist
    #[arg(long)]
    dir: PathBuf,
    /// The cluster file that 'zabfs init' wrote
    #[arg(long)]
    cluster: PathBuf,
    /// Its number, as in its certificate
    #[arg(long)]
    id: u32,
    /// Directory with ca.pem, cert.pem and key.pem [default: DIR/tls]
    #[arg(long)]
    identity: Option<PathBuf>,
    /// Where to listen, HOST:PORT [default: the cluster file's address for this number]
    #[arg(long)]
    listen: Option<HostPort>,
    /// Failure domain: replicas go to different ones [default: data-ID, so that each server counts as a host]
    #[arg(long)]
    host: Option<String>,
    /// Bytes that it may hold, or a size such as 10G [default: what the file system has free]
    #[arg(long, value_parser = units::bytes::<u64>)]
    capacity: Option<u64>,
    /// Seconds of silence after which the cluster takes this server for dead
    #[arg(long, default_value_t = DataServerConfig::SESSION_TIMEOUT_MS_DEFAULT / 1000, value_parser = units::seconds::<u32>)]
    session_timeout: u32,
    /// File that identifies the running kernel: if it changed, unsynced writes may be lost
    #[arg(long, env = "ZABFS_BOOT_ID", default_value = DataServerConfig::BOOT_ID_DEFAULT, hide = true)]
    boot_id: PathBuf,
    /// Memory of the chunk store in MiB: what is not in the index yet, and a cache of the index
    #[arg(long, default_value_t = DataServerConfig::STORE_MEMORY_BYTES_DEFAULT >> 20, value_name = "MIB", value_parser = units::mebibytes::<usize>)]
    store_memory: usize,
    /// Compare the copies of each placement group this often; 0 for never by itself
    #[arg(long, default_value_t = ScrubIntervals::default().light_s, value_name = "SECONDS", value_parser = units::seconds::<u64>)]
    scrub_interval: u64,
    /// Read every block of every copy this often; 0 for never by itself
    #[arg(long, default_value_t = ScrubIntervals::default().deep_s, value_name = "SECONDS", value_parser = units::seconds::<u64>)]
    deep_scrub_interval: u64,
    #[command(flatten)]
    metrics: MetricsFlags,
}

impl DataServerCommand {
    /// Runs it.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let cluster = cluster_file::read(&self.cluster)?;
        let listen = self
            .listen
            .or_else(|| Some(cluster.data.iter().find(|entry| entry.id == self.id)?.address.clone()))
            .with_context(|| {
                format!(
                    "{} names no data server {}: give --listen ADDRESS:PORT",
                    self.cluster.display(),
                    self.id
                )
            })?;
        let listen = address::to_listen_on(&listen)?;
        let seeds = Seeds::resolve(&cluster_file::metadata_addresses(&cluster));
        let servers = cluster_file::literal_addresses(&cluster, format!("data server {}", self.id), listen);
        for warning in seeds.warnings().into_iter().chain(address_warnings(&servers)) {
            tracing::warn!("{warning}");
        }
        let config = DataServerConfig {
            id: DataServerId(self.id),
            identity: self.identity.unwrap_or_else(|| self.dir.join("tls")),
            dir: self.dir.join("store"),
            listen,
            metadata: seeds.addresses,
            resolver: seeds.resolver,
            host: self.host.unwrap_or_else(|| format!("data-{}", self.id)),
            capacity_bytes: self.capacity,
            session_timeout_ms: self.session_timeout.saturating_mul(1000),
            boot_id: self.boot_id,
            store_memory_bytes: self.store_memory.saturating_mul(1 << 20),
            scrub_every: ScrubIntervals { light_s: self.scrub_interval, deep_s: self.deep_scrub_interval },
        };
        file_system::warn_if_unsupported(&config.dir);
        // Nothing is made on the file system below a disk that is not mounted.
        anyhow::ensure!(
            config.identity.exists(),
            "cannot use the certificate in {}: there is no such directory; is the disk mounted?",
            config.identity.display()
        );
        std::fs::create_dir_all(&config.dir)
            .with_context(|| format!("cannot make the store's directory {}", config.dir.display()))?;
        self.metrics.serve()?;
        runtime::end_on_panic();
        let (ready, _) = tokio::sync::oneshot::channel();
        runtime::block_on_local(async {
            data_server::server::run(config, ready, runtime::termination())
                .await
                .context("the data server stopped")
        })?;
        Ok(ExitCode::SUCCESS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        command: DataServerCommand,
    }

    #[test]
    fn flags_take_units_and_bare_numbers() {
        for flags in [
            "--capacity 10GiB --session-timeout 30s --store-memory 1G --scrub-interval 5m --deep-scrub-interval 1h",
            "--capacity 10737418240 --session-timeout 30 --store-memory 1024 --scrub-interval 300 --deep-scrub-interval 3600",
        ] {
            let line = format!("zabfs --dir d --cluster c --id 1 {flags}");
            let command = Line::try_parse_from(line.split(' ')).unwrap().command;
            assert_eq!((command.capacity, command.store_memory), (Some(10 << 30), 1024));
            assert_eq!(
                (command.session_timeout, command.scrub_interval, command.deep_scrub_interval),
                (30, 300, 3600)
            );
        }
    }
}
