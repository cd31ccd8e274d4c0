//! Applying transfers to a local directory.
//!
//! A target that holds a snapshot first stages the whole transfer, and then applies it from its own disk. An empty target applies
//! each step at once.
//!
//! While steps are applied, a journal says up to which position they are on stable storage. It is written at the beginning of
//! every phase, and now and then within one. An interrupted transfer goes on from there.

pub(crate) mod apply;
mod checksums;
mod disk;
mod edits;
mod log;
pub(crate) mod patch;
pub(crate) mod staging;
pub(crate) mod state;
#[cfg(test)]
mod tests;

use crate::local::{INCOMPLETE, STAGING, Tree, is_full};
use crate::step::{Attributes, Label, Phase, Position, Step, Transfer, TreePath};
use anyhow::{Context as _, Result, bail, ensure};
use apply::Applier;
pub use apply::Losses;
use edits::Edits;
pub(crate) use edits::Unpatched;
use patch::Patch;
use protocol::text::escape_path;
use rustix::fs::{self, FileType, FlockOperation};
use staging::{Checkpoint, Staging};
use state::{Fidelity, Leftover};
pub use state::{Holding, Mixed};
use std::path::Path;

/// The journal is written after so many bytes. Each item counts as some.
const JOURNAL_EVERY_BYTES: u64 = 256 << 20;
const ITEM_BYTES: u64 = 16 << 10;
const NOT_BEGUN: &str = "no transfer has begun";

/// How a target that holds a snapshot takes the next one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Strategy {
    /// It stages all changes first. Without space for that, the transfer fails.
    Staged,
    /// It stages as long as there is space, and then goes on in place.
    #[default]
    StagedIfItFits,
    /// It applies each step at once. After an interruption it needs the stream again.
    InPlace,
}

/// A directory that takes transfers. No other receiver has it meanwhile.
pub struct Receiver {
    pub(crate) applier: Applier,
    holding: Holding,
    strategy: Strategy,
    running: Option<Running>,
    /// What the next mark says.
    pub(crate) fidelity: Fidelity,
    overwrites_edits: bool,
}

struct Running {
    transfer: Transfer,
    /// Everything before this is on stable storage.
    durable: Position,
    item: Option<(Position, TreePath)>,
    unsynced_bytes: u64,
    /// Those of the top directory, which are set last.
    attributes: Option<Attributes>,
    /// `None` while steps are applied to the tree.
    staging: Option<Staging>,
}

impl Running {
    fn new(transfer: Transfer, durable: Position, staging: Option<Staging>) -> Self {
        Self { transfer, durable, item: None, unsynced_bytes: 0, attributes: None, staging }
    }
}

/// Whether an incomplete target has all of its steps.
pub(crate) fn can_complete(top: &crate::local::Handle) -> bool {
    matches!(Checkpoint::committed(top), Ok(Some(_)))
}

impl Receiver {
    /// Opens a directory, and makes it if it is missing.
    pub fn open(path: &Path) -> Result<Self> {
        match fs::mkdir(path, fs::Mode::RWXU) {
            Ok(()) | Err(rustix::io::Errno::EXIST) => {}
            Err(error) => {
                return Err(error)
                    .with_context(|| format!("cannot create the directory {}", escape_path(path)));
            }
        }
        let tree = Tree::open(path)?;
        let is_locked = fs::flock(&tree.top.0, FlockOperation::NonBlockingLockExclusive)
            == Err(rustix::io::Errno::WOULDBLOCK);
        ensure!(!is_locked, "another process is receiving into {}", escape_path(path));
        let holding =
            state::read(&tree.top).with_context(|| format!("cannot receive into {}", escape_path(path)))?;
        if !matches!(holding, Holding::Incomplete(..) | Holding::Mixed(_)) {
            // A receiver was killed while it cleaned up. What it had staged would count as hard links.
            tree.top.remove(INCOMPLETE)?;
        }
        let fidelity = Fidelity { has_properties: false, ..state::read_fidelity(&tree.top)? };
        Ok(Self {
            applier: Applier::new(tree)?,
            holding,
            strategy: Strategy::default(),
            running: None,
            fidelity,
            overwrites_edits: false,
        })
    }

    /// What the directory has.
    pub fn holding(&self) -> &Holding {
        &self.holding
    }

    /// What it could not be given so far.
    pub fn losses(&self) -> Losses {
        self.applier.losses
    }

    /// Sets the strategy of the transfers that begin from now on.
    pub fn set_strategy(&mut self, strategy: Strategy) {
        self.strategy = strategy;
    }

    /// Sets whether [`Self::complete`] replaces or removes files that were edited after the interruption. Otherwise it fails
    /// there. It never patches them.
    pub fn overwrite_edits(&mut self, overwrites: bool) {
        self.overwrites_edits = overwrites;
    }

