//! A leader that serves, but lacks what the others need of it, lets one of them lead.

use super::*;

/// What the last heartbeat to `to` said of whether the others could do without it.
fn is_dispensable(rig: &mut Rig, to: PeerId) -> bool {
    let said = rig.said_to(to);
    let told = said.iter().rev().find_map(|body| match body {
        Body::Heartbeat { is_dispensable, .. } => Some(*is_dispensable),
        _ => None,
    });
    told.expect("a heartbeat")
}

fn vote_of(body: &Body) -> Option<Vote> {
    match body {
        Body::Notification { vote, standing: Standing::Looking, .. } => *vote,
        _ => None,
    }
}

fn vote(of: PeerId, current_epoch: u64, last: Zxid) -> Body {
    let vote = Some(Vote { current_epoch, last, candidate: of });
    Body::Notification { round: 1, vote, standing: Standing::Looking, membership: 1 }
}

/// One that gives up a rotten state while another is being rebuilt would take the quorum away for good.
#[test]
fn members_are_told_whether_the_others_go_on_without_them() {
    let mut rig = Rig::new(record(A, 1), vec![]);
    let epoch = rig.lead();
    rig.wait(50);
    assert!(rig.peer.is_dispensable());
    assert!(is_dispensable(&mut rig, B));
    // C begins anew, and is in sync with nobody.
    rig.hear(C, in_session(77, info(C, epoch))).wait(50);
    assert!(!rig.peer.is_dispensable());
    assert!(!is_dispensable(&mut rig, B));
    rig.hear(B, ack(B, epoch, 1, Zxid::ZERO)).wait(50);
    assert!(is_dispensable(&mut rig, C), "it has nothing that could be lost");
}

#[test]
fn a_follower_believes_its_leaders_last_word() {
    let mut rig = Rig::new(record(A, 1), vec![]);
    let session = rig.follow(C, 2, Zxid::ZERO);
    assert!(!rig.peer.is_dispensable());
    for is_dispensable in [true, false, true] {
        let (epoch, round, commit) = (2, 1, Zxid::ZERO);
        rig.hear(C, Body::Heartbeat { session, epoch, round, commit, sent: 3, is_dispensable });
        assert_eq!(rig.peer.is_dispensable(), is_dispensable);
    }
    rig.hear(C, Body::Leave { session, resigned: true });
    assert!(!rig.peer.is_dispensable(), "nobody leads");
}

/// The successor has everything, so that nothing is lost and it wins by its history.
#[test]
fn a_leader_hands_over_when_a_follower_has_all_there_is() {
    let mut rig = Rig::new(record(A, 1), vec![]);
    let epoch = rig.lead();
    let last = rig.peer.propose(Bytes::new(), rig.now).expect("it leads");
    rig.poll();
    assert!(rig.peer.hand_over(rig.now));
    rig.poll();
    assert_eq!(rig.peer.role(), Role::Leading { epoch }, "nobody has the last proposal");
    assert_eq!(rig.peer.propose(Bytes::new(), rig.now), Err(ProposeError::Overloaded));
    rig.sync().hear(B, ack(B, epoch, 0, last));
    assert_eq!((rig.peer.role(), rig.peer.delivered()), (Role::Looking, last));
    assert!(rig.said_to(B).iter().any(|body| matches!(body, Body::Leave { resigned: true, .. })));
    // It votes for whoever is as good, whatever its number.
    rig.peer.handle_tick(rig.now);
    rig.hear(B, vote(B, epoch, last));
    let votes: Vec<Vote> = rig.said_to(B).iter().filter_map(vote_of).collect();
    assert!(!votes.is_empty() && votes.iter().all(|vote| vote.candidate == B), "{votes:?}");
}

/// One whose state is damaged follows, and should not be the next leader.
#[test]
fn a_follower_that_yields_votes_for_another() {
    let mut rig = Rig::starting(C, record(C, 1), vec![], Zxid::ZERO);
    let session = rig.follow(A, 2, Zxid::ZERO);
    rig.peer.yield_leadership(rig.now);
    rig.hear(A, Body::Leave { session, resigned: true });
    rig.hear(B, vote(B, 2, Zxid::ZERO));
    let votes: Vec<Vote> = rig.said_to(B).iter().filter_map(vote_of).collect();
    assert!(!votes.is_empty() && votes.iter().all(|vote| vote.candidate == B), "{votes:?}");
    // Not for one that is gone, whoever waits for it.
    let mut rig = Rig::new(record(A, 1), vec![]);
    let session = rig.follow(C, 2, Zxid::ZERO);
    rig.peer.yield_leadership(rig.now);
    rig.hear(C, Body::Leave { session, resigned: true }).take();
    let gone = Some(Vote { current_epoch: 2, last: Zxid::ZERO, candidate: C });
    let standing = Standing::Following { leader: C };
    rig.hear(B, Body::Notification { round: 0, vote: gone, standing, membership: 1 });
    assert_eq!(rig.said_to(B).iter().filter_map(vote_of).next(), None);
    // Nobody else can lead in the end.
    let mut rig = Rig::new(record(A, 1), vec![]);
    for _ in 0..4 {
        rig.peer.yield_leadership(rig.now);
        rig.wait(500);
    }
    let votes: Vec<Vote> = rig.said_to(B).iter().filter_map(vote_of).collect();
    assert!(votes.iter().any(|vote| vote.candidate == A), "{votes:?}");
}

