//! The ways in which programs save a file, as clients see them.

use super::*;
use protocol::meta::SetAttr;

fn guarded(path: &str, acl: &[Acl]) -> Op {
    Op::Create {
        path: path.into(),
        data: None,
        acl: acl.to_vec(),
        lifetime: Lifetime::Persistent,
        is_sequential: false,
    }
}

fn read_only() -> Vec<Acl> {
    vec![Acl { rights: acl::READ, id: Id::new("world", "anyone") }]
}

impl Zoo {
    fn acl(&self, path: &str) -> Vec<Acl> {
        match self.read(Read::Acl(path.into())) {
            Ok(Reading::Acl(acl, _)) => acl,
            other => panic!("{other:?} is no ACL"),
        }
    }

    pub(super) fn unlink(&mut self, parent: InodeId, text: &str) {
        self.mounted(WriteOp::Unlink { parent, name: name(text) }).expect("it succeeds");
    }

    fn chmod(&mut self, inode: InodeId, mode: u32) {
        self.mounted(WriteOp::Setattr { inode, change: SetAttr { mode: Some(mode), ..SetAttr::default() } })
            .expect("it succeeds");
    }

    /// The events since the last time that a client without identities hears.
    fn heard(&mut self) -> Vec<String> {
        for commit in &mut self.commits {
            commit
                .events
                .retain(|event| event.acl.as_ref().is_none_or(|list| acl::permits(list, acl::READ, &[])));
        }
        self.events()
    }
}

#[test]
fn every_way_of_saving_keeps_the_acl() {
    let mut zoo = Zoo::new();
    zoo.must([plain("/d"), guarded("/d/conf", &read_only())]);
    let top = zoo.top;
    let parent = zoo.lookup(top, "d").unwrap().inode;
    // vim
    zoo.rename((parent, "conf"), (parent, "conf~")).unwrap();
    zoo.make(parent, "conf", FileKind::File).unwrap();
    assert_eq!([zoo.acl("/d/conf"), zoo.acl("/d/conf~")], [read_only(), read_only()]);
    zoo.unlink(parent, "conf~");
    // sed -i.bak
    zoo.make(parent, "new", FileKind::File).unwrap();
    zoo.rename((parent, "conf"), (parent, "conf.bak")).unwrap();
    zoo.rename((parent, "new"), (parent, "conf")).unwrap();
    assert_eq!(zoo.acl("/d/conf"), read_only());
    // git checkout, of a branch without the directory and back
    ["conf", "conf.bak"].into_iter().for_each(|text| zoo.unlink(parent, text));
    zoo.unlink(parent, ".znode");
    zoo.mounted(WriteOp::Rmdir { parent: top, name: name("d") }).unwrap();
    let parent = zoo.make(top, "d", FileKind::Directory).unwrap();
    zoo.make(parent, "conf", FileKind::File).unwrap();
    assert_eq!((zoo.acl("/d/conf"), zoo.run(set("/d/conf", ""))), (read_only(), Err(Error::NoAuth)));
    zoo.check();
}

#[test]
fn a_client_starts_a_path_anew_and_open_znodes_leave_nothing() {
    let mut zoo = Zoo::new();
    zoo.must([guarded("/conf", &read_only()), plain("/open")]);
    let top = zoo.top;
    ["conf", "open"].into_iter().for_each(|text| zoo.unlink(top, text));
    assert_eq!(zoo.rows(key::FORMER), 1);
    zoo.must([plain("/conf"), delete("/conf")]);
    zoo.make(top, "conf", FileKind::File).unwrap();
    assert_eq!((zoo.acl("/conf"), zoo.rows(key::FORMER), zoo.rows(key::FORMER_AGE)), (Acl::open(), 0, 0));
}

#[test]
fn watchers_hear_of_a_tree_when_it_is_opened() {
    let mut zoo = Zoo::new();
    let top = zoo.top;
    let directory = zoo.make(top, "d", FileKind::Directory).unwrap();
    zoo.chmod(directory, 0o700);
    zoo.events();
    let [open, private] = ["open", "private"].map(|text| zoo.make(directory, text, FileKind::File).unwrap());
    zoo.chmod(private, 0o600);
    zoo.fill(open, b"1");
    assert_eq!(zoo.heard(), [""; 0]);
    assert!(zoo.core.znode_host(&zoo.quorum).is_closed("/d/open"));
    zoo.chmod(directory, 0o755);
    assert_eq!(zoo.heard(), ["!/d", "!/d/open"]);
    zoo.fill(private, b"2");
    zoo.chmod(private, 0o644);
    zoo.chmod(private, 0o444);
    assert_eq!(zoo.heard(), ["!/d/private"]);
}
