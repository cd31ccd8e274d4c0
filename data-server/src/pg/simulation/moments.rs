//! What goes wrong at one certain moment, one rule per test.

use protocol::crc32c::crc32c;
use std::collections::BTreeSet;

use bytes::Bytes;
use protocol::data::{DataError, DataReply};
use protocol::replication::{
    Cursor, Fill, GroupObject, LogEntry, LogOp, Position, Room, StreamBody, TableImage, Unit,
};
use protocol::{DataServerId, InodeId, StoreUuid};

use super::reads::{ANY, INODE, world};
use super::store::{SimStore, Spoil};
use super::world::{PG, World};
use super::{check, seeds, settle};
use crate::pg::copy::{How, LocalCopy};
use crate::pg::member::{MemberRole, outline};
use crate::pg::types::{Context, Tick};
use crate::pg::{Me, Replica, Settings};
use crate::store::{BLOCK_BYTES, ObjectKey};

pub(super) const KEY: ObjectKey = ObjectKey { pg: PG.to_u64(), inode: INODE, chunk: 0 };

fn position(sequence: u64) -> Position {
    Position { version: 1, sequence }
}

/// A restart would find the older fill under way, and with it what the copy had when that began.
#[test]
fn a_fill_that_follows_an_unwritten_end_acknowledges_nothing_new() {
    let mut store = SimStore::default();
    let mut copy = LocalCopy::load(PG, &mut store).expect("an empty store");
    let mut cx = Context { now: Tick(0), unix_s: 0, lease_until: Tick(0), store: &mut store };
    let object = GroupObject { inode: InodeId(INODE), chunk: 0 };
    let op = LogOp::Zero { object, cut: None, truncate_seq: 0, offset: 0, length: 1 };
    let entry =
        |sequence| LogEntry { position: position(sequence), request: None, op: op.clone(), allocated: 0 };
    let fill = |base| Fill { base: position(base), cursor: Cursor::End, missing: vec![Unit::Object(object)] };
    let (floor, table) =
        (Position { version: 1, sequence: 0 }, TableImage { at: position(3), ..TableImage::default() });
    copy.start_fill(&mut cx, floor, (1..=3).map(entry).collect(), &table, fill(1), 1).expect("room");
    copy.mark_processed(1);
    copy.advance(1, 0);
    assert_eq!(copy.reached().written, 1, "it is incomplete");
    copy.end_fill(&mut cx).expect("room");
    let again = How { skip: &BTreeSet::new(), fill: Some(fill(3)), use_reserve: true, trim: None };
    copy.execute(&mut cx, Vec::new(), &again).expect("room");
    assert_eq!(copy.reached().written, 1, "that it was complete is not written");
    copy.advance(2, 0);
    assert_eq!(copy.reached().written, 3);
}

/// The primary meant to push the whole object, and forgets that when the link breaks.
#[test]
fn a_member_remembers_an_object_whose_operation_came_without_its_bytes() {
    let mut store = SimStore::default();
    let me = Me { server: DataServerId(2), store: StoreUuid(2), incarnation: 1 };
    let mut group = Replica::load(PG, me, Settings::default(), &mut store).expect("an empty store").group;
    let mut cx = Context { now: Tick(0), unix_s: 0, lease_until: Tick(0), store: &mut store };
    let (mut member, primary, empty) = (MemberRole::default(), DataServerId(1), Position::default());
    member.handle_hello(&mut group, &cx, primary, 1, &outline(empty, empty, &[]));
    let object = GroupObject { inode: InodeId(INODE), chunk: 0 };
    let op = LogOp::Write { object, cut: None, truncate_seq: 0, offset: 0, length: 8 };
    let entry = LogEntry { position: position(1), request: None, op, allocated: 0 };
    let append = StreamBody::Append { entry, apply: false, crc: 0 };
    member.handle_stream(&mut group, &mut cx, primary, (1, 1), append, Bytes::new());
    let restarted = LocalCopy::load(PG, &mut store).expect("it loads");
    assert_eq!(restarted.head(), position(1));
    assert_eq!(restarted.fill.map(|fill| fill.missing), Some(vec![Unit::Object(object)]));
}

