//! Routes gRPC calls to the [`Plugin`].

use super::authority;
use super::messages::{
    Code, NodeCapabilities, NodeCapability, NodeInfo, PluginInfo, Registration, RegistrationStatus,
    capability,
};
use super::plugin::Plugin;
use crate::mounter::MOUNTS_MAX;
use crate::socket;
use futures_util::stream;
use hyper::{Request, Response};
use prost::Message;
use std::convert::Infallible;
use std::sync::Arc;
use tokio::net::UnixListener;
use tonic::Status;
use tonic::body::Body;
use tonic::server::Grpc;
use tonic::transport::Server;
use tonic_prost::ProstCodec;

const CAPABILITIES: [i32; 4] = [
    capability::STAGE_UNSTAGE_VOLUME,
    capability::GET_VOLUME_STATS,
    capability::VOLUME_CONDITION,
    capability::SINGLE_NODE_MULTI_WRITER,
];

pub(super) async fn serve(plugin: Arc<Plugin>, listener: UnixListener) -> anyhow::Result<()> {
    let connections = stream::unfold(listener, async |listener| {
        Some((Ok::<_, Infallible>(authority::strip(socket::accept(&listener).await)), listener))
    });
    let service = tower::service_fn(move |request| {
        let plugin = plugin.clone();
        async move { Ok::<_, Infallible>(route(plugin, request).await) }
    });
    Ok(Server::builder().serve_with_incoming(service, connections).await?)
}

async fn route(plugin: Arc<Plugin>, request: Request<Body>) -> Response<Body> {
    let path = request.uri().path().to_owned();
    let call = Call { plugin: plugin.clone(), request };
    match path.as_str() {
        "/csi.v1.Identity/GetPluginInfo" => {
            call.answer(PluginInfo {
                name: plugin.driver.clone(),
                vendor_version: env!("CARGO_PKG_VERSION").into(),
            })
            .await
        }
        // It has no Controller service, and a probe without a field means "ready".
        "/csi.v1.Identity/GetPluginCapabilities" | "/csi.v1.Identity/Probe" => call.answer(()).await,
        "/csi.v1.Node/NodeGetInfo" => {
            call.answer(NodeInfo { node_id: plugin.node.clone(), max_volumes_per_node: MOUNTS_MAX as i64 })
                .await
        }
        "/csi.v1.Node/NodeGetCapabilities" => {
            let capabilities = CAPABILITIES.map(|value| NodeCapability { rpc: Some(Code { value }) }).into();
            call.answer(NodeCapabilities { capabilities }).await
        }
        "/csi.v1.Node/NodeStageVolume" => call.run("stage", Plugin::stage).await,
        "/csi.v1.Node/NodeUnstageVolume" => call.run("unstage", Plugin::unstage).await,
        "/csi.v1.Node/NodePublishVolume" => call.run("publish", Plugin::publish).await,
        "/csi.v1.Node/NodeUnpublishVolume" => call.run("unpublish", Plugin::unpublish).await,
        "/csi.v1.Node/NodeGetVolumeStats" => call.run("stats", Plugin::stats).await,
        "/pluginregistration.Registration/GetInfo" => {
            let (name, endpoint) = (plugin.driver.clone(), plugin.endpoint.display().to_string());
            call.answer(Registration {
                kind: "CSIPlugin".into(),
                name,
                endpoint,
                supported_versions: vec!["1.0.0".into()],
            })
            .await
        }
        "/pluginregistration.Registration/NotifyRegistrationStatus" => {
            let note = |plugin: Arc<Plugin>, status: RegistrationStatus| async move {
                if !status.plugin_registered {
                    plugin
                        .warn_of_node(
                            "RegistrationFailed",
                            &format!("kubelet refuses the driver: {}", status.error),
                        )
                        .await;
                }
                Ok(())
            };
            call.run("register", note).await
        }
        _ => Status::unimplemented("zabfs has CSI's Identity and Node services, without NodeExpandVolume")
            .into_http(),
    }
}

struct Call {
    plugin: Arc<Plugin>,
    request: Request<Body>,
}

impl Call {
    async fn answer<R: Message + Clone + 'static>(self, reply: R) -> Response<Body> {
        let service = tower::service_fn(|_: tonic::Request<()>| {
            std::future::ready(Ok(tonic::Response::new(reply.clone())))
        });
        Grpc::new(ProstCodec::<R, ()>::new()).unary(service, self.request).await
    }

    /// The work runs as a task of its own, so a caller that gives up leaves nothing half done.
    async fn run<Q, R, F>(self, operation: &'static str, work: impl Fn(Arc<Plugin>, Q) -> F) -> Response<Body>
    where
        Q: Message + Default + 'static,
        R: Message + 'static,
        F: Future<Output = Result<R, Status>> + Send + 'static,
    {
        let Self { plugin, request } = self;
        let service = tower::service_fn(move |request: tonic::Request<Q>| {
            let (task, metrics) =
                (tokio::spawn(work(plugin.clone(), request.into_inner())), plugin.metrics.clone());
            async move {
                let result = task.await.unwrap_or_else(|error| Err(Status::internal(error.to_string())));
                metrics.count(operation, result.is_ok());
                result
                    .inspect_err(|status| tracing::warn!("{operation} has failed: {:?}", status.message()))
                    .map(tonic::Response::new)
            }
        });
        Grpc::new(ProstCodec::<R, Q>::new()).unary(service, request).await
    }
}
