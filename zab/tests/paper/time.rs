//! What is due when: guards, repetitions, and when somebody is given up.

use super::*;

fn new_epoch(session: u64, epoch: u64, established: bool) -> Body {
    Body::NewEpoch { session, epoch, established, counts: true }
}

fn is_promise(body: &Body) -> bool {
    matches!(body, Body::AckEpoch { .. })
}

impl Rig {
    /// The phase that the status names.
    fn is_in(&self, phase: &str) -> bool {
        self.peer.to_string().contains(phase)
    }

    /// Lets time pass in which `leader` is heard, and says nothing new.
    fn wait_hearing(&mut self, leader: PeerId, heartbeat: &Body, ms: u64) -> &mut Rig {
        for _ in 0..ms / 100 {
            self.wait(100).hear(leader, heartbeat.clone());
        }
        self
    }
}

/// The leader before may still count on the guard. The candidate's own heartbeats do not prolong it: there would
/// never be a promise.
#[test]
fn a_promise_waits_for_the_guard() {
    let mut rig = Rig::new(record(A, 1), vec![]);
    let session = rig.join(C);
    rig.wait(50).hear(C, new_epoch(session, 2, false));
    rig.wait_hearing(C, &heartbeat(session, 2, 1, Zxid::ZERO, 0), 300).wait(49);
    assert_eq!(rig.peer.record().accepted_epoch, 1, "it restarted 399 ms ago");
    rig.wait(1);
    assert_eq!(rig.peer.record().accepted_epoch, 2);
}

/// Links may lose it, and the candidate waits for it.
#[test]
fn a_promise_is_repeated_until_the_synchronization_begins() {
    let mut rig = Rig::new(record(A, 1), vec![]);
    let session = rig.join(C);
    rig.hear(C, new_epoch(session, 2, true)).sync();
    let promises = |rig: &mut Rig| rig.said_to(C).iter().filter(|body| is_promise(body)).count();
    assert_eq!((promises(&mut rig), promises(rig.wait(49)), promises(rig.wait(1))), (1, 0, 1));
    rig.hear(C, Body::SyncFrom { session, epoch: 2, seq: 1, common: Zxid::ZERO });
    assert_eq!(promises(rig.wait(200)), 0);
}

#[test]
fn a_repeated_question_for_a_promise_is_answered_once() {
    let mut rig = Rig::new(record(A, 1), vec![]);
    let session = rig.join(C);
    rig.hear(C, new_epoch(session, 2, true)).sync().hear(C, new_epoch(session, 2, true));
    assert_eq!(rig.said_to(C).iter().filter(|body| is_promise(body)).count(), 1);
    assert_eq!(rig.peer.counters().duplicates, 1);
}

#[test]
fn a_silent_leader_is_left_after_an_election_timeout() {
    let mut rig = Rig::new(record(A, 1), vec![]);
    rig.follow(C, 2, Zxid::ZERO);
    assert_eq!(rig.wait(399).peer.role(), Role::Following { leader: C });
    assert_eq!(rig.wait(1).peer.role(), Role::Looking);
    let mut rig = Rig::new(record(A, 1), vec![]);
    rig.join_and_sync(C, 2, Zxid::ZERO);
    assert!(rig.wait(399).is_in("SYNCHRONIZATION"));
    assert!(!rig.wait(1).is_in("SYNCHRONIZATION"));
    let mut rig = Rig::new(record(A, 1), vec![]);
    rig.join(C);
    assert!(rig.wait(399).is_in("DISCOVERY"));
    assert!(!rig.wait(1).is_in("DISCOVERY"));
}

/// What they said while it stood still is yet to be read.
#[test]
fn who_was_absent_itself_blames_nobody_for_it() {
    let mut rig = Rig::new(record(A, 1), vec![]);
    rig.follow(C, 2, Zxid::ZERO);
    rig.wait(50).tick(5_000);
    assert_eq!(rig.peer.role(), Role::Following { leader: C });
    assert_eq!(rig.wait(249).peer.role(), Role::Following { leader: C });
    assert_eq!(rig.wait(1).peer.role(), Role::Looking);

    let mut rig = Rig::new(record(A, 0), vec![]);
    let epoch = rig.lead();
    rig.tick(rig.now + 5_000);
    assert_eq!(rig.peer.role(), Role::Leading { epoch });
    assert!(!rig.peer.lease_valid(rig.now), "others may have elected another");
    assert_eq!(rig.wait(300).peer.role(), Role::Looking);
}

