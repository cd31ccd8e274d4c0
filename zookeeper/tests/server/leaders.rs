//! Connections across changes of leader.

use crate::fixture::Fixture;
use protocol::znode::forward::Request;
use zookeeper::codes::xid;

fn renewing() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.put("/a", "");
    fixture
}

#[test]
fn requests_in_flight_are_answered_once_and_in_order_by_the_next_leader() {
    let mut fixture = renewing();
    let id = fixture.connect();
    fixture.send_set(id, 1, "/a", "one");
    fixture.send_get(id, 2, "/a");
    fixture.send_set(id, 3, "/a", "three");
    let sent = fixture.forwarded().clone();
    fixture.set_leader(None);
    fixture.send_set(id, 4, "/a", "four");
    fixture.ping(id);
    assert_eq!(fixture.xids(id), [xid::PING]);

    // The old leader's first transaction arrives only after the link to the new one is up.
    fixture.set_leader(Some(2));
    assert!(
        matches!(fixture.forwarded().make_contiguous(), [(_, Request::Change { ops, .. })] if ops.is_empty())
    );
    fixture.forwarded().push_front(sent[0].clone());
    fixture.execute();
    fixture.execute();
    assert_eq!((fixture.forwarded().len(), &fixture.forwarded().clone()[0]), (2, &sent[1]));
    fixture.execute_all();
    let replies = fixture.replies(id);
    assert_eq!(replies.iter().map(|reply| reply.xid).collect::<Vec<_>>(), [1, 2, 3, 4]);
    assert_eq!((replies[1].text(), fixture.tree.nodes["/a"].1.version), ("one".into(), 3));
}

#[test]
fn reads_wait_for_a_leader() {
    let mut fixture = renewing();
    let id = fixture.connect();
    fixture.set_leader(None);
    fixture.send_get(id, 1, "/a");
    fixture.advance(5_000);
    assert_eq!(fixture.xids(id), [0; 0]);
    fixture.set_leader(Some(2));
    assert_eq!(fixture.xids(id), [1]);
}

#[test]
fn pings_are_answered_for_two_thirds_of_the_timeout_after_a_confirmed_renewal() {
    for has_link in [true, false] {
        let mut fixture = renewing();
        let id = fixture.connect();
        fixture.now += 2_000;
        fixture.ping(id);
        fixture.advance(0);
        fixture.forwarded();
        // It counts from the report, not from the answer.
        fixture.server.handle_renewed(fixture.renewal.unwrap(), 5_000);
        if !has_link {
            fixture.set_leader(None);
        }
        fixture.advance(6_665);
        fixture.ping(id);
        assert_eq!(fixture.xids(id), [xid::PING; 2]);
        // Also if the process stood still, and had no tick.
        fixture.now += 1;
        fixture.ping(id);
        assert!(fixture.server.is_finished(id));
    }
}

#[test]
fn a_confirmation_that_comes_too_late_renews_nothing() {
    let mut fixture = renewing();
    let id = fixture.connect();
    fixture.ping(id);
    fixture.read(id);
    fixture.advance(6_000);
    fixture.forwarded();
    fixture.server.handle_renewed(fixture.renewal.unwrap(), 7_000);
    fixture.advance(1_000);
    assert!(fixture.server.is_finished(id));
}
