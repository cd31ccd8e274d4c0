//! `--metrics-listen`: the HTTP port that Prometheus scrapes.

use crate::http::{self, PLAIN_TEXT, Request, Response};
use crate::runtime;
use anyhow::{Context as _, anyhow};
use clap::Args;
use hyper::StatusCode;
use protocol::metrics::{self, Metrics};
use protocol::version::Version;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::Mutex;
use tokio::time::Instant;

/// A server whose thread does not answer for so long fails the scrape.
const GATHER_TIMEOUT: Duration = Duration::from_secs(8);
/// Between two scrapes, which take time on the server's thread. Further ones wait.
const SCRAPE_PAUSE: Duration = Duration::from_millis(50);
const TEXT_FORMAT: &str = "text/plain; version=0.0.4; charset=utf-8";

#[derive(Clone, Copy, Debug, Default, Args)]
pub(crate) struct MetricsFlags {
    /// Serve Prometheus metrics over plain HTTP at /metrics: PORT (on 127.0.0.1), :PORT (on all addresses) or HOST:PORT
    #[arg(long, value_name = "ADDRESS", value_parser = http::listen_address)]
    metrics_listen: Option<SocketAddr>,
}

impl MetricsFlags {
    /// The mount option `metrics_listen` applies unless the flag is given.
    pub(crate) fn or_option(self, option: Option<&str>) -> anyhow::Result<Self> {
        let address = option.map(http::listen_address).transpose();
        let address = address.map_err(|why| anyhow!("the mount option 'metrics_listen' is wrong: {why}"))?;
        Ok(Self { metrics_listen: self.metrics_listen.or(address) })
    }

    pub(crate) fn address(self) -> Option<SocketAddr> {
        self.metrics_listen
    }

    /// Opens the port, if one was asked for, and serves it on a thread of its own until the process ends.
    pub(crate) fn serve(self) -> anyhow::Result<()> {
        let Some(address) = self.metrics_listen else { return Ok(()) };
        let (listener, started) = (http::bind(address, "metrics")?, SystemTime::now());
        tracing::info!("metrics are at http://{}/metrics", listener.local_addr()?);
        let run = move || {
            let next = Mutex::new(Instant::now());
            let serving = http::serve(listener, async move |request| answer(&request, started, &next).await);
            if let Err(error) = runtime::block_on_local(serving) {
                tracing::error!("metrics are not served: {error:#}");
            }
        };
        let thread = std::thread::Builder::new().name("metrics".to_owned()).spawn(run);
        thread.map(drop).context("cannot start the thread that serves metrics")
    }
}

/// `next` is when the next scrape may begin.
async fn answer(request: &Request, started: SystemTime, next: &Mutex<Instant>) -> Response {
    if request.uri().path() != "/metrics" {
        return http::respond(StatusCode::NOT_FOUND, PLAIN_TEXT, "the metrics are at /metrics\n");
    }
    let gathering = async {
        let mut next = next.lock().await;
        tokio::time::sleep_until(*next).await;
        let all = metrics::gather().await;
        *next = Instant::now() + SCRAPE_PAUSE;
        all
    };
    let Ok(mut all) = tokio::time::timeout(GATHER_TIMEOUT, gathering).await else {
        return http::respond(StatusCode::SERVICE_UNAVAILABLE, PLAIN_TEXT, "the server is stalled\n");
    };
    add_process(&mut all, started);
    http::respond(StatusCode::OK, TEXT_FORMAT, all.into_text())
}

fn add_process(metrics: &mut Metrics, started: SystemTime) {
    let versions = [("version", env!("CARGO_PKG_VERSION")), ("protocol", &Version::own().newest.to_string())];
    metrics.gauge("zabfs_build_info", "Always 1; the labels have the versions.").add(&versions, true);
    metrics
        .gauge("process_start_time_seconds", "When the process started, in seconds since 1970.")
        .set(started.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs());
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next());
    if let Some(kib) = resident.and_then(|kib| kib.parse::<u64>().ok()) {
        metrics.gauge("process_resident_memory_bytes", "Resident memory of the process.").set(kib << 10);
    }
}
