use crate::fixture::Fixture;
use protocol::SessionId;
use protocol::znode::forward::{Answer, Request};
use zookeeper::codes::{error, opcode};
use zookeeper::limits::{RECEIPT_TIMEOUT_MS, TICK_MS};

#[test]
fn timeouts_are_clamped_and_passwords_differ() {
    let mut f = Fixture::new();
    let opened = [-1, 5_000, i32::MAX].map(|timeout_ms| {
        f.greet(0, timeout_ms, 0);
        let Some((_, Request::Open { password, timeout_ms })) = f.forwarded().pop_front() else {
            panic!("no Open")
        };
        (timeout_ms, password)
    });
    assert_eq!(opened.map(|(timeout_ms, _)| timeout_ms), [4_000, 5_000, 40_000]);
    assert_ne!(opened[0].1, opened[1].1);
}

#[test]
fn only_the_leader_says_that_a_session_has_expired() {
    let mut f = Fixture::new();
    let ahead = f.greet(1, 10_000, 5);
    f.tree.is_exported = false;
    let unexported = f.greet(0, 10_000, 5);
    f.tree.is_exported = true;
    f.set_leader(None);
    let leaderless = f.greet(0, 10_000, 5);
    f.set_leader(Some(2));
    assert!(
        [ahead, unexported, leaderless].iter().all(|id| f.server.is_finished(*id))
            && f.forwarded().is_empty()
    );

    let id = f.greet(0, 10_000, 5);
    f.answer(Answer::Expired);
    assert_eq!(f.read(id)[4..20], [0; 16]);
    assert!(f.server.is_finished(id));
}

#[test]
fn a_session_that_moves_or_ends_loses_its_connection() {
    let mut f = Fixture::new();
    let [resumed_here, moved_away, expired, untouched] = [(); 4].map(|()| f.connect());
    let successor = f.greet(0, 10_000, 1);
    f.execute();
    f.commit(|commit, _| commit.sessions = vec![(SessionId(2), Some(77)), (SessionId(3), None)]);
    let closed = [resumed_here, moved_away, expired, untouched, successor].map(|id| f.server.is_finished(id));
    assert_eq!(closed, [true, true, true, false, false]);
    f.read(successor);
    f.server.handle_disconnected(resumed_here, 0);
    f.commit(|commit, _| commit.sessions = vec![(SessionId(1), None)]);
    assert!(f.server.is_finished(successor));
}

#[test]
fn close_is_answered_with_its_receipt_although_the_session_ended_earlier() {
    let mut f = Fixture::new();
    let id = f.connect();
    f.send(id, 1, opcode::CLOSE, |_| ());
    f.commit(|commit, _| commit.sessions = vec![(SessionId(1), None)]);
    assert!(!f.server.is_finished(id));
    f.answer(Answer::Closed);
    assert_eq!(f.replies(id)[0].error, error::OK);
    assert!(f.server.is_finished(id));
}

#[test]
fn only_sessions_that_send_something_are_reported() {
    let mut f = Fixture::new();
    let (_silent, active) = (f.connect(), f.connect());
    f.advance(TICK_MS);
    f.forwarded();
    f.heard.clear();
    f.ping(active);
    f.advance(TICK_MS);
    f.advance(TICK_MS);
    f.forwarded();
    assert_eq!(f.heard, [SessionId(2)]);
}

#[test]
fn a_snapshot_or_a_lost_request_closes_connections() {
    let mut f = Fixture::new();
    let (writer, idle) = (f.connect(), f.connect());
    f.send_set(writer, 1, "/a", "");
    for _ in 0..RECEIPT_TIMEOUT_MS / 1000 {
        assert!(!f.server.is_finished(writer));
        f.advance_renewed(1000, &[writer, idle]);
    }
    assert!(f.server.is_finished(writer) && !f.server.is_finished(idle));
    f.server.handle_snapshot(f.now);
    assert!(f.server.is_finished(idle));
}
