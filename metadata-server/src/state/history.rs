//! The leaderships of this generation and its restore, and whether the state includes a [mark](protocol::history).
//!
//! A rolled-back state reaches the same revisions again, but under other leaderships.

use super::key::{self, Key};
use super::layers::{StoreError, View};
use super::prep::load;
use super::record::{Counters, Purge};
use protocol::attr::TRUNCATIONS_MAX;
use protocol::history::Mark;
use protocol::map::{Generation, PgConfig};
use protocol::text::escape;
use protocol::{DataServerId, InodeId, StoreUuid};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A mark from before so many elections is taken on trust.
const TERMS_MAX: usize = 256;

/// A process that has seen metadata which this state lacks.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Witness {
    pub(crate) certificate: String,
    pub(crate) server: Option<DataServerId>,
    pub(crate) mark: Mark,
}

impl Witness {
    /// The accident and its cure, for a leader at `own`.
    pub(crate) fn describe(&self, own: Mark) -> String {
        let (name, seen) = (escape(&self.certificate), self.mark);
        if seen.restored_at > own.restored_at {
            format!(
                "these metadata servers are from before a restore: {name} has seen generation {}. If the restored cluster \
                 runs, give their machines 'zabfs machine restore --follow' or 'zabfs leave --force'; if it is gone, see \
                 'zabfs machine restore'",
                seen.generation
            )
        } else {
            format!(
                "the metadata was rolled back: {name} has seen revision {}, which the metadata servers lack. Put their newer \
                 disks back, or restore a newer backup; 'zabfs machine restore --survivor' goes on with what they have",
                seen.revision
            )
        }
    }
}

/// One leadership, and the first numbers that it gave out.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Term {
    pub(crate) revision: u64,
    /// From the leader's clock, and greater than that of the term before.
    pub(crate) id: u64,
    pub(crate) inode: u64,
}

impl Term {
    /// The term that begins with the transaction `revision`.
    pub(crate) fn beginning(state: &dyn View, revision: u64, id: u64) -> Result<Self, StoreError> {
        let counters: Counters = load(state, &key::system("counters"))?.unwrap_or_default();
        Ok(Self { revision, id, inode: counters.next_inode })
    }
}

/// One row of the system table.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct History {
    /// Oldest first.
    pub(crate) terms: Vec<Term>,
    /// With one, no leader serves until a restore.
    pub(crate) witness: Option<Witness>,
}

impl History {
    pub(crate) fn key() -> Key {
        key::system("history")
    }

    pub(crate) fn load(state: &dyn View) -> Result<Self, StoreError> {
        Ok(load(state, &Self::key())?.unwrap_or_default())
    }

    pub(crate) fn add_term(&mut self, mut term: Term) {
        if let Some(last) = self.terms.last() {
            assert!(last.revision < term.revision, "revisions rise");
            term.id = term.id.max(last.id + 1 + term.id % (1 << 30));
        }
        self.terms.push(term);
        self.terms.drain(..self.terms.len().saturating_sub(TERMS_MAX));
    }

    /// `None` if it is forgotten.
    fn term_at(&self, revision: u64) -> Option<u64> {
        let found = self.terms.iter().rfind(|term| term.revision <= revision);
        found.map(|term| term.id).or((self.terms.len() < TERMS_MAX).then_some(0))
    }

    /// The mark of the state that has this row.
    pub(crate) fn mark(&self, generation: Generation, revision: u64) -> Mark {
        Mark {
            generation: generation.number,
            revision,
            term: self.term_at(revision).unwrap_or(0),
            restored_at: if generation.number == 0 { 0 } else { generation.revision },
        }
    }

    /// Whether the state at `own` has come through `seen`, or has replaced it by a restore that reuses no number.
    pub(crate) fn covers(&self, own: Mark, seen: Mark) -> bool {
        if seen.restored_at != own.restored_at {
            return seen.revision < own.restored_at;
        }
        seen.revision <= own.revision && self.term_at(seen.revision).is_none_or(|term| term == seen.term)
    }
}

/// The row with a revision of the last term in which a data server's store has accepted the leader.
pub(crate) fn acceptance_key(server: DataServerId) -> Key {
    key::system(&format!("accepted_{server}"))
}

/// What the last restore has left to the leader. One row of the system table.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Aftermath {
    /// Hosts whose maintenance ends when their data servers are back.
    pub(crate) awaited: BTreeSet<String>,
    /// The certificates of the machines that were called lost.
    pub(crate) revoked: BTreeSet<String>,
    /// The stores that were rolled back with the metadata.
    pub(crate) rolled_back: BTreeSet<StoreUuid>,
}

impl Aftermath {
    /// Whether a group has gone on after a rollback, so that other stores' copies belong to the lost history.
    pub(crate) fn has_gone_on(&self, group: &PgConfig) -> bool {
        !group.in_sync.is_empty()
            && group.in_sync.iter().all(|member| self.rolled_back.contains(&member.store))
    }

    pub(crate) fn key() -> Key {
        key::system("last_restore")
    }

    pub(crate) fn load(state: &dyn View) -> Result<Self, StoreError> {
        Ok(load(state, &Self::key())?.unwrap_or_default())
    }
}

/// For a while after a restore, the cluster destroys nothing of its own accord that a newer backup may need. One row of the
/// system table.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Reprieve {
    /// The last revision of the restore.
    pub(crate) through: u64,
    /// In seconds since 1970.
    pub(crate) until: i64,
    /// It also ends when one server has led for so long, as the restore's clock may have been ahead.
    pub(crate) seconds: u32,
}

impl Reprieve {
    pub(crate) fn key() -> Key {
        key::system("reprieve")
    }

    pub(crate) fn load(state: &dyn View) -> Result<Option<Self>, StoreError> {
        load(state, &Self::key())
    }

    /// Whether only the restore has asked for the sweep, and no writer has to wait for it.
    pub(crate) fn spares(self, purge: &Purge) -> bool {
        !purge.deleted
            && purge.truncations.len() < TRUNCATIONS_MAX
            && purge.truncations.last().is_some_and(|last| last.seq <= self.through)
    }

    /// Whether the inode's objects are about to be cut.
    pub(crate) fn is_sweep_due(state: &dyn View, id: InodeId) -> Result<bool, StoreError> {
        let Some(row) = state.get(&key::purge(id))? else { return Ok(false) };
        let found = Self::load(state)?.zip(postcard::from_bytes::<Purge>(&row).ok());
        Ok(!found.is_some_and(|(reprieve, purge)| reprieve.spares(&purge)))
    }
}
