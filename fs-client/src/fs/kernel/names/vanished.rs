//! Inodes that are gone when the kernel comes for them.
//!
//! The kernel looks a name up and then names the inode. If the name was given to another file in between (`rename` over it), the first
//! one may be gone. On a local disk both are one step, so nobody may see that. The answer is ESTALE, for which the kernel
//! walks the whole path again, once; and so that this does not lose the same race again, what the thread looks up next stays for
//! a moment as if it were open.
//!
//! Everything but files is the kernel's to open, so the cluster does not know that it is: of a directory, FIFO, socket or device that is
//! gone the attributes are those that were seen last.

use crate::fs::{Answer, ROOT_NODE, ZabFs};
use crate::fuse::{Operation, Reply};
use crate::simulation::{Race, note_race};
use protocol::{Attr, Errno, FileKind, InodeId};
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::Instant;

/// Threads remembered; beyond, the oldest is forgotten and may lose its race again.
const THREADS_MAX: usize = 64;
/// How long a thread's next steps are looked after, and what it looked up stays.
const A_MOMENT: Duration = Duration::from_secs(10);
/// A request that takes so long has waited for the cluster.
const OUTAGE_MIN: Duration = Duration::from_millis(100);
/// Races lost in a row before a lookup is answered all the same.
const TRIES_MAX: u32 = 16;
/// Directories, FIFOs, sockets and devices remembered.
const OTHERS_MAX: usize = 65_536;

/// See the module.
#[derive(Default)]
pub(crate) struct Vanished {
    /// Who met a vanished inode, when, and how.
    threads: RefCell<VecDeque<(u32, Instant, Named)>>,
    others: RefCell<BTreeMap<InodeId, Attr>>,
}

impl Vanished {
    pub(in crate::fs) fn note(&self, thread: u32, named: Named) {
        let mut threads = self.threads.borrow_mut();
        threads.retain(|(other, ..)| *other != thread);
        if threads.len() >= THREADS_MAX {
            threads.pop_front();
        }
        threads.push_back((thread, Instant::now(), named));
    }

    /// A request of the thread, which came at `began`, is answered. An outage does not count towards the time since its ESTALE.
    pub(in crate::fs) fn note_wait(&self, thread: u32, began: Instant) {
        let waited = began.elapsed();
        if waited >= OUTAGE_MIN && thread != 0 {
            let mut threads = self.threads.borrow_mut();
            threads
                .iter_mut()
                .filter(|(other, at, _)| *other == thread && *at <= began)
                .for_each(|told| told.1 += waited);
        }
    }

    /// What a thread is told in place of ENOENT for something that has just been there.
    pub(in crate::fs) fn judge(&self, thread: u32, named: Named, answer: Answer) -> Answer {
        match (named, &answer) {
            (Named::Source, Err(Errno::ENOENT)) if self.is_retrying(thread) => {
                self.arrived(thread, named);
                answer
            }
            (Named::Inode | Named::Source, Err(Errno::ENOENT)) => {
                self.note(thread, named);
                Err(Errno::ESTALE)
            }
            // Its session was lost, and it went with that.
            (Named::Open, Err(Errno::ENOENT)) => Err(Errno::ESTALE),
            (Named::Inode, Ok(reply)) if is_end(reply) => {
                self.arrived(thread, named);
                answer
            }
            (Named::Source, Ok(_)) => {
                self.arrived(thread, named);
                answer
            }
            _ => answer,
        }
    }

    /// The thread got what it came for, or gave up. One that came to link looks at the file first.
    fn arrived(&self, thread: u32, named: Named) {
        // Whoever is in another pid namespace has the number 0, with all others there.
        if thread != 0 {
            self.threads.borrow_mut().retain(|(other, _, by)| *other != thread || *by != named);
        }
    }

    /// Whether the thread is here for the first time, and not because it was told ESTALE a moment ago, as it will be now.
    pub(in crate::fs) fn comes_first(&self, thread: u32) -> bool {
        let comes_first = thread != 0 && !self.is_retrying(thread);
        if comes_first {
            self.note(thread, Named::Inode);
        }
        comes_first
    }

    pub(in crate::fs) fn is_retrying(&self, thread: u32) -> bool {
        self.was_told_within(thread, A_MOMENT)
    }

    pub(in crate::fs) fn was_told_within(&self, thread: u32, time: Duration) -> bool {
        self.threads.borrow().iter().any(|(other, at, _)| *other == thread && at.elapsed() < time)
    }

    /// The same, unless it was told so for a name.
    pub(super) fn met_inode_within(&self, thread: u32, time: Duration) -> bool {
        self.threads
            .borrow()
            .iter()
            .any(|(other, at, by)| *other == thread && at.elapsed() < time && *by != Named::Other)
    }

    /// The kernel gets these attributes.
    pub(in crate::fs) fn note_attr(&self, attr: &Attr) {
        if matches!(attr.kind, FileKind::File | FileKind::Symlink) {
            return;
        }
        let mut others = self.others.borrow_mut();
        if others.len() >= OTHERS_MAX {
            others.pop_first();
        }
        others.insert(attr.inode, *attr);
    }

    /// The last attributes of an inode without a name that the kernel may have open.
    pub(in crate::fs) fn attr(&self, inode: InodeId) -> Option<Attr> {
        self.others.borrow().get(&inode).map(|attr| Attr { nlink: 0, ..*attr })
    }

    /// The kernel has forgotten the inode.
    pub(in crate::fs) fn forget(&self, inode: InodeId) {
        self.others.borrow_mut().remove(&inode);
    }
}

