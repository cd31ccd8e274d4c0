//! [`Invariant::WaitsAreBounded`], in a cluster that has healed.

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use protocol::Errno;

use super::env::STAMPS;
use super::invariant::Invariant;
use super::process::{Process, SOON_MS};
use super::workloads::{Phase, Tree};
use crate::sim::world::World;

/// How long all mounts contend, and how long one call may take meanwhile. Two mounts that remove each other's cached
/// names may block each other until their timeouts end.
const CONTENTION_MS: u64 = 10_000;
const CONTENDED_MS_MAX: u64 = 7_000;
/// What a reader may cost a writer: one that answers, and one that is dead.
const RECALL_MS_MAX: u64 = 500;
const DEAD_READER_MS_MAX: u64 = 4_000;
/// Round trips and disk syncs that a bound allows for on top.
const ROUND_TRIPS: u64 = 20;

const CHANGED: &[u8] = b"changed";

/// What happens to a mount that has only read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reader {
    Runs,
    Frozen,
    Suspended,
    Killed,
    CutOff,
}

impl World {
    pub(crate) fn demand_bounded_waits(&mut self) -> Result<(), String> {
        let leaders = self.counts.leaders;
        let slack = self.slack_ms();
        let waits = [self.contend()?, self.write_beside_a_reader()?];
        self.mounts.env.exercise(Invariant::WaitsAreBounded, self.counts.leaders == leaders);
        match waits.into_iter().find(|(took, bound, _)| *took > bound + slack) {
            // An election is a fault too.
            Some((took, bound, what)) if self.counts.leaders == leaders => Err(Invariant::WaitsAreBounded
                .violated(&format!("{what} took {took} ms; the bound is {bound} + {slack} ms"))),
            _ => Ok(()),
        }
    }

    pub(super) fn slack_ms(&self) -> u64 {
        ROUND_TRIPS * (2 * self.network.weather.delay_max_ms + self.shape.sync_max_ms)
    }

    /// Returns the longest call's duration, its bound, and what it was.
    fn contend(&mut self) -> Result<(u64, u64, String), String> {
        self.mounts.hosts.values().for_each(|host| drop(host.status.longest.take()));
        self.mounts.forced_phase = Some(Phase::Contended);
        self.run_until(self.time + CONTENTION_MS)?;
        self.mounts.forced_phase = None;
        self.wait_for_idle_mounts()?;
        let longest = self.mounts.hosts.iter().map(|(id, host)| (host.status.longest.take(), *id)).max();
        let ((took, call), mount) = longest.unwrap_or_default();
        Ok((took, CONTENDED_MS_MAX, format!("{call} of mount {mount}")))
    }

    /// The same for the changes of a file that another mount has read.
    fn write_beside_a_reader(&mut self) -> Result<(u64, u64, String), String> {
        let (ids, tree) = (self.mount_ids(), self.mounts.env.tree.get().ok_or("there is no tree")?);
        let (writer, reader) = (ids[0], ids[1]);
        self.run_program(writer, async move |process| create(process, tree).await)?;
        // What was changed a moment ago may not be leased.
        self.run_until(self.time + 1_500)?;
        self.run_program(reader, async move |process| read(process, tree).await)?;
        let (is_open, changed_at) = (Rc::new(Cell::new(false)), Rc::new(Cell::new(None)));
        self.host(reader).spawn(|process| keep_open(process, tree, is_open.clone(), changed_at.clone()));
        self.wait_for_mounts("a probe does not open its file", |_| is_open.get())?;
        let fate =
            self.rng.pick(&[Reader::Runs, Reader::Frozen, Reader::Suspended, Reader::Killed, Reader::CutOff]);
        self.log(|| format!("mount {reader} has read, and now: {fate:?}"));
        let until = self.time + 2 * DEAD_READER_MS_MAX;
        match fate {
            Reader::Runs => {}
            Reader::Frozen => self.host(reader).freeze(until),
            Reader::Suspended => {
                self.host(reader).suspend(until);
                self.cut_off_mount(reader, until + 2 * SOON_MS);
            }
            Reader::Killed => self.kill_mount(reader, until),
            Reader::CutOff => self.cut_off_mount(reader, until),
        }
        let took = self.run_program(writer, async move |process| change(process, tree).await)?;
        changed_at.set(Some(self.time));
        let bound = if fate == Reader::Runs { RECALL_MS_MAX } else { DEAD_READER_MS_MAX };
        Ok((took, bound, format!("changing what mount {reader} ({fate:?}) had read")))
    }

