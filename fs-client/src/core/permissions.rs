//! The mode and owners that the kernel has for an inode.
//!
//! The kernel sends a GETATTR before it checks access, but then checks against its inode. That still has the old mode if a
//! write, an invalidation or another answer has made it discard this one. It takes the answer to a SETATTR however late.

use super::cache::Name;
use protocol::precondition::AclDigest;
use protocol::{Attr, FileKind, InodeId};
use std::collections::VecDeque;
use std::time::Duration;

/// For all attempts of one caller, without the waits for servers and for visible threads.
const TIMEOUT: Duration = Duration::from_secs(10);
const STICKY: u16 = 0o1000;
const SETGID: u16 = 0o2000;
/// Removals that the kernel may be repeating at one time. Beyond it the oldest caller gets ESTALE.
const REMOVALS_MAX: usize = 256;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Permissions {
    pub(crate) mode: u16,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

impl Permissions {
    pub(crate) fn of(attr: &Attr) -> Self {
        Self { mode: (attr.mode & 0o7777) as u16, uid: attr.uid, gid: attr.gid }
    }

    /// One bit for each thing that the mode allows.
    fn grants(self) -> u16 {
        self.mode ^ STICKY
    }

    pub(crate) fn owners(self) -> (u32, u32) {
        (self.uid, self.gid)
    }

    /// Setgid restricts the modes of new files. The first bit for the group puts an ACL in force, which may deny.
    fn allows_all_of(self, before: Self) -> bool {
        let enables_acl = before.mode & 0o070 == 0 && self.mode & 0o070 != 0;
        self.owners() == before.owners()
            && (before.grants() ^ SETGID) & !(self.grants() ^ SETGID) == 0
            && !(enables_acl && before.mode & 0o002 != 0)
    }

    /// Whether the kernel reads the access ACL for this user.
    pub(crate) fn needs_acl(self, uid: u32) -> bool {
        self.uid != uid && self.mode & 0o070 != 0
    }

    /// Whether the user may remove only its own entries of this directory.
    pub(crate) fn is_sticky_for(self, uid: u32) -> bool {
        self.mode & STICKY != 0 && self.uid != uid
    }
}

/// What a check depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Grounds {
    Owners,
    /// The mode and the ACL too. Such a caller has the inode's lock from its check to its answer.
    Access,
}

/// Why the kernel may have others than the last.
#[derive(Clone, Copy, Debug, Default)]
struct Doubt {
    /// The caller of a SETATTR ends it by waking.
    is_due: bool,
    /// An untaken answer has a third value, which may yet replace the one that is seen.
    has_detour: bool,
    has_other_owners: bool,
    /// Of all the others together.
    grants: u16,
}

/// The last that the kernel was sent.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SentPermissions {
    last: Permissions,
    doubt: Option<Doubt>,
    /// Another mount has changed the owners. A call that the kernel checked before may come at any later time.
    had_other_owners: bool,
    /// Likewise for any change that may have taken a right away.
    had_other_access: bool,
    /// `None` until the kernel asks.
    acl: Option<AclDigest>,
    changes: u32,
}

/// One attempt to put them in place.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attempt {
    /// An untaken SETATTR would bring older ones back, so it has to be awaited first.
    pub(crate) awaits_setters: bool,
    has_detour: bool,
    changes: u32,
}

/// What an attempt has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Finding {
    Taken,
    /// Or an unseen caller has yet to show that it has woken. With the time that all attempts have taken.
    Discarded(Duration),
    /// Likewise, and a fill of the file's pages has waited for servers all through one attempt. The answer to the mount's
    /// own GETATTR may have waited for that.
    Stalled(Duration),
    Unreachable(FileKind),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Answer,
    Refuse,
    /// Make the kernel discard the answers that are on their way, and try again.
    Invalidate,
    /// Take the inode's lock, and try again.
    Lock,
    /// Wait for the fills, and begin anew.
    AwaitFills,
}

impl SentPermissions {
    /// Those of a new inode.
    pub(crate) fn new(last: Permissions) -> Self {
        Self { last, ..Self::default() }
    }

    /// The kernel may discard these.
    pub(crate) fn offer(&mut self, permissions: Permissions) {
        let before = std::mem::replace(&mut self.last, permissions);
        if before == permissions {
            return;
        }
        let (earlier, has_new_owners) =
            (self.doubt.unwrap_or_default(), before.owners() != permissions.owners());
        self.doubt = Some(Doubt {
            is_due: false,
            has_detour: self.doubt.is_some(),
            has_other_owners: earlier.has_other_owners || has_new_owners,
            grants: earlier.grants | before.grants(),
        });
        self.had_other_owners |= has_new_owners;
        self.had_other_access |= !permissions.allows_all_of(before);
        self.changes = self.changes.wrapping_add(1);
    }

    pub(crate) fn offer_acl(&mut self, acl: AclDigest) {
        self.had_other_access |= self.acl.replace(acl).is_some_and(|before| before != acl);
    }

