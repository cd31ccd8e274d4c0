//! Keeping the kernel from calling a rename done that another mount has made.
//!
//! The kernel looks up the source of a rename, and then its target. If another mount makes the same rename in between, both are
//! the same inode, and the call succeeds without a request, as POSIX wants for two links of one file. Two workers would have
//! claimed one job. So while the old name is [unleased](crate::core::unleased), every lookup of the new one gets a *twin*: a
//! node of its own. The kernel then sends the RENAME, which names no inode but the directories, and the leader decides.
//!
//! A twin's first use gets ESTALE, and the kernel walks the path again. An `O_PATH` descriptor has no path, so from then on the
//! twin works as a [view](crate::fs::fenced).
//!
//! `chdir` and inotify send nothing that `fstat` does not, so they would keep a twin. The lookup of a directory is therefore
//! [refused](crate::core::detours) if its caller can repeat it.

use crate::backoff::Backoff;
use crate::core::unleased::KernelName;
use crate::fs::ZabFs;
use crate::fs::fenced::ViewId;
use crate::fuse::{Entry, Operation, RequestHeader};
use crate::os::boottime;
use crate::simulation::{Race, note_race};
use crate::special::Node;
use protocol::{Attr, Errno, FileKind, InodeId};
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

/// A caller that was told ESTALE so recently may be on its last attempt.
const RETRIES_WITHIN: Duration = Duration::from_secs(1);

/// Most threads in [`Twins::early`]; the oldest is forgotten.
const EARLY_MAX: usize = 64;

#[derive(Default)]
pub(in crate::fs) struct Twins {
    /// Those that the kernel has and has not used, by node, with the name that their inode has lost.
    unused: RefCell<BTreeMap<u64, (InodeId, FileKind, KernelName)>>,
    /// Threads that were told ESTALE before the lost name had expired. Their retry can get a twin again, and its age does not
    /// show that it is a retry: it may have waited in the kernel, for the lock that also holds the expiry up.
    early: RefCell<VecDeque<(u32, InodeId, KernelName)>>,
}

impl Twins {
    pub(in crate::fs) fn forget(&self, node: u64) {
        self.unused.borrow_mut().remove(&node);
    }

    fn note_early(&self, thread: u32, inode: InodeId, lost: KernelName) {
        let mut early = self.early.borrow_mut();
        if early.len() >= EARLY_MAX {
            early.pop_front();
        }
        early.push_back((thread, inode, lost));
    }

    fn take_early(&self, thread: u32, inode: InodeId, lost: &KernelName) -> bool {
        let mut early = self.early.borrow_mut();
        let at = early.iter().position(|told| (told.0, told.1, &told.2) == (thread, inode, lost));
        at.and_then(|at| early.remove(at)).is_some()
    }
}

impl ZabFs {
    /// The answer to a LOOKUP that has found `attr` under `name`, if that has to be a twin.
    pub(in crate::fs) async fn twin(
        &self,
        request: RequestHeader,
        name: &KernelName,
        attr: Attr,
    ) -> Option<Result<Entry, Errno>> {
        let lost = self.lost_name(name, &attr).await?;
        // The mount's own lookups are to move the kernel's entry.
        if crate::self_calls::own(request.pid).is_some() {
            return None;
        }
        if attr.kind == FileKind::Directory && self.begin_detour(request.pid, attr.inode, &lost) {
            return Some(Err(Errno::ESTALE));
        }
        let view = ViewId { twin: Some(request.unique), ..self.outside(name.0).0 };
        let entry = self.view_entry(view, self.node_id(attr.inode), attr);
        self.names.twins.unused.borrow_mut().insert(entry.node, (attr.inode, attr.kind, lost));
        Some(Ok(entry))
    }

