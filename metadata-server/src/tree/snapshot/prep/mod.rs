//! Changes of [snapshots](crate::tree::snapshot).
//!
//! | module | job |
//! |---|---|
//! | this one | taking, holding, deleting and scheduling |
//! | `save` | what every transaction saves, derived from its keys |
//! | `floors` | write leases of stale sessions, which outlast a snapshot |
//! | `restore` | carrying out what [`crate::tree::snapshot::restore`] decides |
//! | `reclaim` | keeping removed inodes, and dropping what only deleted snapshots read |

pub(super) mod floors;
pub(super) mod reclaim;
pub(super) mod restore;
pub(super) mod save;

use super::holds::Holds;
use super::mirrors::Mirrored;
use super::rows::{self, Ledger, Record, Scheduled};
use super::{gates, leases, read};
use crate::state::{Inode, Result, View, encode, key, load};
use crate::tree::Prep;
use crate::tree::leases::refuse;
use floors::{raise_stamp_floor, take_silent};
use protocol::map::PgConfig;
use protocol::meta::MetaError;
use protocol::snapshot::restore::{SAFETY_PREFIX, SAFETY_RESERVE};
use protocol::snapshot::{
    HOLDERS_MAX, Holder, MIRRORS_MAX, MirrorChange, NAME_BYTES_MAX, PER_DIRECTORY_MAX, PLACE_BYTES_MAX,
    Period, Retention, SCHEDULES_MAX, SNAPSHOTS_MAX, State, split_name,
};
use protocol::text::escape;
use protocol::{EntryName, Errno, InodeId, SessionId};
use std::collections::BTreeMap;

/// Most snapshots that are pending at once. An interruption deletes all of them in one transaction.
pub(super) const PENDING_MAX: usize = 256;

/// A snapshot that is asked for.
#[derive(Clone, Debug)]
pub(crate) struct Wanted {
    pub(crate) root: InodeId,
    pub(crate) name: EntryName,
    pub(crate) nonce: u128,
    pub(crate) period: Option<Period>,
    pub(crate) is_held: bool,
}

impl Wanted {
    /// Refuses what no waiting would make possible.
    pub(crate) fn check(&self, state: &dyn View) -> Result<()> {
        let (name, ledger) = (self.name.as_bytes(), Ledger::load(state)?);
        let reserve = if name.starts_with(SAFETY_PREFIX.as_bytes()) { SAFETY_RESERVE } else { 0 };
        let root = load::<Inode>(state, &key::inode(self.root))?;
        match root.filter(|root| root.attr.nlink > 0) {
            None => Err(Errno::ENOENT.into()),
            Some(root) if !root.is_directory() => Err(Errno::ENOTDIR.into()),
            _ if name.len() > NAME_BYTES_MAX => {
                refuse(format!("a snapshot's name has at most {NAME_BYTES_MAX} bytes"))
            }
            _ if split_name(name).is_some() => refuse(
                "a snapshot's name cannot end in @ and a number: .snap tells equal names apart by that",
            ),
            _ if rows::named(state, self.root, name)?.is_some() => {
                refuse(format!("the directory has a snapshot '{}' already", escape(name)))
            }
            _ if rows::of(state, self.root)?.len() >= PER_DIRECTORY_MAX + reserve as usize => {
                refuse(format!("a directory has at most {PER_DIRECTORY_MAX} snapshots"))
            }
            _ if ledger.count >= SNAPSHOTS_MAX + reserve => {
                refuse(format!("a cluster has at most {SNAPSHOTS_MAX} snapshots"))
            }
            _ if ledger.pending as usize >= PENDING_MAX => {
                refuse(format!("{PENDING_MAX} snapshots wait for data servers already"))
            }
            _ => Ok(()),
        }
    }
}

fn change_ledger(prep: &mut Prep<'_>, change: impl FnOnce(&mut Ledger)) -> Result<()> {
    let mut ledger = Ledger::load(&prep.draft)?;
    change(&mut ledger);
    prep.draft.put(Ledger::key(), encode(&ledger));
    prep.raise_format();
    Ok(())
}

