//! Tails: a synchronous change of a name in the transaction of a batch.

use super::leases::{chmod, entry, queued};
use super::*;
use protocol::batch::{Batch, Deferred, Tail};
use protocol::call::{Reply, Request};
use protocol::lease::{Fetch, Parts};
use protocol::terms::Extras;

const TIME: Timestamp = Timestamp { seconds: 1_700_000_000, nanoseconds: 7 };

impl Rig {
    fn with_tail(&mut self, owner: Owner, batch: Batch, op: WriteOp, created: Option<InodeId>) -> Response {
        self.sequence += 1;
        let (sequence, low_water, extras) = (self.sequence, self.sequence, Extras::default());
        let tail = Box::new(Tail { op, qualifier: None, preconditions: Vec::new(), created });
        self.call(owner, Request::BatchWithTail { sequence, low_water, batch, extras, tail }, None)
    }

    fn reserve(&mut self, owner: Owner) -> InodeId {
        InodeId(self.batch(owner, |batch| batch.reserve = true).numbers.expect("they were asked for").start)
    }

    /// Creates `f` as a tail, and returns it with a batch that changes and returns it.
    fn new_file(&mut self, owner: Owner) -> (InodeId, Batch) {
        let number = self.reserve(owner);
        let reply = self.with_tail(owner, Batch::default(), create("f", None), Some(number));
        assert_eq!(granted(reply), [number]);
        let batch = Batch {
            changes: vec![Deferred { op: chmod(number), time: TIME, created: None }],
            returns: vec![(number, Parts::NONE)],
            ..Batch::default()
        };
        (number, batch)
    }
}

#[track_caller]
fn granted(response: Response) -> Vec<InodeId> {
    match response {
        Ok(Reply::BatchedWithTail(batched, ..)) => {
            batched.grants.iter().map(|grant| grant.attr.inode).collect()
        }
        other => panic!("a tail was answered by {other:?}"),
    }
}

#[test]
fn one_transaction_finishes_a_file_and_leases_the_next() {
    let mut rig = Rig::new();
    let (one, other) = (rig.mount(1), rig.mount(2));
    let (first, batch) = rig.new_file(one);
    let (second, before) = (InodeId(first.0 + 1), rig.revision());
    assert_eq!(granted(rig.with_tail(one, batch, create("g", None), Some(second))), [second]);
    assert_eq!(rig.revision(), before + 1);
    assert_eq!(rig.fetch(other, Fetch::Attributes(first)).items[0].attr.mode, 0o700);
    queued(rig.call(other, Request::Fetch(entry("g")), None), one);
}

#[test]
fn a_tail_that_fails_or_has_to_wait_leaves_its_batch_undone() {
    let mut rig = Rig::new();
    let (one, other) = (rig.mount(1), rig.mount(2));
    let (first, batch) = rig.new_file(one);
    let (second, before) = (Some(InodeId(first.0 + 1)), rig.revision());
    assert_eq!(rig.with_tail(one, batch.clone(), create("f", None), second), Err(Errno::EEXIST.into()));
    rig.fetch(other, Fetch::Attributes(InodeId::ROOT));
    assert_eq!(rig.with_tail(one, batch.clone(), create("g", None), second), Err(MetaError::Busy));
    assert_eq!((rig.revision(), rig.rows(key::WRITE_BEHIND)), (before, 1));
    rig.try_batch(one, batch).expect("the batch alone is committed");
}

#[test]
fn a_tail_changes_a_name_and_takes_only_a_reserved_number() {
    let mut rig = Rig::new();
    let one = rig.mount(1);
    let (first, batch) = rig.new_file(one);
    let next = Some(InodeId(first.0 + 1));
    for (op, created) in [
        (chmod(first), None),
        (create("g", None), Some(first)),
        (create("g", Some(1)), next),
        (unlink("f"), next),
    ] {
        let reply = rig.with_tail(one, batch.clone(), op.clone(), created);
        assert!(matches!(reply, Err(MetaError::Refused(_))), "{op:?}: {reply:?}");
    }
}

#[test]
fn a_repeated_tail_is_executed_once_also_by_the_next_leader() {
    let mut rig = Rig::new();
    let one = rig.mount(1);
    let (first, _) = rig.new_file(one);
    rig.lead();
    rig.settle();
    let one = rig.attach(one, 1, &[]);
    rig.sequence -= 1;
    assert_eq!(granted(rig.with_tail(one, Batch::default(), create("f", None), Some(first))), [first]);
}
