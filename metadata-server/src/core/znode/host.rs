//! Committed state, as the ZooKeeper port of any server reads it.

use crate::core::Core;
use crate::core::broadcast::Broadcast;
use crate::state::layers::{Disk, StoreError};
use crate::tree::znode::{self, Reader, census, read};
use protocol::SessionId;
use protocol::version::FULL_ZOOKEEPER;
use protocol::znode::{Error, Id, PAGE_NAMES_MAX, Read, Reading};
use std::fmt::Write;
use zab::{Membership, Role};
use zookeeper::{Census, Commit, Host, Mode, ServerStatus, Terms};

struct CoreHost<'a, D, T> {
    core: &'a Core<D, T>,
    quorum: &'a dyn Broadcast,
}

impl<D: Disk, T> Core<D, T> {
    /// The znodes of this server's committed state. If the store fails, the next [`poll_action`](Self::poll_action)
    /// says so.
    pub fn znode_host<'a>(&'a self, quorum: &'a dyn Broadcast) -> impl Host + 'a {
        CoreHost { core: self, quorum }
    }

    /// What the transaction that was just applied means for ZooKeeper's clients, if anything.
    pub fn take_znode_commit(&mut self) -> Option<Commit> {
        let commit = self.machine.take_commit(None);
        self.stored(commit).ok().flatten()
    }

    /// The part of it that concerns the clients of `server`.
    pub(crate) fn take_znode_commit_for(&mut self, server: &zookeeper::Server) -> Option<Commit> {
        let commit = self.machine.take_commit(Some(server));
        self.stored(commit).ok().flatten()
    }
}

impl<D: Disk, T> CoreHost<'_, D, T> {
    /// A page is a quarter of a turn.
    fn page_names(&self) -> usize {
        usize::try_from(self.core.turns.budget / 4).unwrap_or(usize::MAX).clamp(2, PAGE_NAMES_MAX)
    }

    fn stored<V>(&self, result: Result<V, StoreError>) -> Result<V, Error> {
        result.map_err(|error| {
            self.core.read_failure.set(Some(error));
            Error::Damaged
        })
    }
}

impl<D: Disk, T> Host for CoreHost<'_, D, T> {
    fn revision(&self) -> u64 {
        self.core.machine.progress().revision
    }

    fn is_exported(&self) -> bool {
        let export = self.stored(znode::export(&self.core.machine.committed()));
        export.is_ok_and(|export| export.is_some_and(|export| export.is_served))
    }

    fn read(&self, session: SessionId, caller: &[Id], read: &Read) -> Result<Reading, Error> {
        let reader = Reader {
            session,
            caller,
            page_names: self.page_names(),
            config: &|| config_text(&self.quorum.membership().0),
        };
        self.stored(read::read(&self.core.machine.committed(), &reader, read))?
    }

    fn terms(&self) -> Terms {
        let mut terms = Terms::default();
        terms.request_bytes_max = self.core.machine.buffer_bytes() - 1;
        terms.has_renewals = self.core.machine.cluster_version() >= FULL_ZOOKEEPER;
        terms.page_names = Some(self.page_names());
        terms
    }

    fn is_closed(&self, path: &str) -> bool {
        self.core.machine.cluster_version() >= FULL_ZOOKEEPER
            && self.stored(read::is_closed(&self.core.machine.committed(), path)).unwrap_or(false)
    }

    fn census(&self) -> Option<Census> {
        let mut census = self.stored(census::census(&self.core.machine.committed())).ok()?;
        census.voters = self.quorum.membership().0.voters.len() as u64;
        for peer in self.quorum.peers() {
            census.learners += u64::from(peer.connected);
            census.synced_followers += u64::from(peer.connected && peer.counts == Some(true));
            census.synced_observers += u64::from(peer.connected && peer.counts == Some(false));
        }
        Some(census)
    }

    fn status(&self) -> ServerStatus {
        let (membership, mut status) = (self.quorum.membership().0, ServerStatus::default());
        status.id = self.core.config.id.0;
        status.inodes = self.core.machine.inodes();
        status.mode = match self.core.role {
            Role::Leading { .. } if membership.members().count() == 1 => Some(Mode::Standalone),
            Role::Leading { .. } => Some(Mode::Leader),
            Role::Following { .. } => Some(Mode::Follower),
            Role::Observing { .. } => Some(Mode::Observer),
            Role::Looking | Role::NotMember | Role::Failed => None,
        };
        status
    }
}

/// The data of `/zookeeper/config`. It has no client addresses, because Curator would replace its own list by them, and
/// 0 for the election port that zabfs does not have.
fn config_text(membership: &Membership) -> String {
    let mut text = String::new();
    for (id, address) in &membership.addresses {
        let role = if membership.observers.contains(id) { "observer" } else { "participant" };
        let _ = writeln!(text, "server.{}={address}:0:{role}", id.0);
    }
    let _ = write!(text, "version={:x}", membership.version);
    text
}
