//! The journal: a ring of preallocated segments that holds the transactions since the last checkpoint.
//!
//! Drawn byte by byte in `docs/internals/FORMATS.md`. A segment starts with a header, then come frames, one per
//! transaction, each with its sequence, its length and a crc32c over header, store uuid and body. Sequences are dense,
//! so the end of the written part is the first place where no valid frame with the next sequence stands; zeroing is
//! only there to make `fdatasync` cheap.
//!
//! Each frame also carries the highest sequence that was durable when it was made. That tells a torn tail (never
//! synced: cut it) from damage (was synced: refuse to open, the caller must not serve a shorter history).

use bytes::{BufMut, Bytes, BytesMut};
use protocol::crc32c::{crc32c, crc32c_append};

use super::{
    disk::DiskFile,
    superblock::{le_u32, le_u64},
    types::{BLOCK_BYTES, StoreError},
};

pub(super) const FILE_NAME: &str = "journal";
const SEGMENT_MAGIC: u32 = u32::from_le_bytes(*b"zSEG");
const FRAME_MAGIC: u32 = u32::from_le_bytes(*b"zFRM");
const SEGMENT_HEADER_BYTES: u64 = 64;
const FRAME_HEADER_BYTES: usize = 40;
const ALIGN: usize = 64;

/// Bytes to put at an offset of the journal file.
#[derive(Clone, Debug)]
pub(super) struct JournalWrite {
    pub(super) offset: u64,
    pub(super) bytes: Bytes,
}

/// Gathers neighbouring writes to the journal, in one buffer that is used again and again.
///
/// A write that covers a part of a page which is not in memory makes the kernel read that page first: a small write would
/// wait for the disk. So whole pages are written, with what stands before in the first and zeros behind in the last.
#[derive(Debug, Default)]
pub(super) struct Pages {
    /// Where `bytes` begin: with a page, unless what stands before them is not known.
    start: u64,
    /// What is written of the last page, and then what was added since.
    bytes: Vec<u8>,
    has_news: bool,
}

impl Pages {
    /// A buffer that has grown beyond this is not kept.
    const KEPT_BYTES: usize = 256 << 10;

    /// Whether this can be added before what was added so far is written.
    pub(super) fn takes(&self, write: &JournalWrite) -> bool {
        !self.has_news || self.is_continued_by(write)
    }

    fn is_continued_by(&self, write: &JournalWrite) -> bool {
        self.start + self.bytes.len() as u64 == write.offset
    }

    /// Only what it [takes](Self::takes).
    pub(super) fn add(&mut self, write: &JournalWrite) {
        if !self.is_continued_by(write) {
            self.start = write.offset;
            self.bytes.clear();
        }
        self.bytes.extend_from_slice(&write.bytes);
        self.has_news = true;
    }

    /// Writes what was added, with one call.
    pub(super) fn write(&mut self, file: &dyn DiskFile) -> Result<(), StoreError> {
        let (page, len) = (BLOCK_BYTES as u64, self.bytes.len());
        let end = self.start + len as u64;
        self.bytes.resize((end.next_multiple_of(page) - self.start) as usize, 0);
        let written = file.write_at(self.start, &self.bytes);
        self.bytes.truncate(len);
        let last_page = self.start.max(end - end % page);
        self.bytes.drain(..(last_page - self.start) as usize);
        self.bytes.shrink_to(Self::KEPT_BYTES);
        (self.start, self.has_news) = (last_page, false);
        written.map_err(|error| StoreError::io("write the journal", &error))
    }
}

/// Where the next frame goes. Pure: it produces writes and performs none.
#[derive(Debug)]
pub(super) struct Journal {
    uuid: [u8; 16],
    /// Random number of the opening that writes; frames of others are leftovers. Who writes files knows the uuid and could
    /// put bytes into them that look like frames, but not this.
    writer: u64,
    segment_bytes: u64,
    segments: u64,
    /// Running number of the segment being filled; its place is this modulo `segments`.
    segment: u64,
    offset: u64,
    /// First segment that a recovery would need.
    oldest: u64,
}

/// The journal has no free segment until a checkpoint is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct JournalFull;

