//! The operations of ZooKeeper's clients.

use super::*;
use protocol::znode::{DATA_BYTES_MAX, Failure};

fn created(outcome: Result<Outcome, Error>) -> String {
    match outcome {
        Ok(Outcome::Created(path, _)) => path,
        other => panic!("nothing was created: {other:?}"),
    }
}

#[test]
fn the_first_child_turns_a_file_into_a_directory_that_is_the_same_znode() {
    let mut zoo = Zoo::new();
    zoo.must([plain("/a"), set("/a", "data")]);
    let (before, top, root) = (zoo.stat("/a").unwrap(), zoo.top, zoo.stat("/"));
    let file = zoo.lookup(top, "a").unwrap();
    zoo.must([plain("/a/b")]);
    let after = zoo.stat("/a").unwrap();
    assert_eq!(
        after,
        Stat { cversion: 1, num_children: 1, pzxid: zoo.stat("/a/b").unwrap().czxid, ..before }
    );
    assert_eq!(
        (zoo.data("/a"), zoo.children("/a"), zoo.stat("/")),
        (Ok(bytes("data")), vec!["b".into()], root)
    );
    let directory = zoo.lookup(top, "a").unwrap();
    assert_eq!((directory.kind, directory.mode, directory.uid), (FileKind::Directory, 0o755, 5));
    assert_eq!(zoo.lookup(directory.inode, ".znode").map(|attr| attr.inode), Some(file.inode));
    zoo.must([delete("/a/b"), delete("/a")]);
    assert_eq!(zoo.events(), ["+/a", "=/a", "+/a/b", "-/a/b", "-/a"]);
    zoo.check();
}

#[test]
fn errors_come_in_the_order_of_zookeeper() {
    let mut zoo = Zoo::new();
    let guarded = |path: &str, acl| Op::Create {
        path: path.into(),
        data: None,
        acl,
        lifetime: Lifetime::Persistent,
        is_sequential: false,
    };
    let read_only = vec![Acl { rights: acl::READ, id: Id::new("world", "anyone") }];
    zoo.must([guarded("/r", read_only), new("/e", Lifetime::Ephemeral, false), plain("/p"), plain("/p/c")]);
    for (op, error) in [
        (guarded("/none/x", Vec::new()), Error::InvalidAcl),
        (plain("/none/\n"), Error::NoNode),
        (plain("/r/\n"), Error::NoAuth),
        (plain("/p/\n"), Error::BadPath),
        (plain("/p/.znode"), Error::BadPath),
        (plain("/.zabfs"), Error::BadPath),
        (plain(&format!("/{}", "n".repeat(protocol::znode::path::LONG_PATH_BYTES_MAX))), Error::BadPath),
        (plain("p"), Error::BadPath),
        (plain("/p/c"), Error::NodeExists),
        (plain("/zookeeper"), Error::NodeExists),
        (plain("/e/x"), Error::NoChildrenForEphemerals),
        (new("/t", Lifetime::Ttl(0), false), Error::BadTtl),
        (delete("/r/none"), Error::NoAuth),
        (delete("/p/.znode"), Error::NoNode),
        (Op::Delete { path: "/p".into(), version: 4 }, Error::BadVersion),
        (delete("/p"), Error::NotEmpty),
        (delete("/"), Error::BadPath),
        (set("/r", ""), Error::NoAuth),
        (set("/p/../p", ""), Error::BadPath),
        (set("/p", &"x".repeat(DATA_BYTES_MAX + 1)), Error::TooLarge),
        (Op::Restore { path: "/p".into(), stat: Stat::default() }, Error::NoAuth),
    ] {
        assert_eq!(zoo.run(op.clone()), Err(error), "{:.100}", format!("{op:?}"));
    }
    assert_eq!(zoo.data("/r"), Ok(None), "null stays null");
    assert_eq!(zoo.stat("/.."), Err(Error::NoNode));
}

#[test]
fn a_multi_has_one_zxid_or_no_effect() {
    let mut zoo = Zoo::new();
    let failed = zoo.multi(vec![plain("/a"), set("/a", "x"), Op::Check { path: "/a".into(), version: 0 }]);
    assert_eq!(failed, Err(Failure { index: 2, error: Error::BadVersion }));
    assert_eq!((zoo.stat("/a"), zoo.events()), (Err(Error::NoNode), vec![]));
    // More entries than a revision has cookies, so that the next transactions have to skip theirs.
    let many = (0..100).map(|_| new("/a/", Lifetime::Persistent, true));
    zoo.multi([plain("/a")].into_iter().chain(many).chain([delete("/a/0000000007")]).collect()).unwrap();
    for number in 100..120 {
        assert_eq!(created(zoo.run(new("/a/n", Lifetime::Persistent, true))), format!("/a/n{number:010}"));
    }
    assert_eq!(zoo.stat("/a/0000000099").unwrap().czxid, zoo.stat("/a").unwrap().czxid);
    assert_eq!(
        (zoo.children("/a").len(), zoo.read(Read::Descendants("/".into()))),
        (119, Ok(Reading::Descendants(123)))
    );
    let large = (10..53).map(|n| set(&format!("/a/{n:010}"), &"x".repeat(DATA_BYTES_MAX))).collect();
    assert_eq!(zoo.multi(large).map_err(|failure| failure.error), Err(Error::TooLarge));
    zoo.check();
}

