//! An administrator exports a new directory, before any fault but those of the network.

use std::net::SocketAddr;
use std::sync::Arc;

use protocol::call::{Call, Reply, Request};
use protocol::identity::{PeerIdentity, Role};
use protocol::meta::{MetaReply, MetaRequest, NewNode, WriteOp};
use protocol::znode::export::Step;
use protocol::{EntryName, FileKind, InodeId};
use zab::PeerId;

use crate::sim::admin::ADMINISTRATORS;
use crate::sim::faults::HEALING_MS;
use crate::sim::world::{World, identity};

/// After this long without an answer the administrator starts over.
const CALL_TIMEOUT_MS: u64 = 5_000;

impl World {
    pub(super) fn export_directory(&mut self) -> Result<(), String> {
        let end = self.time + HEALING_MS;
        while !self.zookeeper.history.is_exported {
            if let Some(leader) = self.leader() {
                self.administrators += 1;
                let connection = ADMINISTRATORS + self.administrators;
                let admin = Arc::new(PeerIdentity { role: Role::Admin, ..identity(0) });
                let address = SocketAddr::from(([127, 0, 0, 1], 41_000));
                self.step(leader, |running, _| running.core.handle_connected(connection, admin, address))?;
                self.try_export(leader, connection)?;
                // The session is left to expire.
                self.step(leader, |running, _| running.core.handle_disconnected(connection))?;
            }
            self.wait(end, "no directory was exported")?;
        }
        Ok(())
    }

    fn try_export(&mut self, leader: PeerId, connection: u64) -> Result<(), String> {
        let open = MetaRequest::OpenSession {
            nonce: connection.into(),
            timeout_ms: 10_000,
            info: Default::default(),
        };
        self.call_as_administrator(leader, connection, Request::Meta(open))?;
        let name = EntryName::new(format!("zk{}", self.administrators)).map_err(|error| error.to_string())?;
        let node =
            NewNode { kind: FileKind::Directory, mode: 0o755, uid: 1, gid: 1, rdev: 0, target: Vec::new() };
        let op = WriteOp::Create { parent: InodeId::ROOT, name, node, handle: None };
        let mkdir = Request::Meta(MetaRequest::Write { sequence: 1, low_water: 0, op });
        if let Some(Reply::Changed(MetaReply::Entry(directory), _)) =
            self.call_as_administrator(leader, connection, mkdir)?
        {
            for step in [Step::Begin(directory.inode), Step::Finish(directory.inode)] {
                self.call_as_administrator(leader, connection, Request::Export(step))?;
            }
        }
        Ok(())
    }

    /// `None` if the call failed.
    fn call_as_administrator(
        &mut self,
        leader: PeerId,
        connection: u64,
        request: Request,
    ) -> Result<Option<Reply>, String> {
        let end = self.time + CALL_TIMEOUT_MS;
        self.zookeeper.export_answer = None;
        self.step(leader, |running, moment| {
            let (core, mut quorum) = running.split(moment.tick);
            core.handle_call(connection, (connection, 0), Call::from(request), &mut quorum, moment.now);
        })?;
        while self.zookeeper.export_answer.is_none() && self.time < end {
            self.run_until(self.time + 10)?;
        }
        let answer = self.zookeeper.export_answer.take();
        self.log(|| format!("the exporting administrator is told {answer:?}"));
        Ok(answer.and_then(Result::ok))
    }
}
