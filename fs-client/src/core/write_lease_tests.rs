//! The write lease's rules, one per test.

use super::*;
use WriteMode::{Exclusive, Extending, Shared};

struct Rig {
    lease: WriteLease,
    now: Duration,
}

impl Rig {
    /// With an active user, under the exclusive lease.
    fn exclusive(need: Need) -> (Self, u64) {
        let mut rig = Self { lease: WriteLease::new(InodeId(9)), now: Duration::from_secs(100) };
        let user = rig.enter(need);
        assert_eq!(rig.lease.admission(user), None);
        rig.send();
        rig.lease.granted(rig.now, Exclusive, 0);
        assert_eq!(rig.lease.admission(user), Some(Ok(())));
        (rig, user)
    }

    fn enter(&mut self, need: Need) -> u64 {
        self.lease.enter(self.now, need)
    }

    fn leave(&mut self, user: u64) {
        self.lease.leave(self.now, user);
    }

    #[track_caller]
    fn send(&mut self) -> LeaseChange {
        let Step::Send(change) = self.lease.plan(self.now, true) else {
            panic!("nothing to send: {:?}", self.lease)
        };
        self.lease.sent(self.now, change);
        change
    }

    #[track_caller]
    fn exchange(&mut self) -> LeaseChange {
        let change = self.send();
        self.lease.granted(self.now, change.mode, if change.reserve { RESERVATION_BYTES } else { 0 });
        change
    }

    fn is_quiet(&self) -> bool {
        !matches!(self.lease.plan(self.now, true), Step::Send(_))
    }

    /// With a reservation and one deferred append up to 200.
    fn appending() -> Self {
        let (mut rig, first) = Self::exclusive(Need::Append);
        rig.lease.begin_append(100);
        assert!(rig.is_quiet(), "one append is not worth a reservation");
        rig.leave(first);
        let second = rig.enter(Need::Append);
        rig.lease.begin_append(200);
        assert!(rig.exchange().reserve && rig.lease.may_defer_append(200));
        rig.lease.defer(rig.now, Some(Appended { truncate_seq: 1, end: 200, allocated: 4096 }));
        rig.leave(second);
        rig
    }
}

#[test]
fn deferred_appends_are_committed_after_a_second_and_an_idle_lease_is_returned() {
    let mut rig = Rig::appending();
    assert_eq!((rig.lease.size(100), rig.lease.plan(rig.now, true)), (200, Step::Wait(rig.now + DEFER_MAX)));
    rig.now += DEFER_MAX;
    let change = rig.exchange();
    assert_eq!(
        (change.mode, change.reserve, change.appended),
        (Exclusive, true, Some(Appended { truncate_seq: 1, end: 200, allocated: 4096 }))
    );
    rig.now += IDLE_MAX;
    assert_eq!(rig.exchange(), LeaseChange::new(InodeId(9), WriteMode::None));
    assert_eq!(rig.lease.plan(rig.now, true), Step::Rest);
}

#[test]
fn other_extensions_and_truncations_wait_for_the_end_of_the_reservation() {
    for need in [Need::Extend, Need::Whole, Need::Truncate] {
        let mut rig = Rig::appending();
        let user = rig.enter(need);
        let change = rig.send();
        assert!(!change.reserve && change.appended.is_some() && !rig.lease.may_defer_append(300));
        assert_eq!(rig.lease.admission(user), None, "a crash would count what it writes");
        rig.lease.granted(rig.now, Exclusive, 0);
        assert_eq!(rig.lease.admission(user), Some(Ok(())));
    }
}

#[test]
fn a_downgrade_waits_only_for_writes_in_several_parts() {
    for (need, mode) in [(Need::Overwrite, Shared), (Need::Append, Extending)] {
        let (mut rig, _stuck) = Rig::exclusive(need);
        rig.lease.defer(rig.now, None);
        rig.lease.recall(Recall::Return);
        rig.lease.recall(Recall::Downgrade);
        let change = rig.send();
        assert_eq!((change.mode, change.written, rig.lease.exclusive_tenure()), (mode, true, None));
    }
    let (mut rig, whole) = Rig::exclusive(Need::Whole);
    rig.lease.recall(Recall::Downgrade);
    assert!(rig.is_quiet() && rig.lease.wholes().is_none());
    rig.leave(whole);
    let next = rig.enter(Need::Whole);
    assert_eq!((rig.exchange().mode, rig.lease.admission(next)), (Extending, None));
    assert_eq!(rig.send().mode, Exclusive, "it queues behind the reader");
}

