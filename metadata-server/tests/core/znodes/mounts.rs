//! File operations in the export, and leases on its files.

use super::*;
use protocol::lease::{Fetch, WriteMode};
use protocol::meta::SetAttr;
use protocol::znode::DATA_BYTES_MAX;

#[test]
fn file_operations_are_events_and_versions() {
    let mut zoo = Zoo::new();
    let top = zoo.top;
    let directory = zoo.make(top, "d", FileKind::Directory).unwrap();
    let (file, data) =
        (zoo.make(directory, "f", FileKind::File).unwrap(), zoo.make(directory, ".znode", FileKind::File));
    zoo.fill(file, &vec![1; DATA_BYTES_MAX]);
    zoo.fill(data.unwrap(), b"of d");
    zoo.mounted(WriteOp::Setattr { inode: file, change: SetAttr { uid: Some(1), ..SetAttr::default() } })
        .unwrap();
    zoo.mounted(WriteOp::Setattr { inode: file, change: SetAttr { size: Some(1), ..SetAttr::default() } })
        .unwrap();
    assert_eq!(zoo.events(), ["+/d", "+/d/f", "=/d", "=/d/f", "=/d", "=/d/f"]);
    assert_eq!((zoo.data("/d"), zoo.data("/d/f")), (Ok(bytes("of d")), Ok(bytes("\u{1}"))));
    let stat = zoo.stat("/d").unwrap();
    assert_eq!((stat.version, stat.cversion, stat.num_children), (2, 1, 1));
    zoo.check();
}

#[test]
fn a_rename_over_a_znode_is_its_next_version() {
    let mut zoo = Zoo::new();
    zoo.must([plain("/conf"), set("/conf", "1")]);
    let (top, before) = (zoo.top, zoo.stat("/conf").unwrap());
    let file = zoo.make(top, "new", FileKind::File).unwrap();
    zoo.fill(file, b"2");
    zoo.events();
    zoo.rename((top, "new"), (top, "conf")).unwrap();
    let after = zoo.stat("/conf").unwrap();
    assert_eq!((after.czxid, after.ctime, after.version), (before.czxid, before.ctime, 2));
    assert!(after.mzxid > before.mzxid && zoo.data("/conf") == Ok(bytes("2")));
    zoo.rename((top, "conf"), (top, "moved")).unwrap();
    assert_eq!(zoo.events(), ["-/new", "=/conf", "-/conf", "+/moved"]);
    assert_eq!(zoo.stat("/moved").map(|stat| (stat.version, stat.czxid > after.mzxid)), Ok((0, true)));
    zoo.check();
}

#[test]
fn nothing_crosses_the_border_and_illegal_names_are_refused() {
    let mut zoo = Zoo::new();
    zoo.must([plain("/d"), plain("/d/f"), new("/e", Lifetime::Ephemeral, false), plain("/f")]);
    let (root, top) = (InodeId::ROOT, zoo.top);
    let (outside, inside) =
        (zoo.make(root, "o", FileKind::File).unwrap(), zoo.lookup(top, "f").unwrap().inode);
    zoo.make(root, "empty", FileKind::Directory).unwrap();
    let link = |inode, parent| WriteOp::Link { inode, parent, name: name("link") };
    let results = [
        (zoo.rename((root, "o"), (top, "o")), Errno::EXDEV),
        (zoo.rename((top, "f"), (root, "f")), Errno::EXDEV),
        (zoo.rename((top, "d"), (top, "d2")), Errno::EXDEV),
        (zoo.rename((top, "e"), (top, "e2")), Errno::EPERM),
        (zoo.rename((top, "f"), (top, "e")), Errno::EPERM),
        (zoo.rename((root, "empty"), (root, "zk")), Errno::EBUSY),
        (zoo.mounted(link(outside, top)), Errno::EXDEV),
        (zoo.mounted(link(inside, root)), Errno::EXDEV),
        (zoo.mounted(link(inside, top)), Errno::EPERM),
        (zoo.mounted(WriteOp::Rmdir { parent: root, name: name("zk") }), Errno::EBUSY),
    ];
    for (index, (result, errno)) in results.into_iter().enumerate() {
        assert_eq!(result, Err(errno), "case {index}");
    }
    for text in ["zookeeper", "🦀", "a\nb", ".znode"] {
        assert_eq!(zoo.make(top, text, FileKind::Directory), Err(Errno::EINVAL), "{text}");
    }
    zoo.make(top, "up", FileKind::Symlink).unwrap();
    assert_eq!((zoo.data("/up"), zoo.stat("/up/o")), (Ok(bytes("/")), Err(Error::NoNode)));
    assert_eq!(
        [set("/up", ""), plain("/up/x")].map(|op| zoo.run(op)),
        [Err(Error::SpecialFile), Err(Error::SpecialFile)]
    );
    zoo.rename((root, "zk"), (root, "elsewhere")).unwrap();
    assert_eq!(zoo.data("/d/f"), Ok(bytes("/d/f")));
}