impl Journal {
    /// A journal that starts with a fresh `segment`; the write is its header.
    pub(super) fn start(
        uuid: [u8; 16],
        writer: u64,
        (segment_bytes, segments): (u64, u64),
        segment: u64,
        (next_seq, durable): (u64, u64),
    ) -> (Self, JournalWrite) {
        let mut this = Self { uuid, writer, segment_bytes, segments, segment, offset: 0, oldest: segment };
        let write = this.open_segment(segment, next_seq, durable);
        (this, write)
    }

    /// The longest body a frame can have.
    pub(super) fn body_bytes_max(&self) -> usize {
        (self.segment_bytes - SEGMENT_HEADER_BYTES) as usize - FRAME_HEADER_BYTES - ALIGN
    }

    pub(super) fn segment(&self) -> u64 {
        self.segment
    }

    /// Whether a transaction of any legal size finds room.
    pub(super) fn has_room(&self) -> bool {
        self.segment + 2 - self.oldest < self.segments
    }

    /// Places a frame. One segment is always left for [`rotate`](Self::rotate).
    pub(super) fn append(
        &mut self,
        seq: u64,
        durable: u64,
        body: &[u8],
    ) -> Result<Vec<JournalWrite>, JournalFull> {
        let len = (FRAME_HEADER_BYTES + body.len()).next_multiple_of(ALIGN);
        let mut writes = Vec::with_capacity(2);
        if self.offset + len as u64 > self.segment_bytes {
            if self.segment + 2 - self.oldest >= self.segments {
                return Err(JournalFull);
            }
            writes.push(self.open_segment(self.segment + 1, seq, durable));
        }
        let mut bytes = BytesMut::with_capacity(len);
        bytes.put_u32_le(FRAME_MAGIC);
        bytes.put_u32_le(body.len() as u32);
        bytes.put_u64_le(seq);
        bytes.put_u64_le(durable);
        bytes.put_u64_le(self.writer);
        bytes.put_u32_le(frame_crc(&bytes, &self.uuid, body));
        bytes.put_u32_le(0);
        bytes.put_slice(body);
        bytes.resize(len, 0);
        writes.push(JournalWrite { offset: self.position(), bytes: bytes.freeze() });
        self.offset += len as u64;
        Ok(writes)
    }

    /// Makes the next frame the first of a segment, so that a checkpoint ends at a segment's end. Returns the header
    /// to write, unless the current segment is still empty.
    pub(super) fn rotate(&mut self, next_seq: u64, durable: u64) -> Option<JournalWrite> {
        if self.offset == SEGMENT_HEADER_BYTES {
            return None;
        }
        debug_assert!(self.segment + 1 - self.oldest < self.segments, "append leaves one segment");
        Some(self.open_segment(self.segment + 1, next_seq, durable))
    }

    /// A durable checkpoint covers everything before `segment`: its space is free.
    pub(super) fn release_before(&mut self, segment: u64) {
        self.oldest = segment;
    }

    fn position(&self) -> u64 {
        (self.segment % self.segments) * self.segment_bytes + self.offset
    }

    fn open_segment(&mut self, segment: u64, first_seq: u64, durable: u64) -> JournalWrite {
        self.segment = segment;
        self.offset = 0;
        let mut bytes = BytesMut::with_capacity(SEGMENT_HEADER_BYTES as usize);
        bytes.put_u32_le(SEGMENT_MAGIC);
        bytes.put_u32_le(0);
        bytes.put_u64_le(segment);
        bytes.put_u64_le(self.writer);
        bytes.put_u64_le(first_seq);
        bytes.put_u64_le(durable);
        bytes.resize(SEGMENT_HEADER_BYTES as usize, 0);
        let crc = frame_crc(&bytes[8..], &self.uuid, &[]);
        bytes[4..8].copy_from_slice(&crc.to_le_bytes());
        let write = JournalWrite { offset: self.position(), bytes: bytes.freeze() };
        self.offset = SEGMENT_HEADER_BYTES;
        write
    }
}

/// A frame found at recovery.
#[derive(Debug)]
pub(super) struct Frame {
    pub(super) seq: u64,
    pub(super) body: Bytes,
}