/// Who hears late is busy. An election would only add to its work.
#[test]
fn a_silence_as_long_as_usual_is_none() {
    let mut rig = Rig::new(record(A, 1), vec![]);
    let session = rig.follow(C, 2, Zxid::ZERO);
    rig.wait(200).hear(C, heartbeat(session, 2, 1, Zxid::ZERO, 1));
    assert_eq!(rig.wait(599).peer.role(), Role::Following { leader: C });
    assert_eq!(rig.wait(1).peer.role(), Role::Looking);
}

/// A cluster without work is no fault.
#[test]
fn a_follower_stays_as_long_as_it_hears_its_leader() {
    let mut rig = Rig::new(record(A, 1), vec![]);
    let session = rig.follow(C, 2, Zxid::ZERO);
    rig.wait_hearing(C, &heartbeat(session, 2, 1, Zxid::ZERO, 3), 20_000);
    assert_eq!(rig.peer.role(), Role::Following { leader: C });
}

#[test]
fn a_synchronization_that_stands_still_is_given_up() {
    let mut rig = Rig::new(record(A, 1), vec![]);
    let session = rig.join_and_sync(C, 2, Zxid::ZERO);
    rig.wait_hearing(C, &heartbeat(session, 2, 1, Zxid::ZERO, 1), 4_900);
    assert!(rig.wait(99).is_in("SYNCHRONIZATION"));
    assert!(!rig.wait(1).is_in("SYNCHRONIZATION"));
}

/// A snapshot may take longer than any timeout.
#[test]
fn bytes_of_a_snapshot_keep_the_synchronization_alive() {
    for (from, stays) in [(C, true), (B, false)] {
        let mut rig = Rig::new(record(A, 1), vec![]);
        let session = rig.join(C);
        rig.hear(C, new_epoch(session, 2, true)).sync();
        let snapshot = SnapshotDescriptor { id: 5, zxid: z(1, 9), length: 1, crc: 0 };
        let membership = record(A, 0).membership;
        rig.hear(C, Body::Snapshot { session, epoch: 2, seq: 1, snapshot, membership });
        rig.wait_hearing(C, &heartbeat(session, 2, 1, Zxid::ZERO, 1), 3_000);
        rig.peer.snapshot_progress(from, rig.now);
        rig.wait_hearing(C, &heartbeat(session, 2, 1, Zxid::ZERO, 1), 3_000);
        assert_eq!(rig.is_in("SYNCHRONIZATION"), stays, "bytes from {from}");
    }
}

/// All entries are here, and writing them takes long: the disk that moves is progress too.
#[test]
fn a_disk_that_writes_the_history_keeps_the_synchronization_alive() {
    let mut rig = Rig::new(record(A, 1), vec![]);
    let session = rig.join_and_sync(C, 2, Zxid::ZERO);
    let mut tokens = Vec::new();
    for counter in 1..=2 {
        let entries = vec![entry(1, counter)];
        let (seq, prev) = (1 + counter, if counter == 1 { Zxid::ZERO } else { z(1, 1) });
        rig.hear(C, Body::Entries { session, epoch: 2, seq, prev, entries, commit: Zxid::ZERO });
        tokens.push(rig.issued);
    }
    rig.wait_hearing(C, &heartbeat(session, 2, 1, Zxid::ZERO, 3), 3_000);
    rig.peer.handle_durable(tokens[0], rig.now);
    rig.poll();
    rig.wait_hearing(C, &heartbeat(session, 2, 1, Zxid::ZERO, 3), 3_000);
    assert!(rig.is_in("SYNCHRONIZATION"));
    rig.wait_hearing(C, &heartbeat(session, 2, 1, Zxid::ZERO, 3), 2_000);
    assert!(!rig.is_in("SYNCHRONIZATION"));
}

/// A hint that shortens the wait for a candidate that is not there, and no more: links come back.
#[test]
fn a_broken_link_ends_only_the_wait_for_a_candidate() {
    let mut rig = Rig::new(record(A, 1), vec![]);
    rig.join(C);
    rig.peer.handle_peer_disconnected(B, rig.now);
    assert!(rig.is_in("DISCOVERY"), "not the link to C");
    rig.peer.handle_peer_disconnected(C, rig.now);
    assert!(rig.is_in("ELECTION"));
    rig.poll();
    rig.follow(C, 2, Zxid::ZERO);
    rig.peer.handle_peer_disconnected(C, rig.now);
    assert_eq!(rig.peer.role(), Role::Following { leader: C });
}

