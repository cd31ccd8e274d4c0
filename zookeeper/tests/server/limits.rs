use crate::fixture::Fixture;
use protocol::znode::forward::{OUTSTANDING_BYTES_MAX, OUTSTANDING_MAX};
use zookeeper::Config;
use zookeeper::codes::{error, opcode, xid};
use zookeeper::limits::*;

#[test]
fn a_frame_of_impossible_length_closes_its_connection_only() {
    let mut f = Fixture::new();
    let other = f.connect();
    for length in [REQUEST_BYTES_MAX as i32 + 1, -1, 0] {
        let id = f.connect();
        f.write(id, &length.to_be_bytes());
        assert!(f.server.is_finished(id) && f.forwarded().is_empty(), "{length}");
    }
    f.send_set(other, 1, "/a", &"x".repeat(REQUEST_BYTES_MAX - 22));
    assert_eq!(f.forwarded().len(), 1);
}

#[test]
fn connections_are_limited_and_need_a_handshake_in_time() {
    let config = Config { connections_max: 2, ..Config::default() };
    let mut f = Fixture::with(config);
    let (established, silent) = (f.connect(), f.accept());
    assert_eq!(f.server.handle_connected(([10, 0, 0, 7], 1).into(), 0), None);
    (0..HANDSHAKE_TIMEOUT_MS / 1000).for_each(|_| f.advance_renewed(1000, &[established]));
    assert!(f.server.is_finished(silent) && !f.server.is_finished(established));
    f.server.handle_disconnected(silent, f.now);
    f.connect();
}

#[test]
fn a_flood_of_writes_is_paused_and_none_fails() {
    let mut f = Fixture::new();
    f.put("/a", "");
    let (id, mut sent) = (f.connect(), 0);
    while f.server.wants_input(id) {
        f.send_set(id, sent, "/a", "");
        sent += 1;
    }
    assert_eq!((sent as usize, f.forwarded().len()), (QUEUED_MAX + 1, FORWARDED_MAX));
    f.execute_all();
    assert!(
        f.replies(id).iter().map(|reply| (reply.xid, reply.error)).eq((0..sent).map(|xid| (xid, error::OK)))
    );
}

#[test]
fn connections_take_turns_at_the_leader_and_closed_ones_still_count() {
    let mut f = Fixture::new();
    let busy: Vec<_> = (0..10).map(|_| f.connect()).collect();
    let late = f.connect();
    for &id in &busy {
        (0..500).for_each(|xid| f.send_set(id, xid, "/a", ""));
    }
    f.server.handle_disconnected(busy[0], 0);
    f.send_set(late, 1, "/a", "");
    assert_eq!(f.forwarded().len(), OUTSTANDING_MAX);
    (0..busy.len()).for_each(|_| f.execute());
    assert_eq!(f.forwarded().len(), OUTSTANDING_MAX);
    assert!(f.forwarded().iter().any(|(tag, _)| tag.connection == late));
    f.execute_all();
    assert!(busy[1..].iter().all(|id| f.xids(*id).len() == 500));
}

#[test]
fn large_writes_are_limited_by_their_bytes() {
    let mut f = Fixture::new();
    let data = "x".repeat(1_000_000);
    for id in [(); 4].map(|()| f.connect()) {
        (0..4).for_each(|xid| f.send_set(id, xid, "/a", &data));
    }
    let batches: Vec<_> =
        std::iter::from_fn(|| f.server.poll_batch()).map(|batch| batch.requests.len()).collect();
    assert_eq!(batches.iter().sum::<usize>(), OUTSTANDING_BYTES_MAX.div_ceil(data.len()));
    assert!(batches.iter().all(|requests| *requests <= 2), "{batches:?}");
}

#[test]
fn a_client_that_does_not_read_its_events_is_closed() {
    let mut f = Fixture::new();
    let (id, path) = (f.connect(), format!("/{}", "x".repeat(1 << 20)));
    f.call(id, opcode::ADD_WATCH, |w| _ = w.string("/").int(1));
    (0..OUTPUT_BYTES_MAX >> 20).for_each(|_| f.put(&path, ""));
    assert!(!f.server.is_finished(id));
    f.put(&path, "");
    assert!(f.server.is_finished(id));
}

#[test]
fn a_multi_read_fails_its_items_beyond_the_limit() {
    let mut f = Fixture::new();
    f.put("/a", &"x".repeat(1 << 20));
    let id = f.connect();
    let reply = f.call(id, opcode::MULTI_READ, |w| {
        (0..1000).for_each(|_| _ = w.int(opcode::GET_DATA).bool(false).int(-1).string("/a").bool(false));
        w.int(-1).bool(true).int(-1);
    });
    assert_eq!(reply.body.len() >> 20, MULTI_READ_BYTES_MAX >> 20);
    assert_eq!(reply.body[reply.body.len() - 13..][..4], error::BAD_ARGUMENTS.to_be_bytes());
}

#[test]
fn a_watch_beyond_the_limit_is_refused_and_never_lost_silently() {
    let mut f = Fixture::new();
    let (id, long) = (f.connect(), "x".repeat(1_000_000));
    let mut exists =
        |number: usize| f.call(id, opcode::EXISTS, |w| _ = w.string(&format!("/{number}{long}")).bool(true));
    assert!((0..WATCH_BYTES_MAX / long.len()).all(|number| exists(number).error == error::NO_NODE));
    assert_eq!([exists(999).error, exists(0).error], [error::SYSTEM, error::NO_NODE]);

    let id = f.connect();
    let paths: Vec<String> = (0..=WATCHES_MAX).map(|number| format!("/{number}")).collect();
    for piece in paths.chunks(WATCHES_MAX / 5) {
        f.send(id, xid::SET_WATCHES, opcode::SET_WATCHES, |w| _ = w.long(0).int(0).strings(piece).int(0));
    }
    assert_eq!(f.xids(id), [xid::SET_WATCHES; 5]);
    assert!(f.server.is_finished(id));
}