/// What recovery found after a checkpoint.
#[derive(Debug)]
pub(super) struct Scan {
    /// Valid frames with dense sequences from the checkpoint's on.
    pub(super) frames: Vec<Frame>,
    /// Frames up to this sequence are known to have been durable.
    pub(super) durable: u64,
    /// A frame behind them was begun, and is not whole or does not follow. It may have been whole once.
    pub(super) is_torn: bool,
    /// The segment in which the frames end.
    pub(super) last_segment: u64,
    /// The segments with frames that may be in memory only, up to where those end.
    pub(super) unsynced: Vec<JournalWrite>,
}

/// Where to look for frames: what the checkpoint record says.
#[derive(Clone, Copy, Debug)]
pub(super) struct ScanFrom {
    pub(super) uuid: [u8; 16],
    pub(super) writer: u64,
    pub(super) segment: u64,
    /// Last sequence the checkpoint covers.
    pub(super) seq: u64,
}

/// Reads the frames after a checkpoint.
pub(super) fn scan(
    file: &dyn DiskFile,
    segment_bytes: u64,
    segments: u64,
    from: ScanFrom,
) -> Result<Scan, StoreError> {
    let mut scan = Scan {
        frames: Vec::new(),
        durable: from.seq,
        is_torn: false,
        last_segment: from.segment,
        unsynced: Vec::new(),
    };
    let mut expected = from.seq + 1;
    // With the last sequence in each.
    let mut written = Vec::new();
    for segment in from.segment..from.segment + segments {
        let bytes = read_segment(file, segment_bytes, segment % segments)?;
        let Some((first_seq, durable)) = segment_header(&bytes, &from, segment) else { break };
        if first_seq != expected {
            break;
        }
        scan.durable = scan.durable.max(durable);
        scan.last_segment = segment;
        let mut at = SEGMENT_HEADER_BYTES as usize;
        while let Some((frame, durable, len)) =
            frame_at(&bytes, at, &from).filter(|(f, ..)| f.seq == expected)
        {
            scan.durable = scan.durable.max(durable);
            scan.frames.push(frame);
            expected += 1;
            at += len;
        }
        let offset = segment % segments * segment_bytes;
        written.push((expected - 1, JournalWrite { offset, bytes: bytes.slice(..at.min(bytes.len())) }));
    }
    let unsynced = written.into_iter().filter(|(last, _)| *last > scan.durable);
    scan.unsynced = unsynced.map(|(_, write)| write).collect();
    scan.is_torn = refuse_damage(file, segment_bytes, segments, &from, expected)?;
    Ok(scan)
}

/// Looks for anything of this writer which says that the missing frame `expected` had been durable. Returns whether
/// anything says that it had been begun.
fn refuse_damage(
    file: &dyn DiskFile,
    segment_bytes: u64,
    segments: u64,
    from: &ScanFrom,
    expected: u64,
) -> Result<bool, StoreError> {
    let mut is_torn = false;
    let damaged = || {
        StoreError::Damaged(format!(
            "transaction {expected} was on stable storage and is gone from the journal: rebuild this server from its peers"
        ))
    };
    for place in 0..segments {
        let bytes = read_segment(file, segment_bytes, place)?;
        let number = le_u64(&bytes, 8);
        if segment_header(&bytes, from, number).is_some_and(|(_, durable)| durable >= expected) {
            return Err(damaged());
        }
        for at in (0..bytes.len()).step_by(ALIGN) {
            if frame_at(&bytes, at, from).is_some_and(|(_, durable, _)| durable >= expected) {
                return Err(damaged());
            }
            is_torn |= header_at(&bytes, at, from).is_some_and(|header| le_u64(header, 8) >= expected);
        }
    }
    Ok(is_torn)
}

fn read_segment(file: &dyn DiskFile, segment_bytes: u64, place: u64) -> Result<Bytes, StoreError> {
    let mut bytes = vec![0; segment_bytes as usize];
    file.read_at(place * segment_bytes, &mut bytes).map_err(|e| StoreError::io("read the journal", &e))?;
    Ok(Bytes::from(bytes))
}

