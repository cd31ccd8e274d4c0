//! Keeping the kernel from calling a rename done that another mount has made.
//!
//! The kernel looks up the source of a rename, and then its target. If another mount makes the same rename in between, both are
//! the same inode, and the call succeeds without a request, as POSIX wants for two links of one file. Two workers would have
//! claimed one job. So a thread that renames, and finds an inode which has just moved, gets a *twin*: a node of its own with the
//! same attributes. The kernel then sends the RENAME, which names no inode but the directories, and the leader decides.
//!
//! A twin is never cached. If it is used for anything else it answers ESTALE, and the kernel walks the path again.

use crate::core::cache::Name;
use crate::fs::kernel::cache::place_digest;
use crate::fs::{UNCACHED, ZabFs};
use crate::fuse::{Entry, RequestHeader};
use crate::os;
use crate::processes::Intent;
use crate::special::Node;
use protocol::{Attr, FileKind, InodeId, mutant};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Most threads whose last lookup is remembered. Beyond it, the oldest half is forgotten.
const THREADS_MAX: usize = 1024;
/// Of a thread whose call cannot be seen, two lookups within this time count as those of one rename.
const ONE_CALL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(in crate::fs) struct Twins {
    /// What each thread has found last, and when.
    found: RefCell<BTreeMap<u32, (InodeId, Name, Duration)>>,
    /// What it found before that, under another name.
    earlier: RefCell<BTreeMap<u32, (InodeId, Name, Duration)>>,
    /// The threads for which the last was a first twin. If the kernel was only checking an old name, it asks again at once.
    repeating: RefCell<BTreeSet<u32>>,
    /// The inode of each thread's last twin, and the end of the timeout for its old name.
    doubted: RefCell<BTreeMap<u32, (InodeId, Duration)>>,
}

impl Twins {
    /// The thread's lookups so far belong to a rename that has reached the mount.
    pub(in crate::fs) fn end_call(&self, thread: u32) {
        self.found.borrow_mut().remove(&thread);
        self.earlier.borrow_mut().remove(&thread);
        self.repeating.borrow_mut().remove(&thread);
        self.doubted.borrow_mut().remove(&thread);
    }

    /// Whether the thread repeats the lookup that got a first twin.
    fn is_repeated(&self, thread: u32, inode: InodeId, name: &Name, arrived: Duration) -> bool {
        let is_same = |(before, place, at): &(InodeId, Name, Duration)| {
            (*before, place) == (inode, name) && arrived < *at + ONE_CALL
        };
        self.repeating.borrow_mut().remove(&thread) && self.found.borrow().get(&thread).is_some_and(is_same)
    }

    /// Returns where and when the thread's lookup before this one found the same inode.
    ///
    /// If checking an old name finds a new inode, the kernel looks that name up again. The two count as one lookup.
    fn note(&self, thread: u32, inode: InodeId, name: &Name) -> Option<(Name, Duration)> {
        let mut found = self.found.borrow_mut();
        if found.len() >= THREADS_MAX {
            let mut times: Vec<_> = found.values().map(|(.., at)| *at).collect();
            let (_, middle, _) = times.select_nth_unstable(THREADS_MAX / 2);
            found.retain(|_, (.., at)| *at > *middle);
            self.earlier.borrow_mut().retain(|thread, _| found.contains_key(thread));
            self.repeating.borrow_mut().retain(|thread| found.contains_key(thread));
            self.doubted.borrow_mut().retain(|thread, _| found.contains_key(thread));
        }
        let (last, mut earlier) =
            (found.insert(thread, (inode, name.clone(), os::boottime()))?, self.earlier.borrow_mut());
        if last.1 != *name {
            earlier.insert(thread, last);
        } else if last.0 == inode {
            return None;
        }
        let (before, place, at) = earlier.get(&thread)?.clone();
        (before == inode && place != *name).then_some((place, at))
    }
}

impl ZabFs {
    /// The answer to a LOOKUP that has found `attr` under `name`, if that has to be a twin. The time that the
    /// lookup has taken since it `arrived` is not the caller's.
    pub(in crate::fs) async fn twin(
        &self,
        request: RequestHeader,
        name: &Name,
        attr: Attr,
        arrived: Duration,
    ) -> Option<Entry> {
        let (node, place) = (self.node_id(attr.inode), place_digest(name.0, &name.1));
        let new_twin = || {
            self.names.vanished.note_twin(request.pid);
            let node = self.special.lookup(Node::Twin(request.unique));
            Entry { node, generation: 0, attr, entry_valid: UNCACHED, attr_valid: UNCACHED }
        };
        if self.names.twins.is_repeated(request.pid, attr.inode, name, arrived)
            && matches!(self.settled_intent(request).await, Intent::Rename | Intent::Unknown)
        {
            return Some(new_twin());
        }
        let before = self.names.twins.note(request.pid, attr.inode, name);
        // Another thread may have found it under this name already.
        let was_elsewhere = attr.kind != FileKind::Directory
            && before.as_ref().is_some_and(|(_, at)| arrived < *at + ONE_CALL);
        let given = self.names.lending.given(node)?;
        // The kernel may have taken the source from its cache, and the other mount has waited for that timeout only.
        let (until, slack) =
            (given.elsewhere_until(place), if attr.nlink == 1 { ONE_CALL } else { Duration::ZERO });
        // When it walks a path again it uses no cache, and has no retry left.
        let is_retry = self.names.twins.doubted.borrow().get(&request.pid) == Some(&(attr.inode, until))
            || self
                .names
                .vanished
                .was_told_within(request.pid, os::boottime().saturating_sub(arrived) + ONE_CALL);
        let was_cached = !is_retry && !until.is_zero() && arrived < until + slack && until <= os::boottime();
        if !was_elsewhere && !was_cached && [0, place].contains(&given.place) {
            return None;
        }
        let has_moved = match &before {
            // The kernel itself refuses to move a directory to another parent during a rename.
            _ if attr.kind == FileKind::Directory => {
                before.is_some() || self.names.moves.parent(attr.inode) == Some(name.0)
            }
            _ if attr.nlink <= 1 => true,
            Some(((parent, name), _)) => {
                !self.meta.lookup(*parent, name.clone()).await.is_ok_and(|found| found.inode == attr.inode)
            }
            None => was_cached,
        };
        let is_renaming = has_moved
            && match self.settled_intent(request).await {
                Intent::Unknown => was_cached || before.is_some_and(|(_, at)| arrived < at + ONE_CALL),
                intent => intent == Intent::Rename,
            };
        if !is_renaming || mutant!("a-rename-succeeds-twice") {
            return None;
        }
        // Later lookups get the inode itself.
        self.names.lending.amend(node, |given| given.note_place(place));
        self.names.twins.repeating.borrow_mut().insert(request.pid);
        self.names.twins.doubted.borrow_mut().insert(request.pid, (attr.inode, until));
        Some(new_twin())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::EntryName;

    #[test]
    fn a_source_is_remembered_across_a_target_that_is_looked_up_twice() {
        let twins = Twins::default();
        let [source, target] = ["a", "b"].map(|name| (InodeId::ROOT, EntryName::new(name).unwrap()));
        let note = |inode, name| twins.note(7, InodeId(inode), name).map(|(place, _)| place);
        assert_eq!([note(5, &source), note(6, &target)], [None, None]);
        assert_eq!([note(5, &target), note(5, &target)], [Some(source.clone()), None]);
    }
}
