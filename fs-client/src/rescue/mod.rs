//! Deferred work that no server has taken, in a private directory on the local disk. Not part of the stable interface.
//!
//! | module | job |
//! |---|---|
//! | this one | when a mount saves it |
//! | `remains`, `pages`, `manifest`, `saving` | what is saved, and how |
//! | `saved` | finding and deleting it |
//! | `restore` | bringing it back |

mod manifest;
mod pages;
mod remains;
mod restore;
mod saved;
mod saving;

pub(crate) use pages::UnsentRun;
pub(crate) use remains::{Remains, Remnant};
pub use restore::Restored;
pub use saved::Saved;

use crate::meta::MetaClient;
use futures_util::stream::{self, StreamExt};
use manifest::Manifest;
use protocol::presence::Stop;
use protocol::text::{escape, escape_path};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::task::{JoinHandle, spawn_blocking, spawn_local};
use tokio::time::{Instant, sleep, timeout};

/// How long the leader has to name the paths, and how many it is asked for at once.
const PATHS_PATIENCE: Duration = Duration::from_secs(3);
const PATHS_AT_ONCE: usize = 64;
/// Most paths that are logged of one loss.
const LOGGED_MAX: usize = 1000;
/// While the mount is stopped, remains that no disk took are offered again this often.
const RETRY_EVERY: Duration = Duration::from_secs(5);
/// How long the end of the mount waits for a rescue.
const EXIT_PATIENCE: Duration = Duration::from_secs(30);
/// How often a mount that is ending saves its deferred work. Servers that answer have usually committed it before the first time.
const PRECAUTION_EVERY: Duration = Duration::from_millis(200);
/// How long a report waits for the local disk.
const REPORT_PATIENCE: Duration = Duration::from_millis(500);

/// Where and as whose work remains are saved.
#[derive(Clone, Default)]
struct Destination {
    /// The first that works. Without any, nothing is saved.
    directories: Vec<PathBuf>,
    manifest: Manifest,
}

impl Destination {
    async fn save(&self, remains: &Arc<Remains>, logs_errors: bool) -> Option<PathBuf> {
        for directory in &self.directories {
            let (remains, parent, manifest) = (remains.clone(), directory.clone(), self.manifest.clone());
            let saving = spawn_blocking(move || saving::save(&remains, &parent, manifest));
            match saving.await.unwrap_or_else(|panic| Err(panic.into())) {
                Ok(place) => return Some(place),
                Err(error) if logs_errors => {
                    tracing::error!(
                        "cannot save what is left of the dropped work in {}: {error}",
                        escape_path(directory)
                    );
                }
                Err(_) => {}
            }
        }
        None
    }
}

/// The rescues of one session.
pub(crate) struct Rescues {
    meta: Rc<MetaClient>,
    /// The mountpoint, or another name of the client.
    name: String,
    destination: RefCell<Destination>,
    running: RefCell<Vec<JoinHandle<()>>>,
    /// Those that have begun and are not on a disk.
    unsaved: Rc<Cell<u32>>,
    /// The copy of work that may still be committed.
    precaution: Mutex<Option<PathBuf>>,
    is_ending: Cell<bool>,
    has_ended: Cell<bool>,
    pub(crate) pages: Rc<pages::UnsentPages>,
}

