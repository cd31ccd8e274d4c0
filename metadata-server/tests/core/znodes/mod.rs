//! Znodes: operations, sessions, and what mounts and ZooKeeper's clients see of each other.

mod bursts;
mod locks;
mod model;
mod mounts;
mod operations;
mod saving;
mod sessions;
mod sizes;

use super::*;
use metadata_server::tree::check::examine::examine;
use protocol::call::{Reply, Request};
use protocol::znode::forward::{self, Answer, Batch, Tag};
use protocol::znode::{
    ANY_VERSION, Acl, Error, EventKind, Id, Lifetime, Op, Outcome, Outcomes, Read, Reading, Stat, acl, export,
};
use std::ops::{Deref, DerefMut};
use zookeeper::Host;

const PASSWORD: forward::Password = [7; 16];

/// A leader with an export, a mount and a ZooKeeper client.
struct Zoo {
    rig: Rig,
    mount: Owner,
    top: InodeId,
    client: Client,
    caller: Vec<Id>,
}

#[derive(Clone, Copy)]
struct Client {
    connection: u64,
    session: SessionId,
}

impl Deref for Zoo {
    type Target = Rig;

    fn deref(&self) -> &Rig {
        &self.rig
    }
}

impl DerefMut for Zoo {
    fn deref_mut(&mut self) -> &mut Rig {
        &mut self.rig
    }
}

impl Zoo {
    fn new() -> Zoo {
        let mut zoo = Zoo::unexported();
        let top = zoo.top;
        zoo.export(export::Step::Begin(top)).expect("an export");
        zoo.export(export::Step::Finish(top)).expect("an export");
        zoo.client = zoo.open_client();
        zoo
    }

    fn unexported() -> Zoo {
        let mut rig = Rig::new();
        rig.quorum.has_lease = true;
        let connection = rig.connect_as(Certificate::Admin);
        let Ok(MetaReply::Session { session, .. }) = rig.answer(connection, opens(1)) else {
            panic!("no session")
        };
        let mount = Owner { connection, session };
        rig.call(mount, Request::Reassert(Vec::new()), None).expect("it is attached");
        let client = Client { connection: 0, session: SessionId(0) };
        let mut zoo = Zoo { rig, mount, top: InodeId::ROOT, client, caller: Vec::new() };
        zoo.top = zoo.make(InodeId::ROOT, "zk", FileKind::Directory).expect("a directory");
        zoo
    }

    fn export(&mut self, step: export::Step) -> Response {
        self.rig.call(self.mount, Request::Export(step), None)
    }

    /// Forwards a request, and lets the quorum commit what can be proposed.
    fn forward(&mut self, connection: u64, request: forward::Request) -> Tag {
        self.sequence += 1;
        let (tag, mut batch, now) =
            (Tag { connection, sequence: self.sequence }, Batch::default(), self.now());
        (batch.epoch, batch.requests) = (self.quorum.epoch, vec![(tag, request)]);
        let Rig { core, quorum, .. } = &mut self.rig;
        core.handle_forwarded(MetadataServerId(2), batch, quorum, now).expect("there is room");
        self.poll();
        self.settle();
        tag
    }

    fn receipt(&self, tag: Tag) -> Option<Answer> {
        let mut receipts = self.commits.iter().rev().filter_map(|commit| commit.receipt.as_ref());
        receipts.find(|receipt| receipt.tag == tag).map(|receipt| receipt.answer.clone())
    }

    fn request(&mut self, connection: u64, request: forward::Request) -> Answer {
        let tag = self.forward(connection, request);
        self.receipt(tag).expect("a receipt")
    }

    fn open_client(&mut self) -> Client {
        let connection = 1000 + self.sequence;
        match self.request(connection, forward::Request::Open { password: PASSWORD, timeout_ms: 60_000 }) {
            Answer::Session(session) => Client { connection, session },
            other => panic!("a handshake was answered by {other:?}"),
        }
    }

    fn send(&mut self, ops: Vec<Op>) -> Tag {
        let Client { connection, session } = self.client;
        let caller = self.caller.clone();
        self.forward(connection, forward::Request::Change { session, caller, ops })
    }

    fn multi(&mut self, ops: Vec<Op>) -> Outcomes {
        let tag = self.send(ops);
        match self.receipt(tag) {
            Some(Answer::Changed(outcomes)) => outcomes,
            other => panic!("changes were answered by {other:?}"),
        }
    }

    fn run(&mut self, op: Op) -> Result<Outcome, Error> {
        self.multi(vec![op]).map(|mut outcomes| outcomes.remove(0)).map_err(|failure| failure.error)
    }

    #[track_caller]
    fn must(&mut self, ops: impl IntoIterator<Item = Op>) {
        for op in ops {
            self.run(op).expect("it succeeds");
        }
    }

    fn read(&self, read: Read) -> Result<Reading, Error> {
        self.core.znode_host(&self.quorum).read(self.client.session, &self.caller, &read)
    }

