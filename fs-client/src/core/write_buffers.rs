//! Writes that have returned and are not sent (`cache=full`).
//!
//! A file's buffer is drained in *rounds*, one at a time. A round takes everything that is buffered. Writes are numbered, so a
//! flush waits for the writes before it and for no later one. A round that appends can be *continued*: the next one is written
//! while this one commits.
//!
//! Invariants: a file has an entry only while it has buffered writes or a round; `bytes` is the cost of all of them; the
//! writes of a round are older than those in the buffer.

use super::behind::Extents;
use bytes::Bytes;
use protocol::{InodeId, Timestamp};
use std::collections::BTreeMap;
use std::time::Duration;

/// Most bytes that are buffered or in rounds, over all files.
const BYTES_MAX: usize = 32 << 20;
/// A round begins from this many bytes on, and this long after the first write.
const ROUND_BYTES: usize = 1 << 20;
const LINGER: Duration = Duration::from_millis(150);
/// After a round has failed, writes are synchronous for this long, so that they meet the error themselves.
const PAUSE: Duration = Duration::from_secs(5);

/// Offsets and bytes.
pub(crate) type Runs = Vec<(u64, Bytes)>;

/// Writes that wait for a round.
#[derive(Debug)]
struct Pending {
    extents: Extents,
    /// The number and the time of the oldest write.
    first: u64,
    since: Duration,
    /// The cluster's time at the newest write.
    written_at: Option<Timestamp>,
    is_wanted: bool,
}

#[derive(Debug)]
struct Round {
    first: u64,
    since: Duration,
    cost: usize,
    end: u64,
    written_at: Option<Timestamp>,
    runs: Runs,
}

#[derive(Debug, Default)]
struct Buffer {
    pending: Option<Pending>,
    round: Option<Round>,
    /// It begins where `round` ends.
    next: Option<Round>,
}

/// The buffers of one session.
#[derive(Debug, Default)]
pub(crate) struct WriteBuffers {
    files: BTreeMap<InodeId, Buffer>,
    bytes: usize,
    writes: u64,
    paused_until: Duration,
}

impl WriteBuffers {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// The files with buffered writes or a round.
    pub(crate) fn files(&self) -> Vec<InodeId> {
        self.files.keys().copied().collect()
    }

    pub(crate) fn is_paused(&self, now: Duration) -> bool {
        now < self.paused_until
    }

    pub(crate) fn has_room(&self, length: usize) -> bool {
        self.bytes + length <= BYTES_MAX
    }

    fn pending(&self, inode: InodeId) -> Option<&Pending> {
        self.files.get(&inode)?.pending.as_ref()
    }

    fn round(&self, inode: InodeId) -> Option<&Round> {
        self.files.get(&inode)?.round.as_ref()
    }

    pub(crate) fn is_in_round(&self, inode: InodeId) -> bool {
        self.round(inode).is_some()
    }

    /// Whether a file has buffered as much as its next round should take: two of those fit.
    pub(crate) fn is_ahead(&self, inode: InodeId, length: usize) -> bool {
        self.pending(inode).is_some_and(|pending| pending.extents.cost() + length > BYTES_MAX / 2)
    }

    fn rounds(&self, inode: InodeId) -> impl Iterator<Item = &Round> {
        self.files.get(&inode).into_iter().flat_map(|buffer| buffer.round.iter().chain(&buffer.next))
    }

    /// The size of a file that has `drained` bytes outside its buffer.
    pub(crate) fn size(&self, inode: InodeId, drained: u64) -> u64 {
        let pending = self.pending(inode).map_or(0, |pending| pending.extents.end());
        self.rounds(inode).map(|round| round.end).fold(drained.max(pending), u64::max)
    }

    /// Whether the file has a write in this range that is buffered or in a round.
    pub(crate) fn overlaps(&self, inode: InodeId, range: &std::ops::Range<u64>) -> bool {
        let is_in = |Round { runs, .. }: &Round| {
            let before_end = &runs[..runs.partition_point(|(start, _)| *start < range.end)];
            before_end.last().is_some_and(|(start, run)| start + run.len() as u64 > range.start)
        };
        self.pending(inode).is_some_and(|pending| pending.extents.overlaps(range))
            || self.rounds(inode).any(is_in)
    }

