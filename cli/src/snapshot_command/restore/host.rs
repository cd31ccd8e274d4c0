//! A restore's snapshots and its output. The holds outlast a run that fails, because the next run needs both snapshots.

use super::as_path;
use crate::progress::Progress;
use crate::snapshot_command::catalog::{Catalog, now};
use anyhow::{Context as _, Result};
use backup::restore::Event;
use futures_util::future::LocalBoxFuture;
use protocol::coordination::watch::join;
use protocol::snapshot::restore::{Change, SAFETY_PREFIX};
use protocol::snapshot::{Holder, Snapshot, State};
use protocol::text::escape;
use protocol::{FileKind, InodeId};
use std::io::{Write as _, stdout};

pub(super) struct Host<'a> {
    catalog: &'a Catalog,
    snapshot: &'a Snapshot,
    place: &'a [u8],
    /// A copy replaces nothing, and needs no lasting hold.
    holder: Option<Holder>,
    /// The safety snapshots of this run and of unfinished ones, the oldest first.
    safeties: Vec<Snapshot>,
    pub(super) has_begun: bool,
    progress: Progress,
}

impl<'a> Host<'a> {
    pub(super) async fn new(
        catalog: &'a Catalog,
        (snapshot, inode): (&'a Snapshot, InodeId),
        place: &'a [u8],
        is_copy: bool,
    ) -> Result<Self> {
        let mut safeties = if snapshot.is_held && !is_copy { catalog.all().await? } else { Vec::new() };
        safeties.retain(|other| {
            let is_usable = other.state == State::Ready && !other.is_suspect && other.path == snapshot.path;
            is_usable
                && other.is_held
                && other.id > snapshot.id
                && other.name.as_bytes().starts_with(SAFETY_PREFIX.as_bytes())
        });
        let holder = (!is_copy).then_some(Holder::Restore(inode));
        Ok(Self {
            catalog,
            snapshot,
            place,
            holder,
            safeties,
            has_begun: false,
            progress: Progress::on_stderr(),
        })
    }

    pub(super) fn safety(&self) -> Option<u64> {
        self.safeties.last().map(|safety| safety.id)
    }

    async fn hold(&self, snapshot: &Snapshot, is_held: bool) -> Result<()> {
        let Some(holder) = self.holder else { return Ok(()) };
        self.catalog.hold(snapshot, holder, is_held).await
    }

    /// The restore has succeeded.
    pub(super) async fn finish(self) -> Result<()> {
        for snapshot in self.safeties.iter().chain([self.snapshot]) {
            self.hold(snapshot, false).await.context("it is restored, but a hold is left")?;
        }
        self.progress.clear();
        Ok(())
    }

    async fn take_safety(&mut self) -> Result<u64> {
        let name = format!("{SAFETY_PREFIX}{}", now());
        let taken = self.catalog.take(as_path(&self.snapshot.path), name.as_bytes(), false).await;
        let taken = taken.context("it needs a snapshot of what is there now, or else --no-snapshot")?;
        self.hold(&taken, true).await?;
        writeln!(stdout(), "Snapshot {} keeps what is there now.", self.catalog.label(&taken))?;
        self.safeties.push(taken.clone());
        Ok(taken.id)
    }
}

impl backup::restore::Host for Host<'_> {
    fn report(&mut self, event: Event) {
        match event {
            Event::Waiting => self.progress.eprint("Waiting for another restore of this tree to end."),
            Event::Checked(count) => self.progress.show_share(0, 1, &format!("{count} entries compared")),
            Event::Progress(done, all) => {
                self.progress.show_share(done, all, &format!("{done} of {all} entries"))
            }
            Event::Difference(path, change, kind) => {
                let sign = match change {
                    Change::Added => '+',
                    Change::Removed | Change::MovedOut => '-',
                    Change::MovedIn => 'R',
                    _ => 'M',
                };
                let path =
                    if path.0.is_empty() { self.place.to_vec() } else { join(self.place, &path.to_bytes()) };
                let slash = if kind == FileKind::Directory && path != b"/" { "/" } else { "" };
                // The check goes on after `| head` has had enough.
                _ = writeln!(stdout(), "{sign}\t{}{slash}", escape(&path));
            }
        }
    }

    fn prepare(&mut self, needs_safety: bool) -> LocalBoxFuture<'_, Result<Option<u64>>> {
        Box::pin(async move {
            self.hold(self.snapshot, true).await?;
            let safety = if needs_safety { Some(self.take_safety().await?) } else { None };
            self.has_begun = true;
            Ok(safety)
        })
    }
}
