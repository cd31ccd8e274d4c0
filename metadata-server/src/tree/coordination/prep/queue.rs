//! Queues. The oldest record goes to the consumer that has waited longest, and is deleted only when that consumes it.

use super::change_usage;
use crate::state::{Result, View, encode, key};
use crate::tree::Prep;
use crate::tree::coordination::rows::{self, Claim, ClaimId, Queue};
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

pub(super) fn enqueue_record(prep: &mut Prep<'_>, name: &EntryName, record: &Bytes) -> Result<()> {
    if record.is_empty() || record.len() > RECORD_BYTES_MAX {
        return Err(Errno::EMSGSIZE.into());
    }
    let mut queue = queue(prep, name)?;
    queue.bytes += cost(name, record);
    let usage = change_usage(prep, |usage| usage.record_bytes += cost(name, record))?;
    if queue.bytes > QUEUE_BYTES_MAX || usage.record_bytes > ALL_BYTES_MAX {
        return Err(Errno::ENOSPC.into());
    }
    // A copy: the row outlives the request, whose whole buffer it would keep.
    prep.draft.put(rows::record(name, queue.tail), Bytes::copy_from_slice(record));
    queue.tail += 1;
    put_queue(prep, name, queue);
    Ok(())
}

pub(super) fn join_queue(prep: &mut Prep<'_>, id: ClaimId, name: &EntryName) -> Result<Claim> {
    let mut queue = queue(prep, name)?;
    if queue.taken + queue.waiters.len() as u64 >= CONSUMERS_MAX {
        return Err(Errno::ENOLCK.into());
    }
    let record = queue.take();
    assert!(record.is_none() || queue.waiters.is_empty(), "no consumer waits beside a free record");
    queue.waiters.extend(record.is_none().then_some(id));
    put_queue(prep, name, queue);
    Ok(Claim::Consumer { queue: name.clone(), record })
}

pub(super) fn leave_queue(
    prep: &mut Prep<'_>,
    id: ClaimId,
    name: &EntryName,
    record: Option<u64>,
    consume: bool,
) -> Result<()> {
    let mut queue = queue(prep, name)?;
    queue.taken = queue.taken.saturating_sub(record.is_some().into());
    match record {
        None => queue.waiters.retain(|waiter| *waiter != id),
        Some(record) if consume => delete_record(prep, name, &mut queue, record)?,
        Some(record) => drop(queue.returned.insert(record)),
    }
    put_queue(prep, name, queue);
    Ok(())
}

/// Deletes up to `most` records that no consumer has, and returns how many.
pub(crate) fn discard_records(prep: &mut Prep<'_>, name: &EntryName, most: usize) -> Result<usize> {
    let mut queue = queue(prep, name)?;
    let records: Vec<u64> = std::iter::from_fn(|| queue.take()).take(most).collect();
    if !records.is_empty() {
        queue.taken -= records.len() as u64;
        records.iter().try_for_each(|record| delete_record(prep, name, &mut queue, *record))?;
        put_queue(prep, name, queue);
    }
    Ok(records.len())
}

fn delete_record(prep: &mut Prep<'_>, name: &EntryName, queue: &mut Queue, record: u64) -> Result<()> {
    let row = rows::record(name, record);
    let freed = cost(name, &prep.draft.get(&row)?.unwrap_or_default());
    prep.draft.delete(row);
    queue.bytes = queue.bytes.saturating_sub(freed);
    change_usage(prep, |usage| usage.record_bytes = usage.record_bytes.saturating_sub(freed)).map(drop)
}

fn queue(prep: &Prep<'_>, name: &EntryName) -> Result<Queue> {
    Ok(prep.load(&rows::named(key::QUEUE, name))?.unwrap_or_default())
}

/// Hands free records to waiting consumers, and stores the queue.
fn put_queue(prep: &mut Prep<'_>, name: &EntryName, mut queue: Queue) {
    while let Some(waiter) = queue.waiters.front().copied()
        && let Some(record) = queue.take()
    {
        queue.waiters.pop_front();
        let claim = Claim::Consumer { queue: name.clone(), record: Some(record) };
        prep.draft.put(rows::claim(waiter), encode(&claim));
    }
    match queue.records() == 0 && queue.waiters.is_empty() {
        true => prep.draft.delete(rows::named(key::QUEUE, name)),
        false => prep.draft.put(rows::named(key::QUEUE, name), encode(&queue)),
    }
}