    fn stat(&self, path: &str) -> Result<Stat, Error> {
        self.read(Read::Stat(path.into())).map(|reading| match reading {
            Reading::Stat(stat) => stat,
            other => panic!("{other:?} is no stat"),
        })
    }

    fn data(&self, path: &str) -> Result<Option<Bytes>, Error> {
        self.read(Read::Data(path.into())).map(|reading| match reading {
            Reading::Data(data, _) => data,
            other => panic!("{other:?} is no data"),
        })
    }

    fn children(&self, path: &str) -> Vec<String> {
        match self.read(Read::Children(path.into())) {
            Ok(Reading::Children(names, _)) => names,
            other => panic!("{other:?} are no children"),
        }
    }

    /// The events since the last time: `+` for created, `-` for deleted, `=` for data, `!` for opened.
    fn events(&mut self) -> Vec<String> {
        let events = self.commits.iter_mut().flat_map(|commit| std::mem::take(&mut commit.events));
        let sign = |kind| match kind {
            EventKind::Created => '+',
            EventKind::Deleted => '-',
            EventKind::Opened => '!',
            EventKind::OpenedBelow => '*',
            _ => '=',
        };
        events.map(|event| format!("{}{}", sign(event.kind), event.path)).collect()
    }

    fn mounted(&mut self, op: WriteOp) -> Result<MetaReply, Errno> {
        match self.rig.change(self.mount, op, None) {
            Ok(Reply::Changed(reply, _)) => Ok(reply),
            Err(MetaError::Errno(errno)) => Err(errno),
            other => panic!("a change was answered by {other:?}"),
        }
    }

    fn make(&mut self, parent: InodeId, text: &str, kind: FileKind) -> Result<InodeId, Errno> {
        let target = if kind == FileKind::Symlink { b"/".to_vec() } else { Vec::new() };
        let node = NewNode { kind, mode: 0o755, uid: 5, gid: 6, rdev: 0, target };
        self.mounted(WriteOp::Create { parent, name: name(text), node, handle: None }).map(
            |reply| match reply {
                MetaReply::Entry(attr) => attr.inode,
                other => panic!("{other:?} is no entry"),
            },
        )
    }

    fn fill(&mut self, inode: InodeId, data: &[u8]) {
        let op = WriteOp::WriteInline { inode, offset: Some(0), data: data.to_vec(), kill_privileges: false };
        self.mounted(op).expect("it is written");
    }

    fn rename(&mut self, from: (InodeId, &str), to: (InodeId, &str)) -> Result<MetaReply, Errno> {
        let mode = protocol::meta::RenameMode::Replace;
        self.mounted(WriteOp::Rename {
            parent: from.0,
            name: name(from.1),
            new_parent: to.0,
            new_name: name(to.1),
            mode,
        })
    }

    fn lookup(&mut self, parent: InodeId, text: &str) -> Option<protocol::Attr> {
        match self
            .rig
            .answer(self.mount.connection, MetaRequest::Read(ReadOp::Lookup { parent, name: name(text) }))
        {
            Ok(MetaReply::Entry(attr)) => Some(attr),
            _ => None,
        }
    }

    fn wait(&mut self, ms: u64) {
        self.rig.renew_for(ms, &[self.mount]);
    }

    /// `zabfs fsck` would find nothing, and no row of a znode has outlived its inode.
    fn check(&self) {
        let state = self.core.machine().committed();
        let numbers = |table: u8, at| {
            let rows = state.scan(&[table], &[table + 1], usize::MAX).expect("memory");
            rows.into_iter().map(move |(row, _)| InodeId(key::number_at(&row, at).expect("an inode")))
        };
        for inode in numbers(key::INODE, 1).chain(numbers(key::INLINE, 1)) {
            assert_eq!(examine(&state, inode, &[]).expect("memory"), [].into(), "{inode}");
        }
        for inode in numbers(key::ZNODE, 1).chain(numbers(key::EPHEMERAL, 9)).chain(numbers(key::SWEEP, 9)) {
            assert!(state.get(&key::inode(inode)).expect("memory").is_some(), "{inode} is gone");
        }
    }
}

fn bytes(text: &str) -> Option<Bytes> {
    Some(Bytes::copy_from_slice(text.as_bytes()))
}

fn new(path: &str, lifetime: Lifetime, is_sequential: bool) -> Op {
    Op::Create { path: path.into(), data: bytes(path), acl: Acl::open(), lifetime, is_sequential }
}

fn plain(path: &str) -> Op {
    new(path, Lifetime::Persistent, false)
}

fn delete(path: &str) -> Op {
    Op::Delete { path: path.into(), version: ANY_VERSION }
}

fn set(path: &str, text: &str) -> Op {
    Op::SetData { path: path.into(), data: bytes(text), version: ANY_VERSION }
}
