//! Bringing a local directory up to date with a snapshot, whatever an earlier run, a full disk or a user has left there.
//!
//! A run stages the changes since the target's snapshot, and applies them together. If the target is damaged or cannot take them,
//! the run compares the whole tree instead, and goes file by file.
//!
//! | module | job |
//! |---|---|
//! | `inspect` | finding damage before the changes are staged |
//! | `survey` | walking the target and its snapshots side by side |
//! | `verdict` | telling a current file from an old one and from an edit (pure) |
//! | `reconcile` | the passes of a run that goes file by file |
//! | `copier` | replacing files, each in one step |
//! | `files` | comparing and writing the contents of one file |
//! | `scratch` | the files that wait for their names |
//! | `backfill` | the properties of files that an older release has written |

mod backfill;
mod copier;
mod files;
mod inspect;
mod reconcile;
mod scratch;
mod survey;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod verdict;

use crate::receive::state;
use crate::source::{self, Source, is_fatal};
use crate::step::{Label, Transfer, TreePath};
use crate::{Diff, Holding, Losses, Mixed, Receiver, Strategy, Work};
use anyhow::{Context as _, Result, bail, ensure};
use fs_client::snapshot::SnapshotReader;
use futures_util::future::LocalBoxFuture;
use std::path::Path;
use std::rc::Rc;

/// A target with files of more snapshots than this first finishes its interrupted run, so that it holds no more of them.
const MIXED_MAX: usize = 3;

/// The aim of one run.
#[derive(Clone, Debug)]
pub struct Goal {
    /// The snapshot that the target is to hold.
    pub snapshot: Label,
    /// The earlier snapshots that the cluster can still compare with it.
    pub available: Vec<Label>,
    /// Whether to compare every byte, and to overwrite or delete edits in the target.
    pub repair: bool,
}

impl Goal {
    /// A run that keeps edits.
    pub fn new(snapshot: Label, available: Vec<Label>) -> Self {
        Self { snapshot, available, repair: false }
    }

    fn has(&self, snapshot: &Label) -> bool {
        *snapshot == self.snapshot || self.available.contains(snapshot)
    }
}

/// What a run tells its user.
#[derive(Debug)]
pub enum Event {
    /// The work done so far, and all the work if that is known.
    Progress(Work, Option<Work>),
    /// An interrupted run is finished first.
    Resuming,
    /// The run goes file by file, for this reason.
    FileByFile(String),
    /// A path stays as it is, for this reason. The run will fail.
    Skipped(TreePath, String),
}

/// A mirror's target. No other process receives into it meanwhile.
pub struct Mirror(Receiver);

impl Mirror {
    /// Opens a directory, and creates it if it is missing.
    pub fn open(path: &Path) -> Result<Self> {
        let mut receiver = Receiver::open(path)?;
        receiver.set_strategy(Strategy::Staged);
        Ok(Self(receiver))
    }

    /// The snapshots that the next run needs.
    pub fn snapshots(&self) -> Vec<Label> {
        self.0.holding().snapshots().into_iter().chain(self.0.interrupted().map(|begun| begun.to)).collect()
    }

    /// Whether the directory has ever received a snapshot, or a part of one.
    pub fn is_marked(&self) -> Result<bool> {
        Ok(*self.0.holding() != Holding::Nothing || state::read_mark(&self.0.applier.tree.top)?.is_some())
    }

    /// The attributes that the target could not be given.
    pub fn losses(&self) -> Losses {
        self.0.losses()
    }

    /// Makes the target equal to the goal's snapshot, or fails after copying every file that it can. Calls on the target block.
    pub fn update<'a>(
        &'a mut self,
        reader: SnapshotReader,
        goal: &'a Goal,
        report: &'a mut dyn FnMut(Event),
    ) -> LocalBoxFuture<'a, Result<()>> {
        Box::pin(Run { receiver: &mut self.0, source: Source(Rc::new(reader)), goal, report }.update())
    }

    /// Runs [`Self::update`] on a thread of its own, so that a slow target does not stall the session.
    pub fn update_on_thread(
        mut self,
        reader: SnapshotReader,
        goal: Goal,
        mut report: Box<dyn FnMut(Event) + Send>,
    ) -> LocalBoxFuture<'static, Result<(Self, Result<()>)>> {
        Box::pin(source::on_thread(reader, async move |source| {
            let updated =
                Run { receiver: &mut self.0, source, goal: &goal, report: &mut *report }.update().await;
            (self, updated)
        }))
    }
}

struct Run<'a> {
    receiver: &'a mut Receiver,
    source: Source,
    goal: &'a Goal,
    report: &'a mut dyn FnMut(Event),
}