/// The rounds of the two differ: whoever restarted since begins with the first again.
#[test]
fn a_successor_in_another_round_gets_the_vote() {
    for round in [0, 1, 9] {
        let mut rig = Rig::new(record(A, 1), vec![]);
        let epoch = rig.lead();
        assert!(rig.peer.hand_over(rig.now));
        rig.poll();
        assert_eq!(rig.peer.role(), Role::Looking);
        rig.take();
        for (from, round) in [(B, round), (C, round + 1)] {
            // C's history is older.
            let current_epoch = if from == B { epoch } else { epoch - 1 };
            let vote = Some(Vote { current_epoch, last: Zxid::ZERO, candidate: from });
            rig.hear(from, Body::Notification { round, vote, standing: Standing::Looking, membership: 1 });
        }
        let votes: Vec<Vote> = rig.said_to(B).iter().filter_map(vote_of).collect();
        assert!(!votes.is_empty() && votes.iter().all(|vote| vote.candidate == B), "{round}: {votes:?}");
    }
}

#[test]
fn a_follower_that_is_behind_does_not_take_over() {
    let mut rig = Rig::new(record(A, 1), vec![]);
    let epoch = rig.lead();
    let last = rig.peer.propose(Bytes::new(), rig.now).expect("it leads");
    rig.poll();
    rig.sync().hear(B, ack(B, epoch, 0, last));
    assert!(rig.peer.hand_over(rig.now));
    rig.poll();
    rig.hear(B, vote(B, epoch, Zxid::ZERO));
    let votes: Vec<Vote> = rig.said_to(B).iter().filter_map(vote_of).collect();
    assert!(votes.is_empty(), "its history is shorter: {votes:?}");
    rig.wait(801);
    let votes: Vec<Vote> = rig.said_to(B).iter().filter_map(vote_of).collect();
    assert!(votes.iter().any(|vote| vote.candidate == A), "nobody else came: {votes:?}");
}

/// Those who wait for proposals wait for an election timeout at most.
#[test]
fn a_leader_without_a_successor_goes_on() {
    let mut rig = Rig::new(record(A, 1), vec![]);
    let epoch = rig.lead();
    rig.peer.propose(Bytes::new(), rig.now).expect("it leads");
    rig.poll();
    assert!(rig.peer.hand_over(rig.now));
    for _ in 0..8 {
        rig.wait(50);
        for follower in [B, C] {
            rig.hear(follower, ack(follower, epoch, 0, Zxid::ZERO));
        }
    }
    assert!(rig.peer.propose(Bytes::new(), rig.now).is_ok());
    assert_eq!(rig.peer.role(), Role::Leading { epoch });
    let mut follower = Rig::new(record(A, 1), vec![]);
    follower.follow(C, 2, Zxid::ZERO);
    assert!(!follower.peer.hand_over(follower.now), "it does not lead");
}

fn candidates(rig: &mut Rig) -> Vec<PeerId> {
    let mut named: Vec<PeerId> =
        rig.said_to(B).iter().filter_map(vote_of).map(|vote| vote.candidate).collect();
    named.dedup();
    named
}

/// C, which would win by its number, at `ms` after a start from which it yields for 3 s.
fn yielding(ms: u64) -> Rig {
    let config = Config { yields_at_start_ms: 3_000, ..Config::new(C) };
    let mut rig = Rig::configured(config, record(C, 1), vec![], Zxid::ZERO);
    for _ in 0..ms {
        rig.wait(1).sync();
    }
    rig
}

/// One that ended over its damaged state would be elected and end again, for as long as the third is away.
#[test]
fn who_yields_from_its_start_lets_a_smaller_number_lead() {
    assert_eq!(candidates(yielding(2_999).hear(B, vote(B, 1, Zxid::ZERO))), [B]);
    assert_eq!(candidates(&mut yielding(2_999)), []);
    assert_eq!(candidates(&mut yielding(3_000)), [C], "nobody else came");
}

#[test]
fn nobody_takes_over_whose_disk_stalls() {
    let mut rig = Rig::new(record(A, 1), vec![]);
    let epoch = rig.lead();
    for follower in [B, C] {
        let progress = Progress { durable: Zxid::ZERO, synced: true, disk_ok: false, membership: 1 };
        rig.hear(follower, Body::Ack { session: session(follower), epoch, round: 0, progress });
    }
    assert!(!rig.peer.hand_over(rig.now));
}

#[test]
fn a_leader_delivers_everything_before_it_hands_over() {
    let mut rig = Rig::new(record(A, 1), vec![]);
    let epoch = rig.lead();
    let last = rig.peer.propose(Bytes::new(), rig.now).expect("it leads");
    rig.poll();
    assert!(rig.peer.hand_over(rig.now));
    assert_eq!(rig.hear(B, ack(B, epoch, 0, last)).peer.role(), Role::Leading { epoch });
    assert_eq!(rig.sync().peer.why_looking(), "it hands over to another");
}

#[test]
fn a_record_tells_where_a_lost_state_could_come_from() {
    let whole = record(A, 1);
    assert!(whole.log_is_complete());
    assert!(whole.membership.directories().eq([A, B, C].map(uuid)));
    assert!(!Record { log_start: z(1, 1), ..whole }.log_is_complete());
}

#[test]
fn who_yields_no_more_stands_again() {
    let mut rig = yielding(2_999);
    rig.now += 1;
    assert_eq!(candidates(rig.hear(B, vote(B, 1, Zxid::ZERO))), [C]);
    // A vote that it gave does not go with it into the next round.
    let mut rig = yielding(2_999);
    rig.hear(B, vote(B, 1, Zxid::ZERO)).wait(1).take();
    let vote = Some(Vote { current_epoch: 1, last: Zxid::ZERO, candidate: A });
    rig.hear(A, Body::Notification { round: 5, vote, standing: Standing::Looking, membership: 1 });
    assert_eq!(candidates(&mut rig), [C]);
}