/// What a server answers for the known object, if all its bytes are the same.
fn read(world: &mut World, server: DataServerId) -> Option<[u8; 8]> {
    let Ok(DataReply::Data { crc, .. }) = world.read_at(server, INODE, ANY) else { return None };
    (0..=u8::MAX).map(|byte| [byte; 8]).find(|bytes| crc32c(bytes) == crc)
}

/// Bytes for a repair are asked for, and the object is written before they arrive.
#[test]
fn a_repair_that_an_overwrite_passed_brings_no_old_bytes() {
    for seed in seeds(20) {
        let (mut world, primary, _) = world(seed);
        world.store(primary).damaged.insert((KEY, 0));
        assert!(world.read_at(primary, INODE, ANY).is_err(), "seed {seed}: it waits for the repair");
        world.write_filled(INODE, 9, 77);
        world.run_until(1000, |_| false);
        assert_eq!(read(&mut world, primary), Some([77; 8]), "seed {seed}");
        check(&mut world, seed);
        settle(&mut world, seed);
    }
}

/// The members answer at once, but nothing that they say is read before the primary's store has room.
#[test]
fn a_primary_whose_disk_is_slow_keeps_its_members() {
    for seed in seeds(20) {
        let (mut world, primary, _) = world(seed);
        world.write_known(INODE, 8);
        world.keep_busy(primary, 4000);
        world.write_known(INODE + 1, 9);
        let has_lost_one = |world: &World| world.meta.config().certain().count() < 3;
        assert!(!world.run_until(6000, has_lost_one), "seed {seed}\n{}", world.describe());
        check(&mut world, seed);
        settle(&mut world, seed);
    }
}

/// It lacks more than the split, so it is filled, and never executes it.
#[test]
fn a_split_goes_on_without_a_certain_member_that_has_lost_what_came_before() {
    for seed in seeds(20) {
        let (mut world, primary, [member, _]) = world(seed);
        world.write_known(INODE, 8);
        world.run_until(100, |_| false);
        world.sync(primary, world.end(primary));
        world.run_until(500, |_| false);
        world.silence(primary, member, 200);
        world.grow(1);
        world.run_until(200, |_| false);
        world.lose_unnoticed(member);
        assert!(
            world.run_until(20_000, |world| world.meta.groups.len() == 2),
            "seed {seed}\n{}",
            world.describe()
        );
        settle(&mut world, seed);
    }
}

/// All logs end with the same split when the power fails, so any member may be appointed; one got it by a backfill.
#[test]
fn a_copy_that_was_filled_across_a_split_hands_over_to_one_that_has_the_child() {
    let mut was_appointed = 0;
    for seed in seeds(20) {
        let (mut world, _, [_, filled]) = world(seed);
        let (all, before) = (world.ids(), world.end(filled).sequence);
        world.grow(1);
        let is_split = |world: &World| all.iter().all(|id| world.end(*id).sequence > before);
        assert!(world.run_until(5000, is_split), "seed {seed}");
        for server in &all {
            let store = world.store(*server);
            store.set_written(store.submitted());
            store.set_durable(store.submitted());
            world.stop(*server, true, Some(100));
        }
        fill_anew(world.store(filled));
        was_appointed +=
            u32::from(world.run_until(2000, |world| world.meta.config().primary == Some(filled)));
        let is_divided = |world: &World| world.meta.groups.len() == 2;
        assert!(world.run_until(20_000, is_divided), "seed {seed}\n{}", world.describe());
        settle(&mut world, seed);
    }
    assert!(was_appointed > 0);
}

/// A member that lost more than the split would be filled across it, and give up its copy of the child's objects.
#[test]
fn what_comes_before_a_split_is_on_every_disk_when_it_is_ordered() {
    for seed in seeds(20) {
        let (mut world, primary, _) = world(seed);
        world.write_known(INODE, 8);
        let before = world.end(primary).sequence;
        world.grow(1);
        assert!(world.run_until(5000, |world| world.end(primary).sequence > before), "seed {seed}");
        for server in world.ids() {
            assert!(world.store(server).durable_log_end(PG) >= before, "seed {seed}: server {server}");
        }
    }
}

