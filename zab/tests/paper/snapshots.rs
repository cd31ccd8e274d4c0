//! Followers for which the log does not reach back, and how long the log is kept for them.

use super::*;

const SNAPSHOT: SnapshotDescriptor = SnapshotDescriptor { id: 5, zxid: Zxid::new(1, 8), length: 1, crc: 0 };

fn purged(rig: &mut Rig) -> Option<Zxid> {
    let upto = |output| match output {
        Output::PurgeLog { upto } => Some(upto),
        _ => None,
    };
    rig.poll();
    rig.take().into_iter().find_map(upto)
}

fn progress(durable: Zxid) -> Progress {
    Progress { durable, synced: false, disk_ok: true, membership: 1 }
}

impl Rig {
    /// A leader whose log holds (1,6) to (1,10), with C in sync. It keeps nothing behind a checkpoint.
    fn lead_small(log_pinned_bytes_max: u64) -> (Rig, u64) {
        let config = Config {
            log_window_bytes: 0,
            inflight_bytes_max: 300,
            message_bytes_max: 300,
            txn_bytes_max: 100,
            log_pinned_bytes_max,
            ..Config::new(A)
        };
        let start = Record { log_start: z(1, 5), ..record(A, 1) };
        let log = (6..=10).map(|counter| entry(1, counter)).collect();
        let mut rig = Rig::configured(config, start, log, z(1, 5));
        let epoch = rig.stand();
        rig.sync();
        rig.hear(C, ack_epoch(C, epoch, 1, z(1, 10))).sync();
        rig.hear(C, ack(C, epoch, 0, z(1, 10)));
        assert_eq!((rig.peer.role(), rig.peer.delivered()), (Role::Leading { epoch }, z(1, 10)));
        rig.take();
        (rig, epoch)
    }

    /// B comes with a history that ends before the leader's log begins.
    fn need_snapshot(&mut self, epoch: u64) {
        self.hear(B, ack_epoch(B, epoch, 1, z(1, 2)));
        let need =
            Output::NeedSnapshot { to: B, session: session(B), at_least: self.peer.record().log_start };
        assert!(self.take().contains(&need));
    }
}

/// Only a log that no longer reaches back is replaced by a snapshot; NEWLEADER follows its installation.
#[test]
fn new_leader_follows_the_snapshot() {
    let start = Record { log_start: z(1, 5), ..record(A, 1) };
    let mut rig = Rig::starting(A, start, vec![entry(1, 6)], z(1, 5));
    let epoch = rig.stand();
    rig.sync();
    rig.hear(B, ack_epoch(B, epoch, 1, z(1, 2)));
    rig.hear(C, ack_epoch(C, epoch, 1, z(1, 6))).sync();
    let outputs = rig.take();
    assert!(outputs.iter().any(|output| matches!(output, Output::NeedSnapshot { to, .. } if *to == B)));
    let snapshot = SnapshotDescriptor { id: 5, zxid: z(1, 5), length: 1, crc: 0 };
    rig.peer.snapshot_started(B, session(B), z(1, 5));
    rig.peer.snapshot_sent(B, session(B), snapshot, rig.now);
    rig.poll();
    let said = rig.said_to(B);
    assert!(said.iter().any(|body| matches!(body, Body::Snapshot { .. })));
    assert!(!said.iter().any(|body| matches!(body, Body::NewLeader { .. } | Body::Entries { .. })));
    let progress = Progress { durable: z(1, 5), synced: false, disk_ok: true, membership: 1 };
    rig.hear(B, Body::Ack { session: session(B), epoch, round: 0, progress });
    let said = rig.said_to(B);
    let entries =
        said.iter().position(|body| matches!(body, Body::Entries { .. })).expect("from the snapshot on");
    let new_leader = said.iter().position(|body| matches!(body, Body::NewLeader { .. })).expect("the end");
    assert!(entries < new_leader);
}

