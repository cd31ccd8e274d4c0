//! What is demanded of snapshots between the halves of a round.

use bytes::Bytes;
use metadata_server::state::key::{self, Key};
use metadata_server::state::layers::View;
use protocol::snapshot::{self, State};
use protocol::{InodeId, call};

use super::{keeper, reader, restorer};
use crate::sim::contents::Losses;
use crate::sim::mounts::invariant::Invariant;
use crate::sim::rounds::HEALING_MS;
use crate::sim::world::World;

impl World {
    pub(crate) fn open_album(&self) {
        self.mounts.env.album.get().into_iter().for_each(|album| album.is_open.set(true));
    }

    /// No further snapshot is taken. Those of the whole file system go, since they keep what others have removed.
    pub(crate) fn close_album(&mut self) -> Result<(), String> {
        let Some(album) = self.mounts.env.album.get().cloned() else { return Ok(()) };
        album.is_open.set(false);
        self.delete_snapshots(|directory| directory == InodeId::ROOT)
    }

    fn delete_snapshots(&mut self, is_doomed: impl Fn(InodeId) -> bool) -> Result<(), String> {
        if let Some(album) = self.mounts.env.album.get() {
            album
                .shots
                .borrow()
                .iter()
                .filter(|shot| is_doomed(shot.snapshot.directory))
                .for_each(|shot| shot.is_doomed.set(true));
            album.shots.borrow_mut().retain(|shot| !is_doomed(shot.snapshot.directory));
        }
        self.at_console("snapshots are not deleted", |world, console| {
            let mut ask = |request| console.call(world, call::Request::Snapshot(request));
            let Some(call::Reply::Snapshot(snapshot::Reply::Snapshots(page))) =
                ask(snapshot::Request::List { after: 0 })?
            else {
                return Ok(false);
            };
            let mut is_done = page.next.is_none();
            for found in
                page.items.iter().filter(|found| found.state != State::Deleting && is_doomed(found.directory))
            {
                is_done &= ask(snapshot::Request::Delete { snapshot: found.id, force: true })?.is_some();
            }
            Ok(is_done)
        })
    }

    /// Every snapshot is read once more. Then all go, and nothing of them stays.
    pub(crate) fn demand_reclaimed_snapshots(&mut self) -> Result<(), String> {
        let Some(album) = self.mounts.env.album.get().cloned() else { return Ok(()) };
        let (mount, restored) = (self.rng.pick(&self.mount_ids()), album.clone());
        self.run_program(mount, async move |process| restorer::complete(process, &restored).await)?;
        let shots = album.shots.borrow().clone();
        for shot in shots.into_iter().filter(|shot| !shot.is_doomed.get()) {
            let mount = self.rng.pick(&self.mount_ids());
            self.run_program(mount, async move |process| reader::check(process, &shot).await)?;
        }
        let mount = self.rng.pick(&self.mount_ids());
        self.run_program(mount, async |process| match process.kernel.library.get() {
            Some(_) => Ok(()),
            None => keeper::read_too_late(process).await,
        })?;
        self.delete_snapshots(|_| true)?;
        let end = self.time + HEALING_MS;
        loop {
            let row = self
                .committed_row(&[key::SNAPSHOT], &[key::SCHEDULE])
                .map(|row| row.map(|(row, _)| format!("the row {row:x?} is left")));
            let Some(left) =
                row.map_or(Some("there is no leader".into()), |row| row.or_else(|| self.saved_object()))
            else {
                break;
            };
            self.wait(end, &Invariant::SnapshotsLeaveNothing.violated(&left))?;
        }
        self.mounts.env.exercise(Invariant::SnapshotsLeaveNothing, true);
        Ok(())
    }

    /// Cuts the power where it hurts: when `create` has just returned.
    pub(in crate::sim::mounts) fn strike_new_snapshot(&mut self) -> Result<(), String> {
        let is_new = self.mounts.env.album.get().is_some_and(|album| album.is_new.take());
        if is_new
            && self.is_chaos
            && self.shape.losses == Some(Losses::PowerEverywhere)
            && self.rng.chance(300)
        {
            return self.cut_power(1..=self.shape.data_servers);
        }
        Ok(())
    }

    pub(in crate::sim::mounts) fn check_uncovered_files(&self) -> Result<(), String> {
        if self.mounts.env.album.get().is_none_or(|album| album.covers_everything) {
            return Ok(());
        }
        for (inode, _) in self.mounts.private_files() {
            let saved = [&[key::HISTORY][..], &key::inode(inode)].concat();
            if let Some(Some(_)) = self.committed_row(&saved, &key::prefix_end(&saved)) {
                return Err(Invariant::SnapshotsLeaveNothing
                    .violated(&format!("{inode} has history, and no snapshot")));
            }
        }
        Ok(())
    }

    /// The leader's first row in a range; `None` without a leader.
    fn committed_row(&self, from: &[u8], to: &[u8]) -> Option<Option<(Key, Bytes)>> {
        let state = self.servers[&self.leader()?].running.as_ref()?.core.machine().committed();
        Some(state.scan(from, to, 1).ok()?.pop())
    }
}
