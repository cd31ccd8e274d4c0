//! Committed state, as the ZooKeeper port of any server reads it.

use crate::replica::{AnyReplica, Broadcast};
use crate::state::StoreError;
use crate::tree::znode::read::{self, Reader};
use crate::tree::znode::{census, record};
use protocol::SessionId;
use protocol::znode::{Error, Id, PAGE_NAMES_MAX, Read, Reading};
use std::fmt::Write;
use zab::{Membership, Role};
use zookeeper::{Census, Host, Mode, ServerStatus, Terms};

pub(crate) struct ZnodeHost<'a> {
    pub(crate) replica: &'a AnyReplica<'a>,
    pub(crate) quorum: &'a dyn Broadcast,
}

impl ZnodeHost<'_> {
    /// A page is a quarter of a turn.
    fn page_names(&self) -> usize {
        usize::try_from(self.replica.options.turn_rows / 4).unwrap_or(usize::MAX).clamp(2, PAGE_NAMES_MAX)
    }

    fn stored<V>(&self, result: Result<V, StoreError>) -> Result<V, Error> {
        result.map_err(|error| {
            self.replica.read_failure.set(Some(error));
            Error::Damaged
        })
    }
}

impl Host for ZnodeHost<'_> {
    fn revision(&self) -> u64 {
        self.replica.machine.progress().revision
    }

    fn is_exported(&self) -> bool {
        let export = self.stored(record::export(&self.replica.machine.committed()));
        export.is_ok_and(|export| export.is_some_and(|export| export.is_served))
    }

    fn read(&self, session: SessionId, caller: &[Id], read: &Read) -> Result<Reading, Error> {
        let reader = Reader {
            session,
            caller,
            page_names: self.page_names(),
            config: &|| config_text(&self.quorum.membership().0),
        };
        self.stored(read::read(&self.replica.machine.committed(), &reader, read))?
    }

    fn terms(&self) -> Terms {
        Terms {
            request_bytes_max: self.replica.machine.buffer_bytes() - 1,
            page_names: Some(self.page_names()),
        }
    }

    fn is_closed(&self, path: &str) -> bool {
        self.stored(read::is_closed(&self.replica.machine.committed(), path)).unwrap_or(false)
    }

    fn census(&self) -> Option<Census> {
        let mut census = self.stored(census::census(&self.replica.machine.committed())).ok()?;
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
        status.id = self.replica.config.id.0;
        status.inodes = self.replica.machine.inodes();
        status.mode = match self.replica.role {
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