/// The primary has executed a split that the others have not when the power fails, and is appointed.
#[test]
fn after_a_loss_of_power_a_child_begins_on_as_many_disks_as_the_pool_demands() {
    for seed in seeds(40) {
        let (mut world, primary, others) = world(seed);
        let before = lose_power_in_a_split(&mut world, primary, seed);
        others.into_iter().for_each(|other| world.silence(primary, other, 300));
        assert!(world.run_until(20_000, |world| world.meta.groups.len() == 2), "seed {seed}");
        let has_child = |server: &DataServerId| {
            let store = world.store(*server);
            let copy = LocalCopy::load(PG, store).expect("it was read before");
            copy.split_at.sequence > before && store.durable_log_end(PG) > before
        };
        assert!(others.iter().any(has_child), "seed {seed}\n{}", world.describe());
        settle(&mut world, seed);
    }
}

#[test]
fn a_group_is_divided_in_the_end_although_its_uncertain_members_never_answer() {
    for seed in seeds(10) {
        let (mut world, primary, others) = world(seed);
        lose_power_in_a_split(&mut world, primary, seed);
        others.into_iter().for_each(|other| world.silence(primary, other, 50_000));
        assert!(world.run_until(45_000, |world| world.meta.groups.len() == 2), "seed {seed}");
        settle(&mut world, seed);
    }
}

/// Only the primary has the split when the power fails. Returns when it leads again, with the sequence before the split.
fn lose_power_in_a_split(world: &mut World, primary: DataServerId, seed: u64) -> u64 {
    world.write_known(INODE, 8);
    world.run_until(100, |_| false);
    let before = world.end(primary).sequence;
    world.grow(1);
    assert!(world.run_until(5000, |world| world.end(primary).sequence > before), "seed {seed}");
    let store = world.store(primary);
    store.set_written(store.submitted());
    store.set_durable(store.submitted());
    for server in world.ids() {
        world.stop(server, true, Some(100));
    }
    assert!(world.run_until(20_000, |world| world.meta.config().activated), "seed {seed}");
    before
}

/// From its activation on the planner may give the lead to a member that cannot divide the group.
#[test]
fn a_new_primary_has_its_group_divided_before_it_is_activated() {
    for seed in seeds(20) {
        let (mut world, _, [next, _]) = world(seed);
        let before = world.end(next).sequence;
        world.grow(1);
        assert!(world.run_until(5000, |world| world.end(next).sequence > before), "seed {seed}");
        world.move_primary(next);
        assert!(world.run_until(20_000, |world| world.meta.config().activated), "seed {seed}");
        assert_eq!(world.meta.groups.len(), 2, "seed {seed}");
        settle(&mut world, seed);
    }
}

/// Leaves a store whose server does not run as after a backfill that found nothing to copy.
fn fill_anew(store: &mut SimStore) {
    let mut copy = LocalCopy::load(PG, store).expect("it was read before");
    let ((floor, log), table) = (copy.log.end(usize::MAX), copy.table.image(copy.head()));
    let fill = Fill { base: Position::default(), cursor: Cursor::Start, missing: Vec::new() };
    let mut cx = Context { now: Tick(0), unix_s: 0, lease_until: Tick(0), store };
    while copy.is_moving() {
        copy.move_objects(&mut cx).expect("room");
    }
    copy.start_fill(&mut cx, floor, log, &table, fill, copy.pg_num).expect("room");
    copy.end_fill(&mut cx).expect("room");
    store.set_written(store.submitted());
    store.set_durable(store.submitted());
}

/// The metadata cluster forgets a truncation once it is swept.
#[test]
fn a_sweep_is_on_every_disk_when_it_is_answered() {
    for seed in seeds(20) {
        let (mut world, primary, _) = world(seed);
        world.cut_to_nothing(INODE);
        assert!(world.run_until(5000, World::has_late_answer), "seed {seed}");
        assert!(matches!(world.late_answer(), Some(Ok(DataReply::Trimmed { .. }))), "seed {seed}");
        let swept = world.end(primary).sequence;
        for server in world.ids() {
            assert!(world.store(server).durable_log_end(PG) >= swept, "seed {seed}: server {server}");
        }
    }
}

