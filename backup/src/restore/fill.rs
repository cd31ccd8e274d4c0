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
const BLOCK_BYTES: u64 = 4096;

struct Difference {
    view: Rc<FileView>,
    data: RangeSet<u64>,
    holes: RangeSet<u64>,
    /// The bytes in all blocks with data. After a truncation, the inode has only an estimate.
    allocated: u64,
}

impl Difference {
    async fn survey(Leader { source, job, .. }: &Leader, fill: &Fill) -> Result<Self> {
        let view = source.view(job.snapshot, fill.source).await?;
        let size = if view.layout == Layout::Chunks { view.attr.size } else { 0 };
        let stored = source.survey(job.snapshot, &view, 0..size, Question::Data).await?;
        let blocks: RangeSet<_> =
            stored.iter().map(|bytes| bytes.start / BLOCK_BYTES..bytes.end.div_ceil(BLOCK_BYTES)).collect();
        let allocated = BLOCK_BYTES * length(&blocks);
        if fill.target != Some(fill.source) {
            return Ok(Self { view, data: stored, holes: RangeSet::new(), allocated });
        }
        let mut changed = source.survey(job.snapshot, &view, 0..size, Question::Differences(LIVE)).await?;
        let holes = changed.iter().flat_map(|bytes| stored.gaps(bytes)).collect();
        changed.extend(Some(fill.common..size).filter(|tail| !tail.is_empty()));
        Ok(Self { view, data: &changed & &stored, holes, allocated })
    }
}

/// The free bytes that a fill needs. Overwriting is free where the present bytes are replicas that no snapshot has.
pub(super) async fn space(leader: &Leader, fill: &Fill, takes_safety: bool, is_coded: bool) -> Result<u64> {
    let (source, mut data) = (&leader.source, Difference::survey(leader, fill).await?.data);
    if fill.stamp > 0
        && !is_coded
        && !(takes_safety && fill.is_named)
        && let Ok(newest) = source.view(fill.stamp, fill.source).await
    {
        let unshared =
            source.survey(fill.stamp, &newest, 0..fill.common, Question::Differences(LIVE)).await?;
        unshared.into_iter().for_each(|bytes| data.remove(bytes));
    }
    Ok(length(&data))
}

fn length(ranges: &RangeSet<u64>) -> u64 {
    ranges.iter().map(|range| range.end - range.start).sum()
}

/// Writes `target`, and then sends the [`Op::EndFill`] that `end` makes of its allocated bytes.
pub(super) async fn run(
    leader: &Leader,
    host: &dyn Host,
    [source, target]: [InodeId; 2],
    end: impl FnOnce(u64) -> Op,
) -> Result<Vec<Visited>> {
    let writer = match ChunkWriter::open(&leader.reader, target).await {
        Err(MetaFailure::Errno(Errno::ENOENT | Errno::ESTALE)) => return Err(disturbed()),
        opened => opened?,
    };
    let fill = async {
        let Outcome::Filling(fill) = leader.ask(Op::BeginFill { source, target }).await? else {
            bail!(WRONG_KIND)
        };
        let allocated = write(leader, host, &writer, &fill).await?;
        host.before_change()?;
        // It fails if the snapshot was deleted meanwhile, which confirms the reverts.
        leader.visit(end(allocated)).await
    };
    let result = fill.await;
    if result.is_err() {
        // The end of the session returns the lease too.
        _ = writer.abandon().await;
    }
    result
}

async fn write(leader: &Leader, host: &dyn Host, writer: &ChunkWriter, fill: &Fill) -> Result<u64> {
    let (Difference { view, data, holes, allocated }, snapshot) =
        (Difference::survey(leader, fill).await?, leader.job.snapshot);
    let write = async |piece: Range<u64>| -> Result<()> {
        host.before_change()?;
        if holes.contains(&piece.start) {
            Ok(writer.zero(piece).await?)
        } else if fill.target == Some(fill.source) {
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
        None if data.is_empty() && holes.is_empty() => Ok(allocated),
        None => Ok(writer.sync(view.attr.size).await.map(|()| allocated)?),
    }
}
