//! Queues. The oldest record goes to the consumer that has waited longest, and is deleted only when that consumes it.

use crate::state::coordination::rows::{self, Claim, ClaimId, Queue};
use crate::state::key;
use crate::state::layers::View;
use crate::state::prep::{Prep, Result};
use crate::state::record::encode;
use bytes::Bytes;
use protocol::coordination::RECORD_BYTES_MAX;
use protocol::{EntryName, Errno};

/// Most bytes of one queue's records, and of all.
const QUEUE_BYTES_MAX: u64 = 64 << 20;
const ALL_BYTES_MAX: u64 = 256 << 20;
/// Most consumers of one queue that wait or have a record.
const CONSUMERS_MAX: u64 = 4096;

/// What a record counts against the limits.
fn cost(name: &EntryName, record: &[u8]) -> u64 {
    (name.as_bytes().len() + record.len() + 64) as u64
}

impl Prep<'_> {
    pub(super) fn enqueue_record(&mut self, name: &EntryName, record: &Bytes) -> Result<()> {
        if record.is_empty() || record.len() > RECORD_BYTES_MAX {
            return Err(Errno::EMSGSIZE.into());
        }
        let mut queue = self.queue(name)?;
        queue.bytes += cost(name, record);
        let usage = self.change_usage(|usage| usage.record_bytes += cost(name, record))?;
        if queue.bytes > QUEUE_BYTES_MAX || usage.record_bytes > ALL_BYTES_MAX {
            return Err(Errno::ENOSPC.into());
        }
        // A copy: the row outlives the request, whose whole buffer it would keep.
        self.draft.put(rows::record(name, queue.tail), Bytes::copy_from_slice(record));
        queue.tail += 1;
        self.put_queue(name, queue);
        Ok(())
    }

    pub(super) fn join_queue(&mut self, id: ClaimId, name: &EntryName) -> Result<Claim> {
        let mut queue = self.queue(name)?;
        if queue.taken + queue.waiters.len() as u64 >= CONSUMERS_MAX {
            return Err(Errno::ENOLCK.into());
        }
        let record = queue.take();
        assert!(record.is_none() || queue.waiters.is_empty(), "no consumer waits beside a free record");
        queue.waiters.extend(record.is_none().then_some(id));
        self.put_queue(name, queue);
        Ok(Claim::Consumer { queue: name.clone(), record })
    }

    pub(super) fn leave_queue(
        &mut self,
        id: ClaimId,
        name: &EntryName,
        record: Option<u64>,
        consume: bool,
    ) -> Result<()> {
        let mut queue = self.queue(name)?;
        queue.taken = queue.taken.saturating_sub(record.is_some().into());
        match record {
            None => queue.waiters.retain(|waiter| *waiter != id),
            Some(record) if consume => {
                let row = rows::record(name, record);
                let freed = cost(name, &self.draft.get(&row)?.unwrap_or_default());
                self.draft.delete(row);
                queue.bytes = queue.bytes.saturating_sub(freed);
                self.change_usage(|usage| usage.record_bytes = usage.record_bytes.saturating_sub(freed))?;
            }
            Some(record) => drop(queue.returned.insert(record)),
        }
        self.put_queue(name, queue);
        Ok(())
    }

    fn queue(&self, name: &EntryName) -> Result<Queue> {
        Ok(self.load(&rows::named(key::QUEUE, name))?.unwrap_or_default())
    }

    /// Hands free records to waiting consumers, and stores the queue.
    fn put_queue(&mut self, name: &EntryName, mut queue: Queue) {
        while let Some(waiter) = queue.waiters.front().copied()
            && let Some(record) = queue.take()
        {
            queue.waiters.pop_front();
            let claim = Claim::Consumer { queue: name.clone(), record: Some(record) };
            self.draft.put(rows::claim(waiter), encode(&claim));
        }
        match queue.records() == 0 && queue.waiters.is_empty() {
            true => self.draft.delete(rows::named(key::QUEUE, name)),
            false => self.draft.put(rows::named(key::QUEUE, name), encode(&queue)),
        }
    }
}