#[test]
fn what_other_users_may_not_read_is_closed_to_clients() {
    let mut zoo = Zoo::new();
    let top = zoo.top;
    let directory = zoo.make(top, "d", FileKind::Directory).unwrap();
    zoo.make(directory, "f", FileKind::File).unwrap();
    zoo.must([set("/d/f", "open")]);
    let change = SetAttr { mode: Some(0o750), ..SetAttr::default() };
    zoo.mounted(WriteOp::Setattr { inode: directory, change }).unwrap();
    assert_eq!((zoo.data("/d/f"), zoo.run(plain("/d/g"))), (Err(Error::NoAuth), Err(Error::NoAuth)));
    zoo.caller = vec![Id::superuser()];
    assert_eq!(zoo.data("/d/f"), Ok(bytes("open")));
}

#[test]
fn a_write_waits_with_its_successors_until_a_mount_has_dropped_its_cache() {
    let mut zoo = Zoo::new();
    zoo.must([plain("/a")]);
    let (top, mount) = (zoo.top, zoo.mount);
    let file = zoo.fetch(mount, Fetch::Entry { parent: top, name: name("a") }).items[0].attr.inode;
    let tags = [zoo.send(vec![set("/a", "new")]), zoo.send(vec![plain("/later")])];
    assert_eq!(tags.map(|tag| zoo.receipt(tag)), [None, None]);
    let waiting = zoo.client;
    zoo.client = zoo.open_client();
    zoo.must([plain("/unrelated")]);
    zoo.client = waiting;
    assert_eq!(zoo.acknowledge(mount, &[])[0].0, file);
    assert_eq!(zoo.core.next_deadline(), Some(0), "it is woken, and does not poll");
    zoo.wait(1);
    assert_eq!(zoo.events(), ["+/a", "+/unrelated", "=/a", "+/later"]);
}

#[test]
fn set_data_recalls_a_write_lease_and_makes_a_large_file_inline_again() {
    let mut zoo = Zoo::new();
    let (top, mount) = (zoo.top, zoo.mount);
    let inode = zoo.make(top, "big", FileKind::File).unwrap();
    let Ok(Reply::Leased(grant, _)) = zoo.lease(mount, inode, WriteMode::Extending) else {
        panic!("no lease")
    };
    assert_eq!(grant.inline_limit, Some(DATA_BYTES_MAX as u32));
    let truncate_seq = grant.view.unwrap().truncate_seq();
    zoo.mounted(WriteOp::CommitWrite {
        inode,
        truncate_seq,
        end: 5 << 30,
        allocated: 0,
        kill_privileges: false,
    })
    .unwrap();
    assert_eq!((zoo.data("/big"), zoo.stat("/big").unwrap().data_length), (Err(Error::TooLarge), i32::MAX));
    let tag = zoo.send(vec![set("/big", "small")]);
    assert_eq!((zoo.receipt(tag), zoo.told(mount)), (None, vec![Notice::Meta(Push::RecallHold(inode))]));
    zoo.lease(mount, inode, WriteMode::None).unwrap();
    zoo.wait(1);
    assert_eq!((zoo.data("/big"), zoo.stat("/big").unwrap().version), (Ok(bytes("small")), 2));
    assert_eq!(
        (zoo.events(), zoo.rows(key::PURGE)),
        (vec!["+/big".into(), "=/big".into(), "=/big".into()], 1)
    );
}

