//! Slow disks, two faults in a row, and mounts that keep others waiting.

use super::*;
use protocol::health::Report;
use protocol::meta::{LockRequest, LockResource};

impl Farm {
    fn pass_with_slow_disks(&mut self, seconds: u64, slow: &[u32]) {
        for _ in 0..seconds {
            for id in slow {
                self.call(self.servers[id], Request::Report(Report::SlowSyncs(2_000))).expect("a report");
            }
            self.pass(1000, &[]);
        }
    }
}

#[test]
fn groups_go_on_without_a_slow_disk_until_it_is_well() {
    let mut farm = Farm::new(version::NEWEST);
    farm.pass_with_slow_disks(4, &[2]);
    assert_eq!([1, 2, 3].map(|id| farm.groups_on(id)), [32, 0, 32]);
    assert!(farm.warnings().contains("data server 2 on host host2 has a slow disk"));
    farm.pass(20_000, &[]);
    assert_eq!(farm.groups_on(2), 32);
    assert!(!farm.warnings().contains("slow disk"));
}

#[test]
fn a_slow_disk_is_used_again_when_another_server_dies() {
    let mut farm = Farm::new(version::NEWEST);
    farm.pass_with_slow_disks(4, &[2]);
    farm.servers.remove(&1);
    farm.pass_with_slow_disks(14, &[2]);
    assert_eq!([2, 3].map(|id| farm.groups_on(id)), [32, 32]);
}

#[test]
fn the_survivor_of_a_stall_and_a_death_fills_the_server_that_stalled() {
    let mut farm = Farm::new(version::NEWEST);
    farm.pass(4_000, &[1]);
    farm.servers.remove(&2);
    farm.pass(13_000, &[]);
    for config in farm.map().pgs.values() {
        let certain: Vec<u32> = config.certain().map(|member| member.server.0).collect();
        assert!(config.activated && certain.contains(&1) && certain.contains(&3), "{config:?}");
    }
}

/// A mount with a write-behind lease that it never returns, and another that waits for it.
struct Standoff {
    farm: Farm,
    holder: Owner,
    waiter: Owner,
}

fn lock() -> WriteOp {
    let request = LockRequest { owner: 1, exclusive: true, start: 0, end: u64::MAX, pid: 1 };
    WriteOp::Lock {
        resource: LockResource::Named(name("n")),
        request,
        wait: true,
        holder: Default::default(),
    }
}

impl Standoff {
    fn new() -> Self {
        let mut farm = Farm::new(version::NEWEST);
        farm.configure("recall_timeout", "6s").expect("a setting");
        let (holder, waiter) = (farm.rig.patient_mount(2), farm.rig.mount(3));
        assert_eq!(farm.rig.leased(holder, InodeId::ROOT, 0).len(), 1);
        Self { farm, holder, waiter }
    }

    /// After how many milliseconds the holder's session ends, and how long before that it was last renewed.
    fn eviction(&mut self, silent_ms: u32, silent_servers: &[u32]) -> Option<(u64, u64)> {
        let Self { farm, holder, waiter } = self;
        let (began, mut renewed) = (farm.rig.ms, 0);
        for _ in 0..100 {
            if !farm.rig.lives(*holder) {
                return Some((farm.rig.ms - began, farm.rig.ms - renewed));
            }
            if farm.call(holder.connection, Request::Renew { low_water: 0 }).is_ok() {
                renewed = farm.rig.ms;
            }
            let _ = farm.call(holder.connection, Request::Report(Report::Writing(silent_ms)));
            farm.call(waiter.connection, Request::Renew { low_water: 0 }).expect("it lives");
            assert_eq!(farm.rig.answer(waiter.connection, lookup("f")), Err(MetaError::Busy));
            farm.pass(200, silent_servers);
        }
        None
    }
}

#[test]
fn a_stuck_mount_is_evicted_once_it_trusts_no_lease_and_is_named() {
    let mut standoff = Standoff::new();
    let (after, unrenewed) = standoff.eviction(60_000, &[]).expect("an eviction");
    assert!((9_000..11_000).contains(&after) && unrenewed > HORIZON_MS, "{after}, {unrenewed}");
    let Standoff { farm, holder, .. } = &mut standoff;
    assert!(farm.map().blocked.contains_key(&holder.session), "it is fenced");
    assert!(farm.warnings().contains(&format!("(session {}) was evicted", holder.session)));
}

#[test]
fn a_stuck_mount_keeps_its_lock_for_as_long_as_it_was_promised() {
    let mut standoff = Standoff::new();
    standoff.farm.rig.change(standoff.holder, lock(), None).expect("it is free");
    let (_, unrenewed) = standoff.eviction(60_000, &[]).expect("an eviction");
    assert!(unrenewed > TIMEOUT_MS.into(), "{unrenewed}");
}

#[test]
fn nobody_is_evicted_who_makes_progress_or_waits_for_data_servers_that_are_away() {
    assert_eq!(Standoff::new().eviction(500, &[]), None);
    assert_eq!(Standoff::new().eviction(60_000, &[1, 2]), None);
}

#[test]
fn a_lock_that_somebody_waits_for_is_taken_only_from_a_mount_that_is_stuck() {
    for (silent_ms, survives) in [(None, true), (Some(500), true), (Some(60_000), false)] {
        let Standoff { mut farm, holder, waiter } = Standoff::new();
        [holder, waiter].into_iter().for_each(|mount| drop(farm.rig.change(mount, lock(), None)));
        for _ in 0..30 {
            let report = silent_ms.map(|ms| (holder, Request::Report(Report::Writing(ms))));
            let renewals = [holder, waiter].map(|mount| (mount, Request::Renew { low_water: 0 }));
            renewals
                .into_iter()
                .chain(report)
                .for_each(|(mount, call)| drop(farm.call(mount.connection, call)));
            farm.pass(500, &[]);
        }
        assert_eq!((farm.rig.lives(holder), farm.rig.lives(waiter)), (survives, true), "{silent_ms:?}");
    }
}
