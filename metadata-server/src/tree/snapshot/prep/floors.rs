//! [Stamp floors](STAMP_FLOORS), which let a snapshot be taken beside the write leases of stale sessions.
//!
//! A floor is published like a fence. So the snapshot's barrier waits for it, and a session that returns shows it with every
//! write. Invariant: a file has a floor only while it has write leases, and then it equals their stamp.

use super::save::put_cover;
use crate::cluster::interface::raise_fence;
use crate::state::key::{self, Key};
use crate::state::{Inode, Result, StoreError, View, encode, row};
use crate::tree::Prep;
use crate::tree::leases::writers;
use crate::tree::sessions::grace;
use crate::tree::snapshot::coverage::Cover;
use crate::tree::snapshot::{history, rows};
use protocol::data_call::{STAMP_FLOORS, stamp_floor_key};
use protocol::meta::MetaError;
use protocol::{InodeId, MapEpoch, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// Most files with a floor. Beyond them a snapshot ends the stale sessions in its way.
const FLOORS_MAX: usize = 4096;

type Leases = BTreeSet<(SessionId, InodeId)>;

fn floor_key(file: InodeId) -> Key {
    key::map_blocked(stamp_floor_key(file))
}

/// Removes the write leases that can outlast a snapshot from `leases`, and returns their files.
pub(crate) fn take_silent(
    state: &dyn View,
    leases: &mut Leases,
) -> std::result::Result<BTreeSet<InodeId>, StoreError> {
    let mut silent = Leases::new();
    for lease in leases.iter() {
        silent.extend(grace(state, lease.0)?.flatten().map(|_| *lease));
    }
    if silent.is_empty() {
        return Ok(BTreeSet::new());
    }
    let present =
        state.scan(&key::map_blocked(STAMP_FLOORS), &[key::MAP, key::MAP_BLOCKED + 1], FLOORS_MAX)?;
    let all = present.into_iter().map(|(row, _)| row).chain(silent.iter().map(|(_, file)| floor_key(*file)));
    if all.collect::<BTreeSet<_>>().len() > FLOORS_MAX {
        return Ok(BTreeSet::new());
    }
    leases.retain(|lease| !silent.contains(lease));
    Ok(silent.into_iter().map(|(_, file)| file).collect())
}

/// The snapshot that is being taken shows the file as if its leases had ended. `ends` has the measured sizes of files with
/// append reservations.
pub(super) fn raise_stamp_floor(
    prep: &mut Prep<'_>,
    id: InodeId,
    ends: &BTreeMap<InodeId, u64>,
) -> Result<()> {
    let (mut shown, snapshot) = (prep.file(id)?, prep.revision);
    if shown.open_end().is_some() {
        let grown = shown.reach.min(*ends.get(&id).ok_or(MetaError::Busy)?).saturating_sub(shown.attr.size);
        shown.attr.size += grown;
        shown.set_allocated(shown.allocated.saturating_add(grown.next_multiple_of(4096)));
    }
    (shown.deferred_by, shown.sealed_by, shown.reach) = (None, None, 0);
    prep.touch(&mut shown);
    prep.draft.put(history::key_of(&key::inode(id), snapshot), history::encode(Some(&encode(&shown))));
    prep.draft.put(rows::changed_key(snapshot, id), bytes::Bytes::new());
    put_cover(prep, id, &Cover { data_stamp: snapshot, has_versions: true, ..Cover::load(&prep.draft, id)? });
    prep.draft.put(floor_key(id), encode(&MapEpoch(snapshot)));
    raise_fence(prep).map(drop)
}

/// Drops the floors of the files whose last write lease ends with this transaction.
pub(super) fn drop_stamp_floors(prep: &mut Prep<'_>) -> Result<()> {
    let ended =
        prep.draft.writes().iter().filter(|(row, value)| {
            value.is_none() && matches!(row[0], key::HOLD | key::WRITER | key::MEASURE)
        });
    for id in ended.filter_map(|(row, _)| key::number_at(row, 1).map(InodeId)).collect::<BTreeSet<_>>() {
        if prep.draft.get(&floor_key(id))?.is_none() {
            continue;
        }
        let left = row::<Inode>(&prep.draft, &key::inode(id))?.map(|file| writers(&prep.draft, &file));
        if left.transpose()?.unwrap_or_default().is_empty() {
            prep.draft.delete(floor_key(id));
            raise_fence(prep)?;
        }
    }
    Ok(())
}