    /// The range of the file's buffered writes, if they are one run and none is in a round.
    pub(crate) fn only_run(&self, inode: InodeId) -> Option<std::ops::Range<u64>> {
        self.pending(inode).filter(|_| !self.is_in_round(inode))?.extents.only_run()
    }

    /// Whether a write would begin a second run in the file's buffer.
    pub(crate) fn is_apart(&self, inode: InodeId, offset: u64, length: u64) -> bool {
        self.pending(inode).is_some_and(|pending| pending.extents.is_apart(offset, length))
    }

    /// When the oldest write that is in no round was made.
    pub(crate) fn since(&self, inode: InodeId) -> Option<Duration> {
        self.pending(inode).map(|pending| pending.since)
    }

    /// The modification time that a commit of the running round has to set.
    pub(crate) fn time_of_round(&self, inode: InodeId) -> Option<Timestamp> {
        self.round(inode)?.written_at
    }

    /// The file's bytes that no server is known to have, oldest first.
    pub(crate) fn unsent(&self, inode: InodeId) -> Runs {
        let sent = self.rounds(inode).flat_map(|round| round.runs.iter().cloned());
        sent.chain(self.pending(inode).into_iter().flat_map(|pending| pending.extents.runs())).collect()
    }

    /// Buffers a write. Returns whether it is now the file's oldest one that no server has.
    pub(crate) fn push(
        &mut self,
        now: Duration,
        inode: InodeId,
        (offset, data): (u64, &Bytes),
        written_at: Option<Timestamp>,
    ) -> bool {
        assert!(!data.is_empty() && self.has_room(data.len()), "a write is admitted before it is buffered");
        self.writes += 1;
        let buffer = self.files.entry(inode).or_default();
        let is_oldest = buffer.pending.is_none() && buffer.round.as_ref().is_none_or(|round| round.end == 0);
        let (extents, first) = (Extents::default(), self.writes);
        let pending = buffer.pending.get_or_insert(Pending {
            extents,
            first,
            since: now,
            written_at,
            is_wanted: false,
        });
        let before = pending.extents.cost();
        pending.extents.adopt(offset, data);
        pending.written_at = written_at;
        self.bytes = self.bytes + pending.extents.cost() - before;
        is_oldest
    }

    /// Makes the file's writes so far due. Returns the mark for [`is_drained`](Self::is_drained), if it has any.
    pub(crate) fn flush(&mut self, inode: InodeId) -> Option<u64> {
        self.files.get_mut(&inode)?.pending.iter_mut().for_each(|pending| pending.is_wanted = true);
        Some(self.writes)
    }

    /// Whether the file's writes up to `mark` have been sent, or have failed.
    pub(crate) fn is_drained(&self, inode: InodeId, mark: u64) -> bool {
        assert!(mark <= self.writes, "a mark comes from a flush");
        let pending = self.pending(inode).map(|pending| pending.first);
        self.round(inode).map(|round| round.first).or(pending).is_none_or(|oldest| oldest > mark)
    }

    /// The files whose oldest buffered write has waited long enough.
    pub(crate) fn overdue(&self, now: Duration) -> Vec<InodeId> {
        let is_overdue = |inode: &InodeId| self.since(*inode).is_some_and(|since| now >= since + LINGER);
        self.files.keys().copied().filter(is_overdue).collect()
    }

    /// Begins a round if one is due and none is running. Returns its bytes, and their modification time. A file
    /// that could be staged `whole` up to so many bytes waits for more than those.
    pub(crate) fn begin_round(
        &mut self,
        inode: InodeId,
        whole: usize,
    ) -> Option<(Extents, Option<Timestamp>)> {
        let buffer = self.files.get_mut(&inode).filter(|buffer| buffer.round.is_none())?;
        let is_large = |extents: &Extents| {
            extents.cost() >= ROUND_BYTES && extents.whole_length().is_none_or(|length| length > whole)
        };
        let Pending { extents, first, since, written_at, .. } =
            buffer.pending.take_if(|pending| pending.is_wanted || is_large(&pending.extents))?;
        assert!(extents.end() > 0, "a round has bytes");
        buffer.round = Some(Round {
            first,
            since,
            cost: extents.cost(),
            end: extents.end(),
            written_at,
            runs: Runs::new(),
        });
        Some((extents, written_at))
    }

