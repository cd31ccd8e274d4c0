//! Large changes take many short turns, and one revision.

use super::*;
use protocol::znode::EPHEMERAL_BYTES_MAX;

const BUDGET: u64 = 2_000;

fn crowd(count: usize) -> Vec<Op> {
    vec![new("/e", Lifetime::Ephemeral, true); count]
}

impl Zoo {
    fn sliced() -> Zoo {
        let mut zoo = Zoo::new();
        zoo.core.set_turn_rows(BUDGET);
        zoo.core.set_entry_bytes(50_000);
        zoo.tick();
        zoo
    }

    /// One turn, which is short unless it proposes a large transaction.
    fn tick(&mut self) {
        self.ms += 10;
        let (now, before) = (self.now(), self.core.work());
        let Rig { core, quorum, .. } = &mut self.rig;
        core.handle_tick(quorum, now);
        let (rows, proposes) = (core.work() - before, quorum.proposed.len() > 1);
        assert!(rows < 2 * BUDGET || proposes, "a turn of {rows} rows");
        self.poll();
    }

    /// Ticks until something is proposed in parts. Returns how often.
    fn tick_until_parts(&mut self) -> usize {
        let has_parts = |_: &usize| {
            self.settle();
            self.tick();
            self.quorum.proposed.iter().any(|(_, entry)| entry.starts_with(&[0, 0, 1]))
        };
        (1..10_000).find(has_parts).expect("a large transaction")
    }

    fn count(&self) -> i32 {
        self.stat("/").expect("the top").num_children - 1
    }
}

#[test]
fn a_large_multi_pauses_and_a_write_that_came_meanwhile_follows_it() {
    let mut zoo = Zoo::sliced();
    let (mount, before) = (zoo.mount, zoo.core.machine().progress().revision);
    let multi = zoo.send(crowd(2_000));
    let write =
        zoo.ask(mount.connection, MetaRequest::Write { sequence: 999, low_water: 0, op: create("f", None) });
    let beat = zoo.ask(mount.connection, MetaRequest::Heartbeat { low_water: 0 });
    zoo.settle();
    assert!(zoo.answers.contains_key(&beat) && !zoo.answers.contains_key(&write), "heartbeats are not held");
    assert!(zoo.tick_until_parts() > 10);
    assert_eq!((zoo.count(), zoo.core.machine().progress().revision), (0, before));
    zoo.pass(300, &[]);
    assert!(matches!(zoo.receipt(multi), Some(Answer::Changed(Ok(outcomes))) if outcomes.len() == 2_000));
    assert!(zoo.answers[&write].is_ok());
    assert_eq!(zoo.stat("/").unwrap().pzxid, before + 1);
    zoo.check();
}

#[test]
fn a_large_multi_that_fails_at_its_end_changes_nothing() {
    let mut zoo = Zoo::sliced();
    let multi = zoo.send([crowd(500), vec![delete("/missing")]].concat());
    zoo.pass(5_000, &[]);
    assert!(
        matches!(zoo.receipt(multi), Some(Answer::Changed(Err(failure))) if failure.error == Error::NoNode)
    );
    assert_eq!((zoo.count(), zoo.rows(key::EPHEMERAL), zoo.rows(key::EPHEMERAL_COUNT)), (0, 0, 0));
}

#[test]
fn the_next_leader_ends_a_session_of_which_the_last_committed_only_parts() {
    let mut zoo = Zoo::sliced();
    zoo.send(crowd(2_000));
    zoo.tick_until_parts();
    zoo.pass(200, &[]);
    let Client { connection, session } = zoo.client;
    zoo.forward(connection, forward::Request::Close(session));
    assert!(zoo.tick_until_parts() > 10);
    zoo.quorum.proposed.pop();
    zoo.commit();
    zoo.lead();
    assert_eq!(zoo.count(), 2_000);
    zoo.events();
    zoo.tick_until_parts();
    zoo.settle();
    assert_eq!((zoo.count(), zoo.commits.last().unwrap().events.len()), (0, 2_000));
    assert_eq!(
        [key::EPHEMERAL, key::EPHEMERAL_COUNT, key::ZNODE_SESSION].map(|table| zoo.rows(table)),
        [0; 3]
    );
    zoo.check();
}

#[test]
fn a_session_is_refused_more_ephemerals_than_one_transaction_removes() {
    let mut zoo = Zoo::new();
    let mut parent = String::new();
    for _ in 0..15 {
        parent += &format!("/{}", "d".repeat(250));
        zoo.must([plain(&parent)]);
    }
    let op = Op::Create {
        path: format!("{parent}/e"),
        data: None,
        acl: Acl::open(),
        lifetime: Lifetime::Ephemeral,
        is_sequential: true,
    };
    let room = EPHEMERAL_BYTES_MAX / (parent.len() + 12);
    zoo.must(vec![op.clone(); room]);
    assert_eq!(zoo.run(op.clone()), Err(Error::TooLarge));
    zoo.must([delete(&format!("{parent}/e0000000000")), op]);
    let Client { connection, session } = zoo.client;
    assert_eq!(zoo.request(connection, forward::Request::Close(session)), Answer::Closed);
    assert_eq!((zoo.children(&parent).len(), zoo.commits.last().unwrap().events.len()), (0, room));
}

#[test]
fn servers_wait_longer_for_each_other_during_a_very_large_multi_only() {
    let mut zoo = Zoo::sliced();
    zoo.must([plain("/a")]);
    let large = |number| Op::Create {
        path: format!("/a/{number}"),
        data: Some(vec![0; 20_000].into()),
        acl: Acl::open(),
        lifetime: Lifetime::Persistent,
        is_sequential: false,
    };
    zoo.send((0..600).map(large).collect());
    zoo.tick_until_parts();
    assert!(matches!(zoo.quorum.timeouts[..], [Some(1_200..), ..]), "{:?}", zoo.quorum.timeouts);
    zoo.wait(1_000);
    assert_eq!((zoo.quorum.timeouts.last(), zoo.stat("/a").unwrap().num_children), (Some(&None), 600));
}
