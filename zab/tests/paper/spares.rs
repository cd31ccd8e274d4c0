//! Followers that no commit waits for hear a little later, and in one message.

use super::*;

/// The entries of each message with proposals.
fn proposals(said: &[Body]) -> Vec<Vec<Zxid>> {
    let zxids = |body: &Body| match body {
        Body::Entries { entries, .. } => Some(entries.iter().map(|entry| entry.zxid).collect()),
        _ => None,
    };
    said.iter().filter_map(zxids).collect()
}

impl Rig {
    fn propose(&mut self) -> Zxid {
        let zxid = self.peer.propose(Bytes::from_static(b"x"), self.now).expect("it leads");
        self.poll();
        zxid
    }

    /// A leader whose last proposal everybody heard at once, B being the first to acknowledge it.
    fn lead_with_spare_c(&mut self) -> u64 {
        let epoch = self.lead();
        let zxid = self.propose();
        self.sync().hear(B, ack(B, epoch, 0, zxid)).hear(C, ack(C, epoch, 0, zxid));
        let commit_told = |rig: &mut Rig| rig.wait(10).take().len();
        assert!(commit_told(self) > 0);
        epoch
    }

    /// What both were told since the last time: the proposals of each message to B, and of each to C.
    fn proposed(&mut self) -> [Vec<Vec<Zxid>>; 2] {
        let outputs = self.take();
        [B, C].map(|to| {
            let said: Vec<Body> = outputs
                .iter()
                .filter_map(|output| match output {
                    Output::Send { to: other, message } if *other == to => Some(message.body.clone()),
                    _ => None,
                })
                .collect();
            proposals(&said)
        })
    }
}

#[test]
fn a_spare_follower_gets_proposals_and_their_commits_in_one_message() {
    let mut rig = Rig::new(record(A, 1), vec![]);
    let epoch = rig.lead_with_spare_c();
    let first = rig.propose();
    assert_eq!(rig.proposed(), [vec![vec![first]], vec![]]);
    rig.sync().hear(B, ack(B, epoch, 0, first)).wait(9);
    assert_eq!(rig.peer.committed(), first);
    let second = rig.propose();
    assert_eq!(rig.proposed(), [vec![vec![second]], vec![]]);
    rig.wait(1);
    let said = rig.said_to(C);
    assert!(
        matches!(&said[..], [Body::Entries { entries, commit, .. }] if entries.len() == 2 && *commit == first),
        "{said:?}"
    );
}

#[test]
fn a_spare_follower_whose_client_waits_hears_proposal_and_commit_at_once() {
    let mut rig = Rig::new(record(A, 1), vec![]);
    let epoch = rig.lead_with_spare_c();
    let zxid = rig.peer.propose(Bytes::from_static(b"x"), rig.now).expect("it leads");
    rig.peer.expedite(C);
    rig.poll();
    assert_eq!(rig.proposed()[1], [[zxid]]);
    rig.sync().hear(C, ack(C, epoch, 0, zxid));
    assert_eq!(rig.peer.committed(), zxid);
    assert!(!rig.said_to(C).is_empty(), "it is told of the commit");
}

#[test]
fn a_follower_without_which_a_commit_went_ahead_is_the_spare_one() {
    let mut rig = Rig::new(record(A, 1), vec![]);
    let epoch = rig.lead_with_spare_c();
    let first = rig.propose();
    rig.sync().wait(10);
    assert_eq!(rig.proposed(), [vec![vec![first]], vec![vec![first]]], "B stalls: C makes up for it");
    rig.hear(C, ack(C, epoch, 0, first));
    assert_eq!(rig.peer.committed(), first);
    let second = rig.propose();
    assert_eq!(rig.proposed(), [vec![], vec![vec![second]]]);
}

#[test]
fn many_proposals_wait_for_nobody() {
    let mut rig = Rig::new(record(A, 1), vec![]);
    rig.lead_with_spare_c();
    for _ in 0..31 {
        rig.propose();
    }
    assert_eq!(rig.proposed().map(|messages| messages.len()), [31, 0]);
    rig.propose();
    let [_, late] = rig.proposed();
    assert_eq!(late.iter().map(Vec::len).collect::<Vec<_>>(), [32]);
}

/// Who is faster would not show otherwise: the spare one always starts later.
#[test]
fn everybody_hears_one_proposal_at_once_per_election_timeout() {
    let mut rig = Rig::new(record(A, 1), vec![]);
    let epoch = rig.lead_with_spare_c();
    let last = rig.peer.last_zxid();
    rig.wait(200).hear(B, ack(B, epoch, 0, last)).hear(C, ack(C, epoch, 0, last)).wait(189);
    rig.take();
    let first = rig.propose();
    assert_eq!(rig.proposed(), [vec![vec![first]], vec![]], "399 ms after the last time");
    rig.wait(10).take();
    let second = rig.propose();
    assert_eq!(rig.proposed(), [vec![vec![second]], vec![vec![second]]]);
    let third = rig.propose();
    assert_eq!(rig.proposed(), [vec![vec![third]], vec![]]);
}

#[test]
fn nobody_is_spare_whose_quorum_is_needed() {
    let mut rig = Rig::new(record(A, 1), vec![]);
    rig.lead_with_spare_c();
    rig.hear(B, Body::Leave { session: session(B), resigned: false }).take();
    let zxid = rig.propose();
    assert_eq!(rig.proposed(), [vec![], vec![vec![zxid]]]);
}

#[test]
fn nothing_is_gathered_if_the_time_for_it_is_zero() {
    let config = Config { spare_gather_ms: 0, ..Config::new(A) };
    let mut rig = Rig::configured(config, record(A, 1), vec![], Zxid::ZERO);
    rig.lead_with_spare_c();
    let zxid = rig.propose();
    assert_eq!(rig.proposed(), [vec![vec![zxid]], vec![vec![zxid]]]);
}