/// What an operation names that may be gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::fs) enum Named {
    /// An inode that was looked up before.
    Inode,
    /// The same, to give it another name. One without a name gets none, so that keeping it would not help.
    Source,
    /// An open file.
    Open,
    /// Nothing, or names in a directory.
    Other,
}

impl Named {
    /// By an operation on `node`.
    pub(in crate::fs) fn by(node: u64, operation: &Operation) -> Self {
        match operation {
            Operation::Link { source, .. } if *source != ROOT_NODE => Self::Source,
            Operation::Open { .. }
            | Operation::GetAttr { .. }
            | Operation::Statx { .. }
            | Operation::SetAttr(_)
            | Operation::ReadLink
            | Operation::SetXattr { .. }
            | Operation::GetXattr { .. }
            | Operation::ListXattr { .. }
            | Operation::RemoveXattr { .. }
                if node != ROOT_NODE =>
            {
                Self::Inode
            }
            Operation::Read { .. }
            | Operation::Write(_)
            | Operation::Fallocate { .. }
            | Operation::Seek { .. }
            | Operation::CopyFileRange { .. } => Self::Open,
            _ => Self::Other,
        }
    }
}

/// Whether the kernel has got to the end of a path with this. Attributes of directories and links are asked for on the way.
fn is_end(reply: &Reply) -> bool {
    match reply {
        Reply::Opened(_) => true,
        Reply::Attributes(attr, _) | Reply::Statx(attr, _) => {
            !matches!(attr.kind, FileKind::Directory | FileKind::Symlink)
        }
        _ => false,
    }
}

impl ZabFs {
    /// Looks something up as `look` does. For a thread that just met a vanished inode a file or link stays for a moment.
    pub(in crate::fs) async fn look_again(
        self: &Rc<Self>,
        thread: u32,
        look: impl AsyncFn() -> Result<Attr, Errno>,
    ) -> Result<Attr, Errno> {
        let mut tries = 0;
        loop {
            let attr = look().await?;
            tries += 1;
            let can_be_kept = matches!(attr.kind, FileKind::File | FileKind::Symlink);
            let is_at_risk = can_be_kept && self.names.vanished.is_retrying(thread);
            note_race(Race::LookupAfterLastRetry, || is_at_risk);
            if !is_at_risk || tries >= TRIES_MAX || self.keep(attr.inode).await {
                return Ok(attr);
            }
        }
    }

    /// Opens a file for a moment. `false` if it is gone already.
    async fn keep(self: &Rc<Self>, inode: InodeId) -> bool {
        let number = self.engine.files.next_number();
        if self.meta.open_file(inode, number).await.is_err() {
            return false;
        }
        let fs = self.clone();
        tokio::task::spawn_local(async move {
            tokio::time::sleep(A_MOMENT).await;
            fs.meta.close_file(inode, number, false).await;
        });
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::testing::attr;

    #[test]
    fn what_the_kernel_may_have_open_is_remembered_until_it_forgets() {
        let vanished = Vanished::default();
        vanished.note_attr(&attr(7, 0));
        vanished.note_attr(&Attr { kind: FileKind::Fifo, nlink: 1, ..attr(8, 0) });
        assert!(vanished.attr(InodeId(7)).is_none(), "the cluster knows who has a file open");
        assert_eq!(vanished.attr(InodeId(8)).map(|attr| (attr.kind, attr.nlink)), Some((FileKind::Fifo, 0)));
        vanished.forget(InodeId(8));
        assert!(vanished.attr(InodeId(8)).is_none());
    }

    #[test]
    fn threads_that_try_again_are_known_for_a_moment() {
        let vanished = Vanished::default();
        for thread in 0..100 {
            vanished.note(thread, Named::Inode);
        }
        assert!(vanished.is_retrying(99) && !vanished.is_retrying(0) && !vanished.is_retrying(100));
        assert_eq!(vanished.threads.borrow().len(), THREADS_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn a_retry_outlasts_an_outage() {
        let (vanished, began) = (Vanished::default(), Instant::now());
        [1, 2].into_iter().for_each(|thread| vanished.note(thread, Named::Inode));
        tokio::time::advance(2 * A_MOMENT).await;
        vanished.note_wait(1, began);
        assert!(vanished.is_retrying(1) && !vanished.is_retrying(2));
    }

    #[test]
    fn a_thread_tries_again_until_it_is_at_the_end_of_its_path() {
        let vanished = Vanished::default();
        let gone = || Err(Errno::ENOENT);
        let attributes = |kind| Ok(Reply::Attributes(Attr { kind, ..attr(7, 0) }, Duration::ZERO));
        assert!(matches!(vanished.judge(1, Named::Inode, gone()), Err(Errno::ESTALE)));
        let _ = vanished.judge(1, Named::Inode, attributes(FileKind::Directory));
        assert!(vanished.is_retrying(1), "the directory that the file is in");
        let _ = vanished.judge(1, Named::Inode, attributes(FileKind::File));
        assert!(!vanished.is_retrying(1));
        assert!(matches!(vanished.judge(1, Named::Source, gone()), Err(Errno::ESTALE)));
        let _ = vanished.judge(1, Named::Inode, attributes(FileKind::File));
        assert!(matches!(vanished.judge(1, Named::Source, gone()), Err(Errno::ENOENT)), "as on a local disk");
        assert!(matches!(vanished.judge(1, Named::Open, gone()), Err(Errno::ESTALE)));
        assert!(matches!(vanished.judge(1, Named::Other, gone()), Err(Errno::ENOENT)));
    }
}