const BLOCK: u64 = BLOCK_BYTES as u64;

/// What a read that waited for a repair was told: whether these are the bytes.
fn was_told(world: &mut World, bytes: &[u8]) -> bool {
    matches!(world.late_answer(), Some(Ok(DataReply::Data { crc, .. })) if crc == crc32c(bytes))
}

/// Three damaged blocks are asked for, and the one between is written before they arrive.
#[test]
fn a_repair_that_an_overwrite_passed_repairs_the_other_blocks() {
    for seed in seeds(20) {
        let (mut world, primary, _) = world(seed);
        world.write_range(INODE, 8, 0..3 * BLOCK, 5);
        world.run_until(1000, |_| false);
        world.store(primary).damaged.extend((0..3).map(|block| (KEY, block)));
        assert!(world.read_first(primary, INODE, 3 * BLOCK as u32, ANY).is_err(), "seed {seed}: it waits");
        world.write_range(INODE, 9, BLOCK..2 * BLOCK, 77);
        world.run_until(1000, |_| false);
        let bytes = [[5; BLOCK_BYTES], [77; BLOCK_BYTES], [5; BLOCK_BYTES]].concat();
        assert!(was_told(&mut world, &bytes), "seed {seed}\n{}", world.describe());
        check(&mut world, seed);
        settle(&mut world, seed);
    }
}

/// Damaged blocks are asked for, and the object ends before them when they arrive.
#[test]
fn a_repair_that_a_truncation_passed_makes_nothing_longer() {
    for seed in seeds(20) {
        let (mut world, primary, _) = world(seed);
        world.write_range(INODE, 8, 0..3 * BLOCK, 5);
        world.run_until(1000, |_| false);
        world.store(primary).damaged.extend([(KEY, 1), (KEY, 2)]);
        assert!(world.read_first(primary, INODE, 3 * BLOCK as u32, ANY).is_err(), "seed {seed}: it waits");
        world.write_after(INODE, 9, vec![protocol::Truncation { seq: 1, size: 10 }], 0..8, 77);
        world.run_until(1000, |_| false);
        let answer = world.late_answer();
        assert!(matches!(answer, Some(Err(DataError::StaleTruncation { .. }))), "seed {seed}: {answer:?}");
        let bytes = [[77; 8].as_slice(), &[5; 2]].concat();
        assert_eq!(world.known(primary, INODE..INODE + 1)[&KEY].data, bytes, "seed {seed}");
        check(&mut world, seed);
        settle(&mut world, seed);
    }
}

/// Damaged blocks are asked for, and the object is longer when the bytes of the shorter one arrive.
#[test]
fn a_repair_that_an_append_passed_ends() {
    for seed in seeds(20) {
        let (mut world, primary, _) = world(seed);
        world.write_range(INODE, 8, 0..2 * BLOCK, 5);
        world.run_until(1000, |_| false);
        world.store(primary).damaged.extend([(KEY, 0), (KEY, 1)]);
        assert!(world.read_first(primary, INODE, 3 * BLOCK as u32, ANY).is_err(), "seed {seed}: it waits");
        world.write_range(INODE, 9, 2 * BLOCK..3 * BLOCK, 77);
        world.run_until(1000, |_| false);
        let bytes = [[5; BLOCK_BYTES], [5; BLOCK_BYTES], [77; BLOCK_BYTES]].concat();
        assert!(was_told(&mut world, &bytes), "seed {seed}\n{}", world.describe());
        check(&mut world, seed);
        settle(&mut world, seed);
    }
}

