//! Giving a file the chunks that a snapshot has. In the snapshot's own inode, only the bytes that have changed are written.

use super::leader::Leader;
use super::{Host, disturbed};
use crate::send::contents::pieces;
use crate::source::WRONG_KIND;
use anyhow::{Result, bail};
use fs_client::meta::MetaFailure;
use fs_client::snapshot::ChunkWriter;
use futures_util::{StreamExt as _, stream};
use protocol::data_call::Question;
use protocol::snapshot::restore::{Fill, LIVE, Op, Outcome, Visited};
use protocol::{Errno, FileView, InodeId, Layout};
use rangemap::RangeSet;
use std::cell::OnceCell;
use std::ops::Range;
use std::rc::Rc;

/// The writes of one file that are under way at once.
const WRITES_MAX: usize = 8;

struct Difference {
    view: Rc<FileView>,
    data: RangeSet<u64>,
    holes: RangeSet<u64>,
}

impl Difference {
    async fn survey(Leader { source, job, .. }: &Leader, fill: &Fill) -> Result<Self> {
        let view = source.view(job.snapshot, fill.source).await?;
        let size = if view.layout == Layout::Chunks { view.attr.size } else { 0 };
        let stored = source.survey(job.snapshot, &view, 0..size, Question::Data).await?;
        if fill.target != Some(fill.source) {
            return Ok(Self { view, data: stored, holes: RangeSet::new() });
        }
        let mut changed = source.survey(job.snapshot, &view, 0..size, Question::Differences(LIVE)).await?;
        let holes = changed.iter().flat_map(|bytes| stored.gaps(bytes)).collect();
        changed.extend(Some(fill.common..size).filter(|tail| !tail.is_empty()));
        Ok(Self { view, data: &changed & &stored, holes })
    }
}

/// The free bytes that a fill needs. Overwriting is free where no snapshot has the present bytes.
pub(super) async fn space(leader: &Leader, fill: &Fill, takes_safety: bool) -> Result<u64> {
    let (source, mut data) = (&leader.source, Difference::survey(leader, fill).await?.data);
    if fill.stamp > 0
        && !(takes_safety && fill.is_named)
        && let Ok(newest) = source.view(fill.stamp, fill.source).await
    {
        let unshared =
            source.survey(fill.stamp, &newest, 0..fill.common, Question::Differences(LIVE)).await?;
        unshared.into_iter().for_each(|bytes| data.remove(bytes));
    }
    Ok(data.iter().map(|bytes| bytes.end - bytes.start).sum())
}

/// Writes `target`, and then sends `end`, its [`Op::EndFill`].
pub(super) async fn run(
    leader: &Leader,
    host: &dyn Host,
    [source, target]: [InodeId; 2],
    end: Op,
) -> Result<Vec<Visited>> {
    let writer = match ChunkWriter::open(&leader.reader, target).await {
        Err(MetaFailure::Errno(Errno::ENOENT | Errno::ESTALE)) => return Err(disturbed()),
        opened => opened?,
    };
    let fill = async {
        let Outcome::Filling(fill) = leader.ask(Op::BeginFill { source, target }).await? else {
            bail!(WRONG_KIND)
        };
        write(leader, host, &writer, &fill).await?;
        host.before_change()?;
        // It fails if the snapshot was deleted meanwhile, which confirms the reverts.
        leader.visit(end).await
    };
    let result = fill.await;
    if result.is_err() {
        // The end of the session returns the lease too.
        _ = writer.abandon().await;
    }
    result
}

async fn write(leader: &Leader, host: &dyn Host, writer: &ChunkWriter, fill: &Fill) -> Result<()> {
    let (Difference { view, data, holes }, snapshot) =
        (Difference::survey(leader, fill).await?, leader.job.snapshot);
    let write = async |piece: Range<u64>| -> Result<()> {
        host.before_change()?;
        if holes.contains(&piece.start) {
            Ok(writer.zero(piece).await?)
        } else if leader.can_revert && fill.target == Some(fill.source) {
            Ok(writer.revert(snapshot, &view, piece).await?)
        } else {
            Ok(writer.write(piece.start, leader.source.read(snapshot, &view, piece).await?).await?)
        }
    };
    // After an error, the writes that are under way end before the lease does.
    let failure = OnceCell::new();
    let all = pieces(&holes).chain(pieces(&data)).take_while(|_| failure.get().is_none());
    let attempt = async |piece| _ = write(piece).await.map_err(|error| failure.set(error));
    stream::iter(all).for_each_concurrent(WRITES_MAX, attempt).await;
    match failure.into_inner() {
        Some(error) => Err(error),
        None if data.is_empty() && holes.is_empty() => Ok(()),
        None => Ok(writer.sync(view.attr.size).await?),
    }
}
