//! Keeps exclusive mounts away from the volumes that a driver without them has mounted on this node.
//!
//! Such a mount has no lock, and its access mode is not recorded. So the plugin blocks exclusive mounts in a session of its
//! own, which mounts for many nodes do not notice. That fences nothing, and lapses if the plugin stays away.

use crate::access::Access;
use fs_client::client::Client;
use fs_client::exclusive::Exclusive;
use protocol::text::escape;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// Between two checks that the session still has its lock.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
/// The session of a plugin that has ended keeps its lock for so long, until the next plugin has one too.
const SESSION_TIMEOUT: Duration = Duration::from_secs(120);
/// A session that cannot be closed in this time expires.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Dropping `stop` ends the task.
struct Guard {
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

/// By mountpoint.
#[derive(Default)]
pub(super) struct Guards(Mutex<BTreeMap<PathBuf, Guard>>);

impl Guards {
    fn all(&self) -> MutexGuard<'_, BTreeMap<PathBuf, Guard>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn has(&self, mountpoint: &Path) -> bool {
        self.all().contains_key(mountpoint)
    }

    pub(super) fn start(&self, mountpoint: PathBuf, access: Access, directory: String, exclusive: Exclusive) {
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(async move {
            let mut client = None;
            tokio::select! {
                () = keep(&mut client, &access, &directory, &exclusive) => {}
                _ = stopped => {}
            }
            if let Some(client) = client {
                _ = timeout(CLOSE_TIMEOUT, client.close()).await;
            }
        });
        self.all().insert(mountpoint, Guard { stop, task });
    }

    /// Returns when this node's own exclusive mount can have the lock.
    pub(super) async fn release(&self, mountpoint: &Path) {
        let Some(Guard { stop, task }) = self.all().remove(mountpoint) else { return };
        drop(stop);
        _ = task.await;
    }
}

async fn keep(client: &mut Option<Client>, access: &Access, directory: &str, exclusive: &Exclusive) {
    let mut has_warned = false;
    loop {
        let block = async {
            let client = match client {
                Some(client) => client,
                None => client
                    .insert(access.builder(directory)?.session_timeout(SESSION_TIMEOUT).connect().await?),
            };
            anyhow::Ok(client.block_exclusive_mounts(".", exclusive.clone()).await?)
        };
        let result = block.await;
        if let (Err(error), false) = (&result, has_warned) {
            tracing::warn!("other nodes are not kept from {}: {error:#}", escape(directory));
        }
        has_warned = result.is_err();
        sleep(RENEWAL_INTERVAL).await;
    }
}