    /// A call that has the inode's lock will [`force`](Self::force) these, unless it is abandoned.
    pub(crate) fn announce(&mut self, permissions: Permissions) {
        let before = (self.had_other_owners, self.had_other_access);
        self.offer(permissions);
        (self.had_other_owners, self.had_other_access) = before;
    }

    /// The kernel takes these in any case.
    pub(crate) fn force(&mut self, permissions: Permissions) {
        self.announce(permissions);
        self.doubt = self.doubt.map(|doubt| Doubt { is_due: true, ..doubt });
    }

    /// Offers these; `None` if they are in place. `has_setter`: whether a caller that forces attributes has yet to wake.
    pub(crate) fn begin(
        &mut self,
        permissions: Permissions,
        has_setter: impl Fn() -> bool,
    ) -> Option<Attempt> {
        self.doubt.take_if(|doubt| doubt.is_due && !has_setter());
        self.offer(permissions);
        let Doubt { is_due, has_detour, .. } = self.doubt?;
        Some(Attempt { awaits_setters: !is_due, has_detour, changes: self.changes })
    }

    /// What follows an attempt for this user.
    pub(crate) fn conclude(&mut self, attempt: Attempt, finding: Finding, uid: u32) -> Step {
        let Some(doubt) = self.doubt else { return Step::Answer };
        let lost = if doubt.has_other_owners { u16::MAX } else { doubt.grants & !self.last.grants() };
        let is_over = match finding {
            Finding::Taken if attempt.has_detour => {
                self.doubt = Some(Doubt { has_detour: false, ..doubt });
                return Step::Invalidate;
            }
            Finding::Taken => true,
            Finding::Discarded(spent) | Finding::Stalled(spent) if spent < TIMEOUT => return Step::Lock,
            Finding::Discarded(_) | Finding::Stalled(_) => false,
            // Nothing will ever show them. A refusal would cut off a whole tree, or follow each `chmod` on this mount.
            Finding::Unreachable(kind) => kind == FileKind::Directory || doubt.is_due || lost == 0,
        };
        self.doubt.take_if(|_| is_over && attempt.changes == self.changes);
        // Root runs a program if anybody may.
        let applying = if uid == self.last.uid { 0o7700 } else { 0o7077 } | if uid == 0 { 0o111 } else { 0 };
        match finding {
            _ if is_over || lost & applying == 0 => Step::Answer,
            Finding::Stalled(_) => Step::AwaitFills,
            _ => Step::Refuse,
        }
    }

    pub(crate) fn is_in_place(&self) -> bool {
        self.doubt.is_none()
    }

    pub(crate) fn last(&self) -> (Permissions, Option<AclDigest>) {
        (self.last, self.acl)
    }

    /// Whether the kernel has checked every call against these.
    pub(crate) fn has_only(
        &self,
        grounds: Grounds,
        (current, acl): (Permissions, Option<AclDigest>),
    ) -> bool {
        let doubt = self.doubt.filter(|doubt| !doubt.is_due);
        match grounds {
            Grounds::Owners => {
                !self.had_other_owners
                    && doubt.is_none_or(|doubt| !doubt.has_other_owners)
                    && self.last.owners() == current.owners()
            }
            Grounds::Access => {
                !self.had_other_access
                    && doubt.is_none()
                    && self.last == current
                    && (acl.is_none() || acl == self.acl)
            }
        }
    }

    /// The one caller that may have been checked against others is checked again.
    pub(crate) fn forget_others(&mut self, grounds: Grounds) {
        match grounds {
            Grounds::Owners => self.had_other_owners &= self.doubt.is_some(),
            Grounds::Access => self.had_other_access &= self.doubt.is_some(),
        }
    }
}

/// Removals of another user's entry from a sticky directory that were sent back to the kernel. If one comes again, the
/// kernel has allowed it for that very inode.
#[derive(Debug, Default)]
pub(crate) struct StickyRemovals(VecDeque<(u32, Name, InodeId)>);

impl StickyRemovals {
    /// Notes the user's call if it is the first.
    pub(crate) fn is_repeated(&mut self, uid: u32, name: &Name, entry: &Attr) -> bool {
        let removal = (uid, name.clone(), entry.inode);
        if self.0.contains(&removal) {
            return true;
        }
        self.0.truncate(REMOVALS_MAX - 1);
        self.0.push_front(removal);
        false
    }

    /// The kernel learns what has this name now.
    pub(crate) fn note_entry(&mut self, name: (InodeId, &[u8]), found: Option<InodeId>) {
        self.0.retain(|(_, noted, inode)| (noted.0, noted.1.as_bytes()) != name || Some(*inode) == found);
    }
}

#[cfg(test)]
mod tests {
    use super::Finding::{Discarded, Stalled, Taken, Unreachable};
    use super::Step::{Answer, AwaitFills, Invalidate, Lock, Refuse};
    use super::*;

    const OPEN: Permissions = Permissions { mode: 0o644, uid: 1, gid: 1 };
    const CLOSED: Permissions = Permissions { mode: 0o600, ..OPEN };
    const GIVEN: Permissions = Permissions { uid: 2, ..OPEN };

