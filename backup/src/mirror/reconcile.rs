//! A run that compares the whole target with the snapshot, and goes file by file. It stores no position: after an interruption,
//! the next run finds what is left to do.

use super::copier::Copier;
use super::files::Original;
use super::survey::{Entry, Survey};
use super::verdict::Verdict;
use super::{Event, Run};
use crate::receive::staging;
use crate::receive::state::{self, LEFTOVERS_MAX};
use crate::source::PARALLEL;
use crate::step::{Label, Step, TreePath};
use crate::{Holding, Mixed, Work};
use anyhow::{Result, anyhow, ensure};
use futures_util::{StreamExt as _, stream};
use protocol::InodeId;
use std::collections::BTreeSet;

/// One walk of the tree.
#[derive(Clone, Copy)]
enum Pass<'a> {
    /// Files that move get a name in the scratch directory, so that they are neither lost nor stored twice.
    Keep,
    /// Files are created and replaced at and below these paths.
    Copy(&'a BTreeSet<TreePath>),
    /// Entries that the snapshot lacks are removed.
    Remove,
    /// Directories get their attributes.
    Finish,
}

/// Returns the skipped paths with their causes. Without any, the target holds `snapshot`.
pub(super) async fn run(run: &mut Run<'_>, snapshot: &Label) -> Result<Vec<(TreePath, String)>> {
    let (receiver, goal) = (&mut *run.receiver, run.goal);
    let mut older = receiver.holding().snapshots();
    let earlier =
        older.iter().filter(|label| goal.has(label)).map(|label| (label.id, label.directory)).collect();
    older.retain(|label| label != snapshot);
    let (leftovers, is_doubtful) = match receiver.holding() {
        Holding::Mixed(mixed) => {
            staging::discard(&receiver.applier.tree.top)?;
            (mixed.leftovers.clone(), mixed.is_doubtful || goal.repair)
        }
        _ => (BTreeSet::new(), goal.repair),
    };
    let survey = Survey {
        source: run.source.clone(),
        snapshot: snapshot.id,
        earlier,
        leftovers: leftovers.clone(),
        is_doubtful,
        repair: goal.repair,
    };
    let top = survey.top(&receiver.applier.tree, snapshot.directory).await?;
    receiver.abandon()?;
    receiver.record(Holding::Mixed(Mixed { older, newest: snapshot.clone(), is_doubtful, leftovers }))?;

    let copier = Copier::new(&mut receiver.applier, &survey.source, snapshot)?;
    let mut walker = Walker { survey: &survey, top: &top, copier, report: run.report, done: Work::default() };
    walker.all_passes().await?;
    let skipped = walker.copier.skipped;

    if skipped.is_empty() {
        let directory = top.wanted_directory().expect("the top is a directory");
        receiver.seal(snapshot.clone(), survey.source.attributes(snapshot.id, directory).await?)?;
    } else {
        let is_doubtful = skipped.len() > LEFTOVERS_MAX || skipped.values().any(|skip| skip.hides_entries);
        let leftovers = skipped.values().filter_map(|skip| skip.leftover).take(LEFTOVERS_MAX).collect();
        receiver.record(Holding::Mixed(Mixed {
            older: Vec::new(),
            newest: snapshot.clone(),
            is_doubtful,
            leftovers,
        }))?;
    }
    Ok(skipped.into_iter().map(|(path, skip)| (path, skip.cause)).collect())
}

struct Walker<'a> {
    survey: &'a Survey,
    top: &'a Entry,
    copier: Copier<'a>,
    report: &'a mut dyn FnMut(Event),
    done: Work,
}