impl Rescues {
    pub(crate) fn new(meta: Rc<MetaClient>, name: String) -> Self {
        let (destination, running, unsaved, precaution, is_ending, has_ended, pages) = Default::default();
        Self { meta, name, destination, running, unsaved, precaution, is_ending, has_ended, pages }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Saves in `chosen` or the user's state directory, and failing that in `/var/tmp`.
    pub(crate) fn enable(&self, chosen: Option<PathBuf>, cluster: String) {
        let mut directories = saving::default_directories();
        if let Some(chosen) = chosen {
            directories.splice(..directories.len() - 1, [chosen]);
        }
        let manifest = Manifest::new(cluster, self.name.clone(), self.meta.is_exclusive());
        self.destination.replace(Destination { directories, manifest });
    }

    /// A sentence for each directory with this cluster's saved work.
    pub(crate) async fn reminders(&self) -> Vec<String> {
        let Destination { directories, manifest } = self.destination.borrow().clone();
        if directories.is_empty() {
            return Vec::new();
        }
        let listing = spawn_blocking(move || Saved::reminders(&directories, Some(&manifest.cluster)));
        timeout(REPORT_PATIENCE, listing).await.ok().and_then(Result::ok).unwrap_or_default()
    }

    /// Saves dropped work in the background.
    pub(crate) fn start(&self, mut remains: Remains) {
        let (meta, destination, unsaved) =
            (self.meta.clone(), self.destination.borrow().clone(), self.unsaved.clone());
        unsaved.update(|count| count + 1);
        let mut running = self.running.borrow_mut();
        running.retain(|rescue| !rescue.is_finished());
        running.push(spawn_local(async move {
            name_paths(&meta, &mut remains).await;
            if rescue(&meta, Arc::new(remains), &destination).await {
                unsaved.update(|count| count - 1);
            }
        }));
    }

    /// The process is to end, and may be killed before it has. Until then the disk has a copy of what `uncommitted` gives.
    pub(crate) async fn take_precautions(&self, uncommitted: impl Fn() -> Remains) {
        let (destination, mut last) = (self.destination.borrow().clone(), Arc::default());
        if destination.directories.is_empty() || self.is_ending.replace(true) {
            return;
        }
        let mut has_failed = false;
        loop {
            sleep(PRECAUTION_EVERY).await;
            let mut copy = self.precaution.lock().await;
            if self.has_ended.get() {
                return;
            }
            let remains = Arc::new(uncommitted());
            if remains.is_empty() {
                self.discard(&mut copy).await;
            } else if remains != last {
                let Some(place) = destination.save(&remains, !has_failed).await else {
                    has_failed = true;
                    continue;
                };
                tracing::warn!("deferred work is saved in {} until it is committed", escape_path(&place));
                self.discard(&mut copy).await;
                *copy = Some(place);
            }
            last = remains;
        }
    }

    /// Deletes a copy that is outdated, unless it may have dropped work that is saved nowhere else.
    async fn discard(&self, copy: &mut Option<PathBuf>) {
        if let Some(place) = copy.take_if(|_| self.unsaved.get() == 0)
            && let Ok(Err(error)) = spawn_blocking(move || saving::delete(&place)).await
        {
            tracing::warn!("cannot delete an outdated copy of deferred work: {error}");
        }
    }

    /// All work is committed or dropped. Waits for the rescues that are running.
    pub(crate) async fn finish(&self) {
        self.has_ended.set(true);
        for rescue in self.running.take() {
            let _ = timeout(EXIT_PATIENCE, rescue).await;
        }
        let _ =
            timeout(EXIT_PATIENCE, async { self.discard(&mut *self.precaution.lock().await).await }).await;
    }
}

async fn name_paths(meta: &MetaClient, remains: &mut Remains) {
    let changed = remains.changes.iter().flat_map(|change| &change.places);
    let places = remains.inodes.iter().map(|unsent| &unsent.place);
    let anchors: BTreeSet<_> = places.clone().chain(changed).map(|place| place.anchor).collect();
    let deadline = Instant::now() + PATHS_PATIENCE;
    let path = |anchor| async move { (anchor, meta.path_within(anchor, deadline - Instant::now()).await) };
    let paths: Vec<_> = stream::iter(anchors).map(path).buffered(PATHS_AT_ONCE).collect().await;
    remains.anchors.extend(paths.into_iter().filter_map(|(anchor, path)| Some((anchor, path?))));
    for place in places.take(LOGGED_MAX) {
        tracing::error!("changes of {} may be lost", escape(&remains.path(place)));
    }
}

/// Whether they are saved.
async fn rescue(meta: &Rc<MetaClient>, remains: Arc<Remains>, destination: &Destination) -> bool {
    let mut is_first = true;
    loop {
        if let Some(place) = destination.save(&remains, std::mem::take(&mut is_first)).await {
            tracing::error!("what is left of the dropped work is in {}, with a list", escape_path(&place));
            if meta.is_stopped() {
                meta.set_presence(Some(Stop::new(Some(place.to_string_lossy().into_owned()))));
            }
            return true;
        }
        if destination.directories.is_empty() || !meta.is_stopped() {
            return false;
        }
        sleep(RETRY_EVERY).await;
    }
}
