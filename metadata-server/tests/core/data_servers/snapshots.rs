//! Pending snapshots wait for every group of their pools.

use super::super::scope::node;
use super::*;
use protocol::meta::{POOL_XATTR, XattrMode};
use protocol::replication::{Holding, Position};
use protocol::snapshot::{self, State};

impl Farm {
    fn snapshots(&mut self, request: snapshot::Request) -> snapshot::Reply {
        match self.call(self.admin.connection, Request::Snapshot(request)) {
            Ok(Reply::Snapshot(reply)) => reply,
            other => panic!("{other:?}"),
        }
    }

    fn pending(&mut self) -> usize {
        let snapshot::Reply::Snapshots(page) = self.snapshots(snapshot::Request::List { after: 0 }) else {
            panic!("no list")
        };
        assert!(page.items.iter().all(|snapshot| snapshot.state != State::Ready));
        page.items.iter().filter(|snapshot| snapshot.state == State::Pending).count()
    }
}

#[test]
fn a_pending_snapshot_is_dropped_when_groups_may_have_lost_writes() {
    let mut farm = Farm::new(version::NEWEST);
    farm.snapshots(snapshot::Request::Create {
        directory: InodeId::ROOT,
        name: name("s"),
        nonce: 1,
        is_held: false,
    });
    farm.pass(500, &[]);
    assert_eq!((farm.pending(), farm.rig.data_calls.len()), (1, 1));
    let asked = farm.rig.data_calls[0].calls.iter().map(|(_, _, call)| match &call.request {
        protocol::data::DataRequest::Sync { pgs, .. } => pgs.len(),
        _ => 0,
    });
    assert_eq!(asked.sum::<usize>(), farm.map().pgs.len(), "the barrier reaches every group");
    for id in 1..=3 {
        farm.rig.core.handle_disconnected(farm.servers[&id]);
        let connection = farm.rig.connect_server(Certificate::Data, id);
        let at = Holding::complete(Position { version: 1, sequence: 1 });
        let positions = farm.map().pgs.keys().map(|pg| (*pg, at)).collect();
        let said = DataServerRegistration { clean: false, positions, ..registration(id, connection) };
        farm.rig.answer(connection, MetaRequest::RegisterDataServer(said)).expect("it is admitted");
        farm.servers.insert(id, connection);
    }
    farm.pass(15_000, &[]);
    assert!(farm.map().pgs.values().any(|config| !config.interruptions.is_empty()));
    assert_eq!(farm.pending(), 0);
}

#[test]
fn a_snapshot_waits_only_for_the_pools_of_its_tree() {
    let mut farm = Farm::new(version::NEWEST);
    let change = PoolChange::Create { name: "scratch".to_owned(), settings: PoolSettings::default() };
    farm.rig.answer(farm.admin.connection, MetaRequest::ChangePool { nonce: 999, change }).unwrap();
    farm.pass(1000, &[]);
    let tops = ["scratch", "data"].map(|pool| {
        let mut write = |op| farm.rig.write(farm.admin, 0, op).unwrap();
        let inode_of =
            |reply| if let MetaReply::Entry(attr) = reply { attr.inode } else { panic!("{reply:?}") };
        let top = inode_of(write(node(InodeId::ROOT, pool, FileKind::Directory, 0, 0o755)));
        let below = inode_of(write(node(top, "d", FileKind::Directory, 0, 0o755)));
        write(WriteOp::Setxattr {
            inode: below,
            name: POOL_XATTR.into(),
            value: pool.into(),
            mode: XattrMode::Either,
        });
        let inode = inode_of(write(node(below, "f", FileKind::File, 0, 0o644)));
        let MetaReply::Held { view, .. } = write(WriteOp::Hold(inode)) else { panic!("no lease") };
        write(WriteOp::CommitWrite {
            inode,
            truncate_seq: view.truncate_seq(),
            end: 1 << 20,
            allocated: 1 << 20,
            kill_privileges: false,
        });
        let close = MetaRequest::CloseFile { inode, handle: 0, release_hold: true };
        farm.rig.answer(farm.admin.connection, close).expect("it has the hold");
        top
    });
    let mut is_ready = [false; 2];
    for _ in 0..30 {
        is_ready = tops.map(|directory| {
            let create = snapshot::Request::Create { directory, name: name("s"), nonce: 1, is_held: false };
            matches!(farm.snapshots(create), snapshot::Reply::Created(..))
        });
        for asked in std::mem::take(&mut farm.rig.data_calls) {
            if matches!(&asked.calls[0].2.request, protocol::data::DataRequest::Sync { pgs, .. } if pgs[0].pg.pool.0 == 1)
            {
                let now = farm.rig.now();
                farm.rig.core.handle_trimmed(asked.number, Ok(Vec::new()), &mut farm.rig.quorum, now);
            }
        }
        farm.pass(100, &[]);
    }
    assert_eq!(is_ready, [false, true]);
}
