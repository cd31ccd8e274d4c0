//! What takes long goes on where it was interrupted.

use protocol::{DataServerId, StoreUuid};

use super::moments::miss_an_object;
use super::reads::{INODE, world};
use super::store::SimStore;
use super::world::{PG, World};
use super::{check, seeds, settle};
use crate::pg::{Context, GroupView, Me, Output, Replica, Settings, Tick};

fn write_many(world: &mut World, objects: u64) {
    for number in 10..10 + objects {
        world.write_known(INODE + number, number);
        world.run_until(100, |_| false);
    }
}

/// Objects that the scrub under way has compared.
fn scrubbed(world: &World) -> Option<u64> {
    Some(world.scrub_record()?.run?.objects)
}

#[test]
fn the_next_primary_scrubs_on_from_where_the_last_one_was() {
    for seed in seeds(5) {
        let (mut world, primary, _) = world(seed);
        // The place is kept every ten seconds, in which a thousand objects are compared here.
        write_many(&mut world, 1600);
        world.scrub();
        assert!(world.run_until(600_000, |world| scrubbed(world) > Some(1300)), "seed {seed}");
        world.stop(primary, false, None);
        let goes_on =
            |world: &World| world.meta.config().primary != Some(primary) && scrubbed(world).is_some();
        assert!(world.run_until(30_000, goes_on), "seed {seed}\n{}", world.describe());
        assert!(scrubbed(&world) > Some(800), "seed {seed}: it begins anew");
        check(&mut world, seed);
    }
}

#[test]
fn a_learner_that_was_killed_is_not_sent_again_what_it_has() {
    const OBJECTS: u64 = 400;
    for seed in seeds(5) {
        let (mut world, _, [learner, _]) = world(seed);
        world.stop(learner, false, Some(60_000));
        assert!(
            world.run_until(20_000, |world| world.meta.config().member(learner).is_none()),
            "seed {seed}"
        );
        write_many(&mut world, OBJECTS);
        let has = |world: &World, server: DataServerId| world.known(server, 0..u64::MAX).len() as u64;
        assert!(world.run_until(600_000, |world| has(world, learner) > OBJECTS / 2), "seed {seed}");
        world.stop(learner, false, Some(50));
        let (before, kept) = (world.copied, has(&world, learner));
        assert!(kept < OBJECTS, "seed {seed}: the fill was over");
        assert!(world.run_until(600_000, |world| world.meta.is_healthy()), "seed {seed}");
        assert!(
            world.copied - before < OBJECTS * 3 / 4,
            "seed {seed}: {} were copied",
            world.copied - before
        );
        settle(&mut world, seed);
    }
}

/// The group has all its copies, and the learner is to get one more.
#[test]
fn a_learner_that_is_no_member_for_a_moment_keeps_what_it_has() {
    let mut store = SimStore::default();
    let me = Me { server: DataServerId(9), store: StoreUuid(9), incarnation: 2 };
    miss_an_object(&mut store);
    let (world, ..) = world(1);
    let view = GroupView { config: world.meta.config().clone(), size: 3, ..GroupView::default() };
    let mut replica = Replica::load(PG, me, Settings::default(), &mut store).expect("it was read before");
    let mut is_removed_at = |now| {
        let mut cx = Context { now: Tick(now), unix_s: 0, lease_until: Tick(0), store: &mut store };
        if now == 0 {
            replica.handle_view(&mut cx, view.clone())
        } else {
            replica.handle_tick(&mut cx)
        }
        std::iter::from_fn(|| replica.poll_output()).any(|output| matches!(output, Output::Removed))
    };
    assert_eq!([is_removed_at(0), is_removed_at(1_000), is_removed_at(60_000)], [false, false, true]);
}
