//! A file as a disk.

use crate::wire::Extent;
use bytes::Bytes;
use fs_client::client::{Error, File};
use futures_util::future::join_all;
use std::ops::Range;

/// Each read or write of the file lies between multiples of this, so that it touches one chunk.
const PIECE_BYTES: u64 = protocol::data::IO_MAX as u64;
/// Most extents in one answer. The client asks again for the rest.
const EXTENTS_MAX: usize = 64;
/// Zeros that one request writes at a time.
pub(crate) const FILL_BYTES: u64 = 4 * PIECE_BYTES;

fn pieces(range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let next = move |start: u64| {
        (start < range.end).then(|| start..range.end.min((start / PIECE_BYTES + 1) * PIECE_BYTES))
    };
    std::iter::successors(next(range.start), move |piece| next(piece.end))
}

/// Fewer bytes than were asked for if the file has been cut.
pub(crate) async fn read(file: &File, range: Range<u64>) -> Result<Vec<Bytes>, Error> {
    let reads = pieces(range).map(|piece| file.read_at(piece.start, (piece.end - piece.start) as usize));
    join_all(reads).await.into_iter().collect()
}

/// Fails beyond the end of a file that has been cut. If that grew again, the lost part would read as zeros.
pub(crate) async fn write(file: &File, offset: u64, data: &Bytes) -> Result<(), Error> {
    let part =
        |piece: &Range<u64>| data.slice((piece.start - offset) as usize..(piece.end - offset) as usize);
    let writes =
        pieces(offset..offset + data.len() as u64).map(|piece| file.overwrite_at(piece.start, part(&piece)));
    join_all(writes).await.into_iter().collect()
}

pub(crate) async fn punch(file: &File, range: Range<u64>) -> Result<(), Error> {
    if range.is_empty() { Ok(()) } else { file.punch_hole(range.start, range.end - range.start).await }
}

/// Writes zeros that take space.
pub(crate) async fn fill(file: &File, range: Range<u64>) -> Result<(), Error> {
    let length_from = |start: u64| FILL_BYTES.min(range.end - start) as usize;
    let zeros = Bytes::from(vec![0; length_from(range.start)]);
    for start in range.clone().step_by(FILL_BYTES as usize) {
        write(file, start, &zeros.slice(..length_from(start))).await?;
    }
    Ok(())
}

/// At least one extent from the start of `range` on, which is not empty and shorter than 4 GiB.
pub(crate) async fn extents(file: &File, range: Range<u64>, only_one: bool) -> Result<Vec<Extent>, Error> {
    let (mut extents, mut start) = (Vec::new(), range.start);
    while start < range.end && extents.len() < if only_one { 1 } else { EXTENTS_MAX } {
        let data = file.seek_data(start).await?.unwrap_or(range.end);
        let is_hole = data > start;
        // If the data has just been trimmed, calling the rest data is still true enough.
        let end = if is_hole {
            data
        } else {
            file.seek_hole(start).await?.filter(|hole| *hole > start).unwrap_or(range.end)
        };
        extents.push(Extent { length: (end.min(range.end) - start) as u32, is_hole });
        start = end;
    }
    Ok(extents)
}
