//! What a restore makes of a state that was rolled back, and has given out numbers of the lost history again. Pure.
//!
//! A group takes no write without its members. So a file has nothing of its own in a group if it was made after the last term
//! that one of them accepted. Whatever lies there under its number is another file's.

use crate::state::history::{History, Term, acceptance_key};
use crate::state::layers::{StoreError, View};
use crate::state::prep::load;
use crate::state::record::Inode;
use protocol::map::{ClusterMap, Member};
use protocol::{ObjectId, StoreUuid};
use std::collections::{BTreeMap, BTreeSet};

/// So many chunks of a file meet every group.
const CHUNKS_MAX: u64 = 1 << 22;

/// The default is that of a state without a witness.
#[derive(Debug, Default)]
pub(super) struct Fork {
    /// The first inode number that each store has not served.
    unserved: BTreeMap<StoreUuid, u64>,
    /// The stores that have accepted a leader since the rollback.
    pub(super) rolled_back: BTreeSet<StoreUuid>,
}

impl Fork {
    pub(super) fn find(state: &dyn View, map: &ClusterMap) -> Result<Self, StoreError> {
        let (history, mut fork) = (History::load(state)?, Self::default());
        let Some(witness) = &history.witness else { return Ok(fork) };
        let accepted = |server| load::<u64>(state, &acceptance_key(server)).map(Option::unwrap_or_default);
        let after =
            |revision: u64| &history.terms[history.terms.partition_point(|term| term.revision <= revision)..];
        // The witness may have been down before the image. Later than that are the last term, and those after its own.
        let missed = after(witness.server.map(accepted).transpose()?.unwrap_or_default());
        let is_same_generation = witness.mark.restored_at == history.mark(map.generation, 0).restored_at;
        let is_later = |term: &&Term| is_same_generation && term.id > witness.mark.term;
        let since = missed.iter().find(is_later).or(missed.last()).map_or(u64::MAX, |term| term.revision);
        for (server, info) in &map.data_servers {
            let revision = accepted(*server)?;
            fork.unserved.extend(after(revision).first().map(|term| (info.store, term.inode)));
            fork.rolled_back.extend((revision >= since).then_some(info.store));
        }
        Ok(fork)
    }

    /// The offset of a file's first chunk that may be another file's.
    pub(super) fn foreign_from(&self, map: &ClusterMap, file: &Inode) -> Option<u64> {
        let (inode, chunk_size) = (file.attr.inode, u64::from(file.chunk_size));
        self.unserved.values().find(|first| **first <= inode.0)?;
        let has_missed =
            |member: &Member| self.unserved.get(&member.store).is_some_and(|first| *first <= inode.0);
        let is_foreign = |chunk: &u64| {
            let found = map.locate(ObjectId { pool: file.pool, inode, chunk: *chunk as u32 });
            found.is_some_and(|(_, group)| group.in_sync.iter().any(has_missed))
        };
        let end = file.open_end().map_or(file.attr.size, |_| file.reach);
        (0..end.div_ceil(chunk_size).min(CHUNKS_MAX)).find(is_foreign).map(|chunk| chunk * chunk_size)
    }
}