    /// Completes an interrupted transfer, if the directory has all of its steps.
    pub fn complete(&mut self) -> Result<()> {
        match self.holding {
            Holding::Incomplete(_, position) => match Checkpoint::committed(&self.applier.tree.top)? {
                Some(log) => self.replay(&log, position, true).and_then(|()| self.finish()),
                None => Ok(()),
            },
            Holding::Mixed(_) => Patch::resume(&mut self.applier, !self.overwrites_edits),
            Holding::Nothing | Holding::Snapshot(_) => Ok(()),
        }
    }

    /// Begins or resumes a transfer, if the directory has its base. Returns the position before which steps are not needed.
    pub fn begin(&mut self, transfer: Transfer) -> Result<Position> {
        if let Holding::Incomplete(begun, _) = &self.holding
            && begun.to.has_origin_of(&transfer.to)
        {
            // Its own stream does without the log.
            let is_resumed = *begun == transfer;
            self.complete()
                .or_else(|error| if is_resumed && !error.is::<Unpatched>() { Ok(()) } else { Err(error) })?;
        }
        let (mut durable, mut staging) = (self.holding.resume(&transfer)?, None);
        match &self.holding {
            // The next stream of a chain may resume at its checkpoint.
            Holding::Snapshot(has) if *has == transfer.to && self.interrupted().is_some() => {}
            Holding::Snapshot(has) if *has != transfer.to && self.strategy != Strategy::InPlace => {
                let begun =
                    Staging::begin(&self.applier.tree.top, &transfer).context("cannot stage the changes")?;
                (staging, durable) = (Some(begun.0), begun.1);
            }
            Holding::Incomplete(..) => _ = staging::discard(&self.applier.tree.top)?,
            _ => self.applier.tree.top.remove(STAGING)?,
        }
        self.running = Some(Running::new(transfer, durable, staging));
        Ok(durable)
    }

    /// Takes the next step.
    pub fn apply(&mut self, step: Step) -> Result<()> {
        if let Step::Item(position, path) = step {
            return self.begin_item(position, path);
        }
        let running = self.running.as_ref().context(NOT_BEGUN)?;
        let (position, path) =
            running.item.as_ref().context("the stream is malformed: a step has no path")?;
        match (position.phase, &step) {
            (Phase::Check, Step::Expect { .. })
                if running.staging.is_some() || *position >= running.durable =>
            {
                let cause = "was changed in the target, so the stream does not fit";
                self.applier
                    .apply(path, step)
                    .with_context(|| format!("{path} {cause}; receive a full one into an empty directory"))
            }
            _ if *position < running.durable => Ok(()),
            (Phase::Finish, Step::Attributes(_)) => self.change(step),
            (Phase::Check | Phase::Finish, _) => {
                bail!("the stream is malformed: it changes {path} out of turn")
            }
            _ => self.change(step),
        }
    }

    fn begin_item(&mut self, position: Position, path: TreePath) -> Result<()> {
        let running = self.running.as_mut().context(NOT_BEGUN)?;
        ensure!(
            running.item.as_ref().is_none_or(|(last, _)| *last < position),
            "the stream is malformed: it goes back at {path}"
        );
        running.item = Some((position, path.clone()));
        self.applier.close();
        if position < running.durable || position.phase == Phase::Check {
            return Ok(());
        }
        let is_new_phase = running.staging.is_none() && position.phase > running.durable.phase;
        if is_new_phase || running.unsynced_bytes >= JOURNAL_EVERY_BYTES {
            (running.durable, running.unsynced_bytes) = (position, 0);
            let holding = Holding::Incomplete(running.transfer.clone(), position);
            match &mut running.staging {
                Some(staging) => staging.checkpoint(&mut self.applier, position)?,
                None => self.record(holding)?,
            }
        }
        self.change(Step::Item(position, path))
    }

    /// Stages or applies a step of the current item.
    fn change(&mut self, step: Step) -> Result<()> {
        let running = self.running.as_mut().context(NOT_BEGUN)?;
        let bytes = match &step {
            Step::Item(..) => ITEM_BYTES,
            Step::Write { bytes, .. } => bytes.len() as u64,
            _ => 0,
        };
        if let Some(staging) = &mut running.staging
            && !staging.admits(&self.applier, bytes)?
        {
            ensure!(self.strategy != Strategy::Staged, "the target has no space for all changes at once");
            self.commit(false)?;
            staging::discard(&self.applier.tree.top)?;
            return self.apply(step);
        }
        running.unsynced_bytes += bytes;
        let item = running.item.as_ref().expect("every step follows an item");
        if let (Phase::Finish, Step::Attributes(attributes)) = (item.0.phase, &step) {
            running.attributes = Some(attributes.clone());
        }
        let changed = match &mut running.staging {
            Some(staging) => staging.take(&mut self.applier, item, step),
            None if item.0.phase == Phase::Finish || matches!(step, Step::Item(..)) => Ok(()),
            None => self.applier.apply(&item.1, step),
        };
        changed.with_context(|| format!("cannot receive {}", item.1))
    }

    /// Applies the staged steps. Further ones are applied at once.
    fn commit(&mut self, is_whole: bool) -> Result<()> {
        let staging =
            self.running.take().and_then(|running| running.staging).expect("the transfer is staged");
        let start = Position::new(Phase::Keep, 0);
        let log = staging.commit(&mut self.applier, start, is_whole).context("cannot stage the changes")?;
        self.holding = Holding::Incomplete(log.transfer.clone(), start);
        self.replay(&log, start, false)
    }

