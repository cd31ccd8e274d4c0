//! What a transaction saves for snapshots. It is derived from its keys, so no kind of request can bypass it.

use super::floors::drop_stamp_floors;
use super::heed_interruptions;
use crate::state::key::{self, Key};
use crate::state::{Inode, Result, StoreError, View, encode, row};
use crate::tree::leases::writers;
use crate::tree::snapshot::coverage::{Cover, Coverage, data_stamp, parents};
use crate::tree::snapshot::history;
use crate::tree::snapshot::rows::{self, Ledger};
use crate::tree::{Prep, description};
use protocol::meta::{MetaError, Push};
use protocol::{Errno, InodeId, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// What a transaction does to one inode.
#[derive(Default)]
struct Touch {
    /// Its rows that have history, and whether each is deleted.
    rows: Vec<(Key, bool)>,
    is_relinked: bool,
    /// The directories in which it gets a name.
    entered: BTreeSet<InodeId>,
    is_leased: bool,
    is_trimmed: bool,
}

/// The last step of every transaction. Without snapshots it costs one lookup.
pub(crate) fn save_for_snapshots(prep: &mut Prep<'_>) -> Result<()> {
    let ledger = Ledger::load(prep.draft.base())?;
    if ledger.pending > 0 {
        heed_interruptions(prep)?;
    }
    if ledger.count == 0 {
        return Ok(());
    }
    drop_stamp_floors(prep)?;
    let coverage = Coverage::new(prep.draft.base())?;
    touches(prep).into_iter().try_for_each(|(id, touch)| save(prep, &coverage, id, touch))
}

fn touches(prep: &Prep<'_>) -> BTreeMap<InodeId, Touch> {
    let mut touches = BTreeMap::<InodeId, Touch>::new();
    for (row, value) in prep.draft.writes() {
        let has_history = description::has_history(row[0]);
        let changes_chunks = matches!(row[0], key::HOLD | key::WRITER | key::PURGE) && value.is_some();
        let Some(id) = key::number_at(row, 1).filter(|_| has_history || changes_chunks) else { continue };
        let touch = touches.entry(InodeId(id)).or_default();
        match row[0] {
            key::PURGE => touch.is_trimmed = true,
            key::HOLD | key::WRITER => touch.is_leased = true,
            _ => touch.rows.push((row.clone(), value.is_none())),
        }
        if row[0] == key::LINK {
            touch.is_relinked = true;
            touch.entered.extend(value.as_ref().and(key::number_at(row, 9)).map(InodeId));
        }
    }
    touches
}

fn save(prep: &mut Prep<'_>, coverage: &Coverage<'_>, id: InodeId, mut touch: Touch) -> Result<()> {
    let base = prep.draft.base();
    let old = if prep.created.contains(&id) { None } else { row::<Inode>(base, &key::inode(id))? };
    let (stamp, before) =
        if old.is_some() { (coverage.stamp(id)?, Cover::load(base, id)?) } else { Default::default() };
    let (mut cover, mut listed) = (before.clone(), BTreeSet::new());
    if stamp > 0 {
        listed.extend(coverage.newest_by_root(id)?.into_values());
        touch.rows.push((key::inode(id), false));
        touch.rows.iter().try_for_each(|(row, is_deleted)| save_row(prep, row, *is_deleted, stamp))?;
        cover.has_versions |= touch.is_leased || touch.is_trimmed;
    }
    match row::<Inode>(&prep.draft, &key::inode(id))? {
        None if stamp == 0 => cover = Cover::default(),
        None => {}
        Some(new) => {
            if old.as_ref().map_or(prep.revision, |old| old.created) != new.created {
                (touch.is_relinked, touch.entered) = (true, parents(&prep.draft, &new)?);
            }
            // Snapshots of its new directories that it must not be taken to be in.
            let (since, mut foreign) = (cover.since.unwrap_or(new.created), BTreeSet::new());
            for directory in touch.entered.iter().filter(|_| since < prep.revision) {
                foreign.extend(
                    coverage.newest_by_root(*directory)?.into_values().filter(|snapshot| *snapshot > since),
                );
            }
            if touch.is_relinked && (stamp > 0 || !foreign.is_empty()) {
                (cover.since, cover.earlier) = (Some(prep.revision), coverage.spans(id)?.to_vec());
                listed.extend(foreign);
            }
        }
    }
    if let Some(old) = old.filter(|_| touch.is_leased && cover.data_stamp != stamp)
        && writers(base, &old)?.is_empty()
    {
        cover.data_stamp = stamp;
    }
    for snapshot in listed {
        if prep.draft.get(&rows::changed_key(snapshot, id))?.is_none() {
            prep.draft.put(rows::changed_key(snapshot, id), bytes::Bytes::new());
        }
    }
    if cover != before {
        put_cover(prep, id, &cover);
    }
    Ok(())
}

pub(super) fn put_cover(prep: &mut Prep<'_>, id: InodeId, cover: &Cover) {
    match *cover == Cover::default() {
        true => prep.draft.delete(Cover::key(id)),
        false => prep.draft.put(Cover::key(id), encode(cover)),
    }
}

fn save_row(prep: &mut Prep<'_>, row: &[u8], is_deleted: bool, stamp: u64) -> Result<()> {
    let base = prep.draft.base();
    match history::from(base, row, stamp, if is_deleted { usize::MAX } else { 1 })?.last() {
        // Snapshots find it absent again without the row. Otherwise temporary files would pile up.
        Some(newest) if is_deleted && newest.value.is_none() => {
            prep.draft.delete(history::key_of(row, newest.stamp))
        }
        Some(_) => {}
        None => {
            if let Some(value) = Some(base.get(row)?).filter(|value| value.is_some() || !is_deleted) {
                prep.draft.put(history::key_of(row, stamp), history::encode(value.as_ref()));
            }
        }
    }
    Ok(())
}

/// Refuses a file with snapshots to a session that would not stamp its writes.
pub(crate) fn check_unstamped(prep: &Prep<'_>, id: InodeId) -> Result<()> {
    if Coverage::new(prep.draft.base())?.stamp(id)? > 0 { Err(Errno::EROFS.into()) } else { Ok(()) }
}

/// The write leases of a file have one stamp. When its snapshot is deleted they all end before another begins, so that reclaim
/// gets its turn.
pub(crate) fn check_stamp(prep: &mut Prep<'_>, inode: &Inode) -> Result<()> {
    let holders = outdated_writers(prep.draft.base(), inode)?;
    prep.pushes.extend(holders.iter().map(|holder| (*holder, Push::RecallHold(inode.attr.inode))));
    if holders.is_empty() { Ok(()) } else { Err(MetaError::Busy.into()) }
}

/// The sessions that stamp their writes to a file with a snapshot that is deleted.
pub(crate) fn outdated_writers(
    state: &dyn View,
    inode: &Inode,
) -> std::result::Result<Vec<SessionId>, StoreError> {
    let stamp = data_stamp(state, inode.attr.inode)?;
    if stamp == 0 || stamp == Coverage::new(state)?.stamp(inode.attr.inode)? {
        Ok(Vec::new())
    } else {
        writers(state, inode)
    }
}
