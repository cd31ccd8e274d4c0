//! The controller's session with the zabfs cluster, and the removal of retired volumes.

use crate::access::Access;
use crate::events::Events;
use crate::volumes::Volumes;
use anyhow::anyhow;
use futures_util::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::ObjectReference;
use protocol::text::escape_path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// Between two attempts to connect. Each reads the certificate again.
const CONNECT_PAUSE: Duration = Duration::from_secs(2);
/// Between two looks for retired volumes, if none was announced.
const PURGE_INTERVAL: Duration = Duration::from_secs(30);
/// Volumes that are removed at once.
const PURGES_MAX: usize = 4;

/// `None` during the first attempt, and then the outcome of the latest.
type Connection = Option<Result<Volumes, String>>;

#[derive(Clone)]
pub(super) struct Cluster {
    servers: String,
    connection: watch::Receiver<Connection>,
    has_retired: Arc<Notify>,
}

impl Cluster {
    /// Connects in the background. `driver` gets the Events that concern no claim or volume.
    pub(super) fn start(access: Access, root: String, events: Events, driver: ObjectReference) -> Self {
        let ((connected, connection), has_retired) = (watch::channel(None), Arc::<Notify>::default());
        let cluster = Self { servers: access.servers.clone(), connection, has_retired: has_retired.clone() };
        tokio::spawn(async move {
            let volumes = loop {
                match access.connect(&root).await {
                    Ok(client) => break Volumes(client),
                    Err(error) => {
                        let cause = format!("{error:#}");
                        connected.send_replace(Some(Err(cause.clone())));
                        events.warn(&driver, "ClusterUnreachable", &cause).await;
                    }
                }
                tokio::time::sleep(CONNECT_PAUSE).await;
            };
            connected.send_replace(Some(Ok(volumes.clone())));
            loop {
                purge(&volumes, &root, &events, &driver).await;
                _ = tokio::time::timeout(PURGE_INTERVAL, has_retired.notified()).await;
            }
        });
        cluster
    }

    pub(super) fn servers(&self) -> &str {
        &self.servers
    }

    /// Fails with the cause while there is no session.
    pub(super) async fn volumes(&self) -> anyhow::Result<Volumes> {
        let outcome = self.connection.clone().wait_for(Option::is_some).await?.clone();
        outcome.expect("it was waited for").map_err(|cause| anyhow!(cause))
    }

    pub(super) fn purge_soon(&self) {
        self.has_retired.notify_one();
    }
}

async fn purge(volumes: &Volumes, root: &str, events: &Events, driver: &ObjectReference) {
    let retired = match volumes.retired().await {
        Ok(retired) => retired,
        Err(error) => return events.warn(driver, "VolumeFailedDelete", &format!("{error:#}")).await,
    };
    let remove = |path: std::path::PathBuf| async move {
        match volumes.purge(&path).await {
            Ok(()) => tracing::info!("removed {root}/{}", escape_path(&path)),
            Err(error) => {
                let message = format!("cannot remove {root}/{}: {error:#}", escape_path(&path));
                events.warn(driver, "VolumeFailedDelete", &message).await;
            }
        }
    };
    stream::iter(retired).for_each_concurrent(PURGES_MAX, remove).await;
}