/// What comes after the snapshot is not in it.
#[test]
fn the_log_behind_a_snapshot_is_kept_until_it_was_sent() {
    let (mut rig, epoch) = Rig::lead_small(1_000);
    rig.need_snapshot(epoch);
    rig.peer.compact(z(1, 10));
    assert_eq!(purged(&mut rig), None, "the driver may take a checkpoint of any age");
    rig.peer.snapshot_started(B, session(B) + 1, z(1, 9));
    rig.peer.compact(z(1, 10));
    assert_eq!(purged(&mut rig), None, "that was another session's");
    rig.peer.snapshot_started(B, session(B), z(1, 8));
    rig.peer.compact(z(1, 10));
    assert_eq!((purged(&mut rig), rig.peer.record().log_start), (Some(z(1, 8)), z(1, 8)));
    rig.peer.snapshot_sent(B, session(B), SNAPSHOT, rig.now);
    rig.peer.compact(z(1, 10));
    assert_eq!(purged(&mut rig), None, "it is not installed");
    rig.hear(B, Body::Ack { session: session(B), epoch, round: 0, progress: progress(z(1, 8)) });
    let is_rest = |body: &Body| match body {
        Body::Entries { prev, entries, .. } => *prev == z(1, 8) && entries.len() == 2,
        _ => false,
    };
    assert!(rig.said_to(B).iter().any(is_rest));
    rig.peer.compact(z(1, 10));
    assert_eq!(purged(&mut rig), Some(z(1, 10)), "it was sent");
}

#[test]
fn a_follower_is_served_from_the_archive_and_pins_no_memory() {
    let (mut rig, epoch) = Rig::lead_small(1_000);
    rig.peer.set_archive_start(z(1, 1));
    rig.need_snapshot(epoch);
    assert_eq!(rig.peer.archived_tails(B, session(B)), [z(1, 2), Zxid::ZERO]);
    rig.peer.sync_from_archive(B, session(B), z(1, 2));
    rig.peer.compact(z(1, 9));
    assert_eq!((purged(&mut rig), rig.peer.archive_pins()), (Some(z(1, 9)), vec![(B, z(1, 2))]));
    let mut received = Vec::new();
    while !received.contains(&z(1, 10)) {
        if let Some(read) = rig.peer.poll_archive_read() {
            assert_eq!(rig.peer.poll_archive_read(), None, "one at a time");
            let entries = (read.after.counter + 1..).take(2).map(|counter| entry(1, counter));
            rig.peer.handle_archive_read(read, entries.collect(), rig.now);
        }
        rig.poll();
        let before = received.len();
        for body in rig.said_to(B) {
            match body {
                Body::Entries { entries, .. } => received.extend(entries.iter().map(|entry| entry.zxid)),
                other => assert_eq!(received.last(), Some(&z(1, 10)), "{other:?} before the end"),
            }
        }
        assert!(received.len() > before, "nothing is sent after {received:?}");
        let progress = progress(received[received.len() - 1]);
        rig.peer.handle_message(
            B,
            Message { uuid: uuid(B), body: Body::Ack { session: session(B), epoch, round: 0, progress } },
            rig.now,
        );
    }
    assert_eq!(received, (3..=10).map(|counter| z(1, counter)).collect::<Vec<_>>());
}

#[test]
fn a_snapshot_ends_when_the_archive_loses_what_follows_it() {
    let (mut rig, epoch) = Rig::lead_small(1_000);
    rig.peer.set_archive_start(z(1, 5));
    rig.need_snapshot(epoch);
    rig.peer.snapshot_started(B, session(B), z(1, 8));
    rig.peer.compact(z(1, 10));
    let mut stops_at = |start| {
        rig.peer.set_archive_start(start);
        rig.poll();
        rig.take().contains(&Output::StopSnapshot { to: B, session: session(B) })
    };
    assert_eq!([stops_at(z(1, 8)), stops_at(z(1, 9))], [false, true]);
}

#[test]
fn a_follower_that_has_missed_more_than_its_log_holds_delivers_meanwhile() {
    let small =
        Config { log_window_bytes: 0, inflight_bytes_max: 300, message_bytes_max: 300, ..Config::new(A) };
    let config = Config { txn_bytes_max: 100, log_bytes_max: 10 * 67, ..small };
    let mut rig = Rig::configured(config, record(A, 1), Vec::new(), Zxid::ZERO);
    let session = rig.join_and_sync(C, 2, Zxid::ZERO);
    let entries = (1..=14).map(|counter| entry(1, counter)).collect();
    rig.hear(C, Body::Entries { session, epoch: 2, seq: 2, prev: Zxid::ZERO, entries, commit: z(1, 99) })
        .sync();
    let claimed = |rig: &mut Rig| {
        rig.poll();
        rig.said_to(C).into_iter().rev().find_map(|body| match body {
            Body::Ack { progress, .. } => Some(progress.durable),
            _ => None,
        })
    };
    assert_eq!((claimed(&mut rig), rig.peer.delivered()), (Some(z(1, 10)), z(1, 14)));
    rig.peer.compact(z(1, 14));
    assert_eq!((claimed(&mut rig), rig.peer.role()), (Some(z(1, 14)), Role::Looking));
}