/// Makes this revision a pending snapshot. *Busy* while anybody may be changing the tree: safety rests on this alone.
pub(super) fn take_snapshot(
    prep: &mut Prep<'_>,
    wanted: &Wanted,
    silent: Vec<String>,
    ends: &BTreeMap<InodeId, u64>,
) -> Result<()> {
    wanted.check(&prep.draft)?;
    let (Wanted { root, name, nonce, period, is_held }, id) = (wanted.clone(), prep.revision);
    let mut writing = leases::writing(&prep.draft, root)?;
    take_silent(&prep.draft, &mut writing)?
        .into_iter()
        .try_for_each(|file| raise_stamp_floor(prep, file, ends))?;
    let is_quiet =
        leases::deferring(&prep.draft, root)?.values().all(|is_stale| *is_stale) && writing.is_empty();
    if !is_quiet {
        return Err(MetaError::Busy.into());
    }
    let (ids, path) = (rows::of(&prep.draft, root)?, read::path(&prep.draft, root)?.unwrap_or_default());
    prep.draft.put(rows::of_key(root), encode(&[ids, vec![id]].concat()));
    prep.draft.put(rows::name_key(root, name.as_bytes()), encode(&id));
    prep.draft.put(rows::work_key(State::Pending, root, id), bytes::Bytes::new());
    let above = gates::above(&prep.draft, root)?;
    if !above.is_empty() {
        prep.draft.put(gates::key(id), encode(&above));
    }
    if prep.draft.get(&rows::first_whole_key())?.is_none() {
        prep.draft.put(rows::first_whole_key(), encode(&id));
    }
    let record =
        Record { root, name, time: prep.time, state: State::Pending, period, is_held, nonce, path, silent };
    prep.draft.put(Record::key(id), encode(&record));
    change_ledger(prep, |ledger| {
        (ledger.count, ledger.pending, ledger.newest) = (ledger.count + 1, ledger.pending + 1, id)
    })
}

/// Every placement group that may have its data has passed a barrier since the snapshot was taken.
pub(super) fn confirm_snapshot(prep: &mut Prep<'_>, id: u64) -> Result<()> {
    let Some(record) = Record::load(&prep.draft, id)?.filter(|record| record.state == State::Pending) else {
        return Ok(());
    };
    prep.draft.delete(rows::work_key(State::Pending, record.root, id));
    prep.draft.put(Record::key(id), encode(&Record { state: State::Ready, ..record.clone() }));
    change_ledger(prep, |ledger| ledger.pending -= 1)?;
    record
        .period
        .map_or(Ok(()), |period| fill_slot(prep, record.root, period, period.slot(record.time.seconds)))
}

/// A slot of a schedule has its snapshot. The oldest of that period go.
pub(super) fn fill_slot(prep: &mut Prep<'_>, root: InodeId, period: Period, slot: i64) -> Result<()> {
    let Some(mut scheduled) = prep.load::<Scheduled>(&Scheduled::key(root))? else { return Ok(()) };
    let Some(count) = scheduled.keep.0.get(&period).copied() else { return Ok(()) };
    scheduled.forget_future(prep.time.seconds);
    scheduled.note(period, slot);
    prep.draft.put(Scheduled::key(root), encode(&scheduled));
    let mut own = Vec::new();
    for id in rows::of(&prep.draft, root)?.into_iter().rev() {
        let is_own = Record::ready(&prep.draft, id)?
            .is_some_and(|record| record.period == Some(period) && !record.is_held);
        own.extend((is_own && Holds::load(&prep.draft, id)?.count() == 0).then_some(id));
    }
    own.into_iter().skip(count as usize).try_for_each(|id| delete_snapshot(prep, id, false))
}

pub(super) fn hold_snapshot(prep: &mut Prep<'_>, id: u64, is_held: bool) -> Result<()> {
    let record = Record::ready(&prep.draft, id)?.ok_or(Errno::ESTALE)?;
    prep.draft.put(Record::key(id), encode(&Record { is_held, ..record }));
    Ok(())
}

pub(super) fn hold_snapshot_for(
    prep: &mut Prep<'_>,
    id: u64,
    (holder, caller): (Holder, SessionId),
    is_held: bool,
) -> Result<()> {
    Record::ready(&prep.draft, id)?.ok_or(Errno::ESTALE)?;
    let mut holds = Holds::load(&prep.draft, id)?;
    holds.set(holder, caller, is_held);
    match holds.count() {
        0 => prep.draft.delete(Holds::key(id)),
        1..=HOLDERS_MAX => prep.draft.put(Holds::key(id), encode(&holds)),
        _ => return refuse(format!("a snapshot has at most {HOLDERS_MAX} holders")),
    }
    Ok(())
}