    fn begin_detour(&self, thread: u32, inode: InodeId, lost: &KernelName) -> bool {
        let source = (self.inode(self.outside(lost.0).1), lost.1.clone());
        let may = !self.names.yielded.has(thread, source)
            && !self.names.vanished.met_inode_within(thread, RETRIES_WITHIN)
            && self.names.detours.borrow_mut().begin(boottime(), thread, inode, lost.clone());
        if may {
            self.names.vanished.note(thread, super::Named::Other);
            // The next walk asks for them before it takes the lock.
            self.kernel.invalidate_attributes(lost.0);
        }
        may
    }

    /// Holds a refused caller's next walk until the old name has expired.
    pub(in crate::fs) async fn await_detour(&self, request: RequestHeader, operation: &Operation) {
        let locked = match operation {
            Operation::Lookup { .. } => Some(request.node),
            Operation::GetAttr { .. } => None,
            _ => return,
        };
        let is_pending = || {
            let (detours, unleased) = (self.names.detours.borrow(), self.names.unleased.borrow());
            detours.of(request.pid, boottime().saturating_sub(self.expiry_timeout())).any(|(inode, lost)| {
                locked != Some(lost.0) && unleased.names_of(inode).any(|name| name == lost)
            })
        };
        let mut backoff = Backoff::short();
        while is_pending() {
            Box::pin(backoff.wait()).await;
        }
    }

    /// A name under which a rename to `name` may have found the same node, and which no longer leads there.
    async fn lost_name(&self, name: &KernelName, attr: &Attr) -> Option<KernelName> {
        // The kernel itself refuses to move a directory to another parent during a rename.
        let may_be_source = |other: &&KernelName| {
            *other != name
                && self.outside(other.0).0 == self.outside(name.0).0
                && (attr.kind != FileKind::Directory || other.0 == name.0)
        };
        let others: Vec<_> =
            self.names.unleased.borrow().names_of(attr.inode).filter(may_be_source).cloned().collect();
        for other in others {
            if attr.kind == FileKind::Directory || attr.nlink <= 1 {
                return Some(other);
            }
            let found =
                Box::pin(self.meta.lookup(self.inode(self.outside(other.0).1), other.1.clone())).await;
            if !found.is_ok_and(|found| found.inode == attr.inode) {
                return Some(other);
            }
        }
        None
    }

    /// The node's view, and its node outside that.
    pub(in crate::fs) fn outside(&self, node: u64) -> (ViewId, u64) {
        match self.special.node(node) {
            Some(Node::Fenced(view, outside)) => (view, outside),
            _ => (ViewId::default(), node),
        }
    }

    /// Sends the first user of a twin to the inode itself.
    pub(in crate::fs) async fn divert_from_twin(
        &self,
        node: u64,
        thread: u32,
        operation: &Operation,
    ) -> Result<(), Errno> {
        let Some((inode, kind, lost)) = self.names.twins.unused.borrow().get(&node).cloned() else {
            return Ok(());
        };
        let needs_inode = match operation {
            // For the sake of its mappings.
            Operation::Open { flags, .. } => *flags as i32 & libc::O_ACCMODE == libc::O_RDWR,
            // The kernel opens these by itself, after this request.
            Operation::GetAttr { .. } if matches!(kind, FileKind::Fifo | FileKind::Socket) => true,
            Operation::OpenDir { .. } | Operation::Lookup { .. } | Operation::SetAttr(_) => false,
            _ => return Ok(()),
        };
        self.names.twins.forget(node);
        let was_told_early = self.names.twins.take_early(thread, inode, &lost);
        let is_recent = self.names.vanished.was_told_within(thread, RETRIES_WITHIN);
        if !needs_inode && (was_told_early || is_recent) {
            note_race(Race::LateRetryMeetsTwin, || !is_recent);
            return Ok(());
        }
        let (until, mut backoff) = (Instant::now() + self.expiry_timeout(), Backoff::short());
        while self.names.unleased.borrow().names_of(inode).any(|name| *name == lost) {
            if Instant::now() >= until {
                self.names.twins.note_early(thread, inode, lost);
                break;
            }
            backoff.wait().await;
        }
        self.names.vanished.note(thread, super::Named::Inode);
        Err(Errno::ESTALE)
    }
}