#[test]
fn an_acl_guards_reads_events_and_the_file() {
    let mut zoo = Zoo::new();
    zoo.caller = vec![Id::new("digest", "bob:hash")];
    let list = vec![Acl { rights: acl::ALL, id: Id::new("auth", "") }];
    zoo.must([plain("/a"), Op::SetAcl { path: "/a".into(), acl: list, version: 0 }, set("/a", "secret")]);
    let own = vec![Acl { rights: acl::ALL, id: zoo.caller.remove(0) }];
    assert_eq!(zoo.commits.last().unwrap().events[0].acl, Some(own));
    assert_eq!((zoo.data("/a"), zoo.stat("/a")), (Err(Error::NoAuth), Err(Error::NoAuth)));
    let top = zoo.top;
    assert_eq!(zoo.lookup(top, "a").unwrap().mode, 0o600);
    assert_eq!(zoo.events(), ["+/a", "=/a"]);
}

#[test]
fn containers_and_znodes_with_a_time_to_live_go_once_they_are_childless() {
    let mut zoo = Zoo::new();
    let ttl = |path| new(path, Lifetime::Ttl(2_000), false);
    zoo.must([new("/used", Lifetime::Container, false), new("/unused", Lifetime::Container, false)]);
    zoo.must([
        ttl("/idle"),
        ttl("/busy"),
        ttl("/parent"),
        plain("/parent/c"),
        plain("/used/c"),
        delete("/used/c"),
    ]);
    zoo.events();
    zoo.wait(1_500);
    zoo.must([set("/busy", "")]);
    zoo.wait(1_500);
    assert_eq!(zoo.events(), ["=/busy", "-/idle"]);
    zoo.wait(8_000);
    zoo.must([delete("/parent/c")]);
    zoo.wait(500);
    assert_eq!(zoo.events(), ["-/busy", "-/used", "-/parent/c", "-/parent"]);
    assert_eq!((zoo.data("/unused"), zoo.rows(key::SWEEP)), (Ok(bytes("/unused")), 0));
    zoo.check();
}

#[test]
fn quotas_are_stored_below_zookeeper_which_takes_no_sequence_number() {
    let mut zoo = Zoo::new();
    let (top, quota) = (zoo.top, ["/zookeeper/quota/a", "/zookeeper/quota/a/zookeeper_stats"]);
    assert_eq!(zoo.children("/"), ["zookeeper"]);
    zoo.must([plain("/a"), plain("/a/b")]);
    let root = zoo.stat("/");
    zoo.must(quota.map(plain));
    assert_eq!((zoo.data(quota[1]), zoo.stat("/")), (Ok(bytes("count=2,bytes=6")), root));
    assert_eq!(created(zoo.run(new("/z", Lifetime::Persistent, true))), "/z0000000001");
    assert_eq!(zoo.children("/"), ["a", "z0000000001", "zookeeper"]);
    zoo.must([delete(quota[1]), delete(quota[0])]);
    assert_eq!((zoo.lookup(top, "zookeeper"), zoo.children("/zookeeper/quota")), (None, vec![]));
    zoo.check();
}

#[test]
fn a_restored_znode_continues_its_versions_and_sequence_numbers() {
    let mut zoo = Zoo::new();
    zoo.caller = vec![Id::superuser()];
    let stat =
        Stat { ctime: 1_001, mtime: 2_002, version: 7, cversion: 80, num_children: 4, ..Stat::default() };
    zoo.must([plain("/q"), Op::Restore { path: "/q".into(), stat }]);
    assert_eq!(created(zoo.run(new("/q/", Lifetime::Persistent, true))), "/q/0000000042");
    let copy = zoo.stat("/q").unwrap();
    assert_eq!((copy.ctime, copy.mtime, copy.version), (1_001, 2_002, 7));
    let stat = Stat { cversion: 3_000_000_000_u32.cast_signed(), num_children: 0, ..stat };
    zoo.must([Op::Restore { path: "/q".into(), stat }]);
    assert_eq!(created(zoo.run(new("/q/", Lifetime::Persistent, true))), "/q/1500000000");
}

#[test]
fn the_event_log_announces_events_is_bounded_and_reports_a_gap() {
    let mut zoo = Zoo::new();
    let page = |zoo: &mut Zoo, after| match zoo.rig.call(zoo.mount, Request::ZnodeEvents(after), None) {
        Ok(Reply::ZnodeEvents(Ok(page))) => page,
        other => panic!("{other:?} is no page"),
    };
    let (start, mount) = (page(&mut zoo, None).through, zoo.mount);
    let long = format!("/{}", "n".repeat(255));
    zoo.must([plain(&long)]);
    assert_eq!(zoo.told(mount), [Notice::ZnodeEvents]);
    let first = page(&mut zoo, Some(start));
    assert!(first.is_last && !first.has_gap && first.events.len() == 1, "{first:?}");
    for _ in 0..20 {
        zoo.multi(vec![set(&long, ""); 1_000]).unwrap();
    }
    zoo.wait(500);
    let later = page(&mut zoo, Some(start));
    assert!(later.has_gap && !later.is_last && zoo.rows(key::EVENT_BLOCK) < 17);
    assert!(!page(&mut zoo, Some(later.through)).has_gap);
}

#[test]
fn znodes_obey_a_quota_and_bypass_the_trash() {
    use protocol::quota::{self, LimitsChange};
    let mut zoo = Zoo::new();
    let (admin, limit) = (zoo.mount, quota::Request::Set(zoo.top, LimitsChange::new(Some(Some(5)), None)));
    for request in
        [Request::Quota(limit), Request::Configure { name: "trash".into(), value: Some("1d".into()) }]
    {
        zoo.call(admin, request, None).expect("an administrator");
    }
    zoo.must([plain("/a")]);
    assert_eq!(zoo.run(plain("/a/b")).err(), Some(Error::NoSpace));
    assert_eq!(zoo.run(set("/a", "123456")).err(), Some(Error::NoSpace));
    zoo.must([set("/a", "1"), plain("/a/b"), delete("/a/b"), delete("/a"), plain("/five")]);
    assert_eq!(zoo.rows(key::TRASH), 0);
}
