//! The bytes of files.
//!
//! | module | job |
//! |---|---|
//! | `cached`, `read` | reads from the block cache; reads that show one moment |
//! | `write`, `write_plan` | writes into the znode or to chunks |
//! | `commit`, `commits` | telling the leader of written chunks; overwrites that share one commit |
//! | `stream` | buffered appends that go on while their size is committed |
//! | `allocate` | truncating, extending and punching |
//! | `losses` | refusing those where they would meet lost bytes |
//! | `recount` | correcting the count of allocated bytes |
//! | `holes`, `copy` | where a file has data; copies by the data servers |

mod allocate;
mod cached;
mod commit;
mod commits;
mod copy;
mod holes;
mod losses;
mod read;
mod recount;
mod stream;
mod write;
mod write_plan;

pub(crate) use allocate::Allocation;
pub(crate) use cached::Caching;
pub(crate) use copy::CopyRange;

pub(super) use holes::{GROWTH, first_in};

use super::files::{Files, Node, OpenFile, RoundWriter};
use super::{Change, Snapshots};
use crate::core::behind::Staged;
use crate::core::write_buffers::Runs;
use crate::data::{DataClient, WriteData};
use crate::meta::MetaClient;
use crate::simulation::LocalFuture;
use crate::weak_table::InodeTable;
use bytes::Bytes;
use commits::Commits;
use protocol::{Errno, InodeId, Layout};
use std::rc::Rc;
use tokio::task::JoinSet;
use write::Job;

/// An operation that met this many truncations in a row fails with EIO.
const ROUNDS_MAX: u32 = 1000;
/// Buffered overwrites of one file that are in flight at once.
const PARALLEL_MAX: usize = 32;

/// Where a write goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Position {
    At(u64),
    /// The end of the file when the write takes effect.
    End,
}

impl Position {
    /// The offset in a file of this size.
    pub(crate) fn offset(self, size: u64) -> u64 {
        match self {
            Self::At(offset) => offset,
            Self::End => size,
        }
    }
}

/// One atomic write.
pub(crate) struct Write {
    pub(crate) position: Position,
    pub(crate) data: Bytes,
    /// It clears setuid and setgid.
    pub(crate) kill_privileges: bool,
    /// With `cache=full` it may return before the servers have it.
    pub(crate) may_buffer: bool,
}

/// Reads and changes the bytes of files.
pub(crate) struct Contents {
    meta: Rc<MetaClient>,
    data: Rc<DataClient>,
    files: Rc<Files>,
    commits: InodeTable<Commits>,
    losses: losses::Losses,
    pub(super) snapshots: Rc<Snapshots>,
}

impl Contents {
    pub(super) fn new(meta: Rc<MetaClient>, data: Rc<DataClient>, files: Rc<Files>) -> Self {
        Self {
            snapshots: Rc::new(Snapshots::new(data.clone())),
            losses: losses::Losses::new(data.clone()),
            meta,
            data,
            files,
            commits: InodeTable::default(),
        }
    }

    pub(super) fn files(&self) -> &Rc<Files> {
        &self.files
    }

    /// Whether the bytes may be changed through this handle.
    pub(crate) async fn check_change(&self, file: &OpenFile, appends: bool) -> Result<(), Errno> {
        file.check_change()?;
        self.files.check_flags(file.inode(), appends).await
    }

    pub(crate) async fn write(
        self: &Rc<Self>,
        change: Change<'_>,
        file: &OpenFile,
        write: Write,
    ) -> Result<(), Errno> {
        let Write { position, data, kill_privileges, may_buffer } = write;
        self.check_change(file, position == Position::End).await?;
        if may_buffer && self.files.buffer(file, (position, &data), change.generation).await? {
            file.dirty.set(true);
            return Ok(());
        }
        self.write_through(file, Job { kill_privileges, ..Job::new(position, data, change.generation) }).await
    }

    /// ENXIO instead of making the file longer.
    pub(crate) async fn write_within(
        self: &Rc<Self>,
        change: Change<'_>,
        file: &OpenFile,
        (offset, data): (u64, Bytes),
        kill_privileges: bool,
    ) -> Result<(), Errno> {
        self.check_change(file, false).await?;
        let job = Job::new(Position::At(offset), data, change.generation);
        self.write_through(file, Job { kill_privileges, must_fit: true, ..job }).await
    }

    /// Writes behind whatever the file has buffered.
    async fn write_through(self: &Rc<Self>, file: &OpenFile, mut job: Job) -> Result<(), Errno> {
        let start = if job.range.append { Position::End } else { Position::At(job.range.offset) };
        self.files.drain_before_writing(file, start).await?;
        let written = self.write_node(&file.node, &mut job).await;
        file.dirty.update(|dirty| dirty || job.reached_chunks);
        written
    }

    /// Writes what a front end has cached, as part of the session `generation`. Bytes behind the file's end are left out.
    pub(crate) async fn write_back(
        self: &Rc<Self>,
        inode: InodeId,
        writes: Vec<(u64, WriteData)>,
        generation: u64,
        kill_privileges: bool,
    ) -> Result<(), Errno> {
        let (node, mut written) = (self.files.node(inode), Ok(()));
        self.files.drain(inode).await;
        for (offset, data) in writes {
            let mut job = Job {
                kill_privileges,
                never_extends: true,
                ..Job::new(Position::At(offset), data, generation)
            };
            written = written.and(self.write_node(&node, &mut job).await);
        }
        written
    }
}

impl RoundWriter for Contents {
    /// Overwrites go in parallel. Extensions commit in order, so that the file never has a hole that its writer did not make;
    /// those without a gap are in flight together, and have one commit.
    fn write_round(
        self: Rc<Self>,
        node: Rc<Node>,
        runs: Runs,
        generation: u64,
    ) -> LocalFuture<Result<(), Errno>> {
        Box::pin(async move {
            let size =
                node.view().filter(|view| view.layout == Layout::Chunks).map_or(0, |view| view.attr.size);
            let (mut running, mut written) = (JoinSet::new(), Ok(()));
            let mut runs = runs.into_iter().peekable();
            while (runs.peek().is_some() && written.is_ok()) || !running.is_empty() {
                let may_begin = |(offset, run): &(u64, Bytes)| {
                    let is_overwrite = offset + run.len() as u64 <= size;
                    written.is_ok() && running.len() < if is_overwrite { PARALLEL_MAX } else { 1 }
                };
                if let Some((offset, run)) = runs.next_if(may_begin) {
                    let (mut end, mut rest) = (offset + run.len() as u64, Vec::new());
                    while let Some((_, next)) = runs.next_if(|(next, _)| offset >= size && *next == end) {
                        end += next.len() as u64;
                        rest.push(next);
                    }
                    let mut job = Job::buffered(offset, run, rest, generation);
                    let (contents, node) = (self.clone(), node.clone());
                    running.spawn_local(async move { contents.write_node(&node, &mut job).await });
                } else if let Some(ended) = running.join_next().await {
                    written = written.and(ended.unwrap_or(Err(Errno::EIO)));
                }
            }
            written
        })
    }

    fn write_staged(self: Rc<Self>, staged: Staged, generation: u64) -> LocalFuture<Result<(), String>> {
        Box::pin(async move {
            let (_, written) = self.write_chunks(&staged.view, 0, staged.bytes, generation).await;
            written.map_err(|failure| failure.to_string())
        })
    }
}
