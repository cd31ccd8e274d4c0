//! Applying transfers to a local directory.
//!
//! A journal in the target says up to which position the transfer is on stable storage. It is written at the beginning of every
//! phase, and now and then within one. An interrupted transfer goes on from there.

mod apply;
mod state;
#[cfg(test)]
mod tests;

use crate::local::{INCOMPLETE, Tree};
use crate::step::{Attributes, Phase, Position, Step, Transfer, TreePath};
use anyhow::{Context as _, Result, bail, ensure};
use apply::Applier;
pub use apply::Losses;
use protocol::mutant;
use protocol::text::escape_path;
use rustix::fs::{self, FlockOperation};
pub use state::Holding;
use std::path::Path;

/// The journal is written after so many bytes. Each item counts as some.
const JOURNAL_EVERY_BYTES: u64 = 256 << 20;
const ITEM_BYTES: u64 = 16 << 10;

/// A directory that takes transfers. No other receiver has it meanwhile.
pub struct Receiver {
    applier: Applier,
    holding: Holding,
    running: Option<Running>,
}

struct Running {
    transfer: Transfer,
    /// Everything before this is on stable storage.
    durable: Position,
    item: Option<(Position, TreePath)>,
    unsynced_bytes: u64,
    /// Those of the top directory, which are set last.
    attributes: Option<Attributes>,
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
        if !matches!(holding, Holding::Incomplete(..)) {
            // A receiver was killed while it cleaned up. What it had staged would count as hard links.
            tree.top.remove(INCOMPLETE)?;
        }
        Ok(Self { applier: Applier::new(tree), holding, running: None })
    }

    /// What the directory has.
    pub fn holding(&self) -> &Holding {
        &self.holding
    }

    /// What it could not be given so far.
    pub fn losses(&self) -> Losses {
        self.applier.losses
    }

    /// Begins or resumes a transfer, if the directory has its base. Returns the position before which steps are not needed.
    pub fn begin(&mut self, transfer: Transfer) -> Result<Position> {
        let durable = self.holding.resume(&transfer)?;
        self.running = Some(Running { transfer, durable, item: None, unsynced_bytes: 0, attributes: None });
        Ok(durable)
    }

    /// Takes the next step.
    pub fn apply(&mut self, step: Step) -> Result<()> {
        let running = self.running.as_mut().context("no transfer has begun")?;
        if let Step::Item(position, path) = step {
            ensure!(
                running.item.as_ref().is_none_or(|(last, _)| *last < position),
                "the stream is malformed: it goes back at {path}"
            );
            let is_due =
                position.phase > running.durable.phase || running.unsynced_bytes >= JOURNAL_EVERY_BYTES;
            if is_due && position > running.durable && position.phase > Phase::Check {
                let is_first = !matches!(self.holding, Holding::Incomplete(..));
                if is_first || !mutant!("phases-are-not-journaled") {
                    state::write_journal(&self.applier.tree.top, &running.transfer, position)
                        .context("cannot write the journal")?;
                }
                (running.durable, running.unsynced_bytes) = (position, 0);
                self.holding = Holding::Incomplete(running.transfer.clone(), position);
            }
            running.unsynced_bytes += ITEM_BYTES;
            running.item = Some((position, path));
            self.applier.close();
            return Ok(());
        }
        let Some((position, path)) = &running.item else {
            bail!("the stream is malformed: a step has no path")
        };
        match (position.phase, step) {
            _ if *position < running.durable => Ok(()),
            (Phase::Finish, Step::Attributes(attributes)) => { running.attributes = Some(attributes); Ok(()) }
            (Phase::Check, step @ Step::Expect { .. }) => self.applier.apply(path, step).with_context(|| {
                format!("{path} was changed in the target, so the stream does not fit; receive a full one into an empty directory")
            }),
            (Phase::Check | Phase::Finish, _) => bail!("the stream is malformed: it changes {path} out of turn"),
            (_, step) => {
                running.unsynced_bytes += if let Step::Write { bytes, .. } = &step { bytes.len() as u64 } else { 0 };
                self.applier.apply(path, step).with_context(|| format!("cannot receive {path}"))
            }
        }
    }

    /// Ends the transfer. When this returns, the directory has the snapshot on stable storage.
    pub fn finish(&mut self) -> Result<()> {
        let running = self.running.take().context("no transfer has begun")?;
        let attributes = running.attributes.context("the stream is malformed: it ends early")?;
        let top = self.applier.tree.top.clone();
        state::write_mark(&top, &running.transfer.to).context("cannot mark the target")?;
        top.remove(INCOMPLETE)?;
        self.holding = Holding::Snapshot(running.transfer.to);
        self.applier
            .apply(&TreePath::default(), Step::Attributes(attributes))
            .context("cannot set the target's attributes")?;
        Ok(fs::syncfs(&top.0)?)
    }
}
