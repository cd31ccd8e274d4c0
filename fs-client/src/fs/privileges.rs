//! Privileges of files: setuid, setgid and capabilities. Every write takes the capabilities, and one by anybody but root the rest.
//!
//! Only the metadata leader can, and the kernel asks for it with each such write, as it does not know whether there is
//! anything to take. But while this mount has the right to [defer](super::deferral) nobody else gives the file privileges:
//! once a write took them the next have nothing to take, and need not wait for the leader.

use super::deferral::Deferral;
use std::cell::Cell;

/// What a mount knows of the privileges of one file.
#[derive(Default)]
pub(crate) struct Privileges {
    /// How often this mount may have given it some.
    given: Cell<u64>,
    /// How it was when the capabilities were taken, and when setuid and setgid were.
    taken: Cell<Option<Moment>>,
    set_id_taken: Cell<Option<Moment>>,
}

/// It is the same as long as nobody can have given the file privileges.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Moment {
    given: u64,
    /// How often the right to defer had been given back.
    returned: u64,
}

impl Privileges {
    /// This mount has changed the mode or the capabilities, or lost its session.
    pub(super) fn given(&self) {
        self.given.set(self.given.get() + 1);
    }

    /// To be asked before a write takes them under a right that had been given back so often.
    pub(super) fn moment(&self, returned: u64) -> Moment {
        Moment { given: self.given.get(), returned }
    }

    /// A write took them, in a time with the right to defer that began no later than `moment`.
    pub(super) fn taken(&self, moment: Moment, with_set_id: bool) {
        self.taken.set(Some(moment));
        if with_set_id {
            self.set_id_taken.set(Some(moment));
        }
    }

    /// Whether there is surely nothing to take.
    pub(super) fn are_gone(&self, deferral: &Deferral, with_set_id: bool) -> bool {
        let taken = if with_set_id { &self.set_id_taken } else { &self.taken };
        deferral.is_granted() && taken.get() == Some(self.moment(deferral.returned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn they_are_gone_until_somebody_may_have_given_new_ones() {
        let (privileges, deferral) = (Privileges::default(), Deferral::default());
        privileges.taken(privileges.moment(deferral.returned()), true);
        assert!(!privileges.are_gone(&deferral, true), "others may give it some at any time");
        assert!(deferral.take_right(deferral.returned()));
        assert!(privileges.are_gone(&deferral, true));
        let before = privileges.moment(deferral.returned());
        privileges.given();
        assert!(!privileges.are_gone(&deferral, true));
        privileges.taken(before, true);
        assert!(!privileges.are_gone(&deferral, true), "the write may have come first");
        privileges.taken(privileges.moment(deferral.returned()), true);
        assert!(privileges.are_gone(&deferral, true));
        privileges.given();
        privileges.taken(privileges.moment(deferral.returned()), false);
        assert!(privileges.are_gone(&deferral, false) && !privileges.are_gone(&deferral, true), "root wrote");
    }
}