/// `(first sequence, durable)` of a valid header of this segment.
fn segment_header(bytes: &[u8], from: &ScanFrom, segment: u64) -> Option<(u64, u64)> {
    let header = bytes.get(..SEGMENT_HEADER_BYTES as usize)?;
    let valid = le_u32(header, 0) == SEGMENT_MAGIC
        && le_u32(header, 4) == frame_crc(&header[8..], &from.uuid, &[])
        && le_u64(header, 8) == segment
        && le_u64(header, 16) == from.writer;
    valid.then(|| (le_u64(header, 24), le_u64(header, 32)))
}

/// What looks like the header of a frame of this writer.
fn header_at<'a>(bytes: &'a [u8], at: usize, from: &ScanFrom) -> Option<&'a [u8]> {
    let header = bytes.get(at..at + FRAME_HEADER_BYTES)?;
    (le_u32(header, 0) == FRAME_MAGIC && le_u64(header, 24) == from.writer).then_some(header)
}

/// The valid frame at `at`, its durable mark and its padded length.
fn frame_at(bytes: &Bytes, at: usize, from: &ScanFrom) -> Option<(Frame, u64, usize)> {
    let header = header_at(bytes, at, from)?;
    let len = le_u32(header, 4) as usize;
    let body_at = at + FRAME_HEADER_BYTES;
    let body = bytes.get(body_at..body_at.checked_add(len)?)?;
    let is_torn = le_u32(header, 32) != frame_crc(&header[..32], &from.uuid, body);
    if is_torn {
        return None;
    }
    let frame = Frame { seq: le_u64(header, 8), body: bytes.slice(body_at..body_at + len) };
    Some((frame, le_u64(header, 16), (FRAME_HEADER_BYTES + len).next_multiple_of(ALIGN)))
}

fn frame_crc(header: &[u8], uuid: &[u8; 16], body: &[u8]) -> u32 {
    crc32c_append(crc32c_append(crc32c(header), uuid), body)
}