    /// Runs a program to its end; returns how long it took.
    pub(super) fn run_program(
        &mut self,
        mount: u32,
        program: impl AsyncFnOnce(&Process) -> Result<(), Errno> + 'static,
    ) -> Result<u64, String> {
        let (begun, ended) = (self.time, Rc::new(Cell::new(None)));
        let end = ended.clone();
        self.host(mount).spawn(|process| async move {
            let losses = process.status.losses();
            program(&process).await.unwrap_or_else(|errno| process.check_error("a probe", errno, losses));
            end.set(Some(process.env.time.get()));
        });
        self.step_mount(mount)?;
        self.wait_for_mounts("a probe does not end", |_| ended.get().is_some())?;
        Ok(ended.get().map_or(0, |ended| ended - begun))
    }
}

async fn create(Process { kernel, caller, .. }: &Process, tree: Tree) -> Result<(), Errno> {
    let file = kernel.create(*caller, &tree.fixed("probe"), 0o644).await?;
    let written = kernel.write(*caller, &file, Some(0), Bytes::from_static(b"created")).await;
    kernel.close(*caller, file).await;
    written
}

async fn read(Process { kernel, caller, .. }: &Process, tree: Tree) -> Result<(), Errno> {
    let file = kernel.open(*caller, &tree.fixed("probe"), libc::O_RDONLY).await?;
    let read = kernel.pread(*caller, &file, 0, 8).await;
    kernel.close(*caller, file).await;
    read.map(drop)
}

/// Opens and maps the file, under its lease if the mount has one, and reads it when it has been changed and unlinked.
async fn keep_open(process: Process, tree: Tree, is_open: Rc<Cell<bool>>, changed_at: Rc<Cell<Option<u64>>>) {
    let (Process { env, kernel, caller, status }, _active) = (&process, process.activate());
    let losses = status.losses();
    let Ok(file) = kernel.open(*caller, &tree.fixed("probe"), libc::O_RDONLY).await else {
        return is_open.set(true);
    };
    let mapped = kernel.page(*caller, &file, 0).await;
    is_open.set(true);
    while changed_at.get().is_none_or(|at| status.pages_since(env) <= at * STAMPS) {
        process.sleep(SOON_MS / 4).await;
    }
    let path = tree.fixed("probe");
    if kernel
        .peek(&path.directory, Some(&path.name))
        .is_some_and(|cached| cached.has_attributes && cached.stat.nlink > 0)
    {
        process.fail(
            Invariant::Linearizable,
            "the kernel still has the attributes from before a probe's unlink",
        );
    }
    match mapped.and(kernel.page(*caller, &file, 0).await) {
        _ if status.losses() > losses => {}
        Ok(page) if page.starts_with(CHANGED) => {}
        Ok(_) => process.fail(Invariant::PagesBecomeFresh, "a probe's mapping does not show a write"),
        Err(errno) => process.fail(Invariant::OpenFilesSurvive, &format!("{errno:?} in a probe")),
    }
    kernel.close(*caller, file).await;
}

async fn change(Process { kernel, caller, .. }: &Process, tree: Tree) -> Result<(), Errno> {
    let file = kernel.open(*caller, &tree.fixed("probe"), libc::O_RDWR).await?;
    let written = kernel.write(*caller, &file, Some(0), Bytes::from_static(CHANGED)).await;
    kernel.close(*caller, file).await;
    written?;
    kernel.unlink(*caller, &tree.fixed("probe")).await
}
