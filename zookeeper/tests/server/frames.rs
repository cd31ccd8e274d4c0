//! Exact bytes, written by hand from ZooKeeper's record definitions.

use crate::fixture::Fixture;
use protocol::znode::forward::{Answer, Request};
use protocol::znode::{Acl, Error, Failure, Lifetime, Op, Outcome, Stat};
use zookeeper::ConnectionId;
use zookeeper::codes::{error, opcode};

const STAT: Stat = Stat {
    czxid: 1,
    mzxid: 2,
    ctime: 3,
    mtime: 4,
    version: 5,
    cversion: 6,
    aversion: 7,
    ephemeral_owner: 8,
    data_length: 9,
    num_children: 10,
    pzxid: 11,
};
const STAT_HEX: &str = "0000000000000001 0000000000000002 0000000000000003 0000000000000004 00000005 00000006 00000007 \
                        0000000000000008 00000009 0000000a 000000000000000b";
/// "/a"
const PATH: &str = "00000002 2f61";
const OPEN_ACL: &str = "00000001 0000001f 00000005 776f726c64 00000006 616e796f6e65";
const END: &str = "ffffffff 01 ffffffff";

fn frame(hex: &str) -> Vec<u8> {
    let digits: String = hex.split_whitespace().collect();
    let body = (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap());
    (digits.len() as u32 / 2).to_be_bytes().into_iter().chain(body).collect()
}

fn forwarded_ops(f: &mut Fixture) -> Vec<Op> {
    let Some((_, Request::Change { ops, .. })) = f.forwarded().back() else {
        panic!("no change was forwarded")
    };
    ops.clone()
}

/// Checks the next reply, which has xid 7 and no error.
#[track_caller]
fn expect(f: &mut Fixture, id: ConnectionId, body: &str) {
    assert_eq!(f.read(id), frame(&format!("00000007 {:016x} 00000000 {body}", f.tree.revision)));
}

#[test]
fn the_handshake_has_the_read_only_flag_only_if_the_client_sent_it() {
    for flag in ["", "00"] {
        let (mut f, password) = (Fixture::new(), "07".repeat(16));
        let id = f.accept();
        for byte in
            frame(&format!("00000000 0000000000000000 00002710 0000000000000009 00000010 {password} {flag}"))
        {
            f.write(id, &[byte]);
        }
        f.execute();
        assert_eq!(
            f.read(id),
            frame(&format!("00000000 00002710 0000000000000009 00000010 {password} {flag}"))
        );
    }
}

#[test]
fn reads_have_their_layouts() {
    let mut f = Fixture::new();
    let id = f.connect();
    f.tree.nodes.extend([("/a".into(), (None, STAT)), ("/a/b".into(), (Some("x".into()), STAT))]);
    let multi_read = format!("00000004 00 ffffffff 00000002 2f7a 00 00000008 00 ffffffff {PATH} 00 {END}");
    for (request, reply) in [
        (format!("00000003 {PATH} 00"), STAT_HEX.to_owned()),
        (format!("00000004 {PATH} 00"), format!("ffffffff {STAT_HEX}")),
        ("00000004 00000004 2f612f62 00".into(), format!("00000001 78 {STAT_HEX}")),
        (format!("00000006 {PATH}"), format!("{OPEN_ACL} {STAT_HEX}")),
        (format!("00000008 {PATH} 00"), "00000001 00000001 62".into()),
        (format!("0000000c {PATH} 00"), format!("00000001 00000001 62 {STAT_HEX}")),
        (format!("00000068 {PATH}"), "00000002".into()),
        ("00000067 ffffffff".into(), "00000000".into()),
        (format!("0000006a {PATH} 00000000"), "00000000".into()),
        ("0000006b".into(), "00000001 00000002 6970 00000008 31302e302e302e37".into()),
        (
            format!("00000016 {multi_read}"),
            format!("ffffffff 00 ffffff9b ffffff9b 00000008 00 00000000 00000001 00000001 62 {END}"),
        ),
    ] {
        f.write(id, &frame(&format!("00000007 {request}")));
        expect(&mut f, id, &reply);
    }
    f.put("/a", "");
    assert_eq!(f.read(id), frame(&format!("ffffffff 0000000000000002 00000000 00000003 00000003 {PATH}")));
}

