//! An administrator who makes calls and waits for their answers, while the world goes on.

use std::net::SocketAddr;
use std::sync::Arc;

use protocol::SessionId;
use protocol::call::{Call, Reply, Request};
use protocol::identity::{PeerIdentity, Role};
use protocol::meta::MetaRequest;
use zab::PeerId;

use super::admin::ADMINISTRATORS;
use super::rounds::HEALING_MS;
use super::world::{World, identity};

/// After this long without an answer the administrator starts over.
const CALL_TIMEOUT_MS: u64 = 5_000;

/// One connection to a leader.
pub(crate) struct Console {
    leader: PeerId,
    pub(crate) connection: u64,
}

impl Console {
    fn connect(world: &mut World, leader: PeerId) -> Result<Self, String> {
        world.administrators += 1;
        let connection = ADMINISTRATORS + world.administrators;
        let admin = Arc::new(PeerIdentity { role: Role::Admin, ..identity(0) });
        let address = SocketAddr::from(([127, 0, 0, 1], 41_000));
        world.step(leader, |running, _| {
            running.core.handle_connected(connection, admin, &Default::default(), address)
        })?;
        Ok(Self { leader, connection })
    }

    fn disconnect(self, world: &mut World) -> Result<(), String> {
        world.step(self.leader, |running, _| running.core.handle_disconnected(self.connection))
    }

    /// `None` if the call failed.
    pub(crate) fn call(&self, world: &mut World, request: Request) -> Result<Option<Reply>, String> {
        let (end, connection) = (world.time + CALL_TIMEOUT_MS, self.connection);
        world.awaited = (connection, None);
        if !world.servers[&self.leader].is_paused {
            world.step(self.leader, |running, moment| {
                let (core, mut quorum) = running.split(moment.tick);
                core.handle_calls_channel(connection);
                core.handle_call(
                    connection,
                    (connection, 0, false),
                    Call::from(request),
                    &mut quorum,
                    moment.now,
                );
            })?;
        }
        while world.awaited.1.is_none() && world.time < end {
            world.run_until(world.time + 10)?;
        }
        let answer = world.awaited.1.take();
        world.log(|| format!("the administrator at the console is told {answer:?}"));
        Ok(answer.and_then(Result::ok))
    }
}

impl World {
    /// Repeats `work` in new sessions until it returns `true`. The sessions are left to expire.
    pub(crate) fn at_console(
        &mut self,
        failure: &str,
        mut work: impl FnMut(&mut Self, &Console) -> Result<bool, String>,
    ) -> Result<(), String> {
        let end = self.time + HEALING_MS;
        loop {
            if let Some(leader) = self.leader() {
                let console = Console::connect(self, leader)?;
                let (nonce, info) = (console.connection.into(), Default::default());
                let open = Request::Meta(MetaRequest::OpenSession { nonce, timeout_ms: 10_000, info });
                let is_done = console.call(self, open)?.is_some() && work(self, &console)?;
                console.disconnect(self)?;
                if is_done {
                    return Ok(());
                }
            }
            self.wait(end, failure)?;
        }
    }

    /// `zabfs session evict`, without waiting for the answer.
    pub(crate) fn evict(&mut self, session: SessionId) -> Result<(), String> {
        let Some(leader) = self.leader().filter(|leader| !self.servers[leader].is_paused) else {
            return Ok(());
        };
        self.log(|| format!("an administrator evicts session {session}"));
        self.oracle.closing(session);
        // The connection stays open: a leader whose budget is spent holds the request, and serves only a connected administrator.
        let connection = Console::connect(self, leader)?.connection;
        let request = protocol::access::Request::Evict(session);
        self.step(leader, |running, moment| {
            let (core, mut quorum) = running.split(moment.tick);
            core.handle_access(connection, (connection, 0, false), request, &mut quorum, moment.now);
        })
    }
}
