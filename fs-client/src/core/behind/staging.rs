//! Staged files: a new file of one chunk goes to the data servers at once, and its size enters the stream.
//!
//! Invariant: a batch leaves only when the data servers have every file that it stages. So no later change commits before them.

use super::extents::FIRST_BYTES_MAX;
use super::predict::{Applying, CHANGE_BYTES, Prediction};
use super::{Behind, Extents, Lease};
use bytes::Bytes;
use protocol::batch::Deferred;
use protocol::crc32c::BLOCK_BYTES;
use protocol::meta::WriteOp;
use protocol::terms::{self, Amount, STAGED_BYTES_MAX};
use protocol::ticket::Ticket;
use protocol::{Attr, FileView, InodeId, Layout, PoolId, Timestamp};
use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

/// Tickets are kept for this many of the next inode numbers.
const TICKETS_AHEAD: usize = 1024;
/// They are given back after this long without a staged file: a session that ends with them costs a request for each.
const IDLE_MAX: Duration = Duration::from_secs(5);
/// A batch leaves when it has staged this much.
const BATCH_BYTES: usize = STAGED_BYTES_MAX / 6;

/// The session's right to stage files.
#[derive(Debug, Default)]
pub(super) struct Staging {
    /// In which it has the right, or has asked for it.
    pool: Option<PoolId>,
    /// In which it had a file to stage last, and when.
    wanted: Option<(PoolId, Duration)>,
    chunk_size: u32,
    tickets: VecDeque<(InodeId, Ticket)>,
}

impl Staging {
    /// Whether the leader has granted it.
    pub(super) fn is_held(&self) -> bool {
        self.chunk_size > 0
    }

    pub(super) fn is_idle(&self, now: Duration) -> bool {
        self.wanted.is_none_or(|(_, at)| now >= at + IDLE_MAX)
    }

    /// For an inode number that is used now.
    pub(super) fn take_ticket(&mut self, inode: InodeId) -> Option<Ticket> {
        self.tickets.pop_front_if(|(number, _)| *number == inode).map(|(_, ticket)| ticket)
    }
}

/// A file whose bytes have to be written now.
pub(crate) struct Staged {
    pub(crate) view: FileView,
    pub(crate) bytes: Bytes,
    /// The batch that waits for them.
    pub(crate) batch: u64,
}

/// A staged file that replaces another.
#[derive(Clone, Copy)]
pub(crate) struct Replacement {
    pub(crate) pool: PoolId,
    pub(crate) inode: InodeId,
    /// How often data servers had reported lost writes, none of which were its own.
    pub(crate) losses: u64,
}

impl Behind {
    /// Has a file synced before the batch that stages it, and so before every later change. `false` if no such batch waits.
    pub(crate) fn defer_sync(&mut self, inode: InodeId, losses: u64) -> bool {
        let Some(pool) = self.served(inode).and_then(|lease| lease.pool) else { return false };
        let stream = &mut self.stream;
        let mut waiting =
            stream.sealed.iter_mut().skip(stream.is_in_flight.into()).chain([&mut stream.open]).rev();
        let Some(batch) = waiting.find(|batch| batch.staged.iter().any(|(staged, _)| *staged == inode))
        else {
            return false;
        };
        if batch.replacements.iter().all(|known| known.inode != inode) {
            batch.replacements.push(Replacement { pool, inode, losses });
        }
        true
    }

    /// Of the batch that is about to leave.
    pub(crate) fn replacements(&self) -> Vec<Replacement> {
        self.stream.sealed.front().map(|first| first.replacements.clone()).unwrap_or_default()
    }

    /// The lease of a file that this session has created, and that never had a byte.
    fn fresh(&self, inode: InodeId) -> Option<(&Lease, PoolId)> {
        let lease = self.served(inode).filter(|lease| lease.is_fresh && lease.attr.nlink > 0)?;
        (!self.is_changing(lease)).then_some((lease, lease.pool?))
    }

    /// Up to which size the file could be staged; 0 if it cannot.
    pub(crate) fn stageable_bytes(&self, inode: InodeId) -> usize {
        let has_right =
            |(lease, pool): (&Lease, PoolId)| lease.ticket.is_some() && self.staging.pool == Some(pool);
        let limit = FIRST_BYTES_MAX.min(self.staging.chunk_size as usize);
        if self.fresh(inode).is_some_and(has_right) { limit } else { 0 }
    }

