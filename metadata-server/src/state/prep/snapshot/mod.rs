//! Changes of [snapshots](crate::state::snapshot).
//!
//! | module | job |
//! |---|---|
//! | this one | taking, holding, deleting and scheduling |
//! | `save` | what every transaction saves, derived from its keys |
//! | `floors` | write leases of stale sessions, which outlast a snapshot |
//! | `restore` | carrying out what [`crate::state::restore`] decides |
//! | `reclaim` | keeping removed inodes, and dropping what only deleted snapshots read |

mod floors;
mod reclaim;
mod restore;
mod save;

pub(crate) use floors::take_silent;
pub(crate) use restore::Restorer;
pub(crate) use save::outdated_writers;

use super::batch::refuse;
use super::version::cluster_version;
use super::{Prep, Result, load};
use crate::state::key;
use crate::state::layers::View;
use crate::state::record::encode;
use crate::state::snapshot::holds::Holds;
use crate::state::snapshot::mirrors::Mirrored;
use crate::state::snapshot::rows::{self, Scheduled};
use crate::state::snapshot::{Ledger, Record, gates, leases, read};
use protocol::map::PgConfig;
use protocol::meta::MetaError;
use protocol::snapshot::restore::{SAFETY_PREFIX, SAFETY_RESERVE};
use protocol::snapshot::{
    HOLDERS_MAX, Holder, MIRRORS_MAX, MirrorChange, NAME_BYTES_MAX, PER_DIRECTORY_MAX, PLACE_BYTES_MAX,
    Period, Retention, SCHEDULES_MAX, SNAPSHOTS_MAX, State, split_name,
};
use protocol::text::escape;
use protocol::version::{SAFE_BACKUPS, SNAPSHOTS};
use protocol::{EntryName, Errno, InodeId, SessionId};
use std::collections::BTreeMap;
use zab::mutant;

/// Most snapshots that are pending at once. An interruption deletes all of them in one transaction.
pub(crate) const PENDING_MAX: usize = 256;

/// A snapshot that is asked for.
#[derive(Clone, Debug)]
pub(crate) struct Wanted {
    pub(crate) root: InodeId,
    pub(crate) name: EntryName,
    pub(crate) nonce: u128,
    pub(crate) period: Option<Period>,
    pub(crate) is_held: bool,
}

fn check_version(state: &dyn View) -> Result<()> {
    match cluster_version(state)? >= SNAPSHOTS {
        true => Ok(()),
        false => refuse("snapshots need a finished upgrade: run 'zabfs upgrade finish'"),
    }
}

