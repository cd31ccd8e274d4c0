//! Collecting a transfer beside the tree, which stays unchanged.
//!
//! New files are written once, and later renamed into the tree. All other steps go into a redo log, which has one segment for
//! each checkpoint.

use super::apply::Applier;
use super::log::Log;
use super::state::{self, JOURNAL, RESERVE};
use crate::local::{Handle, INCOMPLETE, STAGING};
use crate::step::{Node, Phase, Position, Step, Transfer, TreePath};
use anyhow::{Context as _, Result};
use protocol::InodeId;
use rustix::fs;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::File;

const CHECKPOINT: &[u8] = b"checkpoint";
/// A checkpoint whose log reaches the end of the transfer.
pub(super) const COMMIT: &[u8] = b"commit";
/// New files have numbers from here on. Lower ones are the inode numbers of files that move.
pub(crate) const FIRST_NEW: u64 = 1 << 63;
/// Free space that is left for records and buffers.
const SPARE_BYTES: u64 = 256 << 10;
/// The free space is measured again after at most so many bytes.
const MEASURE_EVERY_BYTES: u64 = 16 << 20;

/// The durable part of a staged transfer.
#[derive(Serialize, Deserialize)]
pub(super) struct Checkpoint {
    pub(super) transfer: Transfer,
    pub(super) position: Position,
    segments: u64,
    /// The sum of the segments' [`Log::growth`].
    growth: u64,
}

fn segment(number: u64) -> Vec<u8> {
    format!("log-{number}").into_bytes()
}

/// Removes the logs and the unplaced new files of an incomplete target. Returns the inodes that wait there for a new name.
pub(crate) fn discard(top: &Handle) -> Result<BTreeSet<InodeId>> {
    let (directory, mut moving) = (top.child(INCOMPLETE)?, BTreeSet::new());
    // It must not outlast the files that it would place.
    directory.remove(COMMIT)?;
    directory.sync()?;
    for name in directory.names()?.iter().filter(|name| ![JOURNAL, RESERVE].contains(&&name[..])) {
        match String::from_utf8_lossy(name).parse() {
            Ok(inode @ ..FIRST_NEW) => _ = moving.insert(InodeId(inode)),
            _ => directory.remove(name)?,
        }
    }
    Ok(moving)
}

impl Checkpoint {
    /// The last checkpoint of a transfer that has not changed the tree. Without a readable one, the transfer starts over.
    pub(super) fn staged(top: &Handle) -> Option<Self> {
        state::read_record(&top.child(STAGING).ok()?, CHECKPOINT).ok()?
    }

    /// The log that completes an incomplete target.
    pub(super) fn committed(top: &Handle) -> Result<Option<Self>> {
        state::read_record(&top.child(INCOMPLETE)?, COMMIT)
    }

    pub(super) fn steps(&self, directory: &Handle, mut take: impl FnMut(Step) -> Result<()>) -> Result<()> {
        (0..self.segments).try_for_each(|number| Log::read(directory, &segment(number), &mut take))
    }

    /// The paths that lose one entry and get a new file, in directories that do not move.
    fn replaced(&self, directory: &Handle) -> Result<BTreeSet<TreePath>> {
        let (mut path, [mut removed, mut moved, mut replaced]) =
            <(TreePath, [BTreeSet<TreePath>; 3])>::default();
        self.steps(directory, |step| {
            let has_moved = |path: &TreePath| {
                (1..path.0.len()).any(|end| moved.contains(&TreePath(path.0[..end].to_vec())))
            };
            match step {
                Step::Item(_, next) => path = next,
                Step::Remove => _ = removed.insert(path.clone()),
                Step::Stage(_) => _ = moved.insert(path.clone()),
                Step::Unstage(FIRST_NEW..) if !has_moved(&path) => replaced.extend(removed.take(&path)),
                _ => {}
            }
            Ok(())
        })
        .context("cannot read the staged changes")?;
        Ok(replaced)
    }

    /// Gives `take` each logged step, and whether a new file takes the place of its path.
    pub(super) fn replay(&self, top: &Handle, mut take: impl FnMut(Step, bool) -> Result<()>) -> Result<()> {
        let directory = top.child(INCOMPLETE)?;
        let (replaced, mut is_replaced) = (self.replaced(&directory)?, false);
        self.steps(&directory, |step| {
            if let Step::Item(_, path) = &step {
                is_replaced = replaced.contains(path);
            }
            take(step, is_replaced)
        })
    }
}

