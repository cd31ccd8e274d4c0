//! Pending snapshots wait for every group.

use super::*;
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
