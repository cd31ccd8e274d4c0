//! The sizes of files to which stale sessions have appended without a commit. Those bytes may be synced, so a snapshot needs them.

use crate::core::Turn;
use crate::core::purge::{self, TrimFailed};
use crate::state::key;
use crate::state::layers::{Disk, StoreError, View};
use crate::state::prep::load;
use crate::state::record::Inode;
use crate::tree::sessions::grace;
use protocol::data::DataReply;
use protocol::meta::MetaError;
use protocol::{InodeId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};

/// Most files that are measured at once.
const UNDER_WAY_MAX: usize = 64;

/// A file, and since when its writer is stale. A size holds until that session returns.
type Silence = (InodeId, Timestamp);

#[derive(Debug, Default)]
pub(super) struct Ends {
    /// By the number of their calls.
    under_way: BTreeMap<u64, Silence>,
    measured: BTreeMap<Silence, u64>,
}

/// `None` unless a stale session has the file's append reservation.
fn silence(state: &dyn View, file: InodeId) -> Result<Option<Silence>, StoreError> {
    let Some(session) = load::<Inode>(state, &key::inode(file))?.and_then(|file| file.open_end()) else {
        return Ok(None);
    };
    Ok(grace(state, session)?.flatten().map(|since| (file, since)))
}

impl<D: Disk, T> Turn<'_, D, T> {
    /// The sizes of those files that need measuring. `None` while data servers are asked.
    pub(super) fn silent_ends(
        &mut self,
        files: &BTreeSet<InodeId>,
    ) -> Result<Option<BTreeMap<InodeId, u64>>, MetaError> {
        let (mut sizes, mut is_complete) = (BTreeMap::new(), true);
        for file in files {
            let (proposed, committed) = (
                silence(&self.core.machine.proposed(), *file),
                silence(&self.core.machine.committed(), *file),
            );
            let (Some(silence), committed) = (self.core.stored(proposed)?, self.core.stored(committed)?)
            else {
                continue;
            };
            let Ends { under_way, measured } = &self.core.leader.snapshots.ends;
            if let Some(size) = measured.get(&silence) {
                sizes.insert(*file, *size);
                continue;
            }
            is_complete = false;
            if committed == Some(silence)
                && under_way.len() < UNDER_WAY_MAX
                && under_way.values().all(|other| *other != silence)
                && let Ok(requests) = self.measure_requests(*file)
            {
                let number = self.ask_data_servers(purge::refined(requests, None));
                self.core.leader.snapshots.ends.under_way.insert(number, silence);
            }
        }
        Ok(is_complete.then_some(sizes))
    }

    /// After a failure the next attempt asks again.
    pub(super) fn measuring_ended(&mut self, number: u64, result: &Result<Vec<DataReply>, TrimFailed>) {
        if let Some(silence) = self.core.leader.snapshots.ends.under_way.remove(&number)
            && let Ok(replies) = result
            && let Ok(size) = self.end_in(silence.0, replies)
        {
            self.core.leader.snapshots.ends.measured.insert(silence, size);
        }
    }
}
