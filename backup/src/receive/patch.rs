//! Changing one file of a mixed target in place. A redo log lets the target complete the change after an interruption.

use super::apply::Applier;
use super::checksums::{Checksums, PatchedFile};
use super::edits::{Unpatched, check_time, find};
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
        let mut log = Log::create(&scratch, DRAFT, Transfer { from: None, to: snapshot.clone() })?;
        log.append(Step::Item(Position::default(), path.clone()))?;
        log.overwrite(old);
        Ok(Self { scratch, log })
    }

    /// Makes the log durable, if there is space to apply it.
    pub(crate) fn commit(self, applier: &Applier, old: &Handle) -> Result<()> {
        let growth = self.log.growth;
        self.log.end()?;
        Checksums::remove(&self.scratch)?;
        is_edited(&self.scratch, DRAFT, old)?;
        if applier.disk.free_bytes()? <= growth {
            return Err(Errno::NOSPC.into());
        }
        fs::renameat(&self.scratch.0, DRAFT, &self.scratch.0, COMMITTED)?;
        self.scratch.sync()
    }

    /// As [`Self::complete`], after an interruption. It drops the patch of a file that was edited or removed since.
    pub(super) fn resume(applier: &mut Applier, keeps_edits: bool) -> Result<()> {
        let scratch = applier.tree.top.child(INCOMPLETE)?;
        if scratch.find(COMMITTED)?.is_some()
            && let Some(path) = find_edit(applier, &scratch, keeps_edits)?
        {
            scratch.remove(COMMITTED)?;
            return Err(Unpatched(vec![path]).into());
        }
        Self::complete(applier)
    }

    /// Applies a committed patch, and drops a draft.
    pub(crate) fn complete(applier: &mut Applier) -> Result<()> {
        let (scratch, mut path) = (applier.tree.top.child(INCOMPLETE)?, TreePath::default());
        scratch.remove(DRAFT)?;
        if scratch.find(COMMITTED)?.is_none() {
            return Checksums::remove(&scratch);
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
        scratch.sync().and_then(|()| Checksums::remove(&scratch))
    }
}

/// Compares the whole file with its checksums. The first call records them.
fn is_edited(scratch: &Handle, log: &[u8], file: &Handle) -> Result<bool> {
    let Some(mut file) = PatchedFile::open(file, 0) else { return Ok(false) };
    let (mut sums, mut is_edited) = (Checksums::open(scratch)?, false);
    Log::read(scratch, log, |step| file.shows_edit(&mut sums, &step).map(|found| is_edited = found))?;
    sums.close(scratch).map(|()| is_edited)
}

/// The path of the committed patch, if that no longer fits. Fails if it would replace a newer file.
fn find_edit(applier: &mut Applier, scratch: &Handle, keeps_edits: bool) -> Result<Option<TreePath>> {
    let (mut path, mut will_replace) = (TreePath::default(), false);
    Log::read(scratch, COMMITTED, |step| {
        match step {
            Step::Item(_, next) => path = next,
            Step::Unstage(number) => will_replace = scratch.find(number.to_string().as_bytes())?.is_some(),
            _ => {}
        }
        Ok(())
    })?;
    match find(&mut applier.tree, &path)? {
        Some(file) if will_replace && keeps_edits => {
            check_time(&scratch.child(COMMITTED)?.stat()?, &file.stat()?, &path).map(|()| None)
        }
        _ if will_replace => Ok(None),
        Some(file) => Ok(is_edited(scratch, COMMITTED, &file)?.then_some(path)),
        None => Ok(Some(path)),
    }
}