impl Run<'_> {
    async fn update(mut self) -> Result<()> {
        let goal = self.goal;
        for has in self.receiver.holding().snapshots() {
            ensure!(
                has.cluster == goal.snapshot.cluster,
                "the target is a mirror of another cluster, {}",
                has.cluster
            );
            ensure!(self.is_same_directory(&has).await?, "the target is a mirror of another directory");
        }
        let (_, is_sure) = self.source.properties(goal.snapshot.id, goal.snapshot.directory).await?;
        let lacks_none = *self.receiver.holding() == Holding::Nothing
            || state::read_fidelity(&self.receiver.applier.tree.top)?.has_properties;
        self.receiver.fidelity.has_losses &= !goal.repair;
        self.receiver.fidelity.has_properties = is_sure && lacks_none;
        self.copy().await?;
        if is_sure && !lacks_none { backfill::run(&mut self).await } else { Ok(()) }
    }

    async fn copy(&mut self) -> Result<()> {
        let goal = self.goal;
        self.receiver.overwrite_edits(goal.repair);
        let completed = self.receiver.complete();
        self.recover(completed)?;
        if let Some(lost) =
            self.receiver.holding().snapshots().iter().find(|has| !goal.has(has) && !goal.repair)
        {
            bail!(
                "the target needs snapshot {lost}, which is deleted or suspect; --repair compares every file instead"
            );
        }
        if let Some(begun) = self.receiver.interrupted().filter(|begun| !goal.repair && goal.has(&begun.to)) {
            (self.report)(Event::Resuming);
            self.transfer(begun).await?;
        }
        let next = |base: Option<&Label>| Transfer { from: base.cloned(), to: goal.snapshot.clone() };
        let is_done = match self.receiver.holding().clone() {
            Holding::Nothing => self.transfer(next(None)).await?,
            Holding::Snapshot(base) if !goal.repair && base.has_origin_of(&goal.snapshot) => {
                self.transfer(next(Some(&base))).await?
            }
            Holding::Mixed(mixed) if mixed.older.len() >= MIXED_MAX && !goal.repair => {
                (self.report)(Event::Resuming);
                reconcile::run(self, &mixed.newest).await.map(|_| false)?
            }
            _ => false,
        };
        if is_done {
            return Ok(());
        }
        let skipped = reconcile::run(self, &goal.snapshot).await?;
        let count = skipped.len();
        skipped.into_iter().for_each(|(path, cause)| (self.report)(Event::Skipped(path, cause)));
        ensure!(
            count == 0,
            "the mirror is incomplete; paths that were skipped: {count}. All others are up to date"
        );
        Ok(())
    }

    /// A directory that has come back from the trash has another inode number, but its old birth time.
    async fn is_same_directory(&self, old: &Label) -> Result<bool> {
        let birth = async |label: &Label| {
            self.source
                .describe(label.id, &[label.directory])
                .await
                .map(|found| found.first().map(|top| top.attr.btime))
        };
        let new = &self.goal.snapshot;
        Ok(old.has_origin_of(new) || (self.goal.has(old) && birth(old).await? == birth(new).await?))
    }

    /// Sends all changes at once. Returns whether the target has taken them.
    async fn transfer(&mut self, transfer: Transfer) -> Result<bool> {
        let sent = self.send(transfer).await;
        self.recover(sent)
    }

    async fn send(&mut self, transfer: Transfer) -> Result<()> {
        let (old, new) = (transfer.from.as_ref().map(|from| from.id), &transfer.to);
        let diff = Diff::between(self.source.clone(), new.directory, old, new.id).await?;
        match self.receiver.holding() {
            Holding::Snapshot(_) => inspect::run(&diff, &mut self.receiver.applier.tree).await?,
            _ => state::reserve(&self.receiver.applier.tree.top),
        }
        let resume = self.receiver.begin(transfer)?;
        let apply = async |step, done| {
            (self.report)(Event::Progress(done, Some(diff.work())));
            self.receiver.apply(step)
        };
        diff.send(TreePath::default(), resume, apply).await?;
        // Staging may have taken hours.
        if let Holding::Snapshot(_) = self.receiver.holding() {
            inspect::run(&diff, &mut self.receiver.applier.tree).await?;
        }
        self.receiver.finish()
    }

    /// After an error that single files may have caused, prepares the target for a run file by file. Returns whether there was none.
    fn recover(&mut self, result: Result<()>) -> Result<bool> {
        let Err(error) = result else { return Ok(true) };
        if is_fatal(&error) {
            return Err(error);
        } else if self.receiver.needs_log(&error) && !self.goal.repair {
            return Err(error)
                .context("the target cannot apply its staged changes; remove the cause, or give --repair");
        }
        (self.report)(Event::FileByFile(format!("{error:#}")));
        let leftovers = self.receiver.abandon()?.into_iter().collect();
        if let Holding::Incomplete(Transfer { from, to }, _) = self.receiver.holding().clone() {
            self.receiver.record(Holding::Mixed(Mixed {
                older: from.into_iter().collect(),
                newest: to,
                is_doubtful: true,
                leftovers,
            }))?;
        }
        Ok(false)
    }
}
