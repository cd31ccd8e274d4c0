//! Takes reads of a cold disk off the server's thread.
//!
//! While the disk keeps that thread waiting, each read of the namespace is first rehearsed on the last checkpoint by another
//! thread. The core then finds its pages in memory. Nothing depends on a rehearsal: one that hangs is given up, so that the
//! server meets the hanging disk itself and loses its leadership.

use crate::disk_layer::{DiskLayer, StateFile};
use crate::state::key::Key;
use crate::state::{Disk, StoreError, View};
use crate::tree::files::{self, read};
use bytes::Bytes;
use protocol::SessionId;
use protocol::call::{Call, Request};
use protocol::lease::Fetch;
use protocol::meta::{MetaRequest, ReadOp, Space};
use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio::task::{spawn_blocking, spawn_local};
use tokio::time::timeout;

/// Rehearsals at once. The server's own reads and its log share the disk with them.
const THREADS: usize = 4;
/// Those of one connection.
const THREADS_PER_CONNECTION: usize = 2;
/// A rehearsal reads for so long.
const READS_FOR: Duration = Duration::from_millis(100);
/// A request waits so long for its rehearsal.
const PATIENCE: Duration = Duration::from_secs(1);
/// The disk counts as cold for so long after a wait.
const COLD_FOR: Duration = Duration::from_secs(2);

/// What a request will read, roughly.
pub(crate) struct Rehearsal {
    op: ReadOp,
    /// A listing comes with the contents of small files.
    has_views: bool,
}

impl Rehearsal {
    fn of_request(request: &MetaRequest) -> Option<Self> {
        let (MetaRequest::Read(op) | MetaRequest::ReadAt { op, .. }) = request else { return None };
        let is_about_files = !matches!(
            op,
            ReadOp::TestLock { .. } | ReadOp::LockState(_) | ReadOp::NamedLocks | ReadOp::WaitState { .. }
        );
        is_about_files.then(|| Self { op: op.clone(), has_views: false })
    }

    pub(crate) fn of_call(call: &Call) -> Option<Self> {
        let op = match &call.request {
            Request::Meta(request) => return Self::of_request(request),
            Request::Fetch(Fetch::Attributes(inode)) => ReadOp::Getattr(*inode),
            Request::Fetch(Fetch::Entry { parent, name }) => {
                ReadOp::Lookup { parent: *parent, name: name.clone() }
            }
            Request::Fetch(Fetch::View { inode, .. } | Fetch::Open { inode, .. }) => {
                ReadOp::View { inode: *inode, known: 0 }
            }
            &Request::Fetch(Fetch::Entries { parent, cookie, limit, views }) => {
                return Some(Self { op: ReadOp::Readdir { inode: parent, cookie, limit }, has_views: views });
            }
            _ => return None,
        };
        Some(Self { op, has_views: false })
    }

    /// Errors are left for the core to meet.
    fn run(&self, state: &dyn View) -> Option<()> {
        let ReadOp::Readdir { inode, mut cookie, limit } = self.op else {
            return read::read(state, SessionId::default(), &self.op, Space::default()).ok().map(drop);
        };
        for _ in 0..limit {
            let (_, last, found) = read::entries(state, inode, cookie, 1).ok()?.0.pop()?;
            if self.has_views && found.attr.kind == protocol::FileKind::File {
                files::view(state, &found).ok()?;
            }
            cookie = last;
        }
        Some(())
    }
}

/// A checkpoint that can be read until a deadline.
struct Timed(DiskLayer, Instant);

impl Timed {
    fn layer(&self) -> Result<&DiskLayer, StoreError> {
        (Instant::now() < self.1).then_some(&self.0).ok_or_else(|| StoreError("the rehearsal is over".into()))
    }
}

impl View for Timed {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.layer()?.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<(Key, Bytes)>, StoreError> {
        self.layer()?.scan(from, to, limit)
    }
}

/// One server's threads for rehearsals.
pub(crate) struct ReadAhead {
    threads: Arc<Semaphore>,
    /// The core's count of waiting, and when the disk was last waited for.
    waited: Cell<u64>,
    waited_at: Cell<Option<Instant>>,
}

/// One connection's share of them.
#[derive(Clone)]
pub(crate) struct Share(Arc<Semaphore>);

impl Default for Share {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(THREADS_PER_CONNECTION)))
    }
}

impl Default for ReadAhead {
    fn default() -> Self {
        Self { threads: Arc::new(Semaphore::new(THREADS)), waited: Cell::new(0), waited_at: Cell::new(None) }
    }
}

impl ReadAhead {
    /// `waited` is the core's count.
    pub(crate) fn note_waiting(&self, waited: u64) {
        if self.waited.replace(waited) != waited {
            self.waited_at.set(Some(Instant::now()));
        }
    }

    pub(crate) fn is_cold(&self) -> bool {
        self.waited_at.get().is_some_and(|at| at.elapsed() < COLD_FOR)
    }

    /// Calls `then` after the rehearsal. The requests in service bound those that wait.
    pub(crate) fn rehearse(
        self: Rc<Self>,
        rehearsal: Rehearsal,
        file: StateFile,
        share: Share,
        then: impl FnOnce() + 'static,
    ) {
        let threads = self.threads.clone();
        let rehearsing = async move {
            let permits = (share.0.acquire_owned().await, threads.acquire_owned().await);
            let read = move || {
                let (state, _permits) = (Timed(file.view().ok()?, Instant::now() + READS_FOR), permits);
                state.0.take_wait();
                rehearsal.run(&state);
                Some(state.0.take_wait())
            };
            spawn_blocking(read).await.ok().flatten()
        };
        spawn_local(async move {
            if timeout(PATIENCE, rehearsing).await != Ok(Some(0)) {
                self.waited_at.set(Some(Instant::now()));
            }
            then();
        });
    }
}