    /// The round goes to the servers run by run. Its bytes are kept until it ends, for a rescue.
    pub(crate) fn send_round(&mut self, inode: InodeId, extents: Extents) -> Runs {
        let round = self.files.get_mut(&inode).and_then(|buffer| buffer.round.as_mut());
        let round = round.expect("a round is sent after it has begun");
        assert!(round.runs.is_empty() && round.cost == extents.cost(), "a round is sent once, and whole");
        round.runs = extents.into_runs().collect();
        round.runs.clone()
    }

    /// The running round is written up to its `end`. Returns the runs of the next, if that is due and goes on from there.
    pub(crate) fn continue_round(&mut self, inode: InodeId, end: u64) -> Option<Vec<Bytes>> {
        let buffer = self.files.get_mut(&inode).filter(|buffer| buffer.next.is_none())?;
        buffer.round.as_ref().filter(|round| round.end == end)?;
        let goes_on =
            |pending: &mut Pending| pending.extents.cost() >= ROUND_BYTES && pending.extents.is_all_from(end);
        let Pending { extents, first, since, written_at, .. } = buffer.pending.take_if(goes_on)?;
        let (cost, end) = (extents.cost(), extents.end());
        let runs: Runs = extents.into_runs().collect();
        let parts = runs.iter().map(|(_, run)| run.clone()).collect();
        buffer.next = Some(Round { first, since, cost, end, written_at, runs });
        Some(parts)
    }

    /// A round that was continued is committed, and the next takes its place. Returns when the oldest write of that was made,
    /// unless the session is lost.
    pub(crate) fn advance_round(&mut self, inode: InodeId) -> Option<Duration> {
        let buffer = self.files.get_mut(&inode).expect("a file with a round has an entry");
        let next = buffer.next.take().expect("it was continued");
        let since = (next.end > 0).then_some(next.since);
        let done = buffer.round.replace(next).expect("a round is continued before it ends");
        self.free(inode, done.cost);
        since
    }

    pub(crate) fn end_round(&mut self, inode: InodeId) {
        let buffer = self.files.get_mut(&inode).expect("a file with a round has an entry");
        let round = buffer.round.take().expect("a round ends once");
        let is_older = buffer.pending.as_ref().is_none_or(|pending| round.first < pending.first);
        assert!(is_older, "rounds take writes in their order");
        let next = buffer.next.take();
        self.free(inode, round.cost + next.map_or(0, |next| next.cost));
    }

    /// The running round has failed. Later writes are dropped: they would leave a hole where its bytes are missing.
    pub(crate) fn fail_round(&mut self, now: Duration, inode: InodeId) {
        assert!(self.is_in_round(inode), "a round fails before it ends");
        self.paused_until = now + PAUSE;
        self.discard(inode);
    }

    /// The session is lost, and the file's bytes with it. A running round still has to end.
    pub(crate) fn lose(&mut self, inode: InodeId) {
        let buffer = self.files.get_mut(&inode).into_iter();
        for round in buffer.flat_map(|buffer| buffer.round.iter_mut().chain(&mut buffer.next)) {
            (round.end, round.runs) = (0, Runs::new());
        }
        self.discard(inode);
    }

    fn discard(&mut self, inode: InodeId) {
        let pending = self.files.get_mut(&inode).and_then(|buffer| buffer.pending.take());
        self.free(inode, pending.map_or(0, |pending| pending.extents.cost()));
    }

