//! The model of space: what a pool's data needs on each disk, now and after a change. Pure.
//!
//! A [`Model`] has the disks' usage, and a [`Form`] says how a pool spreads its data over them. The leader's checks and
//! warnings, `df`, conversion and the commands that remove disks all ask here.
//!
//! | bytes | may fill a disk up to |
//! |---|---|
//! | clients' writes; a fragment of a stripe that has no spare one | `full_ratio` |
//! | backfill; other fragments | the backfill limit, halfway between the ratios |
//! | a new stripe that frees no space on the fragments' disks | `nearfull_ratio` |
//! | a new stripe on a disk that [gains](Form::gaining) from conversion | a little beyond `full_ratio` |

mod form;
#[cfg(test)]
mod tests;

pub use form::Form;

use crate::DataServerId;
use crate::cold::fragment::BYTES_MAX;
use crate::cold::{Counts, Domain, Fullness};
use crate::meta::{DiskRoom, FullRatios};
use crate::units::size_text;
use std::collections::BTreeMap;

/// The bytes that each disk gains, less those that it hands on.
pub type Growth = BTreeMap<DataServerId, i64>;

/// What a pool stores now.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The bytes of replicas on each disk.
    pub replicas: Counts<DataServerId>,
    /// The bytes of fragments on each disk.
    pub fragments: Counts<DataServerId>,
    /// Its data, counted once, and as compressed as it is.
    pub bytes: u64,
}

fn count(counts: &Counts<DataServerId>, server: DataServerId) -> u64 {
    counts.get(&server).copied().unwrap_or(0)
}

#[derive(Clone, Copy, Debug)]
struct Disk {
    used: u64,
    capacity: u64,
    room: Option<DiskRoom>,
}

/// The usage of the disks that have reported one.
#[derive(Clone, Debug, Default)]
pub struct Model {
    ratios: FullRatios,
    disks: BTreeMap<DataServerId, Disk>,
    /// The number of disks on each file system.
    sharers: Counts<u64>,
}

impl Model {
    /// Each disk comes with its used bytes, its capacity, and the room in its file system.
    pub fn new(
        ratios: FullRatios,
        disks: impl IntoIterator<Item = (DataServerId, u64, u64, Option<DiskRoom>)>,
    ) -> Self {
        let mut model = Self { ratios, ..Self::default() };
        for (server, used, capacity, room) in disks.into_iter().filter(|(_, _, capacity, _)| *capacity > 0) {
            model.disks.insert(server, Disk { used, capacity, room });
            room.iter().for_each(|room| *model.sharers.entry(room.file_system).or_default() += 1);
        }
        model
    }

    /// The highest limit that a disk has reached.
    pub fn fullness(&self, server: DataServerId) -> Fullness {
        let Some(Disk { used, capacity, room }) = self.disks.get(&server).copied() else {
            return Fullness::Plenty;
        };
        let reach = room.map_or(u64::MAX, |room| used.saturating_add(room.spare).saturating_add(room.growth));
        match () {
            () if used >= self.ratios.full_at(capacity) || reach - used < BYTES_MAX.into() => Fullness::Full,
            () if used >= self.ratios.backfill_until(capacity) => Fullness::BackfillFull,
            () if used >= self.ratios.nearfull_at(capacity.min(reach)) => Fullness::NearlyFull,
            () => Fullness::Plenty,
        }
    }

    /// The bytes that a disk takes before it reaches a limit, or uses up its part of its file system.
    fn room(&self, server: DataServerId, limit: fn(FullRatios, u64) -> u64, freed: u64) -> Option<u64> {
        let Disk { used, capacity, room } = *self.disks.get(&server)?;
        let own_part =
            |room: DiskRoom| room.spare.saturating_add(room.growth / self.sharers[&room.file_system]);
        let below_limit = limit(self.ratios, capacity).saturating_sub(used.saturating_sub(freed));
        Some(below_limit.min(room.map_or(u64::MAX, own_part).saturating_add(freed.min(used))))
    }

    /// The bytes that can be written as replicas until the first disk or file system is full. `members` has the number of
    /// each disk's `groups`. `None` while none of them has reported.
    pub fn available(&self, members: &Counts<DataServerId>, groups: u64) -> Option<u64> {
        // Bytes left, and how many groups share them.
        let (mut disks, mut file_systems) = (Vec::new(), BTreeMap::<u64, (u64, u64)>::new());
        for (disk, count) in members.iter().filter_map(|(id, count)| Some((self.disks.get(id)?, *count))) {
            disks.push((self.ratios.full_at(disk.capacity).saturating_sub(disk.used), count));
            if let Some(room) = disk.room {
                let (left, sharing) = file_systems.entry(room.file_system).or_insert((room.growth, 0));
                (*left, *sharing) = (left.saturating_add(room.spare), *sharing + count);
            }
        }
        let free =
            |(left, count): (u64, u64)| (u128::from(left) * u128::from(groups) / u128::from(count)) as u64;
        disks.into_iter().chain(file_systems.into_values()).map(free).min()
    }