#[test]
fn a_busy_lease_is_returned_after_its_tenure_and_a_quiet_one_at_once() {
    let (mut rig, first) = Rig::exclusive(Need::Append);
    rig.lease.recall(Recall::Return);
    rig.leave(first);
    assert_eq!(rig.lease.plan(rig.now, true), Step::Wait(rig.now + PAUSE_MAX));
    let second = rig.enter(Need::Append);
    rig.now += TENURE_MIN;
    let third = rig.enter(Need::Overwrite);
    assert_eq!([second, third].map(|user| rig.lease.admission(user)), [Some(Ok(())), None]);
    assert!(rig.is_quiet(), "bytes are on their way");
    rig.leave(second);
    assert_eq!(rig.exchange().mode, WriteMode::None);

    let (mut rig, only) = Rig::exclusive(Need::Append);
    rig.leave(only);
    rig.now += PAUSE_MAX;
    rig.lease.recall(Recall::Return);
    assert_eq!(rig.exchange().mode, WriteMode::None);
}

#[test]
fn a_recall_that_overtakes_the_grant_lets_its_user_write_first() {
    let mut rig = Rig { lease: WriteLease::new(InodeId(9)), now: Duration::from_secs(100) };
    let user = rig.enter(Need::Whole);
    rig.send();
    rig.lease.recall(Recall::Downgrade);
    rig.lease.granted(rig.now, Exclusive, 0);
    assert_eq!(rig.lease.admission(user), Some(Ok(())));
    rig.leave(user);
    assert!(rig.send().mode < Exclusive);
}

#[test]
fn a_queued_upgrade_returns_the_lesser_lease_when_that_is_recalled() {
    let (mut rig, user) = Rig::exclusive(Need::Overwrite);
    rig.lease.recall(Recall::Downgrade);
    assert_eq!(rig.exchange().mode, Shared);
    rig.leave(user);
    rig.enter(Need::Whole);
    rig.send();
    rig.lease.refused(rig.now, None);
    rig.lease.recall(Recall::Return);
    rig.now += PAUSE_MAX;
    assert!(matches!(rig.lease.plan(rig.now, false), Step::Send(change) if change.mode == WriteMode::None));
}

#[test]
fn a_failed_extension_is_cut_before_the_next_begins() {
    let (mut rig, failed) = Rig::exclusive(Need::Extend);
    rig.lease.discard();
    rig.leave(failed);
    let next = rig.enter(Need::Append);
    assert!(rig.lease.is_leaving() && rig.lease.admission(next).is_none());
    assert!(rig.exchange().discard);
    assert_eq!((rig.exchange().mode, rig.lease.admission(next)), (Extending, Some(Ok(()))));
}

#[test]
fn a_lost_session_fails_waiters_and_ends_what_was_deferred() {
    let mut rig = Rig::appending();
    let (waiter, writes) = (rig.enter(Need::Extend), rig.lease.flush());
    rig.send();
    rig.lease.lose();
    rig.lease.granted(rig.now, Exclusive, 0);
    assert_eq!((rig.lease.mode(), rig.lease.admission(waiter)), (WriteMode::None, Some(Err(Errno::EIO))));
    assert!(rig.lease.is_committed(writes) && rig.lease.size(100) == 100);
}

#[test]
fn a_recall_waits_for_pages_and_lets_them_be_written() {
    for recall in [Recall::Downgrade, Recall::Return] {
        let (mut rig, pages) = Rig::exclusive(Need::Pages);
        rig.now += 2 * IDLE_MAX;
        assert!(rig.is_quiet() && !rig.lease.wants_pages(pages), "it is not idle");
        rig.lease.recall(recall);
        assert!(rig.is_quiet() && rig.lease.wants_pages(pages));
        for need in [Need::Overwrite, Need::Whole] {
            let write_back = rig.enter(need);
            assert_eq!(rig.lease.admission(write_back), Some(Ok(())));
            rig.leave(write_back);
        }
        rig.leave(pages);
        let next = rig.enter(Need::Pages);
        assert_eq!(rig.lease.admission(next), None, "the other session comes first");
        assert_ne!(rig.exchange().mode, Exclusive);
        assert_eq!(rig.exchange().mode, Exclusive);
        assert!(!rig.lease.wants_pages(next));
    }
}

#[test]
fn pages_do_not_keep_the_kernel_from_caching_attributes() {
    let (mut rig, _) = Rig::exclusive(Need::Pages);
    assert!(rig.lease.is_settled());
    rig.enter(Need::Overwrite);
    assert!(!rig.lease.is_settled());
}

#[test]
fn a_failed_extension_does_not_wait_for_pages() {
    let (mut rig, pages) = Rig::exclusive(Need::Pages);
    rig.lease.discard();
    assert!(rig.lease.wants_pages(pages));
    assert!(rig.exchange().discard);
}