/// A follower that never comes to an end must not fill the leader's memory.
#[test]
fn a_log_that_is_too_long_is_not_kept_for_followers() {
    let (mut rig, epoch) = Rig::lead_small(5 * 67 - 1);
    rig.need_snapshot(epoch);
    rig.peer.snapshot_started(B, session(B), z(1, 8));
    rig.peer.compact(z(1, 10));
    rig.poll();
    let outputs = rig.take();
    assert!(outputs.contains(&Output::PurgeLog { upto: z(1, 10) }));
    let stop = Output::StopSnapshot { to: B, session: session(B) };
    assert!(outputs.contains(&stop), "what follows is gone, and the driver would go on for nothing");
    let is_told = |output: &Output| match output {
        Output::Send { to: B, message } => matches!(message.body, Body::Leave { resigned: false, .. }),
        _ => false,
    };
    assert!(outputs.iter().any(is_told));
    let (mut rig, epoch) = Rig::lead_small(5 * 67);
    rig.need_snapshot(epoch);
    rig.peer.compact(z(1, 10));
    assert_eq!(purged(&mut rig), None, "it is as long as it may be");
}

/// Nothing may change for long, and so no checkpoint come.
#[test]
fn what_was_kept_for_a_follower_goes_with_it() {
    let (mut rig, epoch) = Rig::lead_small(1_000);
    rig.need_snapshot(epoch);
    rig.peer.compact(z(1, 10));
    assert_eq!(purged(&mut rig), None);
    rig.hear(B, Body::Leave { session: session(B), resigned: false }).wait(50);
    assert_eq!(purged(&mut rig), Some(z(1, 10)));
}

/// A record and a purge cost a sync each.
#[test]
fn a_checkpoint_that_frees_nothing_writes_nothing() {
    let (mut rig, _) = Rig::lead_small(1_000);
    rig.peer.compact(z(1, 9));
    assert_eq!(purged(&mut rig), Some(z(1, 9)));
    for upto in [z(1, 9), z(1, 2)] {
        rig.peer.compact(upto);
        rig.poll();
        assert_eq!(rig.take(), vec![], "a checkpoint at {upto}");
    }
}

/// What is in memory is no longer what is on disk.
#[test]
fn a_failed_disk_is_not_compacted() {
    let (mut rig, _) = Rig::lead_small(1_000);
    rig.peer.handle_storage_failed();
    rig.peer.compact(z(1, 10));
    assert_eq!(purged(&mut rig), None);
}

/// A snapshot beyond what was delivered would hold what may never be committed.
#[test]
fn a_snapshot_of_what_is_not_delivered_is_not_sent() {
    let (mut rig, epoch) = Rig::lead_small(1_000);
    let zxid = rig.peer.propose(Bytes::new(), rig.now).expect("it leads");
    rig.poll();
    rig.need_snapshot(epoch);
    rig.peer.snapshot_sent(B, session(B), SnapshotDescriptor { zxid, ..SNAPSHOT }, rig.now);
    rig.poll();
    assert!(matches!(rig.said_to(B)[..], [Body::Leave { resigned: false, .. }]));
}

#[test]
fn a_snapshot_that_fails_ends_its_session_and_no_other() {
    let (mut rig, epoch) = Rig::lead_small(1_000);
    rig.peer.snapshot_failed(C, session(C), rig.now);
    rig.need_snapshot(epoch);
    rig.peer.snapshot_failed(B, 77, rig.now);
    rig.poll();
    assert!(rig.take().is_empty(), "C needs none, and B has another session");
    rig.peer.snapshot_failed(B, session(B), rig.now);
    rig.poll();
    assert!(matches!(rig.said_to(B)[..], [Body::Leave { resigned: false, .. }]));
    assert_eq!(rig.peer.followers(), vec![(C, true)]);
}

/// The driver would go on sending gigabytes to nobody.
#[test]
fn a_snapshot_stops_with_its_session() {
    let stop = Output::StopSnapshot { to: B, session: session(B) };
    let (mut rig, epoch) = Rig::lead_small(1_000);
    rig.need_snapshot(epoch);
    rig.hear(B, Body::Leave { session: session(B), resigned: false });
    assert!(rig.take().contains(&stop));
    rig.hear(B, Body::Leave { session: session(B), resigned: false });
    assert!(!rig.take().contains(&stop));
}