pub(super) struct Staging {
    directory: Handle,
    checkpoint: Checkpoint,
    log: Log,
    /// The new file of the current item.
    file: Option<File>,
    /// Bytes that can be staged before the free space is measured again.
    budget: u64,
}

impl Staging {
    /// Resumes a transfer at its checkpoint, or else begins it.
    pub(super) fn begin(top: &Handle, transfer: &Transfer) -> Result<(Self, Position)> {
        let found = Checkpoint::staged(top).filter(|found| found.transfer == *transfer);
        if found.is_none() {
            top.remove(STAGING)?;
        }
        let checkpoint = found.unwrap_or_else(|| Checkpoint {
            transfer: transfer.clone(),
            position: Position::default(),
            segments: 0,
            growth: 0,
        });
        let (directory, position) = (top.subdirectory(STAGING)?, checkpoint.position);
        directory.remove(COMMIT)?;
        let log = Log::create(&directory, &segment(checkpoint.segments), transfer.clone())?;
        Ok((Self { directory, checkpoint, log, file: None, budget: 0 }, position))
    }

    /// Whether the disk has space to stage so many more bytes, and then to apply everything.
    pub(super) fn admits(&mut self, applier: &Applier, bytes: u64) -> Result<bool> {
        // Logged bytes may be stored a second time.
        let needed = if self.file.is_some() { bytes } else { 2 * bytes };
        if self.budget < needed {
            let promised = self.checkpoint.growth + self.log.growth + SPARE_BYTES;
            self.budget = applier.disk.free_bytes()?.saturating_sub(promised).min(MEASURE_EVERY_BYTES);
        }
        Ok(self.budget.checked_sub(needed).map(|left| self.budget = left).is_some())
    }

    pub(super) fn take(
        &mut self,
        applier: &mut Applier,
        (position, path): &(Position, TreePath),
        step: Step,
    ) -> Result<()> {
        let (number, is_new) = (FIRST_NEW | position.item, position.phase == Phase::Add);
        let name = || number.to_string().into_bytes();
        match (step, &self.file) {
            (item @ Step::Item(..), _) => {
                applier.disk.trim()?;
                let is_continued = is_new && position.offset > 0;
                self.file =
                    is_continued.then(|| applier.open(&self.directory.child(&name())?)).transpose()?;
                self.log.append(item)?;
                if position.phase == Phase::Update
                    && let Ok(old) = applier.tree.get(path)
                {
                    self.log.overwrite(&old);
                    if position.offset == 0 {
                        self.log.count_checksums(&old)?;
                    }
                }
                Ok(())
            }
            (Step::Make(Node::File), _) if is_new => {
                self.file = applier.make_in(&self.directory, &name(), &Node::File)?;
                self.log.append(Step::Unstage(number))
            }
            (Step::Attributes(attributes), Some(_)) => {
                self.file = None;
                let (file, mtime) = (self.directory.child(&name())?, attributes.mtime);
                applier.set_attributes(&file, path, attributes)?;
                // This tells whether it is edited between an interruption and the completion.
                self.log.append(Step::Expect { size: file.stat()?.st_size as u64, mtime, links: u32::MAX })
            }
            (step, Some(file)) => applier.write(file, &step),
            (step, None) => self.log.append(step),
        }
    }

    /// Makes everything before this position durable.
    pub(super) fn checkpoint(&mut self, applier: &mut Applier, position: Position) -> Result<()> {
        let Self { directory, checkpoint, log, .. } = self;
        (checkpoint.position, checkpoint.segments) = (position, checkpoint.segments + 1);
        checkpoint.growth += log.growth;
        std::mem::replace(
            log,
            Log::create(directory, &segment(checkpoint.segments), checkpoint.transfer.clone())?,
        )
        .end()?;
        state::write_record(&mut applier.disk, directory, CHECKPOINT, checkpoint)
    }

    /// Marks the target as incomplete, with a journal at `start`. A log that `is_whole` can complete it from then on.
    pub(super) fn commit(self, applier: &mut Applier, start: Position, is_whole: bool) -> Result<Checkpoint> {
        let (Self { directory, mut checkpoint, log, .. }, Applier { tree, disk, .. }) = (self, applier);
        log.end()?;
        checkpoint.segments += 1;
        if is_whole {
            state::write_record(disk, &directory, COMMIT, &checkpoint)?;
        }
        state::write_record(disk, &directory, JOURNAL, &(&checkpoint.transfer, start))?;
        fs::renameat(&tree.top.unlock()?.0, STAGING, &tree.top.0, INCOMPLETE)?;
        tree.top.sync().map(|()| checkpoint)
    }
}
