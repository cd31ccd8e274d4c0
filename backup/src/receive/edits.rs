//! Finding the files that were edited in an interrupted target, before its redo log overwrites them.
//!
//! An edit is newer than the log. So is a file that the log was patching, and [checksums](super::checksums) tell the two apart.

use super::checksums::{CHECKSUMS, Checksums, PatchedFile};
use super::staging::{COMMIT, Checkpoint, FIRST_NEW};
use crate::local::{Handle, INCOMPLETE, Tree};
use crate::mirror::verdict::has_time;
use crate::step::{Phase, Position, Step, TreePath};
use anyhow::{Result, ensure};
use protocol::EntryName;
use rustix::fs::{FileType, Stat};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Most files that an error names.
const NAMED_MAX: usize = 20;

/// The error of a completion that has left out edited or removed files. A patch gives no right file without its old bytes.
#[derive(Debug)]
pub(crate) struct Unpatched(pub(super) Vec<TreePath>);

impl std::fmt::Display for Unpatched {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let named: Vec<_> = self.0.iter().take(NAMED_MAX).map(ToString::to_string).collect();
        write!(
            f,
            "{} paths were changed in the target after the interruption, and only 'mirror --repair' can bring them up to date: {}",
            self.0.len(),
            named.join(", ")
        )
    }
}

impl std::error::Error for Unpatched {}

pub(super) struct Edits<'a> {
    log: &'a Checkpoint,
    scratch: Handle,
    /// The log's commit record. `None` if there was no interruption.
    commit: Option<Stat>,
    /// Edited files are not removed or replaced either.
    are_kept: bool,
    /// The items that are left out, and the new files that were edited.
    pub(super) unpatched: BTreeMap<u64, TreePath>,
    from: Position,
    item: (Position, TreePath),
    /// Only a whole log is replayed after an interruption.
    is_whole: bool,
}

impl<'a> Edits<'a> {
    pub(super) fn new(
        top: &Handle,
        log: &'a Checkpoint,
        from: Position,
        is_resumed: bool,
        are_kept: bool,
    ) -> Result<Self> {
        let scratch = top.child(INCOMPLETE)?;
        let commit = scratch.find(COMMIT)?.map(|file| file.stat()).transpose()?;
        Ok(Self {
            log,
            scratch,
            commit: commit.filter(|_| is_resumed),
            are_kept,
            unpatched: BTreeMap::new(),
            from,
            item: Default::default(),
            is_whole: commit.is_some(),
        })
    }

    /// Comes before each step of the log. Fails if an edit is in its way.
    pub(super) fn admit(&mut self, tree: &mut Tree, step: &Step) -> Result<()> {
        let (position, path) = &self.item;
        match step {
            Step::Item(next, path) => {
                let begins_updates = next.phase == Phase::Update && position.phase < Phase::Update;
                self.item = (*next, path.clone());
                if begins_updates && self.commit.is_some() {
                    self.check_updates(tree)?;
                }
                if begins_updates && self.is_whole { self.check_contents(tree) } else { Ok(()) }
            }
            Step::Expect { size, mtime, .. } if self.commit.is_some() => {
                let found = find(tree, path)?.map(|file| file.stat()).transpose()?;
                if !found.is_some_and(|found| found.st_size as u64 == *size && has_time(&found, *mtime)) {
                    self.unpatched.insert(FIRST_NEW | position.item, path.clone());
                }
                Ok(())
            }
            _ if *position < self.from => Ok(()),
            _ if self.commit.is_none() || !self.are_kept => Ok(()),
            Step::Unstage(number) if self.scratch.find(number.to_string().as_bytes())?.is_none() => Ok(()),
            Step::Make(crate::step::Node::Directory) => {
                tree.get(path).map_or(Ok(()), |found| self.check(&found.stat()?, path))
            }
            Step::Remove | Step::Make(_) | Step::Unstage(_) | Step::Link(_) | Step::LinkKept(_) => {
                tree.get(path).map_or(Ok(()), |found| self.check_below(&found, path))
            }
            _ => Ok(()),
        }
    }

    /// Whether the current item is left out.
    pub(super) fn spares_item(&self) -> bool {
        self.item.0.phase == Phase::Update && self.unpatched.contains_key(&self.item.0.item)
    }

