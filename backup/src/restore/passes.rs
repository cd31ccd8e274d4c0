//! The passes that change the tree. No name is removed before every name of the snapshot has had its turn.

use super::assessment::Copies;
use super::leader::Leader;
use super::walk::{Directory, Walk, absolute};
use super::{Event, Host, Refusal, disturbed, fill};
use crate::source::PARALLEL;
use anyhow::Result;
use fs_client::data::DataFailure;
use fs_client::meta::MetaFailure;
use futures_util::{StreamExt as _, stream};
use protocol::quota::LimitsChange;
use protocol::snapshot::restore::{Fill, Finding, Op, Pass, Visited};
use protocol::text::escape;
use protocol::{EntryName, Errno, InodeId};
use std::collections::BTreeMap;

/// A name that needs requests of its own.
struct Task {
    directory: Directory,
    name: Option<EntryName>,
    fill: Option<Fill>,
}

pub(super) struct Passes<'a> {
    leader: &'a Leader,
    host: &'a mut dyn Host,
    copies: Copies,
    /// By their inodes in the snapshot.
    tasks: BTreeMap<InodeId, Vec<Task>>,
    /// The directories in which the last walk has postponed something.
    postponed: Vec<Directory>,
    /// The first one that a walk has met.
    obstacle: Option<String>,
    /// The files whose chunks could not be written.
    failures: Refusal,
    done: u64,
    total: u64,
}

impl<'a> Passes<'a> {
    pub(super) fn new(leader: &'a Leader, host: &'a mut dyn Host, copies: Copies, total: u64) -> Self {
        let (tasks, postponed, failures) = Default::default();
        Self { leader, host, copies, tasks, postponed, obstacle: None, failures, done: 0, total }
    }

    pub(super) async fn run(mut self) -> Result<()> {
        let awaits_removals = !self.walk(Walk::new(Pass::Place)).await?.is_empty();
        let mut emptied = self.walk(Walk::new(Pass::Prune)).await?;
        emptied.sort_by_key(|directory| directory.path.0.len());
        let mut left = self.walk(Walk::of(Pass::Prune, emptied)).await?;
        if awaits_removals {
            left.extend(self.walk(Walk::new(Pass::Place)).await?);
        }
        if !left.is_empty() {
            return Err(disturbed());
        }
        self.walk(Walk::new(Pass::Finish)).await.map(drop)
    }

    /// Returns the directories in which something is postponed.
    async fn walk(&mut self, mut walk: Walk) -> Result<Vec<Directory>> {
        while !walk.is_done() {
            self.host.before_change()?;
            for (directory, visited) in walk.step(self.leader).await? {
                self.take(&directory, visited).await?;
            }
            self.run_tasks().await?;
        }
        if !self.failures.is_empty() {
            return Err(std::mem::take(&mut self.failures).into());
        }
        match self.obstacle.take() {
            Some(obstacle) => Err(disturbed().context(obstacle)),
            None => Ok(std::mem::take(&mut self.postponed)),
        }
    }

    async fn take(&mut self, directory: &Directory, visited: Visited) -> Result<()> {
        for (name, finding) in visited.findings {
            let task = |fill| Task { directory: directory.clone(), name: name.clone(), fill };
            match finding {
                Finding::Change(..) => self.done += 1,
                Finding::Obstacle(obstacle) if self.obstacle.is_none() => {
                    let path = absolute(&self.leader.job, &directory.path_of(name.as_ref()));
                    self.obstacle = Some(format!("{}: {obstacle}", escape(&path)));
                }
                Finding::Fill(fill) => self.tasks.entry(fill.source).or_default().push(task(Some(fill))),
                Finding::Linked { source, copy: None } => {
                    self.tasks.entry(source).or_default().push(task(None))
                }
                Finding::Linked { source, copy } => _ = self.copies.insert(source, copy),
                Finding::Postponed => self.postponed.push(directory.clone()),
                Finding::Quota(inode, limits) => {
                    self.host.before_change()?;
                    self.leader
                        .reader
                        .meta()
                        .set_quota(inode, LimitsChange::new(Some(limits.bytes), Some(limits.inodes)))
                        .await?;
                }
                _ => {}
            }
        }
        self.host.report(Event::Progress(self.done.min(self.total), self.total));
        Ok(())
    }

    /// The names of one file take turns, so that it is written once.
    async fn run_tasks(&mut self) -> Result<()> {
        while !self.tasks.is_empty() {
            let next: Vec<_> =
                self.tasks.iter_mut().filter_map(|(source, names)| Some((*source, names.pop()?))).collect();
            self.tasks.retain(|_, names| !names.is_empty());
            self.tasks.values_mut().filter_map(|names| names.last_mut()).for_each(|task| task.fill = None);
            let results: Vec<_> = stream::iter(&next)
                .map(|(source, task)| self.place(*source, task))
                .buffered(PARALLEL)
                .collect()
                .await;
            for ((_, Task { directory, name, .. }), result) in next.iter().zip(results) {
                match result {
                    Err(error) if concerns_one_file(&error) => {
                        let path = absolute(&self.leader.job, &directory.path_of(name.as_ref()));
                        self.failures.add(format!("{}: {error:#}", escape(&path)), false);
                    }
                    result => self.take(directory, result?).await?,
                }
            }
        }
        Ok(())
    }

    async fn place(&self, source: InodeId, task: &Task) -> Result<Visited> {
        self.host.before_change()?;
        let (directory, name) = (task.directory.cursor.clone(), task.name.clone());
        let Some(Fill { target: Some(target), .. }) = task.fill else {
            let copy = self.copies.get(&source).copied().flatten();
            return Ok(self.leader.visit(Op::PlaceFile { directory, name, copy }).await?.remove(0));
        };
        let end = |allocated| Op::EndFill { directory, name, target, allocated };
        let visited = fill::run(self.leader, self.host, [source, target], end).await?.remove(0);
        let is_unfilled = visited.findings.iter().any(|(_, finding)| matches!(finding, Finding::Fill(_)));
        if is_unfilled { Err(disturbed()) } else { Ok(visited) }
    }
}

fn concerns_one_file(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(DataFailure::Full | DataFailure::Corrupt(_)))
        || error.downcast_ref() == Some(&MetaFailure::Errno(Errno::EIO))
}
