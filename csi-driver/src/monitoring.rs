//! `/healthz` for probes, and `/metrics` for Prometheus. Neither depends on the cluster.

use anyhow::Context as _;
use clap::Args;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use prometheus::{IntCounterVec, IntGauge, Opts, Registry, TextEncoder};
use std::convert::Infallible;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

/// Further connections are closed at once.
const CONNECTIONS_MAX: usize = 64;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub(crate) struct MonitoringFlags {
    /// Serve /healthz and /metrics on this TCP port of every address
    #[arg(long, value_name = "PORT")]
    http_port: Option<u16>,
}

#[derive(Clone)]
pub(crate) struct Metrics {
    registry: Registry,
    operations: IntCounterVec,
}

impl Metrics {
    /// Starts to serve them, if the flags say so.
    pub(crate) async fn start(flags: &MonitoringFlags) -> anyhow::Result<Self> {
        let help = "CSI calls of the node plugin and steps of the controller";
        let operations =
            IntCounterVec::new(Opts::new("zabfs_csi_operations_total", help), &["operation", "result"])?;
        let registry = Registry::new();
        registry.register(Box::new(operations.clone()))?;
        if let Some(port) = flags.http_port {
            let listener = match TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).await {
                Ok(listener) => Ok(listener),
                Err(_) => TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await,
            };
            tokio::spawn(serve(
                listener.with_context(|| format!("cannot listen on port {port}"))?,
                registry.clone(),
            ));
        }
        Ok(Self { registry, operations })
    }

    pub(crate) fn count(&self, operation: &str, is_success: bool) {
        self.operations.with_label_values(&[operation, if is_success { "ok" } else { "error" }]).inc();
    }

    pub(crate) fn gauge(&self, name: &str, help: &str) -> anyhow::Result<IntGauge> {
        let gauge = IntGauge::new(name, help)?;
        self.registry.register(Box::new(gauge.clone()))?;
        Ok(gauge)
    }
}

async fn serve(listener: TcpListener, registry: Registry) {
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(CONNECTION_TIMEOUT / 50).await;
            continue;
        };
        let (Ok(slot), registry) = (slots.clone().try_acquire_owned(), registry.clone()) else { continue };
        let service = service_fn(move |request| {
            std::future::ready(Ok::<_, Infallible>(page(request.uri().path(), &registry)))
        });
        tokio::spawn(async move {
            let serving =
                http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service);
            _ = tokio::time::timeout(CONNECTION_TIMEOUT, serving).await;
            drop(slot);
        });
    }
}

fn page(path: &str, registry: &Registry) -> Response<String> {
    let (status, text) = match path {
        "/healthz" => (StatusCode::OK, "ok\n".to_owned()),
        "/metrics" => (StatusCode::OK, TextEncoder.encode_to_string(&registry.gather()).unwrap_or_default()),
        _ => (StatusCode::NOT_FOUND, "there are /healthz and /metrics\n".to_owned()),
    };
    let response = Response::builder().status(status).header("content-type", prometheus::TEXT_FORMAT);
    response.body(text).expect("the header is valid")
}