#[test]
fn an_existing_directory_is_served_once_its_files_are_adopted() {
    let mut zoo = Zoo::unexported();
    let (root, top, mount) = (InodeId::ROOT, zoo.top, zoo.mount);
    let inode = zoo.make(root, "f", FileKind::File).unwrap();
    let Ok(Reply::Leased(grant, _)) = zoo.lease(mount, inode, WriteMode::Extending) else {
        panic!("no lease")
    };
    let truncate_seq = grant.view.unwrap().truncate_seq();
    zoo.mounted(WriteOp::CommitWrite { inode, truncate_seq, end: 3, allocated: 0, kill_privileges: false })
        .unwrap();
    zoo.lease(mount, inode, WriteMode::None).unwrap();
    let stale = zoo.lookup(root, "f").unwrap();
    zoo.rename((root, "f"), (top, "f")).unwrap();
    assert!(zoo.export(export::Step::Begin(root)).is_err());
    zoo.export(export::Step::Begin(top)).unwrap();
    assert_eq!(
        (zoo.stat("/f"), zoo.rename((top, "f"), (root, "f"))),
        (Err(Error::NotExported), Err(Errno::EXDEV))
    );
    let adopt = |attr| export::Step::Adopt(vec![export::Adoption { attr, contents: bytes("abc") }]);
    assert_eq!(zoo.export(adopt(stale)), Err(Errno::EAGAIN.into()));
    let attr = zoo.lookup(top, "f").unwrap();
    zoo.export(adopt(attr)).unwrap();
    zoo.export(export::Step::Finish(top)).unwrap();
    assert_eq!((zoo.data("/f"), zoo.lookup(top, "f").unwrap().mtime), (Ok(bytes("abc")), attr.mtime));
    zoo.fill(inode, b"x");
    assert_eq!(zoo.events(), ["=/f"]);
    let client = zoo.rig.mount(2);
    assert!(
        zoo.call(client, Request::Export(export::Step::Abort(top)), None).is_err(),
        "only administrators"
    );
    zoo.check();
}

#[test]
fn a_file_that_is_private_while_it_is_copied_fires_watches_when_it_is_readable() {
    let mut zoo = Zoo::new();
    let node = NewNode { kind: FileKind::File, mode: 0o600, uid: 5, gid: 6, rdev: 0, target: Vec::new() };
    let parent = zoo.top;
    zoo.mounted(WriteOp::Create { parent, name: name("f"), node, handle: None }).unwrap();
    let event = zoo.commits.last().unwrap().events[0].clone();
    assert_eq!((event.acl, event.parent_acl), (Some(Vec::new()), None));
    assert_eq!(zoo.data("/f"), Err(Error::NoAuth));
    let (inode, change) =
        (zoo.lookup(parent, "f").unwrap().inode, SetAttr { mode: Some(0o644), ..SetAttr::default() });
    zoo.mounted(WriteOp::Setattr { inode, change }).unwrap();
    assert_eq!(zoo.commits.last().unwrap().events[0].acl, None);
}

#[test]
fn a_private_data_file_closes_its_directory() {
    let mut zoo = Zoo::new();
    let top = zoo.top;
    let directory = zoo.make(top, "d", FileKind::Directory).unwrap();
    let inode = zoo.make(directory, ".znode", FileKind::File).unwrap();
    zoo.fill(inode, b"secret");
    zoo.mounted(WriteOp::Setattr { inode, change: SetAttr { mode: Some(0o600), ..SetAttr::default() } })
        .unwrap();
    assert_eq!(zoo.data("/d"), Err(Error::NoAuth));
}