/// Of two members that are left, the one that surely has what was acknowledged lacks an object, and the other lost its
/// power. That one leads if its log says that it lost nothing; otherwise nobody does.
#[test]
fn who_lost_its_power_leads_in_the_place_of_an_incomplete_copy_if_it_has_everything() {
    let mut led = [0, 0];
    for seed in seeds(60) {
        let (mut world, primary, [certain, uncertain]) = world(seed);
        world.destroy(primary);
        world.stop(certain, false, Some(100));
        let had = miss_an_object(world.store(certain));
        world.stop(uncertain, true, Some(100));
        let has_all = world.store(uncertain).written_log_end(PG) >= had;
        let leads = world.run_until(12_000, |world| {
            world.meta.config().activated && world.meta.config().primary == Some(uncertain)
        });
        assert_eq!(leads, has_all, "seed {seed}\n{}", world.describe());
        led[usize::from(leads)] += 1;
        check(&mut world, seed);
        if has_all {
            settle(&mut world, seed);
        }
    }
    assert!(led[0] > 0 && led[1] > 0, "{led:?}");
}

/// A member gives an object up and its disk syncs that; then the power fails everywhere, and it alone has the last write.
#[test]
fn after_a_loss_of_power_everywhere_a_complete_copy_leads() {
    let mut was_ahead = 0;
    for seed in seeds(20) {
        let (mut world, primary, [incomplete, other]) = world(seed);
        world.write_filled(INODE + 1, 9, 77);
        world.run_until(30, |_| false);
        let store = world.store(incomplete);
        let had = miss_an_object(store);
        store.set_written(store.submitted());
        store.set_durable(store.submitted());
        for server in [incomplete, primary, other] {
            world.stop(server, true, Some(100));
        }
        was_ahead += u32::from([primary, other].iter().all(|id| world.store(*id).written_log_end(PG) < had));
        settle(&mut world, seed);
    }
    assert!(was_ahead > 0);
}

/// Each resigns in favour of the next, so that two cannot pass the group to and fro.
#[test]
fn the_one_whole_member_leads_after_two_incomplete_ones() {
    let mut were_both_appointed = 0;
    for seed in seeds(20) {
        let (mut world, primary, mut others) = world(seed);
        others.rotate_left((seed % 2) as usize);
        let [incomplete, whole] = others;
        for server in [primary, incomplete, whole] {
            world.stop(server, false, Some(100));
        }
        for server in [primary, incomplete] {
            miss_an_object(world.store(server));
            world.store(server).spoil(KEY, Spoil::Lose);
        }
        let appointed = std::cell::RefCell::new(BTreeSet::new());
        let leads = |world: &World| {
            appointed.borrow_mut().extend(world.meta.config().primary);
            world.meta.config().activated && world.meta.config().primary == Some(whole)
        };
        assert!(world.run_until(20_000, leads), "seed {seed}\n{}", world.describe());
        were_both_appointed += u64::from(appointed.borrow().len() == 3);
        settle(&mut world, seed);
        assert_eq!(world.known(primary, INODE..INODE + 1)[&KEY].data[0], INODE as u8, "seed {seed}");
    }
    super::assert_happened(were_both_appointed, "were both incomplete members appointed");
}

/// The primary lacks an object when it starts again. The only server that has it was away for longer than the log reaches.
#[test]
fn an_incomplete_primary_fills_nobody() {
    for seed in seeds(10) {
        let (mut world, primary, [away, other]) = world(seed);
        world.stop(away, false, Some(5000));
        assert!(world.run_until(4000, |world| world.meta.config().member(away).is_none()), "seed {seed}");
        for number in 10..50 {
            world.write_known(INODE + 1, number);
            world.run_until(20, |_| false);
        }
        world.silence(primary, away, 6000);
        let is_learner = |world: &World| world.meta.config().learners.iter().any(|m| m.server == away);
        assert!(world.run_until(6000, is_learner), "seed {seed}\n{}", world.describe());
        world.stop(other, false, None);
        world.stop(primary, false, Some(100));
        miss_an_object(world.store(primary));
        world.store(primary).spoil(KEY, Spoil::Lose);
        world.run_until(20_000, |_| false);
        let config = world.meta.config();
        assert!(config.primary == Some(primary) && config.member(away).is_some(), "seed {seed}: {config:?}");
        assert_eq!(world.known(away, INODE..INODE + 1).len(), 1, "seed {seed}\n{}", world.describe());
        check(&mut world, seed);
    }
}