impl Wanted {
    /// Refuses what no waiting would make possible.
    pub(crate) fn check(&self, state: &dyn View) -> Result<()> {
        let (name, ledger) = (self.name.as_bytes(), Ledger::load(state)?);
        check_version(state)?;
        let reserve = if name.starts_with(SAFETY_PREFIX.as_bytes()) { SAFETY_RESERVE } else { 0 };
        let root = load::<crate::state::record::Inode>(state, &key::inode(self.root))?;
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

impl Prep<'_> {
    fn change_ledger(&mut self, change: impl FnOnce(&mut Ledger)) -> Result<()> {
        let mut ledger = Ledger::load(&self.draft)?;
        change(&mut ledger);
        self.draft.put(Ledger::key(), encode(&ledger));
        self.raise_format();
        Ok(())
    }

    /// Makes this revision a pending snapshot. *Busy* while anybody may be changing the tree: safety rests on this alone.
    pub(crate) fn take_snapshot(
        &mut self,
        wanted: &Wanted,
        silent: Vec<String>,
        ends: &BTreeMap<InodeId, u64>,
    ) -> Result<()> {
        wanted.check(&self.draft)?;
        let (Wanted { root, name, nonce, period, is_held }, id) = (wanted.clone(), self.revision);
        let mut writing = leases::writing(&self.draft, root)?;
        take_silent(&self.draft, &mut writing)?
            .into_iter()
            .try_for_each(|file| self.raise_stamp_floor(file, ends))?;
        let is_quiet =
            leases::deferring(&self.draft, root)?.values().all(|is_stale| *is_stale) && writing.is_empty();
        if !is_quiet && !mutant!("snapshots-ignore-leases") {
            return Err(MetaError::Busy.into());
        }
        let (ids, path) = (rows::of(&self.draft, root)?, read::path(&self.draft, root)?.unwrap_or_default());
        self.draft.put(rows::of_key(root), encode(&[ids, vec![id]].concat()));
        self.draft.put(rows::name_key(root, name.as_bytes()), encode(&id));
        self.draft.put(rows::work_key(State::Pending, root, id), bytes::Bytes::new());
        if cluster_version(&self.draft)? >= SAFE_BACKUPS {
            let above = gates::above(&self.draft, root)?;
            if !above.is_empty() {
                self.draft.put(gates::key(id), encode(&above));
            }
            if self.draft.get(&rows::first_whole_key())?.is_none() {
                self.draft.put(rows::first_whole_key(), encode(&id));
            }
        }
        let record = Record {
            root,
            name,
            time: self.time,
            state: State::Pending,
            period,
            is_held,
            nonce,
            path,
            silent,
        };
        self.draft.put(Record::key(id), encode(&record));
        self.change_ledger(|ledger| {
            (ledger.count, ledger.pending, ledger.newest) = (ledger.count + 1, ledger.pending + 1, id)
        })
    }

    /// Every placement group that may have its data has passed a barrier since the snapshot was taken.
    pub(crate) fn confirm_snapshot(&mut self, id: u64) -> Result<()> {
        let Some(record) = Record::load(&self.draft, id)?.filter(|record| record.state == State::Pending)
        else {
            return Ok(());
        };
        self.draft.delete(rows::work_key(State::Pending, record.root, id));
        self.draft.put(Record::key(id), encode(&Record { state: State::Ready, ..record.clone() }));
        self.change_ledger(|ledger| ledger.pending -= 1)?;
        record
            .period
            .map_or(Ok(()), |period| self.fill_slot(record.root, period, period.slot(record.time.seconds)))
    }

    /// A slot of a schedule has its snapshot. The oldest of that period go.
    pub(crate) fn fill_slot(&mut self, root: InodeId, period: Period, slot: i64) -> Result<()> {
        let Some(mut scheduled) = self.load::<Scheduled>(&Scheduled::key(root))? else { return Ok(()) };
        let Some(count) = scheduled.keep.0.get(&period).copied() else { return Ok(()) };
        scheduled.forget_future(self.time.seconds);
        scheduled.note(period, slot);
        self.draft.put(Scheduled::key(root), encode(&scheduled));
        let mut own = Vec::new();
        for id in rows::of(&self.draft, root)?.into_iter().rev() {
            let is_own = Record::ready(&self.draft, id)?
                .is_some_and(|record| record.period == Some(period) && !record.is_held);
            own.extend((is_own && Holds::load(&self.draft, id)?.count() == 0).then_some(id));
        }
        own.into_iter().skip(count as usize).try_for_each(|id| self.delete_snapshot(id, false))
    }

    pub(crate) fn hold_snapshot(&mut self, id: u64, is_held: bool) -> Result<()> {
        let record = Record::ready(&self.draft, id)?.ok_or(Errno::ESTALE)?;
        self.draft.put(Record::key(id), encode(&Record { is_held, ..record }));
        Ok(())
    }

    pub(crate) fn hold_snapshot_for(
        &mut self,
        id: u64,
        (holder, caller): (Holder, SessionId),
        is_held: bool,
    ) -> Result<()> {
        Record::ready(&self.draft, id)?.ok_or(Errno::ESTALE)?;
        let mut holds = Holds::load(&self.draft, id)?;
        holds.set(holder, caller, is_held);
        match holds.count() {
            0 => self.draft.delete(Holds::key(id)),
            1..=HOLDERS_MAX => self.draft.put(Holds::key(id), encode(&holds)),
            _ => return refuse(format!("a snapshot has at most {HOLDERS_MAX} holders")),
        }
        Ok(())
    }

    pub(crate) fn change_mirror(&mut self, place: &[u8], change: &MirrorChange) -> Result<()> {
        if !(1..=PLACE_BYTES_MAX).contains(&place.len()) {
            return refuse(format!("a mirror's host and path have 1 to {PLACE_BYTES_MAX} bytes"));
        }
        let old = self.load(&Mirrored::key(place))?;
        match Mirrored::changed(old, change, self.time.seconds) {
            None => self.draft.delete(Mirrored::key(place)),
            Some(_)
                if old.is_none() && Mirrored::list(&self.draft, b"", MIRRORS_MAX)?.len() == MIRRORS_MAX =>
            {
                return refuse(format!(
                    "a cluster has at most {MIRRORS_MAX} mirrors; see 'zabfs snapshot mirrors --help'"
                ));
            }
            Some(new) => self.draft.put(Mirrored::key(place), encode(&new)),
        }
        Ok(())
    }

    /// From now on the snapshot covers nothing. Reclaim does the rest.
    pub(crate) fn delete_snapshot(&mut self, id: u64, force: bool) -> Result<()> {
        let Some(record) = Record::load(&self.draft, id)?.filter(|record| record.state != State::Deleting)
        else {
            return Ok(());
        };
        if record.is_held && !force {
            return refuse(
                "it is held, and a mirror that needs it would have to be repaired; --force deletes it all the same",
            );
        }
        if let Some(reason) = Holds::load(&self.draft, id)?.reason().filter(|_| !force) {
            return refuse(format!("{reason}; --force deletes it all the same"));
        }
        self.draft.delete(Holds::key(id));
        self.draft.delete(gates::key(id));
        let (root, was_pending) = (record.root, record.state == State::Pending);
        match rows::of(&self.draft, root)?.into_iter().filter(|other| *other != id).collect::<Vec<_>>() {
            left if left.is_empty() => self.draft.delete(rows::of_key(root)),
            left => self.draft.put(rows::of_key(root), encode(&left)),
        }
        self.draft.delete(rows::name_key(root, record.name.as_bytes()));
        self.draft.delete(rows::work_key(State::Pending, root, id));
        self.draft.put(rows::work_key(State::Deleting, root, id), bytes::Bytes::new());
        self.draft.put(Record::key(id), encode(&Record { state: State::Deleting, ..record }));
        self.change_ledger(|ledger| {
            (ledger.pending, ledger.deleting) = (ledger.pending - u32::from(was_pending), ledger.deleting + 1)
        })
    }

    /// An empty retention ends the schedule. Its snapshots stay.
    pub(crate) fn schedule_snapshots(&mut self, root: InodeId, keep: &Retention) -> Result<()> {
        let old = self.load::<Scheduled>(&Scheduled::key(root))?;
        if keep.0.is_empty() {
            self.draft.delete(Scheduled::key(root));
            return old.map_or(Ok(()), |_| self.change_ledger(|ledger| ledger.schedules -= 1));
        }
        check_version(&self.draft)?;
        self.directory(root)?;
        keep.check().or_else(refuse)?;
        if old.is_none() {
            if Ledger::load(&self.draft)?.schedules >= SCHEDULES_MAX {
                return refuse(format!("a cluster has at most {SCHEDULES_MAX} schedules"));
            }
            self.change_ledger(|ledger| ledger.schedules += 1)?;
        }
        let mut last = old.unwrap_or_default().last;
        last.retain(|period, _| keep.0.contains_key(period));
        self.draft.put(
            Scheduled::key(root),
            encode(&Scheduled { keep: keep.clone(), since: self.time.seconds, last }),
        );
        Ok(())
    }

    /// Data servers may have lost, or freed since, what the snapshots so far show.
    pub(super) fn doubt_snapshots(&mut self) -> Result<()> {
        if Ledger::load(&self.draft)?.count == 0 {
            return Ok(());
        }
        self.change_ledger(|ledger| ledger.suspect_through = ledger.newest)?;
        self.delete_pending()
    }

    fn delete_pending(&mut self) -> Result<()> {
        rows::pending(&self.draft, usize::MAX)?.into_iter().try_for_each(|id| self.delete_snapshot(id, true))
    }

    /// Writes that a pending snapshot shows may be lost when a group is interrupted.
    fn heed_interruptions(&mut self) -> Result<()> {
        let groups = self.draft.writes().range(vec![key::PG]..vec![key::PG + 1]);
        for row in groups.map(|(row, _)| row.clone()).collect::<Vec<_>>() {
            let last = |state: &dyn View| {
                load::<PgConfig>(state, &row)
                    .map(|config| config.map(|config| config.interruptions.last().copied()))
            };
            if last(self.draft.base())?.zip(last(&self.draft)?).is_some_and(|(before, after)| before != after)
            {
                return self.delete_pending();
            }
        }
        Ok(())
    }
}
