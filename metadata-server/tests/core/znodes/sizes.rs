//! Long names, many children, large multis and large znodes; requests that come twice; the zxids of an import.

use super::*;
use protocol::znode::path;

#[test]
fn a_long_name_has_an_alias_that_only_mounts_use() {
    let mut zoo = Zoo::new();
    let (top, long) = (zoo.top, "é".repeat(400));
    let (at, alias) = (format!("/{long}"), path::entry_name(&long).into_owned());
    zoo.must([plain(&at), plain(&format!("{at}x")), plain(&format!("{at}/{long}"))]);
    assert_eq!(zoo.children("/"), ["zookeeper".to_owned(), long.clone(), format!("{long}x")]);
    assert_eq!(
        (zoo.stat(&format!("/{alias}")), zoo.run(plain(&format!("/{alias}")))),
        (Err(Error::NoNode), Err(Error::NodeExists))
    );
    let parent = zoo.lookup(top, &alias).unwrap().inode;
    zoo.events();
    zoo.unlink(parent, &alias);
    let file = zoo.make(parent, &alias, FileKind::File).unwrap();
    zoo.fill(file, b"edited");
    assert_eq!(zoo.events(), ['-', '+', '='].map(|sign| format!("{sign}{at}/{long}")));
    zoo.must([delete(&format!("{at}/{long}")), delete(&at), delete(&format!("{at}x"))]);
    assert_eq!(zoo.rows(key::LONG_NAME), 0);
    assert_eq!(zoo.run(plain(&format!("/{}", "n".repeat(path::LONG_PATH_BYTES_MAX)))), Err(Error::BadPath));
    zoo.check();
}

#[test]
fn a_multi_that_fills_a_request_is_applied_and_its_children_are_read_in_pages() {
    let mut zoo = Zoo::new();
    let names: Vec<String> = (0..18_000).map(|number| format!("{number:05}")).collect();
    zoo.multi(names.iter().map(|name| plain(&format!("/{name}"))).collect()).unwrap();
    let (mut listed, mut position) = (Vec::new(), Some(String::new()));
    while let Some(after) = position {
        let Ok(Reading::Page(page, next, _)) = zoo.read(Read::Page("/".into(), after)) else {
            panic!("no page")
        };
        assert!(page.len() <= protocol::znode::PAGE_NAMES_MAX + 1);
        listed.extend(page);
        position = next;
    }
    listed.sort();
    assert_eq!(listed, [&names[..], &["zookeeper".into()]].concat());
    zoo.multi(names.iter().map(|name| delete(&format!("/{name}"))).collect()).unwrap();
    assert_eq!(zoo.children("/"), ["zookeeper"]);
}

#[test]
fn a_setting_allows_larger_znodes_which_stay_readable_without_it() {
    let mut zoo = Zoo::new();
    let (admin, large) = (zoo.mount, "x".repeat(3 << 20));
    let configure = |value: Option<&str>| Request::Configure {
        name: "zookeeper_max_buffer".into(),
        value: value.map(Into::into),
    };
    zoo.must([plain("/a")]);
    assert_eq!(zoo.run(set("/a", &large)), Err(Error::TooLarge));
    assert!(zoo.rig.call(admin, configure(Some("5M")), None).is_err());
    zoo.rig.call(admin, configure(Some("4000000")), None).unwrap();
    assert_eq!(zoo.core.znode_host(&zoo.quorum).terms().request_bytes_max, 3_999_999);
    zoo.must([set("/a", &large)]);
    zoo.rig.call(admin, configure(None), None).unwrap();
    assert!(zoo.data("/a") == Ok(bytes(&large)));
    zoo.must([delete("/a")]);
}

#[test]
fn a_request_that_comes_again_is_executed_once() {
    let mut zoo = Zoo::new();
    zoo.must([plain("/a")]);
    zoo.send(vec![set("/a", "1")]);
    zoo.sequence -= 1;
    zoo.send(vec![set("/a", "1")]);
    assert_eq!(zoo.stat("/a").unwrap().version, 1);
}

#[test]
fn an_import_keeps_zxids_and_later_ones_are_higher() {
    let mut zoo = Zoo::new();
    zoo.must([plain("/a")]);
    let stat = Stat { czxid: 7 << 32, mzxid: 9 << 32, pzxid: 8 << 32, ..Stat::default() };
    let restore = Op::RestoreZxids { path: "/a".into(), stat };
    assert_eq!(zoo.run(Op::Advance(9 << 32)), Err(Error::NoAuth));
    zoo.caller = vec![Id::superuser()];
    assert_eq!(zoo.run(restore.clone()), Err(Error::BadVersion));
    assert_eq!(zoo.run(Op::Advance(u64::MAX)), Err(Error::TooLarge));
    zoo.must([Op::Advance(9 << 32), Op::Advance(5), restore, plain("/b")]);
    assert_eq!(
        zoo.stat("/a").map(|copy| (copy.czxid, copy.mzxid, copy.pzxid)),
        Ok((7 << 32, 9 << 32, 8 << 32))
    );
    assert_eq!(zoo.stat("/b").unwrap().czxid, (9 << 32) + 4);
}