// ---- the leader's side --------------------------------------------------------------------------------------------

fn no_progress(from: PeerId, epoch: u64) -> Body {
    let progress = Progress { durable: Zxid::ZERO, synced: false, disk_ok: true, membership: 1 };
    Body::Ack { session: session(from), epoch, round: 0, progress }
}

#[test]
fn a_candidate_whose_quorum_does_not_adopt_its_history_gives_up() {
    let mut rig = Rig::new(record(A, 1), vec![entry(1, 1), entry(1, 2)]);
    let epoch = rig.stand();
    rig.sync();
    rig.hear(B, ack_epoch(B, epoch, 0, Zxid::ZERO)).sync();
    rig.wait_hearing(B, &no_progress(B, epoch), 3_000);
    let progress = Progress { durable: z(1, 1), synced: false, disk_ok: true, membership: 1 };
    rig.hear(B, Body::Ack { session: session(B), epoch, round: 0, progress });
    rig.wait_hearing(B, &no_progress(B, epoch), 4_900);
    assert!(rig.wait(99).is_in("SYNCHRONIZATION"), "something moved 4,999 ms ago");
    assert!(!rig.wait(1).is_in("SYNCHRONIZATION"));
}

/// Taking and sending a snapshot is the driver's work, and may take longer than any timeout.
#[test]
fn a_candidate_waits_for_the_snapshot_of_a_voter() {
    let start = Record { log_start: z(1, 5), ..record(A, 1) };
    let mut rig = Rig::starting(A, start, vec![entry(1, 6)], z(1, 5));
    let epoch = rig.stand();
    rig.sync();
    rig.hear(B, ack_epoch(B, epoch, 1, z(1, 2))).sync();
    rig.wait_hearing(B, &no_progress(B, epoch), 10_000);
    assert!(rig.is_in("SYNCHRONIZATION"));
}

/// Who is away may have been so when the membership changed.
#[test]
fn a_leader_tells_those_who_are_away_who_the_members_are() {
    let mut rig = Rig::new(record(A, 1), vec![]);
    let epoch = rig.lead();
    rig.hear(B, Body::Leave { session: session(B), resigned: false });
    rig.take();
    rig.wait_hearing(C, &ack(C, epoch, 0, Zxid::ZERO), 900);
    let hellos = |to: PeerId, outputs: &[Output]| {
        let is_one = |output: &&Output| match output {
            Output::Send { to: other, message } => *other == to && message.kind() == "Hello",
            _ => false,
        };
        outputs.iter().filter(is_one).count()
    };
    let outputs = rig.take();
    assert_eq!((hellos(B, &outputs), hellos(C, &outputs)), (2, 0), "once per election timeout");
}

#[test]
fn leaders_that_were_only_late_are_waited_for_longer() {
    let mut rig = Rig::new(record(A, 1), vec![]);
    let mut timeouts = Vec::new();
    for epoch in 2..7 {
        rig.follow(C, epoch, Zxid::ZERO);
        let timeout = rig.peer.health().timeout_ms;
        assert_eq!(rig.wait(timeout - 1).peer.role(), Role::Following { leader: C });
        assert_eq!(rig.wait(1).sync().peer.role(), Role::Looking);
        timeouts.push(timeout);
    }
    assert_eq!((timeouts, rig.peer.health().elections), (vec![400, 400, 400, 800, 1_600], 5));
    for _ in 0..700 {
        rig.wait(1_000).sync();
    }
    assert_eq!((rig.peer.health().timeout_ms, rig.peer.health().elections), (400, 0));
}

#[test]
fn the_timeout_can_be_set() {
    let mut rig = Rig::new(record(A, 1), vec![]);
    rig.peer.set_election_timeout(Some(3_000));
    rig.follow(C, 2, Zxid::ZERO);
    assert_eq!(rig.wait(2_999).peer.role(), Role::Following { leader: C });
    assert_eq!(rig.wait(1).peer.role(), Role::Looking);
}