    /// The most data that a pool can have in this form, beside what other pools have now. `None` if the form has too few
    /// places, or none of its disks has reported.
    pub fn holds(&self, form: &Form, usage: &Usage) -> Option<u64> {
        let room = |server, limit| {
            self.room(server, limit, count(&usage.replicas, server) + count(&usage.fragments, server))
        };
        let Some(stripes) = &form.stripes else {
            let fills =
                |(server, share): (_, f64)| Some((room(server, FullRatios::full_at)? as f64 / share) as u64);
            return form.replica_shares().into_iter().filter_map(fills).min();
        };
        let limit = if form.frees_space() { FullRatios::backfill_until } else { FullRatios::nearfull_at };
        let most = stripes.disks.eligible().filter_map(|(server, _)| room(server, limit)).max()?;
        // A disk without a report is taken to be like the largest.
        let room = |server| room(server, limit).unwrap_or(most);
        let (mut fits, mut exceeds) =
            (0, stripes.disks.eligible().map(|(server, _)| room(server)).fold(1, u64::saturating_add));
        while exceeds - fits > 1 {
            let middle = fits.midpoint(exceeds);
            *(if stripes.fit(middle, stripes.per_domain, room) { &mut fits } else { &mut exceeds }) = middle;
        }
        stripes.has_places(stripes.per_domain).then_some(fits.saturating_mul(stripes.code.k.into()))
    }

    /// Accepts the loss of some disks if the others have room for their data. `growth` is what the replicas need, and the
    /// forms are without those disks. Data for which the others have too few places stays where it is.
    ///
    /// # Errors
    /// What does not fit, as a message.
    pub fn absorbs<'a>(
        &self,
        growth: &Growth,
        pools: impl IntoIterator<Item = (&'a str, Form, &'a Usage)>,
    ) -> Result<(), String> {
        let mut rooms = BTreeMap::new();
        for server in self.disks.keys().copied() {
            let growth = growth.get(&server).copied().unwrap_or(0);
            let (needed, freed) = (growth.max(0).unsigned_abs(), growth.min(0).unsigned_abs());
            let room = self.room(server, FullRatios::backfill_until, freed).unwrap_or(0);
            let left = room.checked_sub(needed).ok_or_else(|| {
                let (needed, room) = (size_text(needed), size_text(room));
                format!("{needed} have to move to data server {server}, which has room for {room}")
            })?;
            rooms.insert(server, left);
        }
        for (name, form, usage) in pools {
            let Some(stripes) = form.stripes else { continue };
            let mut vacated = Counts::<Domain>::new();
            for (server, bytes) in usage.fragments.iter().filter(|(id, _)| !stripes.disks.is_eligible(**id)) {
                *vacated.entry(stripes.disks.domain(*server)).or_default() += bytes;
            }
            let moved: u64 = vacated.values().sum();
            // Without another place, a rebuild puts up to `m` fragments into one failure domain.
            let limit = if stripes.code.k > 1 { stripes.code.m } else { stripes.per_domain };
            if moved == 0 || !stripes.has_places(limit) {
                continue;
            }
            let column = usage.fragments.values().sum::<u64>() / stripes.code.width() as u64;
            let room =
                |server| rooms.get(&server).map_or(u64::MAX, |room| room + count(&usage.fragments, server));
            // Moves within a failure domain need nothing of the others, however full those are.
            let stays_within = |(domain, bytes): (&Domain, &u64)| {
                let free = |(server, _)| match stripes.per_domain {
                    1 => rooms.get(&server).copied().unwrap_or(u64::MAX),
                    // It may have another fragment of the same stripe.
                    _ => room(server).min(column).saturating_sub(count(&usage.fragments, server)),
                };
                let siblings =
                    stripes.disks.eligible().filter(|(id, _)| stripes.disks.domain(*id) == *domain);
                siblings.map(free).fold(0, u64::saturating_add) >= *bytes
            };
            if !stripes.fit(column, limit, room) && !vacated.iter().all(stays_within) {
                let moved = size_text(moved);
                return Err(format!(
                    "{moved} of fragments of pool '{name}' have to move, and the disks that may take them lack the room"
                ));
            }
            // The next pool finds less room.
            rooms.iter_mut().filter(|(server, _)| stripes.disks.is_eligible(**server)).for_each({
                let each = moved / stripes.disks.eligible().count() as u64;
                move |(_, room)| *room = room.saturating_sub(each)
            });
        }
        Ok(())
    }
}
