//! Reading ahead: whoever reads a file in sequence finds the next bytes here, or on their way.
//!
//! They were asked for before the READ that they answer, and somebody may have written since. So that READ asks for
//! the object all the same, but for none of its bytes: if the answer has the same [`Stamp`](super::reading::Stamp), what is
//! here is what it would have brought, and everything that is said of reads holds. Otherwise the bytes are asked for again.
//!
//! Under a read lease on the file nobody has written since, and nobody is asked: whoever reads on without a pause never
//! waits for an answer, and small READs cost no more than large ones.
//!
//! Bounds: [`PIECES_MAX`] pieces of at most [`IO_MAX`] bytes, of all files together. One that nobody came for in
//! [`UNUSED_MAX`] gives way; where there is none, nothing more is read ahead. No more is read ahead than was read in
//! sequence before, so that whoever stops has cost at most as much again. The exception is a file of up to
//! [`WHOLE_BYTES_MAX`], which is asked for when it is opened.

use super::reading::{ReadBytes, Source};
use super::{Basis, ChunkedFile, DataClient, DataFailure, Piece};
use crate::watch;
use protocol::InodeId;
use protocol::data::IO_MAX;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::{Instant, timeout};

/// Bytes that are on their way ahead of a reader, once it has read as many.
const AHEAD_BYTES: u64 = 8 << 20;
/// For each millisecond of the network's round trip so many more are on their way, up to the second figure.
const AHEAD_BYTES_PER_MS: u64 = 2 << 20;
const AHEAD_BYTES_MAX: u64 = 24 << 20;
/// The same while several files share more than half of the room.
const AHEAD_BYTES_CROWDED: u64 = 2 << 20;
/// Who opens a file of up to this size is expected to read all of it. The kernel would read about as much for the first byte.
const WHOLE_BYTES_MAX: u64 = 128 << 10;
const PIECES_MAX: usize = 32;
const UNUSED_MAX: Duration = Duration::from_secs(5);

/// A piece that was asked for ahead.
struct Kept {
    basis: Basis,
    piece: Piece,
    /// Of the read lease under which it was asked for.
    tenure: Option<u64>,
    /// When it was asked for, or read from last.
    used: Instant,
    /// Closed without a value if it could not be read.
    read: watch::Receiver<Option<ReadBytes>>,
}

impl Kept {
    /// Bytes from the beginning of `piece` to the end of this one, if that is where it begins.
    fn reach(&self, basis: &Basis, piece: &Piece) -> Option<u32> {
        let is_same = self.piece.object == piece.object && self.basis == *basis;
        let end = self.piece.offset + self.piece.length;
        (is_same && (self.piece.offset..end).contains(&piece.offset)).then(|| end - piece.offset)
    }
}

#[derive(Default)]
pub(super) struct ReadAhead {
    kept: Vec<Kept>,
}

/// Bytes for a READ.
struct Found {
    read: watch::Receiver<Option<ReadBytes>>,
    /// Where in them it begins.
    from: usize,
    tenure: Option<u64>,
}

impl ReadAhead {
    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.kept.is_empty()
    }

    /// What holds all of a piece. Who reads to its end is the last who needs it.
    fn find(&mut self, basis: &Basis, piece: &Piece) -> Option<Found> {
        let (index, reach) = self.kept.iter().enumerate().find_map(|(index, kept)| {
            let reach = kept.reach(basis, piece)?;
            (reach >= piece.length).then_some((index, reach))
        })?;
        let kept = &mut self.kept[index];
        kept.used = Instant::now();
        let (from, tenure) = ((piece.offset - kept.piece.offset) as usize, kept.tenure);
        let read = if reach == piece.length { self.kept.swap_remove(index).read } else { kept.read.clone() };
        Some(Found { read, from, tenure })
    }

    fn is_crowded(&self) -> bool {
        let inodes = || self.kept.iter().map(|kept| kept.piece.object.inode);
        self.kept.len() > PIECES_MAX / 2 && inodes().min() != inodes().max()
    }

    /// Makes room for one more.
    fn has_room(&mut self) -> bool {
        self.kept.retain(|kept| kept.used.elapsed() < UNUSED_MAX);
        self.kept.len() < PIECES_MAX
    }

    /// Streams keep half of the room.
    fn has_room_for_whole(&mut self, basis: &Basis, piece: &Piece) -> bool {
        self.has_room()
            && self.kept.len() < PIECES_MAX / 2
            && self.kept.iter().all(|kept| kept.reach(basis, piece).is_none())
    }
}

fn ahead_bytes(round_trip: Duration) -> u64 {
    (AHEAD_BYTES + round_trip.as_millis() as u64 * AHEAD_BYTES_PER_MS).min(AHEAD_BYTES_MAX)
}

