//! The sizes of files to which stale sessions have appended without a commit. Those bytes may be synced, so a snapshot needs them.

use super::Snapshots;
use crate::replica::{TrimFailed, refined};
use crate::state::{Inode, StoreError, View, key, load};
use crate::tree::Context;
use crate::tree::purge::{self, Purger};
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

impl Snapshots {
    /// The sizes of those files that need measuring. `None` while data servers are asked.
    pub(super) fn silent_ends(
        &mut self,
        cx: &mut Context<'_>,
        purger: &Purger,
        files: &BTreeSet<InodeId>,
    ) -> Result<Option<BTreeMap<InodeId, u64>>, MetaError> {
        let (mut sizes, mut is_complete) = (BTreeMap::new(), true);
        for file in files {
            let (proposed, committed) = (
                silence(&cx.replica.machine.proposed(), *file),
                silence(&cx.replica.machine.committed(), *file),
            );
            let (Some(silence), committed) = (cx.replica.stored(proposed)?, cx.replica.stored(committed)?)
            else {
                continue;
            };
            let Ends { under_way, measured } = &self.ends;
            if let Some(size) = measured.get(&silence) {
                sizes.insert(*file, *size);
                continue;
            }
            is_complete = false;
            if committed == Some(silence)
                && under_way.len() < UNDER_WAY_MAX
                && under_way.values().all(|other| *other != silence)
                && let Ok(requests) = purger.measure_requests(cx, *file)
            {
                let number = cx.replica.ask_data_servers(refined(requests, None));
                self.ends.under_way.insert(number, silence);
            }
        }
        Ok(is_complete.then_some(sizes))
    }

    /// After a failure the next attempt asks again.
    pub(super) fn measuring_ended(
        &mut self,
        cx: &mut Context<'_>,
        number: u64,
        result: &Result<Vec<DataReply>, TrimFailed>,
    ) {
        if let Some(silence) = self.ends.under_way.remove(&number)
            && let Ok(replies) = result
            && let Ok(size) = purge::end_in(cx, silence.0, replies)
        {
            self.ends.measured.insert(silence, size);
        }
    }
}