    fn free(&mut self, inode: InodeId, cost: usize) {
        assert!(cost <= self.bytes, "no more is freed than was buffered");
        self.bytes -= cost;
        if self.pending(inode).is_none() && self.round(inode).is_none() {
            self.files.remove(&inode);
        }
        assert_eq!(self.files.is_empty(), self.bytes == 0, "every byte belongs to a file");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: InodeId = InodeId(9);
    const NOW: Duration = Duration::from_secs(100);

    /// A round of "ab" at offset 0 that is on its way, and "cd" behind it in the buffer.
    fn in_round() -> (WriteBuffers, u64) {
        let mut buffers = WriteBuffers::default();
        assert!(buffers.push(NOW, FILE, (0, &"ab".into()), None));
        assert!(buffers.begin_round(FILE, 0).is_none(), "a small write lingers");
        let mark = buffers.flush(FILE).expect("buffered");
        let (extents, _) = buffers.begin_round(FILE, 0).expect("due");
        buffers.send_round(FILE, extents);
        assert!(!buffers.push(NOW, FILE, (2, &"cd".into()), None));
        (buffers, mark)
    }

    #[test]
    fn a_flush_waits_for_earlier_writes_only() {
        let (mut buffers, mark) = in_round();
        let later = buffers.flush(FILE).expect("buffered");
        assert!(buffers.begin_round(FILE, 0).is_none(), "one round at a time");
        assert_eq!((buffers.is_drained(FILE, mark), buffers.size(FILE, 0)), (false, 4));
        assert_eq!(buffers.unsent(FILE), [(0, Bytes::from("ab")), (2, Bytes::from("cd"))]);
        buffers.end_round(FILE);
        assert!(buffers.is_drained(FILE, mark) && !buffers.is_drained(FILE, later));
        buffers.begin_round(FILE, 0).expect("it was flushed");
        buffers.end_round(FILE);
        assert!(buffers.is_drained(FILE, later) && buffers.is_empty());
    }

    #[test]
    fn size_and_age_make_a_round_due() {
        let mut buffers = WriteBuffers::default();
        buffers.push(NOW, FILE, (0, &"x".into()), None);
        assert_eq!((buffers.overdue(NOW), buffers.overdue(NOW + LINGER)), (vec![], vec![FILE]));
        buffers.push(NOW, FILE, (1, &vec![0; ROUND_BYTES].into()), None);
        assert!(buffers.begin_round(FILE, 0).is_some() && !buffers.has_room(BYTES_MAX - ROUND_BYTES));
    }

    #[test]
    fn a_continued_round_keeps_its_bytes_until_it_is_committed() {
        let (mut buffers, mark) = in_round();
        assert_eq!(buffers.continue_round(FILE, 2), None, "the next is too small");
        buffers.push(NOW, FILE, (4, &vec![0; ROUND_BYTES].into()), None);
        assert_eq!(buffers.continue_round(FILE, 1), None, "more of the round is to be written");
        let (runs, end) = (buffers.continue_round(FILE, 2).expect("it goes on"), ROUND_BYTES as u64 + 4);
        assert_eq!((runs.concat().len(), buffers.size(FILE, 0)), (ROUND_BYTES + 2, end));
        assert!(!buffers.is_drained(FILE, mark) && buffers.unsent(FILE)[0] == (0, Bytes::from("ab")));
        assert_eq!(buffers.advance_round(FILE), Some(NOW));
        assert!(buffers.is_drained(FILE, mark) && !buffers.is_drained(FILE, mark + 1));
        buffers.push(NOW, FILE, (end + 1, &vec![0; ROUND_BYTES].into()), None);
        assert_eq!(buffers.continue_round(FILE, end), None, "it would leave a hole");
    }

    #[test]
    fn a_failed_round_drops_later_writes_and_pauses_buffering() {
        let (mut buffers, _) = in_round();
        buffers.fail_round(NOW, FILE);
        buffers.end_round(FILE);
        assert!(buffers.is_empty() && buffers.is_paused(NOW) && !buffers.is_paused(NOW + PAUSE));
    }

    #[test]
    fn the_next_session_sees_nothing_of_a_lost_round() {
        let (mut buffers, _) = in_round();
        buffers.lose(FILE);
        assert_eq!((buffers.size(FILE, 1), buffers.unsent(FILE)), (1, vec![]));
        assert!(buffers.push(NOW, FILE, (0, &"x".into()), None), "the lease has to be kept for it");
        buffers.end_round(FILE);
        assert_eq!(buffers.size(FILE, 0), 1);
    }
}