    fn replay(&mut self, log: &Checkpoint, from: Position, is_resumed: bool) -> Result<()> {
        let mut edits = Edits::new(&self.applier.tree.top, log, from, is_resumed, !self.overwrites_edits)?;
        self.running = Some(Running::new(log.transfer.clone(), from, None));
        log.replay(&self.applier.tree.top.clone(), |step, is_replaced| {
            if let Err(edit) = edits.admit(&mut self.applier.tree, &step) {
                // The edit must not pass for a file that this run has left half changed.
                self.running = None;
                return Err(edit);
            }
            // The rename replaces it, so that the name always has a whole file.
            let is_spared = is_replaced && step == Step::Remove && !self.is_at_directory();
            let is_checked = matches!(step, Step::Expect { .. });
            if is_spared || is_checked || edits.spares_item() { Ok(()) } else { self.apply(step) }
        })?;
        if edits.unpatched.is_empty() {
            return Ok(());
        }
        self.running = None;
        let (older, newest) = (Vec::from_iter(log.transfer.from.clone()), log.transfer.to.clone());
        self.record(Holding::Mixed(Mixed {
            older,
            newest,
            is_doubtful: true,
            leftovers: Default::default(),
        }))?;
        Err(Unpatched(edits.unpatched.into_values().collect()).into())
    }

    fn is_at_directory(&mut self) -> bool {
        let item = self.running.as_ref().and_then(|running| running.item.as_ref());
        item.and_then(|(_, path)| self.applier.tree.get(path).ok()?.kind().ok()) == Some(FileType::Directory)
    }

    /// Ends the transfer. When this returns, the directory has the snapshot on stable storage.
    pub fn finish(&mut self) -> Result<()> {
        let running = self.running.as_ref().context(NOT_BEGUN)?;
        let attributes = running.attributes.clone().context("the stream is malformed: it ends early")?;
        let snapshot = running.transfer.to.clone();
        if running.staging.is_some() {
            self.commit(true)?;
        }
        self.running = None;
        self.seal(snapshot, attributes)
    }

    /// Ends a transfer that has failed. Its staged changes are removed, unless they reach a checkpoint to resume from.
    pub fn cancel(&mut self) -> Result<()> {
        if self.running.take().is_some() && self.interrupted().is_none() {
            self.abandon().map(drop)
        } else {
            Ok(())
        }
    }

    /// Marks the target as whole, and gives its top directory these attributes.
    pub(crate) fn seal(&mut self, snapshot: Label, attributes: Attributes) -> Result<()> {
        self.record(Holding::Snapshot(snapshot))?;
        self.applier
            .apply(&TreePath::default(), Step::Attributes(attributes))
            .context("cannot set the target's attributes")?;
        self.applier.disk.sync()
    }

    pub(crate) fn record(&mut self, holding: Holding) -> Result<()> {
        self.fidelity.has_losses |= self.losses() != Losses::default();
        state::write(&mut self.applier, &holding, self.fidelity)?;
        self.holding = holding;
        Ok(())
    }

    /// The transfer that can be resumed.
    pub(crate) fn interrupted(&self) -> Option<Transfer> {
        match &self.holding {
            Holding::Incomplete(begun, _) => Some(begun.clone()),
            Holding::Snapshot(has) => Checkpoint::staged(&self.applier.tree.top)
                .map(|staged| staged.transfer)
                .filter(|staged| staged.from.as_ref() == Some(has)),
            Holding::Nothing | Holding::Mixed(_) => None,
        }
    }

    /// Whether a redo log that has failed with this error is the only way to whole files without the cluster.
    pub(crate) fn needs_log(&self, error: &anyhow::Error) -> bool {
        let is_half_done = is_full(error) || self.applier.is_writing() || self.applier.disk.has_failed;
        (matches!(self.holding, Holding::Mixed(_)) && !error.is::<Unpatched>())
            || (is_half_done && can_complete(&self.applier.tree.top))
    }

    /// Gives up a transfer that has failed. Returns the file that it may have left half changed.
    pub(crate) fn abandon(&mut self) -> Result<Option<Leftover>> {
        let item =
            self.running.take().filter(|running| running.staging.is_none()).and_then(|running| running.item);
        let is_partial = self.applier.is_writing();
        self.applier.close();
        // This closes the files. Whatever it could not sync is removed or compared next.
        _ = self.applier.disk.sync();
        self.applier.disk.has_failed = false;
        self.applier.tree.top.remove(STAGING)?;
        let Some((position, path)) = item.filter(|(position, _)| position.phase >= Phase::Add) else {
            return Ok(None);
        };
        if position.phase == Phase::Add && (is_partial || position.offset > 0) {
            self.applier.apply(&path, Step::Remove)?;
        }
        Ok(self.applier.tree.get(&path).ok().and_then(|file| Some(Leftover::new(&path, &file.stat().ok()?))))
    }
}