pub(super) fn change_mirror(prep: &mut Prep<'_>, place: &[u8], change: &MirrorChange) -> Result<()> {
    if !(1..=PLACE_BYTES_MAX).contains(&place.len()) {
        return refuse(format!("a mirror's host and path have 1 to {PLACE_BYTES_MAX} bytes"));
    }
    let old = prep.load(&Mirrored::key(place))?;
    match Mirrored::changed(old, change, prep.time.seconds) {
        None => prep.draft.delete(Mirrored::key(place)),
        Some(_) if old.is_none() && Mirrored::list(&prep.draft, b"", MIRRORS_MAX)?.len() == MIRRORS_MAX => {
            return refuse(format!(
                "a cluster has at most {MIRRORS_MAX} mirrors; see 'zabfs snapshot mirrors --help'"
            ));
        }
        Some(new) => prep.draft.put(Mirrored::key(place), encode(&new)),
    }
    Ok(())
}

/// From now on the snapshot covers nothing. Reclaim does the rest.
pub(super) fn delete_snapshot(prep: &mut Prep<'_>, id: u64, force: bool) -> Result<()> {
    let Some(record) = Record::load(&prep.draft, id)?.filter(|record| record.state != State::Deleting) else {
        return Ok(());
    };
    if record.is_held && !force {
        return refuse(
            "it is held, and a mirror that needs it would have to be repaired; --force deletes it all the same",
        );
    }
    if let Some(reason) = Holds::load(&prep.draft, id)?.reason().filter(|_| !force) {
        return refuse(format!("{reason}; --force deletes it all the same"));
    }
    prep.draft.delete(Holds::key(id));
    prep.draft.delete(gates::key(id));
    let (root, was_pending) = (record.root, record.state == State::Pending);
    match rows::of(&prep.draft, root)?.into_iter().filter(|other| *other != id).collect::<Vec<_>>() {
        left if left.is_empty() => prep.draft.delete(rows::of_key(root)),
        left => prep.draft.put(rows::of_key(root), encode(&left)),
    }
    prep.draft.delete(rows::name_key(root, record.name.as_bytes()));
    prep.draft.delete(rows::work_key(State::Pending, root, id));
    prep.draft.put(rows::work_key(State::Deleting, root, id), bytes::Bytes::new());
    prep.draft.put(Record::key(id), encode(&Record { state: State::Deleting, ..record }));
    change_ledger(prep, |ledger| {
        (ledger.pending, ledger.deleting) = (ledger.pending - u32::from(was_pending), ledger.deleting + 1)
    })
}

/// An empty retention ends the schedule. Its snapshots stay.
pub(super) fn schedule_snapshots(prep: &mut Prep<'_>, root: InodeId, keep: &Retention) -> Result<()> {
    let old = prep.load::<Scheduled>(&Scheduled::key(root))?;
    if keep.0.is_empty() {
        prep.draft.delete(Scheduled::key(root));
        return old.map_or(Ok(()), |_| change_ledger(prep, |ledger| ledger.schedules -= 1));
    }
    prep.directory(root)?;
    keep.check().or_else(refuse)?;
    if old.is_none() {
        if Ledger::load(&prep.draft)?.schedules >= SCHEDULES_MAX {
            return refuse(format!("a cluster has at most {SCHEDULES_MAX} schedules"));
        }
        change_ledger(prep, |ledger| ledger.schedules += 1)?;
    }
    let mut last = old.unwrap_or_default().last;
    last.retain(|period, _| keep.0.contains_key(period));
    prep.draft
        .put(Scheduled::key(root), encode(&Scheduled { keep: keep.clone(), since: prep.time.seconds, last }));
    Ok(())
}

/// Data servers may have lost, or freed since, what the snapshots so far show.
pub(crate) fn doubt_snapshots(prep: &mut Prep<'_>) -> Result<()> {
    if Ledger::load(&prep.draft)?.count == 0 {
        return Ok(());
    }
    change_ledger(prep, |ledger| ledger.suspect_through = ledger.newest)?;
    delete_pending(prep)
}

fn delete_pending(prep: &mut Prep<'_>) -> Result<()> {
    rows::pending(&prep.draft, usize::MAX)?.into_iter().try_for_each(|id| delete_snapshot(prep, id, true))
}

/// Writes that a pending snapshot shows may be lost when a group is interrupted.
fn heed_interruptions(prep: &mut Prep<'_>) -> Result<()> {
    let groups = prep.draft.writes().range(vec![key::PG]..vec![key::PG + 1]);
    for row in groups.map(|(row, _)| row.clone()).collect::<Vec<_>>() {
        let last = |state: &dyn View| {
            load::<PgConfig>(state, &row)
                .map(|config| config.map(|config| config.interruptions.last().copied()))
        };
        if last(prep.draft.base())?.zip(last(&prep.draft)?).is_some_and(|(before, after)| before != after) {
            return delete_pending(prep);
        }
    }
    Ok(())
}