/// What a member has acknowledged beyond the new primary is taken over, but not from an object of which it lacks bytes.
#[test]
fn a_new_primary_takes_nothing_from_an_incomplete_object() {
    for seed in seeds(20) {
        let (mut world, primary, [behind, ahead]) = world(seed);
        world.cut_link(primary, behind, 60_000);
        world.write_filled(INODE, 9, 77);
        world.run_until(400, |_| false);
        world.destroy(primary);
        world.stop(ahead, false, Some(100));
        miss_an_object(world.store(ahead));
        world.store(ahead).spoil(KEY, Spoil::Lose);
        let leads =
            |world: &World| world.meta.config().activated && world.meta.config().primary == Some(behind);
        assert!(world.run_until(20_000, leads), "seed {seed}\n{}", world.describe());
        world.run_until(500, |_| false);
        assert_eq!(read(&mut world, behind), Some([INODE as u8; 8]), "seed {seed}");
        settle(&mut world, seed);
    }
}

/// The first object of the group rotted everywhere, and a new server gets a copy of the group.
#[test]
fn what_nobody_can_read_keeps_nothing_else_from_a_new_member() {
    for seed in seeds(20) {
        let (mut world, primary, [one, other]) = world(seed);
        for server in [primary, one, other] {
            world.store(server).damaged.insert((KEY, 0));
        }
        world.destroy(other);
        let fresh = DataServerId(3);
        let has_the_rest = |world: &World| !world.known(fresh, INODE + 1..INODE + 2).is_empty();
        assert!(world.run_until(30_000, has_the_rest), "seed {seed}\n{}", world.describe());
        world.run_until(2000, |_| false);
        let is_certain = |world: &World| world.meta.config().certain().any(|member| member.server == fresh);
        assert!(!is_certain(&world), "seed {seed}: it lacks an object");
        world.write_filled(INODE, 9, 77);
        assert!(world.run_until(10_000, is_certain), "seed {seed}\n{}", world.describe());
        let copy = &world.known(fresh, INODE..INODE + 1)[&KEY];
        assert!(copy.data.iter().all(|byte| *byte == 77), "seed {seed}");
        check(&mut world, seed);
        settle(&mut world, seed);
    }
}

/// Marks an object as missing in a store whose server does not run. Returns the end of the log.
pub(super) fn miss_an_object(store: &mut SimStore) -> u64 {
    let mut copy = LocalCopy::load(PG, store).expect("it was read before");
    let object = GroupObject { inode: InodeId(INODE), chunk: 0 };
    let fill = Fill { base: copy.head(), cursor: Cursor::End, missing: vec![Unit::Object(object)] };
    let how = How { skip: &BTreeSet::new(), fill: Some(fill), use_reserve: true, trim: None };
    let mut cx = Context { now: Tick(0), unix_s: 0, lease_until: Tick(0), store };
    copy.execute(&mut cx, Vec::new(), &how).expect("room");
    copy.head().sequence
}

/// The bytes for a repair are lost on their way, and nothing else is.
#[test]
fn a_repair_whose_bytes_were_lost_asks_again() {
    for seed in seeds(40) {
        let (mut world, primary, others) = world(seed);
        world.store(primary).damaged.insert((KEY, 0));
        // While members write this, they answer questions and say nothing of how far they are.
        world.write_filled(INODE + 1, 9, 7);
        assert!(world.read_at(primary, INODE, ANY).is_err(), "seed {seed}: it waits for the repair");
        others.iter().for_each(|other| world.silence(*other, primary, 2 + seed % 5));
        world.run_until(2000, |_| false);
        assert_eq!(read(&mut world, primary), Some([INODE as u8; 8]), "seed {seed}");
        check(&mut world, seed);
    }
}

