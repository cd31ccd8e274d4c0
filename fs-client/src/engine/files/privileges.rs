//! Privileges of files: setuid, setgid and capabilities. Every write takes the capabilities, and one by anybody but root the rest.
//!
//! Only the metadata leader can, and a front end asks for it with each such write, as it does not know whether there is
//! anything to take. But while this session has the exclusive lease nobody else gives the file privileges:
//! once a write took them the next have nothing to take, and need not wait for the leader.

use std::cell::Cell;

/// What a session knows of the privileges of one file.
#[derive(Default)]
pub(in crate::engine) struct Privileges {
    /// How often this session may have given it some.
    given: Cell<u64>,
    /// How it was when the capabilities were taken, and when setuid and setgid were.
    taken: Cell<Option<Moment>>,
    set_id_taken: Cell<Option<Moment>>,
}

/// It is the same as long as nobody can have given the file privileges.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::engine) struct Moment {
    given: u64,
    /// Of the exclusive lease.
    tenure: u64,
}

impl Privileges {
    /// This session has changed the mode or the capabilities, or lost its session.
    pub(in crate::engine) fn given(&self) {
        self.given.set(self.given.get() + 1);
    }

    /// To be asked before a write takes them under the exclusive lease of this tenure.
    pub(in crate::engine) fn moment(&self, tenure: u64) -> Moment {
        Moment { given: self.given.get(), tenure }
    }

    /// A write took them, under an exclusive lease that began no later than `moment`.
    pub(in crate::engine) fn taken(&self, moment: Moment, with_set_id: bool) {
        self.taken.set(Some(moment));
        if with_set_id {
            self.set_id_taken.set(Some(moment));
        }
    }

    /// Whether there is surely nothing to take.
    pub(in crate::engine) fn are_gone(&self, tenure: Option<u64>, with_set_id: bool) -> bool {
        let taken = if with_set_id { &self.set_id_taken } else { &self.taken };
        tenure.is_some_and(|tenure| taken.get() == Some(self.moment(tenure)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn they_are_gone_until_somebody_may_have_given_new_ones() {
        let privileges = Privileges::default();
        privileges.taken(privileges.moment(1), true);
        assert!(!privileges.are_gone(None, true), "others may give it some at any time");
        assert!(!privileges.are_gone(Some(2), true), "or did between two leases");
        assert!(privileges.are_gone(Some(1), true));
        let before = privileges.moment(1);
        privileges.given();
        assert!(!privileges.are_gone(Some(1), true));
        privileges.taken(before, true);
        assert!(!privileges.are_gone(Some(1), true), "the write may have come first");
        privileges.taken(privileges.moment(1), true);
        assert!(privileges.are_gone(Some(1), true));
        privileges.given();
        privileges.taken(privileges.moment(1), false);
        assert!(privileges.are_gone(Some(1), false) && !privileges.are_gone(Some(1), true), "root wrote");
    }
}