    /// `None` if no attempt is needed.
    fn step(sent: &mut SentPermissions, current: Permissions, finding: Finding, uid: u32) -> Option<Step> {
        sent.begin(current, || false).map(|attempt| sent.conclude(attempt, finding, uid))
    }

    #[test]
    fn a_change_is_in_doubt_until_it_is_seen() {
        let mut sent = SentPermissions::new(OPEN);
        let steps = [Discarded(Duration::ZERO), Discarded(TIMEOUT), Taken, Taken];
        assert_eq!(
            steps.map(|it| step(&mut sent, CLOSED, it, 2)),
            [Some(Lock), Some(Refuse), Some(Answer), None]
        );
    }

    #[test]
    fn a_change_and_its_reversal_during_an_attempt_leave_a_doubt() {
        let mut sent = SentPermissions::new(OPEN);
        let attempt = sent.begin(CLOSED, || false).unwrap();
        [OPEN, CLOSED].into_iter().for_each(|it| sent.offer(it));
        assert_eq!(sent.conclude(attempt, Taken, 2), Answer);
        assert_eq!(
            [(); 3].map(|()| step(&mut sent, CLOSED, Taken, 2)),
            [Some(Invalidate), Some(Answer), None]
        );
    }

    #[test]
    fn only_a_setter_with_older_ones_is_awaited() {
        let mut sent = SentPermissions::new(OPEN);
        assert!(sent.begin(CLOSED, || true).unwrap().awaits_setters);
        sent.force(CLOSED);
        assert!(!sent.begin(CLOSED, || true).unwrap().awaits_setters);
        assert!(sent.begin(CLOSED, || false).is_none());
    }

    #[test]
    fn only_those_who_may_have_lost_a_right_are_refused() {
        let with = |mode| Permissions { mode, ..OPEN };
        for (current, steps) in [
            (CLOSED, [Answer, Refuse]),
            (with(0o444), [Refuse, Answer]),
            (with(0o777), [Answer, Answer]),
            (with(0o1644), [Refuse, Refuse]),
            (GIVEN, [Refuse, Refuse]),
        ] {
            for finding in [Discarded(TIMEOUT), Unreachable(FileKind::File)] {
                let found = [1, 2].map(|uid| step(&mut SentPermissions::new(OPEN), current, finding, uid));
                assert_eq!(found, steps.map(Some), "{current:?} {finding:?}");
            }
        }
    }

    #[test]
    fn nobody_is_refused_because_servers_hold_up_a_fill() {
        let stalled = |spent, uid| step(&mut SentPermissions::new(OPEN), CLOSED, Stalled(spent), uid);
        assert_eq!(stalled(Duration::ZERO, 2), Some(Lock));
        assert_eq!([1, 2].map(|uid| stalled(TIMEOUT, uid)), [Some(Answer), Some(AwaitFills)]);
    }

    #[test]
    fn another_mounts_chown_is_remembered_after_the_kernel_has_taken_it() {
        let mut sent = SentPermissions::new(OPEN);
        assert_eq!([CLOSED, GIVEN].map(|it| sent.has_only(Grounds::Owners, (it, None))), [true, false]);
        sent.offer(GIVEN);
        sent.forget_others(Grounds::Owners);
        step(&mut sent, GIVEN, Taken, 1);
        assert!(!sent.has_only(Grounds::Owners, (GIVEN, None)));
        sent.forget_others(Grounds::Owners);
        sent.force(OPEN);
        assert!(sent.has_only(Grounds::Owners, (OPEN, None)));
    }

    #[test]
    fn another_mounts_chmod_is_remembered_until_a_change_has_the_lock() {
        let mut sent = SentPermissions::new(OPEN);
        step(&mut sent, CLOSED, Taken, 1);
        assert_eq!(
            [Grounds::Owners, Grounds::Access].map(|it| sent.has_only(it, sent.last())),
            [true, false]
        );
        sent.forget_others(Grounds::Access);
        sent.force(OPEN);
        assert!(sent.has_only(Grounds::Access, (OPEN, None)));
    }

    #[test]
    fn a_grant_voids_no_check() {
        let with = |mode| Permissions { mode, ..OPEN };
        let changes = [(0o700, 0o777), (0o3777, 0o777), (0o777, 0o1777), (0o777, 0o2777), (0o707, 0o777)];
        assert_eq!(
            changes.map(|(old, new)| with(new).allows_all_of(with(old))),
            [true, true, false, false, false]
        );
    }

    #[test]
    fn a_removal_is_repeated_only_while_the_kernel_finds_the_same_inode() {
        let (mut removals, entry) = (StickyRemovals::default(), crate::engine::testing::attr(5, 0));
        let name = (InodeId(2), protocol::EntryName::new("f").expect("a legal name"));
        let after_lookup = |found: Option<u64>| {
            removals.note_entry((name.0, b"f"), found.map(InodeId));
            removals.is_repeated(7, &name, &entry)
        };
        assert_eq!([Some(5), Some(5), None, Some(6)].map(after_lookup), [false, true, false, false]);
    }
}