impl DataClient {
    /// Has the bytes sent that come next after a READ of `size` bytes that ends at `from`, up to `end`. `run`: bytes
    /// that were read in sequence before that READ. `lease`: a read lease on the file may vouch for them, as this client
    /// writes to it only under a write lease.
    pub fn read_ahead(
        self: &Rc<Self>,
        basis: &Basis,
        file: &ChunkedFile,
        (from, size): (u64, u32),
        run: u64,
        end: u64,
        lease: bool,
    ) {
        let is_crowded = self.ahead.borrow().is_crowded();
        let most = if is_crowded { AHEAD_BYTES_CROWDED } else { ahead_bytes(self.servers.round_trip()) };
        let to = from.saturating_add(run.min(most));
        // Whole READs, so that none has its bytes in two pieces of one chunk.
        let step = run.min(IO_MAX.into()) / u64::from(size.max(1)) * u64::from(size);
        let mut next = from;
        while step > 0 && next < end && next + step <= to {
            let pieces = file.pieces(next, step.min(end - next), IO_MAX).unwrap_or_default();
            let Some(first) = pieces.first() else { return };
            let reach = self.ahead.borrow().kept.iter().find_map(|kept| kept.reach(basis, first));
            if reach.is_none() && !pieces.iter().all(|piece| self.begin_ahead(basis, *piece, lease)) {
                return;
            }
            next += reach.map_or(step, u64::from);
        }
    }

    /// Has a small file of `size` bytes sent, if a read lease will vouch for them. Returns whether it asks for them.
    pub(crate) fn read_whole_ahead(self: &Rc<Self>, basis: &Basis, file: &ChunkedFile, size: u64) -> bool {
        if size > WHOLE_BYTES_MAX || self.meta.tenure(file.inode).is_none() {
            return false;
        }
        let Ok(&[piece]) = file.pieces(0, size, IO_MAX).as_deref() else { return false };
        let has_room = self.ahead.borrow_mut().has_room_for_whole(basis, &piece);
        has_room && self.begin_ahead(basis, piece, true)
    }

    /// Whoever read this file in sequence has closed it.
    pub(crate) fn forget_ahead(&self, inode: InodeId) {
        self.ahead.borrow_mut().kept.retain(|kept| kept.piece.object.inode != inode);
    }

    fn begin_ahead(self: &Rc<Self>, basis: &Basis, piece: Piece, lease: bool) -> bool {
        let mut ahead = self.ahead.borrow_mut();
        if !ahead.has_room() {
            return false;
        }
        let (sender, read) = watch::channel(None);
        let (client, asked) = (self.clone(), basis.clone());
        spawn_local(async move {
            let reading = timeout(UNUSED_MAX, client.fetch(&asked, piece, Source::Any));
            tokio::select! {
                biased;
                read = reading => sender.send_replace(read.ok().and_then(Result::ok)),
                () = sender.closed() => {}
            }
        });
        let tenure = self.meta.tenure(piece.object.inode).filter(|_| lease);
        ahead.kept.push(Kept { basis: basis.clone(), piece, tenure, used: Instant::now(), read });
        true
    }

    /// Answers a read with what was read ahead, if that is there and still right.
    pub(super) async fn read_kept(
        self: &Rc<Self>,
        basis: &Basis,
        piece: Piece,
        source: Source,
    ) -> Result<Option<ReadBytes>, DataFailure> {
        let found = self.ahead.borrow_mut().find(basis, &piece);
        let Some(Found { mut read, from, tenure }) = found else { return Ok(None) };
        let mut kept = async || {
            let read = read.wait_for(Option::is_some).await.ok()?;
            read.clone()
        };
        let is_leased = || tenure.is_some() && tenure == self.meta.tenure(piece.object.inode);
        let leased = if is_leased() {
            kept().await.filter(|kept| source != Source::Primary || kept.member.is_none())
        } else {
            None
        };
        let (kept, now) = match leased.filter(|_| is_leased()) {
            Some(kept) => (Some(kept.clone()), kept),
            None => {
                let (kept, now) =
                    tokio::join!(kept(), self.fetch(basis, Piece { length: 0, ..piece }, source));
                (kept, now?)
            }
        };
        let Some(kept) = kept.filter(|kept| kept.stamp == now.stamp) else {
            self.ahead.borrow_mut().kept.retain(|kept| kept.piece.object != piece.object);
            return Ok(None);
        };
        self.count(|counts| counts.ahead += 1);
        let end = kept.bytes.len().min(from + piece.length as usize);
        Ok(Some(ReadBytes { bytes: kept.bytes.slice(from.min(end)..end), ..now }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_ahead_grows_with_the_round_trip_and_fits_its_room() {
        let mib = [200, 2_000, 4_000, 80_000].map(|us| ahead_bytes(Duration::from_micros(us)) >> 20);
        assert_eq!(mib, [8, 12, 16, 24]);
        assert!(AHEAD_BYTES_MAX < PIECES_MAX as u64 * u64::from(IO_MAX));
    }
}