/// A block rots on the primary and on the only other member that is in sync; one that is about to become a member has it.
#[test]
fn a_learner_that_has_the_bytes_helps() {
    for seed in seeds(20) {
        let (mut world, primary, [one, other]) = world(seed);
        world.stop(other, false, Some(3000));
        world.slow_down(other, 60_000);
        let is_learner = |world: &World| world.meta.config().learners.iter().any(|m| m.server == other);
        assert!(world.run_until(10_000, |world| world.all_are_up() && is_learner(world)), "seed {seed}");
        world.run_until(20, |_| false);
        for server in [primary, one] {
            world.store(server).damaged.insert((KEY, 0));
        }
        assert!(world.read_at(primary, INODE, ANY).is_err(), "seed {seed}: it waits for the repair");
        world.run_until(2000, |_| false);
        let answer = world.late_answer();
        assert!(matches!(answer, Some(Ok(DataReply::Data { .. }))), "seed {seed}: {answer:?}");
        check(&mut world, seed);
    }
}

/// A full member has room again, and the word is lost.
#[test]
fn a_member_that_was_full_is_asked_whether_it_still_is() {
    for seed in seeds(20) {
        let (mut world, primary, [one, _]) = world(seed);
        world.store(one).room = Room::Full;
        world.write_filled(INODE, 8, 76);
        world.run_until(500, |_| false);
        world.silence(one, primary, 300);
        world.store(one).room = Room::Plenty;
        world.run_until(2000, |_| false);
        let another = INODE + 2;
        world.write_known(another, 9);
        let is_there = |world: &World| !world.known(primary, another..another + 1).is_empty();
        assert!(world.run_until(1000, is_there), "seed {seed}: it is still taken for full");
        check(&mut world, seed);
    }
}

/// A server that is above its ratio is to get another copy: that would take what its own groups need.
#[test]
fn a_full_server_gets_another_copy_once_it_has_room() {
    for seed in seeds(20) {
        let (mut world, _, [one, _]) = world(seed);
        // A short history would fit into one message.
        for inode in 60..if seed % 4 < 2 { 72 } else { 60 } {
            world.write_known(inode, inode);
            world.run_until(50, |_| false);
        }
        world.destroy(one);
        let fresh = world.ids().into_iter().max().expect("there are servers");
        world.store(fresh).room = if seed % 2 == 0 { Room::Full } else { Room::Little };
        let is_learner = |world: &World| world.meta.config().learners.iter().any(|m| m.server == fresh);
        assert!(world.run_until(20_000, is_learner), "seed {seed}: nobody takes its place");
        world.run_until(5000, |_| false);
        assert!(is_learner(&world), "seed {seed}: it was filled");
        world.store(fresh).room = Room::Plenty;
        assert!(
            world.run_until(20_000, |world| world.meta.is_healthy()),
            "seed {seed}\n{}",
            world.describe()
        );
        check(&mut world, seed);
    }
}

#[test]
fn a_returning_server_without_room_is_not_flooded() {
    for seed in seeds(10) {
        let (mut world, _, [one, _]) = world(seed);
        world.stop(one, false, Some(4000));
        world.run_until(3000, |_| false);
        (60..72).for_each(|inode| world.write_known(inode, inode));
        world.store(one).capacity = Some(0);
        world.run_until(11_000, |_| false);
        let overflows = world.store(one).overflows;
        assert!((1..8).contains(&overflows), "seed {seed}: {overflows} attempts");
        world.store(one).capacity = None;
        assert!(world.run_until(60_000, |world| world.meta.is_healthy()), "seed {seed}");
        check(&mut world, seed);
    }
}

/// A primary that nobody reaches is replaced, and may answer reads until its session has ended.
#[test]
fn nobody_takes_over_while_the_old_primary_may_serve() {
    for seed in seeds(20) {
        let (mut world, primary, others) = world(seed);
        world.isolate(primary, 60_000);
        others.iter().for_each(|other| world.cut_link(primary, *other, 60_000));
        world.move_primary(others[0]);
        let is_replaced = |world: &World| {
            let config = world.meta.config();
            config.activated && config.primary != Some(primary)
        };
        assert!(world.run_until(20_000, is_replaced), "seed {seed}\n{}", world.describe());
        assert_eq!(read(&mut world, primary), None, "seed {seed}: the old one answers");
        check(&mut world, seed);
    }
}