/// An ack from before the snapshot arrived there claims nothing of this leader's history.
#[test]
fn history_follows_when_the_snapshot_is_installed() {
    let (mut rig, epoch) = Rig::lead_small(1_000);
    rig.need_snapshot(epoch);
    rig.peer.snapshot_started(B, session(B), z(1, 8));
    rig.peer.snapshot_sent(B, session(B), SNAPSHOT, rig.now);
    rig.poll();
    rig.take();
    rig.hear(B, Body::Ack { session: session(B), epoch, round: 0, progress: progress(Zxid::ZERO) });
    assert!(rig.said_to(B).is_empty());
    rig.hear(B, Body::Ack { session: session(B), epoch, round: 0, progress: progress(z(1, 9)) });
    assert!(matches!(rig.said_to(B)[..], [Body::Leave { .. }]), "it claims more than it was sent");
}

// ---- the follower's side ------------------------------------------------------------------------------------------

/// ZOOKEEPER-3642, 5094: the last zxid moves when the snapshot is in use on disk, not when its bytes are here.
#[test]
fn a_snapshot_counts_when_it_is_installed() {
    let mut rig = Rig::new(record(A, 1), vec![entry(1, 1)]);
    let session = rig.join(C);
    rig.hear(C, Body::NewEpoch { session, epoch: 2, established: true, counts: true }).sync();
    let snapshot = SnapshotDescriptor { id: 5, zxid: z(1, 9), length: 1, crc: 0 };
    rig.hear(C, Body::Snapshot { session, epoch: 2, seq: 1, snapshot, membership: record(A, 0).membership });
    assert!(
        !rig.take().iter().any(|output| matches!(output, Output::InstallSnapshot { .. })),
        "no bytes yet"
    );
    rig.peer.snapshot_received(C, snapshot, rig.now);
    rig.poll();
    assert_eq!(rig.peer.last_zxid(), z(1, 1));
    let installs = |output: &Output| match output {
        Output::InstallSnapshot { record, .. } => {
            record.log_start == z(1, 9) && record.log_generation == 1 && record.current_epoch == 1
        }
        _ => false,
    };
    assert!(rig.take().iter().any(installs));
    rig.sync();
    assert_eq!((rig.peer.last_zxid(), rig.peer.delivered()), (z(1, 9), z(1, 9)));
}

/// Its own log is not the leader's history while a snapshot replaces it.
#[test]
fn a_follower_claims_nothing_while_it_installs() {
    let mut rig = Rig::new(record(A, 1), vec![entry(1, 1)]);
    let session = rig.join(C);
    rig.hear(C, Body::NewEpoch { session, epoch: 2, established: true, counts: true }).sync();
    let membership = record(A, 0).membership;
    rig.hear(C, Body::Snapshot { session, epoch: 2, seq: 1, snapshot: SNAPSHOT, membership });
    rig.peer.snapshot_received(C, SNAPSHOT, rig.now);
    rig.poll();
    rig.take();
    rig.wait(10).hear(C, heartbeat(session, 2, 1, z(1, 8), 1));
    let claims = |body: &Body| match body {
        Body::Ack { progress, .. } => progress.durable,
        other => panic!("{other:?}"),
    };
    assert_eq!(rig.said_to(C).iter().map(claims).collect::<Vec<Zxid>>(), vec![Zxid::ZERO]);
    rig.sync();
    assert_eq!(rig.said_to(C).iter().map(claims).collect::<Vec<Zxid>>(), vec![z(1, 8)]);
}

/// What is committed here must be in whatever replaces it.
#[test]
fn a_snapshot_older_than_what_is_committed_is_refused() {
    for (zxid, refused) in [(z(1, 1), 1), (z(1, 2), 0), (z(1, 3), 0)] {
        let mut rig = Rig::starting(A, record(A, 1), vec![entry(1, 1), entry(1, 2)], z(1, 2));
        let session = rig.join(C);
        rig.hear(C, Body::NewEpoch { session, epoch: 2, established: true, counts: true }).sync();
        let snapshot = SnapshotDescriptor { zxid, ..SNAPSHOT };
        let membership = record(A, 0).membership;
        rig.hear(C, Body::Snapshot { session, epoch: 2, seq: 1, snapshot, membership });
        assert_eq!(rig.peer.counters().refused_truncations, refused, "a snapshot at {zxid}");
    }
}

#[test]
fn a_refused_snapshot_is_counted() {
    let mut rig = Rig::new(record(A, 1), vec![]);
    rig.peer.snapshot_refused();
    assert_eq!(rig.peer.counters(), Counters { stale: 1, ..Counters::default() });
}
