//! The entry points for access control, for machines that join, and for the ZooKeeper port.

use super::Core;
use super::flow::{Asker, Resume};
use crate::cluster::{access, history};
use crate::replica::{Broadcast, ClientId, Now};
use crate::state::Disk;
use crate::tree::znode::{Overrun, ZnodeHost};
use protocol::MetadataServerId;
use protocol::access::{JoinRequest, Request};
use protocol::fleet::Certificate;
use protocol::znode::forward::{Batch, Tag};
use std::collections::BTreeSet;
use zab::Role;
use zookeeper::{Commit, Host};

impl<D: Disk, T> Core<D, T> {
    /// As [`handle_call`](Self::handle_call), for access control. The driver answers [`Request::Renew`] and
    /// [`Request::Refusals`] itself, and verifies the authority in [`Request::Enable`].
    pub fn handle_access(
        &mut self,
        client: ClientId,
        token: T,
        request: Request,
        quorum: &mut impl Broadcast,
        now: Now,
    ) {
        let asker = Asker::Client { client, token };
        self.turn(quorum, now).resume_request(asker, Resume::Access(Box::new(request)).into());
    }

    /// A machine asks to join, with the certificates that it has. The driver has verified them.
    /// [`Action::Admit`](crate::core::Action::Admit) answers it exactly once.
    pub fn handle_join(
        &mut self,
        number: u64,
        request: JoinRequest,
        certificates: Vec<Certificate>,
        quorum: &mut impl Broadcast,
        now: Now,
    ) {
        let is_failed = self.replica.is_failed();
        let mut turn = self.turn(quorum, now);

        let next = if is_failed {
            Err(turn.not_leader())
        } else {
            turn.cluster(|_, _| access::begin_join(request, certificates))
        };
        turn.go_on(Asker::Joiner(number), next);
    }

    /// Servers with these revoked certificates have tried to connect.
    pub(crate) fn handle_revoked_servers(
        &mut self,
        names: &BTreeSet<String>,
        quorum: &mut impl Broadcast,
        now: Now,
    ) {
        self.turn(quorum, now).in_cluster(|_, cx| history::handle_revoked_servers(cx, names));
    }

    /// Requests of the ZooKeeper clients of server `from`, which may be this one. They are dropped unless this server
    /// leads the batch's epoch.
    ///
    /// # Errors
    /// Nothing of the batch was taken. Its connections have to be closed.
    pub fn handle_forwarded(
        &mut self,
        from: MetadataServerId,
        batch: Batch,
        quorum: &mut impl Broadcast,
        now: Now,
    ) -> Result<(), Overrun> {
        if self.replica.is_failed() || self.replica.role != (Role::Leading { epoch: batch.epoch }) {
            return Ok(());
        }
        let had_backlog = self.has_backlog();
        self.turn(quorum, now)
            .in_tree(|features, cx| features.znodes.take_forwarded(cx, from, batch, had_backlog))
    }

    /// The [renewal](protocol::znode::forward::Request::Renew) of the last batch, if the leader's lease confirms it. It goes back to the batch's server.
    pub fn take_renewal(&mut self) -> Option<Tag> {
        self.tree.features.znodes.take_renewal()
    }

    /// The znodes of this server's committed state. If the store fails, the next [`poll_action`](Self::poll_action)
    /// says so.
    pub fn znode_host<'a>(&'a self, quorum: &'a dyn Broadcast) -> impl Host + 'a {
        ZnodeHost { replica: &self.replica, quorum }
    }

    /// What the transaction that was just applied means for ZooKeeper's clients, if anything.
    pub fn take_znode_commit(&mut self) -> Option<Commit> {
        let commit = self.replica.machine.take_commit(None);
        self.replica.stored(commit).ok().flatten()
    }

    /// The part of it that concerns the clients of `server`.
    pub(crate) fn take_znode_commit_for(&mut self, server: &zookeeper::Server) -> Option<Commit> {
        let commit = self.replica.machine.take_commit(Some(server));
        self.replica.stored(commit).ok().flatten()
    }
}
