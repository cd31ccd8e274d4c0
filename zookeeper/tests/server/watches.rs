use crate::fixture::{Fixture, Reply};
use protocol::znode::{Acl, Event, EventKind, Id, acl};
use zookeeper::ConnectionId;
use zookeeper::codes::{error, opcode, xid};
use zookeeper::jute::Reader;

fn describe(reply: &Reply) -> String {
    if reply.xid != xid::EVENT {
        return format!("reply {}", reply.xid);
    }
    let mut fields = Reader::new(&reply.body);
    let kind = ["", "created", "deleted", "data", "children"][fields.int().unwrap() as usize];
    assert_eq!(fields.int(), Ok(3));
    format!("{kind} {}", fields.string().unwrap())
}

fn received(f: &mut Fixture, id: ConnectionId) -> Vec<String> {
    f.replies(id).iter().map(describe).collect()
}

fn watch(f: &mut Fixture, id: ConnectionId, code: i32, path: &str) -> i32 {
    f.call(id, code, |w| _ = w.string(path).bool(true)).error
}

/// addWatch, checkWatches or removeWatches.
fn call(f: &mut Fixture, id: ConnectionId, code: i32, path: &str, number: i32) -> i32 {
    f.call(id, code, |w| _ = w.string(path).int(number)).error
}

#[test]
fn one_shot_watches_fire_once_and_only_exists_watches_a_missing_znode() {
    let mut f = Fixture::new();
    let id = f.connect();
    for (code, path) in [(opcode::EXISTS, "/a"), (opcode::GET_DATA, "/b"), (opcode::GET_CHILDREN, "/b")] {
        assert_eq!(watch(&mut f, id, code, path), error::NO_NODE);
    }
    ["/a", "/a", "/b", "/b/c"].iter().for_each(|path| f.put(path, ""));
    assert_eq!(received(&mut f, id), ["created /a"]);

    for (code, path) in
        [(opcode::GET_CHILDREN, "/b"), (opcode::GET_CHILDREN2, "/b/c"), (opcode::GET_DATA, "/b/c")]
    {
        watch(&mut f, id, code, path);
    }
    f.put("/b", "no data watch");
    f.delete("/b/c");
    f.put("/b/c", "");
    assert_eq!(received(&mut f, id), ["deleted /b/c", "children /b"]);
    assert!(f.word("wchs").starts_with("0 connections watching 0 paths"));
}

#[test]
fn an_event_follows_the_reply_that_set_its_watch_and_precedes_the_change() {
    let mut f = Fixture::new();
    f.put("/a", "");
    let id = f.connect();
    f.send_set(id, 1, "/a", "1");
    f.send(id, 2, opcode::GET_DATA, |w| _ = w.string("/a").bool(true));
    f.send_set(id, 3, "/a", "2");
    f.execute_all();
    assert_eq!(received(&mut f, id), ["reply 1", "reply 2", "data /a", "reply 3"]);
}

#[test]
fn persistent_watches_stay_and_recursive_ones_omit_children_events() {
    let mut f = Fixture::new();
    let (plain, recursive) = (f.connect(), f.connect());
    call(&mut f, plain, opcode::ADD_WATCH, "/a", 0);
    call(&mut f, recursive, opcode::ADD_WATCH, "/a", 1);
    call(&mut f, recursive, opcode::ADD_WATCH, "/a/b", 1);
    ["/a", "/ab", "/a/b", "/a/b/c", "/a"].iter().for_each(|path| f.put(path, ""));
    f.delete("/a/b/c");
    assert_eq!(received(&mut f, plain), ["created /a", "children /a", "data /a"]);
    assert_eq!(
        received(&mut f, recursive),
        ["created /a", "created /a/b", "created /a/b/c", "data /a", "deleted /a/b/c"]
    );

    call(&mut f, plain, opcode::ADD_WATCH, "/", 1);
    f.server.handle_disconnected(recursive, 0);
    f.put("/a/b", "");
    assert_eq!(received(&mut f, plain), ["data /a/b"]);
    assert!(f.word("wchs").starts_with("1 connections watching 2 paths"));
}

#[test]
fn watches_are_checked_and_removed_by_kind() {
    let mut f = Fixture::new();
    f.put("/a", "");
    let id = f.connect();
    watch(&mut f, id, opcode::GET_DATA, "/a");
    call(&mut f, id, opcode::ADD_WATCH, "/a", 1);
    let kinds = |f: &mut Fixture| {
        [1, 2, 3, 4, 5].map(|kind| call(f, id, opcode::CHECK_WATCHES, "/a", kind) == error::OK)
    };
    assert_eq!(kinds(&mut f), [false, true, true, false, true]);
    assert_eq!([1, 2, 9].map(|kind| call(&mut f, id, opcode::REMOVE_WATCHES, "/a", kind)), [-121, 0, -8]);
    assert_eq!(kinds(&mut f), [false, false, true, false, true]);
    call(&mut f, id, opcode::REMOVE_WATCHES, "/a", 3);
    f.put("/a", "");
    assert_eq!(f.xids(id), []);
}

#[test]
fn set_watches_fires_what_was_missed_and_sets_the_rest() {
    let mut f = Fixture::new();
    ["/changed", "/parent", "/same"].iter().for_each(|path| f.put(path, ""));
    let seen = f.tree.revision as i64;
    ["/changed", "/parent/new"].iter().for_each(|path| f.put(path, ""));
    let id = f.connect();
    f.send(id, xid::SET_WATCHES, opcode::SET_WATCHES2, |w| {
        w.long(seen).strings(&["/changed", "/gone", "/same"]).strings(&["/parent/new", "/later"]);
        w.strings(&["/parent", "/gone", "/same"]).strings(&["/changed"]).strings(&["/parent"]);
    });
    let missed = [
        "data /changed",
        "deleted /gone",
        "created /parent/new",
        "children /parent",
        "deleted /gone",
        "reply -8",
    ];
    assert_eq!(received(&mut f, id), missed);
    let changes = ["/same", "/later", "/same/x", "/changed", "/parent/new"];
    changes.iter().for_each(|path| f.put(path, ""));
    assert_eq!(
        received(&mut f, id),
        ["data /same", "created /later", "children /same", "data /changed", "data /parent/new"]
    );
}

#[test]
fn an_event_needs_the_right_to_read_its_znode() {
    let mut f = Fixture::new();
    let id = f.connect();
    call(&mut f, id, opcode::ADD_WATCH, "/", 0);
    call(&mut f, id, opcode::ADD_WATCH, "/", 1);
    let only = |address| Some(vec![Acl { rights: acl::READ, id: Id::new("ip", address) }]);
    for (own, parent, expected) in
        [("10.0.0.7", "10.0.0.8", "created /a"), ("10.0.0.8", "10.0.0.7", "children /")]
    {
        let mut event = Event::new(EventKind::Created, "/a".into());
        (event.acl, event.parent_acl) = (only(own), only(parent));
        f.commit(|commit, _| commit.events.push(event));
        assert_eq!(received(&mut f, id), [expected]);
    }
}