/// Creates the journal's space: zeros really written, which makes later `fdatasync`s cheap.
pub(super) fn preallocate(file: &dyn DiskFile, bytes: u64) -> Result<(), StoreError> {
    let failed = |error: std::io::Error| StoreError::io("preallocate the journal", &error);
    file.allocate(bytes).map_err(failed)?;
    // The page cache keeps pieces as long as they were written, and ext4 walks over all blocks of one for each write into it.
    let zeros = vec![0; 4 * BLOCK_BYTES];
    let mut at = 0;
    while at < bytes {
        let len = (zeros.len() as u64).min(bytes - at);
        file.write_at(at, &zeros[..len as usize]).map_err(failed)?;
        at += len;
    }
    file.sync().map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{Disk, SimDisk};

    const SEGMENT: u64 = 64 << 10;
    const FROM: ScanFrom = ScanFrom { uuid: [7; 16], writer: 3, segment: 5, seq: 0 };

    #[test]
    fn writes_cover_whole_pages_and_keep_what_stands_there() {
        let file = SimDisk::new(1).open(FILE_NAME, true).expect("a disk").expect("a file");
        let mut expected = vec![9; 8 * BLOCK_BYTES];
        file.write_at(0, &expected).expect("writes");
        let (mut pages, mut at) = (Pages::default(), 0);
        for lengths in [&[64][..], &[4288, 64], &[3776], &[5000], &[]] {
            for &length in lengths {
                let write = JournalWrite { offset: at as u64, bytes: vec![length as u8 | 1; length].into() };
                assert!(pages.takes(&write));
                pages.add(&write);
                expected[at..at + length].copy_from_slice(&write.bytes);
                at += length;
            }
            let elsewhere = JournalWrite { offset: 6 * BLOCK_BYTES as u64, bytes: Bytes::new() };
            assert_eq!(pages.takes(&elsewhere), lengths.is_empty());
            pages.write(&*file).expect("writes");
            expected[at..at.next_multiple_of(BLOCK_BYTES)].fill(0);
            let mut found = vec![0; expected.len()];
            file.read_at(0, &mut found).expect("reads");
            assert!(found == expected, "up to {at}");
        }
    }

    fn put(file: &dyn DiskFile, writes: Vec<JournalWrite>) {
        writes.iter().for_each(|w| file.write_at(w.offset, &w.bytes).expect("writes"));
    }

    /// A journal with frames 1..=count; `durable` says what each frame knows to be durable.
    fn journal(count: u64, durable: fn(u64) -> u64) -> (std::sync::Arc<dyn DiskFile>, Vec<u64>) {
        let file = SimDisk::new(1).open(FILE_NAME, true).expect("opens").expect("is made");
        preallocate(&*file, 4 * SEGMENT).expect("has room");
        let (mut journal, header) =
            Journal::start(FROM.uuid, FROM.writer, (SEGMENT, 4), FROM.segment, (1, 0));
        put(&*file, vec![header]);
        let mut places = Vec::new();
        for seq in 1..=count {
            let writes = journal.append(seq, durable(seq), &[seq as u8; 5000]).expect("has room");
            places.push(writes.last().expect("a frame is written").offset);
            put(&*file, writes);
        }
        (file, places)
    }

    #[test]
    fn frames_come_back_in_order_across_segments() {
        let (file, _) = journal(25, |_| 0);
        let scan = scan(&*file, SEGMENT, 4, FROM).expect("scans");
        assert_eq!(scan.frames.iter().map(|f| f.seq).collect::<Vec<_>>(), (1..=25).collect::<Vec<_>>());
        assert!(scan.frames.iter().all(|f| f.body[..] == [f.seq as u8; 5000]));
        assert_eq!((scan.last_segment, scan.is_torn), (7, false));
    }

    #[test]
    fn a_torn_tail_is_cut() {
        let (file, places) = journal(20, |seq| if seq > 10 { 9 } else { 0 });
        file.write_at(places[14] + 3000, &[0; 512]).expect("writes");
        let scan = scan(&*file, SEGMENT, 4, FROM).expect("scans");
        assert_eq!((scan.frames.len(), scan.durable, scan.is_torn), (14, 9, true));
    }

    #[test]
    fn rot_in_the_last_frame_does_not_pass_for_the_end() {
        let (file, places) = journal(20, |_| 0);
        file.write_at(places[19] + 3000, &[0]).expect("writes");
        let scan = scan(&*file, SEGMENT, 4, FROM).expect("scans");
        assert_eq!((scan.frames.len(), scan.is_torn), (19, true));
    }

    #[test]
    fn damage_below_a_known_durable_end_is_refused() {
        let (file, places) = journal(20, |seq| if seq > 10 { 9 } else { 0 });
        file.write_at(places[6] + 3000, &[0; 512]).expect("writes");
        assert!(matches!(scan(&*file, SEGMENT, 4, FROM), Err(StoreError::Damaged(_))));
    }

    /// The header of a segment was torn, so its frames were cut. The next writer puts a new header before them:
    /// they must stay dead, though their sequences fit.
    #[test]
    fn frames_of_an_earlier_writer_stay_dead() {
        let (file, _) = journal(30, |_| 0);
        let place = 7 % 4 * SEGMENT;
        file.write_at(place, &[0; 64]).expect("writes");
        assert_eq!(scan(&*file, SEGMENT, 4, FROM).expect("scans").frames.len(), 24);
        let (mut journal, header) = Journal::start(FROM.uuid, 4, (SEGMENT, 4), 7, (25, 24));
        assert_eq!(header.offset, place);
        put(&*file, vec![header]);
        let from = ScanFrom { writer: 4, segment: 7, seq: 24, ..FROM };
        assert_eq!(scan(&*file, SEGMENT, 4, from).expect("scans").frames.len(), 0);
        put(&*file, journal.append(25, 24, &[1; 5000]).expect("has room"));
        assert_eq!(scan(&*file, SEGMENT, 4, from).expect("scans").frames.len(), 1);
    }

    #[test]
    fn a_full_ring_says_so_and_goes_on_after_a_checkpoint() {
        let (mut journal, _) = Journal::start([0; 16], 1, (SEGMENT, 3), 0, (1, 0));
        let mut seq = 1;
        while journal.append(seq, 0, &[0; 30_000]).is_ok() {
            seq += 1;
        }
        assert_eq!(seq, 5, "two segments of two frames each");
        assert!(!journal.has_room());
        assert!(journal.rotate(seq, 0).is_some());
        journal.release_before(journal.segment());
        assert!(journal.has_room());
        assert!(journal.append(seq, 0, &[0; 30_000]).is_ok());
    }
}
