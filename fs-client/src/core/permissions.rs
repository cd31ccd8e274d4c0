//! The mode and owners that the kernel has for a file.
//!
//! The kernel sends a GETATTR before it checks access, but then checks against its inode. If a write or an invalidation has
//! made it discard the answer, that still has the old mode.

use protocol::Attr;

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
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum State {
    #[default]
    InPlace,
    /// The caller of a SETATTR puts them there when it wakes.
    Due,
    /// The kernel may have discarded them.
    Offered,
    /// It has discarded every attempt, so its checks prove nothing.
    Ignored,
}

/// The last that the kernel was sent.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SentPermissions {
    last: Permissions,
    state: State,
}

impl SentPermissions {
    /// Those of a new inode.
    pub(crate) fn new(last: Permissions) -> Self {
        Self { last, state: State::InPlace }
    }

    pub(crate) fn force(&mut self, permissions: Permissions) {
        if self.offer(permissions) != State::InPlace {
            self.state = State::Due;
        }
    }

    /// All callers of a SETATTR have woken.
    pub(crate) fn note_taken(&mut self) {
        if self.state == State::Due {
            self.state = State::InPlace;
        }
    }

    pub(crate) fn offer(&mut self, permissions: Permissions) -> State {
        if std::mem::replace(&mut self.last, permissions) != permissions && !self.are_ignored() {
            self.state = State::Offered;
        }
        self.state
    }

    /// An attempt to put these in place has ended.
    pub(crate) fn conclude(&mut self, permissions: Permissions, is_taken: bool) {
        self.state = match (is_taken, permissions == self.last) {
            (true, true) => State::InPlace,
            (true, false) => State::Offered,
            (false, _) => State::Ignored,
        };
    }

    pub(crate) fn are_ignored(&self) -> bool {
        self.state == State::Ignored
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OPEN: Permissions = Permissions { mode: 0o644, uid: 1, gid: 1 };
    const CLOSED: Permissions = Permissions { mode: 0o600, ..OPEN };

    #[test]
    fn a_change_is_in_doubt_until_the_last_one_is_seen() {
        let mut sent = SentPermissions::new(OPEN);
        assert_eq!(
            [OPEN, CLOSED, OPEN].map(|it| sent.offer(it)),
            [State::InPlace, State::Offered, State::Offered]
        );
        for (seen, state) in [(CLOSED, State::Offered), (OPEN, State::InPlace)] {
            sent.conclude(seen, true);
            assert_eq!(sent.offer(OPEN), state);
        }
    }

    #[test]
    fn forced_ones_are_in_place_when_their_caller_has_woken() {
        let mut sent = SentPermissions::new(OPEN);
        sent.force(CLOSED);
        assert_eq!(sent.offer(CLOSED), State::Due);
        sent.note_taken();
        assert_eq!(sent.offer(CLOSED), State::InPlace);
    }

    #[test]
    fn a_failure_stands_until_an_attempt_succeeds() {
        let mut sent = SentPermissions::new(OPEN);
        sent.conclude(CLOSED, false);
        assert_eq!(sent.offer(CLOSED), State::Ignored);
        sent.conclude(CLOSED, true);
        assert!(!sent.are_ignored());
    }
}
