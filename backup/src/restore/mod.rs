//! The command's side of a [restore](protocol::snapshot::restore). The leader decides about each name, and this walks the tree.
//!
//! A round checks the whole tree, and then changes it. If others change the tree meanwhile, another round follows.
//!
//! | module | job |
//! |---|---|
//! | `leader` | typed requests, and the locks that keep two restores apart |
//! | `walk` | the directories that a pass has yet to visit |
//! | `assessment` | what a check has found, and whether that fits the quotas (pure) |
//! | `check` | the check, with the space in pools |
//! | `passes` | the passes that change the tree |
//! | `fill` | the chunks of one file |

mod assessment;
mod check;
mod fill;
mod leader;
mod passes;
mod walk;

use crate::step::TreePath;
use anyhow::Result;
use assessment::Assessment;
use fs_client::data::DataFailure;
use fs_client::meta::MetaFailure;
use fs_client::snapshot::SnapshotReader;
use futures_util::future::LocalBoxFuture;
use leader::Leader;
use passes::Passes;
use protocol::snapshot::restore::{Change, Job, Op};
use protocol::{Errno, FileKind};

/// A restore gives up after so many rounds.
const ROUNDS_MAX: u32 = 5;
/// Most causes that a [`Refusal`] lists.
const CAUSES_MAX: usize = 20;

/// What a restore is to do.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Its `safety` is the safety snapshot of an earlier run, if there is one.
    pub job: Job,
    /// It only checks.
    pub is_dry: bool,
    /// It takes no safety snapshot.
    pub is_unprotected: bool,
}

/// What a restore tells its user. Paths are relative to the job's place.
#[derive(Debug)]
pub enum Event {
    /// Another restore works on this tree.
    Waiting,
    /// A dry run has found a difference.
    Difference(TreePath, Change, FileKind),
    /// So many entries are compared.
    Checked(u64),
    /// So many of all differences are restored.
    Progress(u64, u64),
}

/// The caller of a restore.
pub trait Host {
    /// Takes an event.
    fn report(&mut self, event: Event);
    /// The check has passed, and changes follow. If the restore `needs_safety`, this returns a new snapshot of the tree.
    fn prepare(&mut self, needs_safety: bool) -> LocalBoxFuture<'_, Result<Option<u64>>>;
    /// Comes before each change. An error ends the restore there.
    fn before_change(&self) -> Result<()> {
        Ok(())
    }
}

/// The error of a restore that has met obstacles.
#[derive(Debug, Default)]
pub struct Refusal {
    causes: Vec<String>,
    unlisted: u64,
    resists_force: bool,
}

impl Refusal {
    fn add(&mut self, cause: String, yields_to_force: bool) {
        self.resists_force |= !yields_to_force;
        if self.causes.len() < CAUSES_MAX { self.causes.push(cause) } else { self.unlisted += 1 }
    }

    fn is_empty(&self) -> bool {
        self.causes.is_empty()
    }

    /// One line for each of the first obstacles.
    pub fn causes(&self) -> &[String] {
        &self.causes
    }
}

impl std::fmt::Display for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.causes.first().map_or("", String::as_str))?;
        if self.causes.len() > 1 {
            write!(f, " (and {} more)", self.causes.len() as u64 - 1 + self.unlisted)?;
        }
        f.write_str(if self.resists_force { "" } else { "; --force overrides that" })
    }
}

impl std::error::Error for Refusal {}

/// Restores durably, and returns the number of entries that differed. The session must have no file engine, and holds the
/// restore's locks until it ends.
pub fn run<'a>(
    reader: SnapshotReader,
    options: &'a Options,
    host: &'a mut dyn Host,
) -> LocalBoxFuture<'a, Result<u64>> {
    Box::pin(async move {
        let mut job = options.job.clone();
        // No snapshot has the id 0, so the check finds all newer contents unsaved.
        job.safety = (!options.is_unprotected).then(|| job.safety.unwrap_or(0));
        let mut restore = Restore { leader: Leader::new(reader, job), options, host, differences: 0 };
        let mut result = restore.round().await;
        for _ in 1..ROUNDS_MAX {
            if result.as_ref().is_err_and(is_passing) {
                result = restore.round().await;
            }
        }
        result.map(|()| restore.differences)
    })
}

/// The error of a round that has met changes of others.
fn disturbed() -> anyhow::Error {
    anyhow::Error::new(MetaFailure::Errno(Errno::EAGAIN))
        .context("others keep changing the tree; stop its writers, or give --force")
}

/// Whether another round may succeed.
fn is_passing(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(MetaFailure::SessionLost | MetaFailure::Errno(Errno::EAGAIN)))
        || matches!(
            error.downcast_ref(),
            Some(
                DataFailure::SessionLost
                    | DataFailure::Stale
                    | DataFailure::Scattered
                    | DataFailure::LostWrites
            )
        )
}

struct Restore<'a> {
    leader: Leader,
    options: &'a Options,
    host: &'a mut dyn Host,
    differences: u64,
}

impl Restore<'_> {
    async fn round(&mut self) -> Result<()> {
        let Self { leader, options, host, differences } = self;
        if !options.is_dry {
            leader.lock(*host).await?;
        }
        let found = check::run(leader, *host, options.is_dry).await?;
        let needs_safety = found.needs_safety(&leader.job);
        let Assessment { refusal, changes, copies, .. } = found;
        *differences = changes.max(*differences);
        if !refusal.is_empty() {
            return Err(refusal.into());
        } else if options.is_dry {
            return Ok(());
        }
        if changes > 0 {
            leader.job.safety = host.prepare(needs_safety).await?.or(leader.job.safety);
            leader.job.has_linked_copies = !copies.is_empty();
            Passes::new(leader, *host, copies, changes).run().await?;
        }
        leader.ask(Op::End).await.map(drop)
    }
}