#[test]
fn only_the_first_create_opcode_answers_without_a_stat() {
    let mut f = Fixture::new();
    let id = f.connect();
    for (code, rest, lifetime, is_sequential, stat) in [
        (1, "00000000", Lifetime::Persistent, false, ""),
        (1, "00000003", Lifetime::Ephemeral, true, ""),
        (15, "00000002", Lifetime::Persistent, true, STAT_HEX),
        (19, "00000004", Lifetime::Container, false, STAT_HEX),
        (21, "00000006 0000000000000064", Lifetime::Ttl(100), true, STAT_HEX),
        // The leader refuses these: a TTL mode without a TTL, a TTL without its mode, and an unknown mode.
        (15, "00000005", Lifetime::Ttl(0), false, STAT_HEX),
        (21, "00000000 0000000000000064", Lifetime::Ttl(0), false, STAT_HEX),
        (1, "00000007", Lifetime::Ttl(0), false, ""),
    ] {
        f.write(id, &frame(&format!("00000007 {code:08x} {PATH} ffffffff {OPEN_ACL} {rest}")));
        let op = Op::Create { path: "/a".into(), data: None, acl: Acl::open(), lifetime, is_sequential };
        assert_eq!(forwarded_ops(&mut f), [op]);
        f.answer(Answer::Changed(Ok(vec![Outcome::Created("/a".into(), STAT)])));
        expect(&mut f, id, &format!("{PATH} {stat}"));
    }
}

#[test]
fn a_multi_answers_every_item_also_when_it_fails() {
    let mut f = Fixture::new();
    let id = f.connect();
    let request = frame(&format!(
        "00000007 0000000e 00000013 00 ffffffff {PATH} 00000000 {OPEN_ACL} 00000004 \
         00000005 00 ffffffff {PATH} 00000001 78 00000003 00000002 00 ffffffff {PATH} ffffffff {END}"
    ));
    f.write(id, &request);
    let set = Op::SetData { path: "/a".into(), data: Some("x".into()), version: 3 };
    assert_eq!(forwarded_ops(&mut f)[1..], [set, Op::Delete { path: "/a".into(), version: -1 }]);
    f.answer(Answer::Changed(Ok(vec![
        Outcome::Created("/a".into(), STAT),
        Outcome::Changed(STAT),
        Outcome::Deleted,
    ])));
    let items = format!(
        "0000000f 00 00000000 {PATH} {STAT_HEX} 00000005 00 00000000 {STAT_HEX} 00000002 00 00000000"
    );
    expect(&mut f, id, &format!("{items} {END}"));

    f.write(id, &request);
    f.answer(Answer::Changed(Err(Failure { index: 1, error: Error::BadVersion })));
    let items = "ffffffff 00 00000000 00000000 ffffffff 00 ffffff99 ffffff99 ffffffff 00 fffffffe fffffffe";
    expect(&mut f, id, &format!("{items} {END}"));
}

#[test]
fn sync_goes_to_the_leader_and_errors_have_no_body() {
    let mut f = Fixture::new();
    let id = f.connect();
    f.write(id, &frame(&format!("00000007 00000009 {PATH}")));
    assert_eq!((forwarded_ops(&mut f), f.read(id)), (vec![], vec![]));
    f.execute();
    expect(&mut f, id, PATH);
    for (error, code) in
        [(Error::NoAuth, -102), (Error::TooLarge, -8), (Error::BadPath, -8), (Error::NoSpace, -1)]
    {
        f.send_set(id, 1, "/a", "");
        f.answer(Answer::Changed(Err(Failure { index: 0, error })));
        let reply = &f.replies(id)[0];
        assert_eq!((reply.error, reply.body.len()), (code, 0));
    }
    assert_eq!(f.call(id, opcode::RECONFIG, |_| ()).error, error::RECONFIG_DISABLED);
    assert!(!f.server.is_finished(id));
}

#[test]
fn four_letter_words_report_the_state() {
    let mut f = Fixture::new();
    let id = f.connect();
    f.call(id, opcode::EXISTS, |w| _ = w.string("/a").bool(true));
    assert_eq!([f.word("ruok\n"), f.word("isro")], ["imok", "rw"]);
    for (word, part) in [
        ("srvr", "Received: 1\nSent: 1\nConnections: 2\nOutstanding: 0\nZxid: 0x1\nMode: follower\n"),
        ("stat", "\n /10.0.0.7:5000[1](queued=0,recved=1,sent=1)\n"),
        ("mntr", "\nzk_server_state\tfollower\n"),
        ("conf", "\nmaxSessionTimeout=40000\nserverId=2\n"),
        ("cons", "recved=1,sent=1,sid=0x1)"),
        ("wchs", "1 connections watching 1 paths\nTotal watches:1\n"),
        ("envi", "\nzookeeper.version=3.9.0-"),
        ("dump", "not in the whitelist"),
    ] {
        assert!(f.word(word).contains(part), "{}", f.word(word));
    }
    f.set_leader(None);
    assert_eq!([f.word("ruok"), f.word("isro"), f.word("GET ")], ["imok", "null", ""]);
    assert!(f.word("srvr").contains("not currently serving"));
}