/// A member is away for a while. Before it has caught up another one is gone for good, and has to stay in the list until then.
#[test]
fn who_has_caught_up_counts_although_a_dead_member_stays() {
    for seed in seeds(20) {
        let (mut world, _, [one, other]) = world(seed);
        world.stop(one, false, Some(8000));
        let is_member = |world: &World, server| world.meta.config().in_sync_member(server).is_some();
        assert!(world.run_until(7000, |world| !is_member(world, one)), "seed {seed}: it is not dropped");
        world.stop(other, false, None);
        let has_returned = |world: &World| is_member(world, one) && !is_member(world, other);
        assert!(world.run_until(30_000, has_returned), "seed {seed}\n{}", world.describe());
        world.write_filled(INODE, 9, 77);
        world.run_until(2000, |_| false);
        assert_eq!(read(&mut world, one), Some([77; 8]), "seed {seed}");
        check(&mut world, seed);
    }
}

/// Recovery does not wait for clients then.
#[test]
fn a_dead_member_that_stays_in_the_list_is_no_second_copy() {
    for seed in seeds(5) {
        let (mut world, _, [one, other]) = world(seed);
        assert_eq!(world.whole_copies(), Some(3), "seed {seed}");
        world.stop(one, false, None);
        assert!(world.run_until(20_000, |world| world.meta.config().certain().count() == 2), "seed {seed}");
        world.stop(other, false, None);
        world.run_until(20_000, |_| false);
        assert_eq!(
            (world.meta.config().certain().count(), world.whole_copies()),
            (2, Some(1)),
            "seed {seed}"
        );
    }
}

/// All lose their power after a write that nobody synced. Whoever wrote it is told when he syncs, if it is gone.
#[test]
fn who_syncs_what_was_lost_everywhere_is_told() {
    let mut seen = [0, 0];
    for seed in seeds(60) {
        let (mut world, primary, _) = world(seed);
        world.write_filled(INODE, 9, 77);
        let has_all = |world: &World| world.known(primary, INODE..INODE + 1)[&KEY].data[0] == 77;
        assert!(world.run_until(300, has_all), "seed {seed}");
        let written = world.end(primary);
        world.lose_all_power();
        let serves = |world: &World| {
            world.all_are_up() && world.meta.is_healthy() && world.meta.config().version > written.version
        };
        assert!(world.run_until(60_000, serves), "seed {seed}\n{}", world.describe());
        let leader = world.meta.config().primary.expect("healthy");
        let is_there = world.known(leader, INODE..INODE + 1).get(&KEY).is_some_and(|o| o.data[0] == 77);
        let answer = world.sync(leader, written);
        assert_eq!(answer == Some(Err(DataError::LostWrites)), !is_there, "seed {seed}: {answer:?}");
        seen[usize::from(is_there)] += 1;
        check(&mut world, seed);
    }
    assert!(seen[0] > 0 && seen[1] > 0, "{seen:?}");
}

/// If it were lost, the others would go on without the write that a reader has seen.
#[test]
fn the_last_certain_member_shows_no_write_that_it_may_be_alone_with() {
    for seed in seeds(10) {
        let (mut world, primary, [last, other]) = world(seed);
        world.silence(primary, other, 1000);
        world.write_filled(INODE, 9, 77);
        world.run_until(300, |_| false);
        for server in [primary, other] {
            world.stop(server, true, Some(100));
            world.silence(last, server, 8000);
        }
        let leads =
            |world: &World| world.meta.config().primary == Some(last) && world.meta.config().activated;
        assert!(world.run_until(5000, leads), "seed {seed}\n{}", world.describe());
        world.run_until(200, |_| false);
        assert_eq!(read(&mut world, last), None, "seed {seed}\n{}", world.describe());
        world.run_until(20_000, |world| world.meta.is_healthy());
        world.run_until(200, |_| false);
        let primary = world.meta.config().primary.expect("it is healthy");
        assert_eq!(read(&mut world, primary), Some([77; 8]), "seed {seed}");
    }
}
