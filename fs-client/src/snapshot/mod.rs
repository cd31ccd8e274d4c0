//! Reading snapshots by inode number, for commands. Programs read them by path, below `.snap`.

mod job;
#[doc(hidden)]
pub mod portable;
mod writer;

#[doc(hidden)]
pub use job::JobSnapshot;
#[doc(hidden)]
pub use writer::ChunkWriter;

use crate::backoff::Backoff;
use crate::data::{DataClient, DataFailure};
use crate::meta::{MetaClient, MetaFailure};
use bytes::Bytes;
use protocol::data::IO_MAX;
use protocol::data_call::{Findings, Question};
use protocol::meta::{MetaReply, ReadOp};
use protocol::ranges::Stored;
use protocol::snapshot::restore::LIVE;
use protocol::snapshot::{Reply, Request};
use protocol::{Errno, FileView, InodeId, Layout};
use std::ops::Range;
use std::rc::Rc;
use tokio::task::JoinSet;

/// An empty, unlisted extended attribute that a mount shows on all files of snapshots, also of deleted ones.
pub const MARK_XATTR: &str = "system.zabfs.snapshot";

/// A read fails after so many splits and lost sessions in a row.
const ROUNDS_MAX: u32 = 100;

pub(crate) const UNEXPECTED: MetaFailure = MetaFailure::Unexpected("a request about snapshots");

/// Reads the files of snapshots. Whatever is read of one that is deleted meanwhile is right, or `ESTALE`.
#[derive(Clone)]
pub struct SnapshotReader(Rc<DataClient>);

impl SnapshotReader {
    /// A reader in the session of this client.
    pub fn new(data: Rc<DataClient>) -> Self {
        Self(data)
    }

    /// Its session.
    pub fn meta(&self) -> &Rc<MetaClient> {
        self.0.meta()
    }

    /// Asks the metadata leader.
    pub async fn ask(&self, request: Request) -> Result<Reply, MetaFailure> {
        self.0.meta().snapshot(request).await
    }

    /// A read of one inode or name.
    pub async fn metadata(&self, snapshot: u64, op: ReadOp) -> Result<MetaReply, MetaFailure> {
        match self.ask(Request::Read { snapshot, op }).await? {
            Reply::Read(reply) => Ok(*reply),
            _ => Err(UNEXPECTED),
        }
    }

    /// Where a file's bytes are.
    pub async fn view(&self, snapshot: u64, inode: InodeId) -> Result<Rc<FileView>, MetaFailure> {
        match self.metadata(snapshot, ReadOp::View { inode, known: 0 }).await? {
            MetaReply::View(view) => Ok(Rc::new(view)),
            _ => Err(UNEXPECTED),
        }
    }

    /// The bytes in this range, up to the end of the file.
    pub async fn read(
        &self,
        snapshot: u64,
        view: &Rc<FileView>,
        bytes: Range<u64>,
    ) -> Result<Vec<Bytes>, MetaFailure> {
        let length = bytes.end.min(view.attr.size).saturating_sub(bytes.start);
        let (mut parts, stored) = match &view.layout {
            _ if length == 0 => return Ok(Vec::new()),
            Layout::Inline(inline) => {
                let inline = usize::try_from(bytes.start)
                    .ok()
                    .and_then(|start| inline.get(start..))
                    .unwrap_or_default();
                let inline = &inline[..inline.len().min(length as usize)];
                (vec![Bytes::copy_from_slice(inline)], inline.len() as u64)
            }
            Layout::Chunks => {
                let file = self.0.chunked(view).await;
                let stored = length.min(file.size_max().saturating_sub(bytes.start));
                let pieces = if stored == 0 {
                    Vec::new()
                } else {
                    file.pieces(bytes.start, stored, IO_MAX).map_err(|_| Errno::EINVAL)?
                };
                let read = async || {
                    let mut reading = JoinSet::new();
                    for piece in &pieces {
                        let (at, read) = (piece.at, self.0.clone().read_at(snapshot, view.clone(), *piece));
                        reading.spawn_local(async move { (at, read.await) });
                    }
                    let mut parts = reading.join_all().await;
                    parts.sort_by_key(|(at, _)| *at);
                    parts.into_iter().map(|(_, part)| part).collect()
                };
                (self.confirmed(snapshot, read).await?, stored)
            }
        };
        parts.extend((stored < length).then(|| vec![0; (length - stored) as usize].into()));
        Ok(parts)
    }

    /// Asks about some bytes of a file, which are not empty. The answer may be about a first part of them.
    pub async fn survey(
        &self,
        snapshot: u64,
        view: &FileView,
        bytes: Range<u64>,
        question: &Question,
    ) -> Result<Findings, MetaFailure> {
        if let Layout::Inline(inline) = &view.layout {
            let data = Some(bytes.start..bytes.end.min(inline.len() as u64)).filter(|data| !data.is_empty());
            return Ok(Findings {
                stored: Stored { spans: data.into_iter().collect(), until: bytes.end },
                freed: Vec::new(),
            });
        }
        let found = self
            .confirmed(snapshot, async || self.0.survey_at((snapshot, view), bytes.clone(), question).await)
            .await?;
        if let Question::Differences(other) = question
            && *other != LIVE
        {
            self.ask(Request::Confirm(*other)).await?;
        }
        Ok(found)
    }

    /// What data servers say counts only if the snapshot exists afterwards: they show live bytes in place of those that were freed.
    async fn confirmed<T>(
        &self,
        snapshot: u64,
        ask: impl AsyncFn() -> Result<T, DataFailure>,
    ) -> Result<T, MetaFailure> {
        let mut backoff = Backoff::short();
        for _ in 0..ROUNDS_MAX {
            let answer = ask().await;
            self.ask(Request::Confirm(snapshot)).await?;
            match answer {
                Err(DataFailure::SessionLost | DataFailure::Scattered) => backoff.wait().await,
                // The cluster was restored, and has other tickets.
                Err(DataFailure::Stale) => return Err(Errno::ESTALE.into()),
                answer => return answer.map_err(|failure| Errno::from(failure).into()),
            }
        }
        Err(Errno::EIO.into())
    }
}
