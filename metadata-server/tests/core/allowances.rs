//! Allowances: write-behind below a quota, which stays exact.

use super::leases::queued;
use super::scope::{node, rename};
use super::totals::{ROOT, Volume, link, resize};
use super::*;
use protocol::batch::{Batch, Batched, Deferred};
use protocol::call::{Reply, Request};
use protocol::lease::Parts;
use protocol::terms::{Amount, Extras, Terms};

const TIME: Timestamp = Timestamp { seconds: 1_700_000_000, nanoseconds: 7 };
const BYTES: u64 = 400_000;

/// With `/q`, which has a quota, and a file in it.
fn limited() -> (Volume, InodeId, InodeId) {
    let mut volume = Volume::new();
    let top = volume.mkdir(ROOT, "q");
    volume.limit(top, Some(BYTES), Some(41)).expect("a quota");
    let file = volume.file(top, "f", 0);
    (volume, top, file)
}

impl Volume {
    /// A batch that keeps the allowances below `quotas`.
    fn try_terms(&mut self, owner: Owner, quotas: &[InodeId], fill: impl FnOnce(&mut Batch)) -> Response {
        let (mut batch, mut extras) = (Batch::default(), Extras::default());
        fill(&mut batch);
        extras.quotas = quotas.to_vec();
        self.rig.sequence += 1;
        let (sequence, low_water) = (self.rig.sequence, self.rig.sequence);
        self.rig.call(owner, Request::ExtendedBatch { sequence, low_water, batch, extras }, None)
    }

    fn terms(&mut self, owner: Owner, quotas: &[InodeId], fill: impl FnOnce(&mut Batch)) -> (Batched, Terms) {
        match self.try_terms(owner, quotas, fill) {
            Ok(Reply::BatchedWithTerms(batched, terms)) => (batched, terms),
            other => panic!("a batch was answered by {other:?}"),
        }
    }

    fn lease(&mut self, owner: Owner, inode: InodeId) -> Terms {
        self.terms(owner, &[], |batch| batch.wanted = vec![(inode, 0)]).1
    }
}

#[test]
fn each_session_gets_a_share_of_the_room_that_is_left() {
    let (mut volume, top, file) = limited();
    let (one, other) = (volume.rig.mount(1), volume.rig.mount(2));
    let terms = volume.lease(one, file);
    assert_eq!(
        (terms.grants[0].quota, terms.allowances),
        (Some(top), vec![(top, Amount { bytes: BYTES / 4, inodes: 10 })])
    );
    assert_eq!(volume.lease(other, top).allowances, [(top, Amount { bytes: BYTES * 3 / 16, inodes: 7 })]);
}

#[test]
fn a_batch_beyond_its_allowance_has_no_effect() {
    let (mut volume, top, file) = limited();
    let one = volume.rig.mount(1);
    volume.lease(one, file);
    let grow = |size| {
        move |batch: &mut Batch| {
            batch.changes = vec![Deferred { op: resize(file, size), time: TIME, created: None }]
        }
    };
    assert!(matches!(volume.try_terms(one, &[top], grow(BYTES / 4 + 1)), Err(MetaError::Refused(_))));
    let (_, terms) = volume.terms(one, &[top], grow(BYTES / 4));
    assert_eq!(terms.allowances[0].1.bytes, BYTES * 3 / 16);
}

#[test]
fn a_change_that_needs_the_room_waits_for_the_allowance_and_then_fits_exactly() {
    let (mut volume, top, file) = limited();
    let (one, second) = (volume.rig.mount(1), volume.file(top, "g", 0));
    volume.lease(one, file);
    assert_eq!(volume.run(resize(second, BYTES * 3 / 4)), Ok(()));
    // Even the refusal waits: the mount may have removed something.
    for size in [BYTES, BYTES + 1] {
        assert_eq!(volume.run(resize(second, size)), Err(MetaError::Busy));
        assert!(volume.rig.told(one).contains(&Notice::ReturnWriteBehind(None)));
    }
    volume.terms(one, &[], |batch| batch.returns = vec![(file, Parts::NONE)]);
    assert_eq!(volume.run(resize(second, BYTES + 1)), Err(Errno::EDQUOT.into()));
    assert_eq!(volume.run(resize(second, BYTES)), Ok(()));
    let tables = [key::ALLOWANCE, key::ALLOWED, key::ALLOWANCE_BELOW];
    assert_eq!(tables.map(|table| volume.rig.rows(table)), [0; 3]);
}

#[test]
fn an_allowance_counts_against_every_quota_above_and_ends_with_its_session() {
    let (mut volume, top, file) = limited();
    let (one, inner) = (volume.rig.mount(1), volume.mkdir(top, "inner"));
    volume.limit(inner, Some(100 * BYTES), None).expect("a quota");
    assert_eq!(volume.lease(one, inner).allowances[0].1.bytes, BYTES / 4);
    assert_eq!(volume.run(resize(file, BYTES)), Err(MetaError::Busy));
    assert_eq!(volume.limit(inner, None, None), Err(MetaError::Busy));
    volume.rig.pass(2 * u64::from(TIMEOUT_MS), &[volume.admin]);
    assert_eq!(volume.run(resize(file, BYTES)), Ok(()));
}

#[test]
fn nothing_is_leased_below_a_full_quota_or_with_names_below_two() {
    let (mut volume, top, file) = limited();
    let (one, other) = (volume.rig.mount(1), volume.mkdir(ROOT, "other"));
    let linked = volume.add(node(other, "linked", FileKind::File, 1, 0o644));
    volume.run(link(linked, ROOT, "outside")).expect("no quota is between them");
    volume.limit(other, Some(BYTES), None).expect("a quota");
    volume.run(resize(file, BYTES)).expect("it fits");
    for inode in [top, linked] {
        assert_eq!(volume.lease(one, inode), Terms::default());
    }
}

#[test]
fn a_leased_file_does_not_leave_its_quota() {
    let (mut volume, top, file) = limited();
    let one = volume.rig.mount(1);
    volume.lease(one, file);
    queued(volume.rig.change(one, rename(top, "f", ROOT), None), one);
}

#[test]
fn a_new_quota_recalls_the_read_leases_on_its_directory() {
    let mut volume = Volume::new();
    let (top, reader) = (volume.mkdir(ROOT, "q"), volume.rig.mount(1));
    volume.rig.fetch(reader, protocol::lease::Fetch::Attributes(top));
    assert_eq!(volume.limit(top, Some(BYTES), None), Err(MetaError::Busy));
    assert_eq!(volume.rig.acknowledge(reader, &[]), [(top, Parts::BODY)]);
    assert_eq!(volume.limit(top, Some(BYTES), None), Ok(()));
}
