//! Changing one file of a mixed target in place. A redo log lets the target complete the change after an interruption.

use super::apply::Applier;
use super::log::Log;
use crate::local::{Handle, INCOMPLETE};
use crate::step::{Label, Position, Step, Transfer, TreePath};
use anyhow::{Context as _, Result};
use rustix::fs;
use rustix::io::Errno;

const DRAFT: &[u8] = b"patch-draft";
const COMMITTED: &[u8] = b"patch";

pub(crate) struct Patch {
    scratch: Handle,
    pub(crate) log: Log,
}

impl Patch {
    /// Begins a change of `old`, which has this path or gets it by the first step.
    pub(crate) fn begin(
        applier: &Applier,
        snapshot: &Label,
        (old, path): (&Handle, &TreePath),
    ) -> Result<Self> {
        let scratch = applier.tree.top.child(INCOMPLETE)?;
        let mut log = Log::create(&scratch, DRAFT, Transfer::new(None, snapshot.clone()))?;
        log.append(Step::Item(Position::default(), path.clone()))?;
        log.overwrite(old);
        Ok(Self { scratch, log })
    }

    /// Makes the log durable, if there is space to apply it.
    pub(crate) fn commit(self, applier: &Applier) -> Result<()> {
        let growth = self.log.growth;
        self.log.end()?;
        if applier.disk.free_bytes()? <= growth {
            return Err(Errno::NOSPC.into());
        }
        fs::renameat(&self.scratch.0, DRAFT, &self.scratch.0, COMMITTED)?;
        self.scratch.sync()
    }

    /// Applies a committed patch, and drops a draft.
    pub(crate) fn complete(applier: &mut Applier) -> Result<()> {
        let (scratch, mut path) = (applier.tree.top.child(INCOMPLETE)?, TreePath::default());
        scratch.remove(DRAFT)?;
        if scratch.find(COMMITTED)?.is_none() {
            return Ok(());
        }
        let applied = Log::read(&scratch, COMMITTED, |step| {
            let Step::Item(_, next) = step else { return applier.apply(&path, step) };
            path = next;
            Ok(())
        });
        applier.close();
        applied.with_context(|| format!("cannot complete the change of {path}"))?;
        applier.disk.sync()?;
        scratch.remove(COMMITTED)?;
        scratch.sync()
    }
}