    /// Stages a file's buffered writes, the last of which was made at `written_at`, if they are all of a new file and
    /// `is_served` says that its pool takes them now. Otherwise they are left.
    pub(crate) fn stage(
        &mut self,
        now: Duration,
        inode: InodeId,
        (extents, written_at): (&mut Extents, Option<Timestamp>),
        is_served: impl FnOnce(PoolId) -> bool,
    ) -> Option<(Staged, Prediction)> {
        let (lease, pool) = self.fresh(inode)?;
        let (ticket, since, ctime) = (lease.ticket, lease.buffered_since.unwrap_or(now), lease.attr.ctime);
        let length = extents.whole_length().filter(|length| *length <= FIRST_BYTES_MAX)?;
        self.staging.wanted = Some((pool, now));
        let has_room = self.stream.staged_bytes() + length <= STAGED_BYTES_MAX;
        let ticket =
            ticket.filter(|_| length <= self.stageable_bytes(inode) && has_room && is_served(pool))?;
        let bytes = std::mem::take(extents).into_runs().next().expect("it is one run").1;
        let (end, allocated) = (length as u64, length.next_multiple_of(BLOCK_BYTES) as u64);
        let time = written_at.filter(|at| *at > ctime).unwrap_or_else(|| self.clock.next(now));
        self.make_room(CHANGE_BYTES);
        self.note_growth(self.leases[&inode].quota, Amount { bytes: end, inodes: 0 });
        let mut change = Applying::new(now, time);
        self.touch(&mut change, inode, false, |lease| {
            (lease.inline, lease.is_fresh) = (None, false);
            lease.attr = Attr { size: end, blocks: allocated / 512, mtime: time, ..lease.attr };
        });
        let allocated = allocated.cast_signed();
        let op = WriteOp::CommitWrite { inode, truncate_seq: 0, end, allocated, kill_privileges: false };
        self.append(since, CHANGE_BYTES, Deferred { op, time, created: None });
        let (batch, open) = (self.stream.open_number(), &mut self.stream.open);
        open.staged.push((inode, bytes.clone()));
        (open.unwritten, open.staged_bytes) = (open.unwritten + 1, open.staged_bytes + length);
        if open.staged_bytes >= BATCH_BYTES {
            self.seal();
        }
        let view = FileView {
            attr: self.leases[&inode].attr,
            data_revision: 0,
            pool,
            chunk_size: self.staging.chunk_size,
            layout: Layout::Chunks,
            truncations: Vec::new(),
            sealed_at: 0,
            ticket,
        };
        Some((Staged { view, bytes, batch }, change.prediction))
    }

    /// Every in-sync replica has a file of this batch.
    pub(crate) fn staged_file_written(&mut self, batch: u64) {
        self.stream.pending_mut(batch).expect("it waits for the file").unwritten -= 1;
    }

    /// The session is about to end. Returns the batch that gives the right back; 0 if there is none.
    pub(crate) fn end_staging(&mut self) -> u64 {
        self.staging.wanted = None;
        if self.staging.pool.is_some() { self.ask_for_terms() } else { 0 }
    }

    /// What the batch that leaves now says of staging.
    pub(super) fn staging_wish(&mut self, now: Duration) -> Option<(PoolId, Range<u64>)> {
        let wanted = self.staging.wanted.filter(|(_, at)| now < *at + IDLE_MAX).map(|(pool, _)| pool);
        let is_relied_on = self.stream.all().skip(1).any(|pending| !pending.staged.is_empty());
        if self.staging.pool.is_some() && self.staging.pool != wanted && !is_relied_on {
            self.follow_staging(None);
            self.staging.pool = None;
            return None;
        }
        self.staging.pool = self.staging.pool.or(wanted);
        let have = self.staging.tickets.len();
        let mut lacking = self.numbers.iter().cloned().flatten().take(TICKETS_AHEAD).skip(have);
        let numbers = lacking.next().map_or(0..0, |first| first..lacking.last().unwrap_or(first) + 1);
        self.staging.pool.map(|pool| (pool, numbers))
    }

    /// The leader's answer to that.
    pub(super) fn follow_staging(&mut self, right: Option<&terms::Staging>) {
        let Some(right) = right else {
            if std::mem::take(&mut self.staging.chunk_size) > 0 {
                self.staging.tickets.clear();
                self.leases.values_mut().for_each(|lease| lease.ticket = None);
                self.stream
                    .sealed
                    .iter_mut()
                    .flat_map(|batch| &mut batch.created)
                    .for_each(|new| new.ticket = None);
            }
            return;
        };
        self.staging.chunk_size = right.chunk_size;
        let next = self.numbers.front().map_or(u64::MAX, |numbers| numbers.start);
        for (inode, ticket) in &right.tickets {
            match self.leases.get_mut(inode) {
                Some(lease) => lease.ticket = Some(*ticket),
                None => self.staging.tickets.extend((inode.0 >= next).then_some((*inode, *ticket))),
            }
        }
    }
}