    fn check_updates(&mut self, tree: &mut Tree) -> Result<()> {
        let (mut position, mut path) = <(Position, TreePath)>::default();
        let (has_begun, mut patched) = (self.scratch.find(CHECKSUMS)?.is_some(), None);
        self.log.steps(&self.scratch, |step| {
            match step {
                Step::Item(next, next_path) => (position, path) = (next, next_path),
                Step::Resize(_) | Step::Write { .. } | Step::Hole { .. } => patched = Some(position.item),
                Step::Attributes(wanted) if position.phase == Phase::Update && position >= self.from => {
                    let is_edited = |found: Stat| {
                        let has_checksums = has_begun && patched == Some(position.item);
                        !has_checksums
                            && !has_time(&found, wanted.mtime)
                            && self.commit.is_some_and(|log| is_written_since(&log, &found))
                    };
                    let marker = format!("unpatched-{}", position.item);
                    if self.scratch.find(marker.as_bytes())?.is_some() {
                        self.unpatched.insert(position.item, path.clone());
                    } else if find(tree, &path)?.map(|file| file.stat()).transpose()?.is_none_or(is_edited) {
                        // A later run would look for checksums, and it gets none.
                        self.scratch.create(marker.as_bytes())?;
                        self.scratch.sync()?;
                        self.unpatched.insert(position.item, path.clone());
                    }
                }
                _ => {}
            }
            Ok(())
        })
    }

    /// Records the checksums before the first patch, and compares them after an interruption.
    fn check_contents(&mut self, tree: &mut Tree) -> Result<()> {
        let mut sums = Checksums::open(&self.scratch)?;
        let is_recording = matches!(sums, Checksums::Recording(_));
        if !is_recording && self.commit.is_none() {
            return Ok(());
        }
        let (mut position, mut path, mut patched) = <(Position, TreePath, Option<PatchedFile>)>::default();
        self.log.steps(&self.scratch, |step| {
            if let Step::Item(next, next_path) = step {
                (position, path) = (next, next_path);
                patched.take_if(|file| next.phase != Phase::Update || file.item != next.item);
                return Ok(());
            }
            let is_patch = position.phase == Phase::Update && !matches!(step, Step::Attributes(_));
            if self.unpatched.contains_key(&position.item) {
                return Ok(());
            }
            if is_patch && patched.is_none() {
                match find(tree, &path)? {
                    Some(file) => {
                        patched = PatchedFile::open(
                            if is_recording { file.unlock()? } else { &file },
                            position.item,
                        )
                    }
                    None if is_recording => {}
                    None => _ = self.unpatched.insert(position.item, path.clone()),
                }
            }
            // Its steps are not applied again.
            let is_done = position < self.from && matches!(step, Step::Attributes(_));
            if let Some(file) = &mut patched
                && (file.shows_edit(&mut sums, &step)? || (is_done && file.is_resized()))
            {
                self.unpatched.insert(position.item, path.clone());
            }
            Ok(())
        })?;
        sums.close(&self.scratch)
    }

    fn check_below(&self, entry: &Handle, path: &TreePath) -> Result<()> {
        if entry.kind()? != FileType::Directory {
            return self.check(&entry.stat()?, path);
        }
        entry
            .names()?
            .into_iter()
            .try_for_each(|name| self.check_below(&entry.child(&name)?, &path.join(&EntryName::new(name)?)))
    }

    fn check(&self, found: &Stat, path: &TreePath) -> Result<()> {
        self.commit.as_ref().map_or(Ok(()), |commit| check_time(commit, found, path))
    }
}

/// Any other error than a missing path may pass, and must not make the log count as unfit.
pub(super) fn find(tree: &mut Tree, path: &TreePath) -> Result<Option<Arc<Handle>>> {
    match tree.get(path) {
        Err(error) if matches!(error.downcast_ref(), Some(&Errno::NOENT | &Errno::NOTDIR)) => Ok(None),
        found => found.map(Some),
    }
}

/// A modification time beyond the change time was set, and is no sign of a write.
fn is_written_since(log: &Stat, found: &Stat) -> bool {
    let (written, changed) = ((found.st_mtime, found.st_mtime_nsec), (found.st_ctime, found.st_ctime_nsec));
    FileType::from_raw_mode(found.st_mode) == FileType::RegularFile
        && ((log.st_mtime, log.st_mtime_nsec)..=changed).contains(&written)
}

/// Fails if a file has data that was written after a log.
pub(super) fn check_time(log: &Stat, found: &Stat, path: &TreePath) -> Result<()> {
    ensure!(
        found.st_size == 0 || !is_written_since(log, found),
        "{path} was changed in the target after the interruption; --repair overwrites it"
    );
    Ok(())
}
