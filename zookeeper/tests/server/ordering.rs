use crate::fixture::Fixture;
use protocol::znode::forward::{Answer, Receipt};
use zookeeper::codes::{error, opcode, xid};

#[test]
fn a_read_between_pipelined_writes_sees_the_earlier_one_only() {
    let mut f = Fixture::new();
    f.put("/a", "0");
    let id = f.connect();
    for round in 1..=5 {
        f.send_set(id, 2 * round, "/a", &round.to_string());
        f.send_get(id, 2 * round + 1, "/a");
    }
    assert_eq!((f.forwarded().len(), f.xids(id)), (5, vec![]));
    f.execute_all();
    let replies = f.replies(id);
    assert!(replies.iter().map(|reply| reply.xid).eq(2..=11));
    assert!(replies.iter().skip(1).step_by(2).map(|reply| reply.text()).eq(["1", "2", "3", "4", "5"]));
}

#[test]
fn a_write_waits_behind_more_reads_than_could_be_buffered() {
    let mut f = Fixture::new();
    let big = "x".repeat(1_000_000);
    f.put("/a", &big);
    let id = f.connect();
    f.send_set(id, 0, "/b", "");
    (1..=100).for_each(|xid| f.send_get(id, xid, "/a"));
    f.send_set(id, 101, "/a", "small");
    assert_eq!(f.forwarded().len(), 1);
    let mut xids = Vec::new();
    for _ in 0..20 {
        f.execute_all();
        assert!(f.server.output(id).len() < 20 << 20);
        for reply in f.replies(id) {
            assert!(!(1..=100).contains(&reply.xid) || reply.body.len() > big.len());
            xids.push(reply.xid);
        }
    }
    assert!(xids.into_iter().eq(0..=101));
}

#[test]
fn pings_overtake_a_write_without_showing_a_zxid() {
    let mut f = Fixture::new();
    let id = f.connect();
    f.send_set(id, 1, "/a", "");
    f.ping(id);
    f.execute();
    f.ping(id);
    let replies: Vec<_> = f.replies(id).iter().map(|reply| (reply.xid, reply.zxid)).collect();
    assert_eq!(replies, [(xid::PING, -1), (1, 2), (xid::PING, 2)]);
}

#[test]
fn requests_sent_behind_the_handshake_wait_for_it() {
    let mut f = Fixture::new();
    let id = f.greet(0, 10_000, 0);
    f.ping(id);
    f.send_set(id, 1, "/a", "");
    assert_eq!((f.forwarded().len(), f.read(id).len()), (1, 0));
    f.execute();
    assert_eq!((f.forwarded().len(), f.read(id).len()), (1, 41 + 20));
}

#[test]
fn a_receipt_out_of_order_closes_the_connection() {
    let mut f = Fixture::new();
    let id = f.connect();
    f.send_set(id, 1, "/a", "");
    f.send_set(id, 2, "/a", "");
    let tag = f.forwarded()[1].0;
    f.commit(|commit, _| commit.receipt = Some(Receipt { tag, answer: Answer::Changed(Ok(Vec::new())) }));
    assert!(f.server.is_finished(id));
}

#[test]
fn an_invalid_request_is_answered_in_its_turn_and_ends_the_connection() {
    for (code, expected) in [(999, error::UNIMPLEMENTED), (opcode::CREATE, error::MARSHALLING)] {
        let mut f = Fixture::new();
        let (id, other) = (f.connect(), f.connect());
        f.send_set(id, 1, "/a", "");
        f.send(id, 2, code, |w| _ = w.int(i32::MAX));
        f.send_set(id, 3, "/a", "");
        assert_eq!(f.forwarded().len(), 1);
        f.execute_all();
        let replies: Vec<_> = f.replies(id).iter().map(|reply| (reply.xid, reply.error)).collect();
        assert_eq!(replies, [(1, error::NO_NODE), (2, expected)]);
        assert!(f.server.is_finished(id) && !f.server.is_finished(other));
    }
}
