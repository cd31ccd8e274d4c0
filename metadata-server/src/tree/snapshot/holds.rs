//! The reasons to keep a snapshot, apart from the flag in its record.

use super::Result;
use crate::state::key::{self, Key};
use crate::state::{View, load};
use protocol::snapshot::Holder;
use protocol::{InodeId, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The value of [`key::SNAPSHOT_HOLDS`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Holds {
    administrator: bool,
    restores: BTreeSet<InodeId>,
    /// The row may still list sessions that have ended.
    sessions: BTreeSet<SessionId>,
}

impl Holds {
    pub(crate) fn key(snapshot: u64) -> Key {
        key::prefix1(key::SNAPSHOT_HOLDS, snapshot)
    }

    /// The holds that are in force.
    pub(crate) fn load(state: &dyn View, snapshot: u64) -> Result<Self> {
        let mut holds: Self = load(state, &Self::key(snapshot))?.unwrap_or_default();
        for session in std::mem::take(&mut holds.sessions) {
            holds.sessions.extend(state.get(&key::session(session))?.map(|_| session));
        }
        Ok(holds)
    }

    pub(crate) fn count(&self) -> usize {
        usize::from(self.administrator) + self.restores.len() + self.sessions.len()
    }

    pub(crate) fn set(&mut self, holder: Holder, caller: SessionId, is_held: bool) {
        match (holder, is_held) {
            (Holder::Session, true) => _ = self.sessions.insert(caller),
            (Holder::Session, false) => _ = self.sessions.remove(&caller),
            (Holder::Restore(inode), true) => _ = self.restores.insert(inode),
            (Holder::Restore(inode), false) => _ = self.restores.remove(&inode),
            (_, true) => self.administrator = true,
            (_, false) => (self.administrator, self.restores) = (false, BTreeSet::new()),
        }
    }

    /// Why the snapshot is held, for people.
    pub(crate) fn reason(&self) -> Option<String> {
        match self.sessions.first() {
            _ if !self.restores.is_empty() => Some("an unfinished restore needs it".into()),
            Some(session) => Some(format!("session {session} is reading it")),
            None => self.administrator.then(|| "it is held until 'zabfs snapshot release'".into()),
        }
    }
}