impl Walker<'_> {
    async fn all_passes(&mut self) -> Result<()> {
        self.release_deleted().await?;
        self.walk(Pass::Keep).await?;
        let unkept = std::mem::take(&mut self.copier.skipped);
        self.walk(Pass::Copy(&[TreePath::default()].into())).await?;
        // Removing frees space and names, so these get a second attempt after it.
        let failed: BTreeSet<_> = std::mem::replace(&mut self.copier.skipped, unkept).into_keys().collect();
        self.walk(Pass::Remove).await?;
        if !failed.is_empty() {
            self.walk(Pass::Copy(&failed)).await?;
        }
        self.walk(Pass::Finish).await
    }

    /// Those of the inodes that the snapshot has.
    async fn existing(&self, inodes: &[InodeId]) -> Result<BTreeSet<InodeId>> {
        Ok(self
            .survey
            .source
            .describe(self.survey.snapshot, inodes)
            .await?
            .iter()
            .map(|found| found.attr.inode)
            .collect())
    }

    /// Frees the kept files of earlier runs that were deleted since.
    async fn release_deleted(&mut self) -> Result<()> {
        let kept = self.copier.scratch.kept();
        let existing = self.existing(&kept).await?;
        kept.into_iter()
            .filter(|inode| !existing.contains(inode))
            .try_for_each(|inode| self.copier.scratch.release(inode))
    }

    async fn walk(&mut self, pass: Pass<'_>) -> Result<()> {
        state::reserve(&self.copier.applier.tree.top);
        // Each directory comes twice: before its entries, and after everything below it.
        let mut pending = vec![(self.top.clone(), false)];
        while let Some((directory, is_done)) = pending.pop() {
            if is_done {
                let left = self.leave(pass, &directory).await;
                self.copier.check(&directory, left)?;
                continue;
            }
            let listed = self.survey.entries(&mut self.copier.applier.tree, &directory).await;
            let Some(mut entries) = self.copier.check(&directory, listed)? else { continue };
            match pass {
                Pass::Keep => self.keep(&entries).await?,
                Pass::Copy(paths) => self.copy(&entries, paths).await?,
                Pass::Remove => self.remove(&entries)?,
                Pass::Finish => {}
            }
            entries.retain(|entry| self.enters(pass, entry));
            pending.push((directory, true));
            pending.extend(entries.into_iter().map(|entry| (entry, false)));
        }
        self.copier.flush()
    }

    fn enters(&self, pass: Pass<'_>, entry: &Entry) -> bool {
        match pass {
            Pass::Keep | Pass::Remove => entry.is_directory() && entry.verdict != Verdict::Edited,
            Pass::Copy(_) | Pass::Finish => {
                entry.wanted_directory().is_some() && !self.copier.skipped.contains_key(&entry.path)
            }
        }
    }

    async fn keep(&mut self, entries: &[Entry]) -> Result<()> {
        let moving = self.existing(&entries.iter().filter_map(Entry::displaced).collect::<Vec<_>>()).await?;
        for entry in entries {
            if let Some(inode) = entry.displaced().filter(|inode| moving.contains(inode)) {
                let kept =
                    self.copier.scratch.keep(self.copier.applier, &entry.path, inode, entry.is_obsolete());
                self.copier.check(entry, kept)?;
            }
        }
        Ok(())
    }

    async fn copy(&mut self, entries: &[Entry], paths: &BTreeSet<TreePath>) -> Result<()> {
        let is_included = |entry: &&Entry| {
            (0..=entry.path.0.len()).any(|end| paths.contains(&TreePath(entry.path.0[..end].to_vec())))
        };
        let Survey { source, snapshot, .. } = self.survey;
        let wanted =
            entries.iter().filter(is_included).filter_map(|entry| Some((entry, entry.wanted.as_ref()?)));
        let fetching = stream::iter(wanted).map(|(entry, wanted)| async move {
            match entry.verdict {
                Verdict::Current | Verdict::Edited => (entry, wanted, None),
                _ => (entry, wanted, Original::fetch(source, *snapshot, wanted).await.ok()),
            }
        });
        let mut fetched = fetching.buffered(PARALLEL);
        while let Some((entry, wanted, original)) = fetched.next().await {
            self.copier.copy(entry, wanted, original).await?;
            self.done.add(&wanted.attr);
            (self.report)(Event::Progress(self.done, None));
        }
        Ok(())
    }

    fn remove(&mut self, entries: &[Entry]) -> Result<()> {
        for entry in entries.iter().filter(|entry| entry.is_obsolete()) {
            let removed = match entry.verdict {
                Verdict::Edited => Err(anyhow!("it was added or changed in the target; --repair deletes it")),
                _ if entry.is_directory() || self.copier.skipped.contains_key(&entry.path) => Ok(()),
                _ => self.copier.applier.apply(&entry.path, Step::Remove),
            };
            self.copier.check(entry, removed)?;
        }
        Ok(())
    }

    async fn leave(&mut self, pass: Pass<'_>, directory: &Entry) -> Result<()> {
        let (applier, path) = (&mut *self.copier.applier, &directory.path);
        match (pass, directory.wanted_directory()) {
            (Pass::Remove, None) => {
                ensure!(
                    applier.tree.get(path)?.names()?.is_empty(),
                    "the snapshot lacks this directory, but it is not empty"
                );
                applier.apply(path, Step::Remove)
            }
            (Pass::Finish, Some(wanted)) => applier.apply(
                path,
                Step::Attributes(self.survey.source.attributes(self.survey.snapshot, wanted).await?),
            ),
            _ => Ok(()),
        }
    }
}
