//! Damaged blocks of the primary's own copy: their bytes come from another member, are written again here,
//! and whatever stumbled over them goes on.

use protocol::crc32c::crc32c;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use protocol::DataServerId;
use protocol::data::DataError;
use protocol::replication::{GroupObject, StreamBody};

use super::lost::Unrepaired;
use super::peer::{Peer, PeerRole, Stage};
use super::rollback::Doubt;
use super::{Primary, Request, order};
use crate::pg::group::Group;
use crate::pg::lost;
use crate::pg::types::{Context, Tick};
use crate::store::{BLOCK_BYTES, Op, StoreError};

/// A range of which nobody has the bytes is not asked for again for so long, in milliseconds.
const HOPELESS_MS: u64 = 5000;
/// Repairs at once; beyond it what needs another one is refused for now.
const REPAIRS_MAX: usize = 64;
/// After so many unusable answers the waiting requests fail. The repair goes on, as a member may have the bytes.
const UNUSABLE_MAX: u32 = 8;

#[derive(Debug)]
pub(super) struct Repair {
    object: GroupObject,
    offset: u32,
    length: u32,
    waiters: Vec<Request>,
    /// The members that are known to lack the bytes.
    refused: BTreeSet<DataServerId>,
    /// How many of each member's answers were damaged on their way, or could not be stored.
    unusable: BTreeMap<DataServerId, u32>,
    /// Whom, on which link, and when.
    asked: Option<(DataServerId, u64, Tick)>,
    /// Nobody has the bytes: found out then.
    hopeless: Option<Tick>,
}

/// What came of an answer.
struct Mended {
    blocks: u32,
    /// Some of the range is still damaged.
    left: bool,
}

impl Primary {
    /// Repairs the blocks around a range; `waiter` is tried again afterwards.
    pub(super) fn begin_repair(
        &mut self,
        g: &mut Group,
        now: Tick,
        object: GroupObject,
        offset: u32,
        length: u32,
        waiter: Option<Request>,
    ) {
        let (block, doubtful_after) = (BLOCK_BYTES as u32, self.doubtful_after(g));
        let start = offset / block * block;
        let length = (offset + length).next_multiple_of(block) - start;
        let same = |r: &&mut Repair| {
            r.object == object && r.offset <= start && r.offset + r.length >= start + length
        };
        if let Some(repair) = self.repairs.values_mut().find(same) {
            repair.waiters.extend(waiter);
            if repair.hopeless.is_some() {
                repair.refuse_waiters(g, doubtful_after);
            }
            return;
        }
        if self.repairs.len() >= REPAIRS_MAX {
            waiter.into_iter().for_each(|waiter| order::refuse(g, waiter.token, DataError::Overloaded));
            return;
        }
        self.last_repair += 1;
        let repair = Repair {
            object,
            offset: start,
            length,
            waiters: waiter.into_iter().collect(),
            refused: BTreeSet::new(),
            unusable: BTreeMap::new(),
            asked: None,
            hopeless: None,
        };
        self.repairs.insert(self.last_repair, repair);
        self.ask_for_blocks(g, self.last_repair, now);
    }

    /// Asks again where a link broke, or the answer was lost without anybody noticing.
    pub(super) fn retry_repairs(&mut self, g: &mut Group, now: Tick) {
        self.repairs.retain(|_, repair| repair.hopeless.is_none_or(|since| now.since(since) < HOPELESS_MS));
        let patience_ms = 2 * g.settings.retry_ms;
        let links: BTreeMap<DataServerId, u64> =
            self.peers.iter().map(|(id, peer)| (*id, peer.link)).collect();
        let lost = |repair: &Repair| {
            repair.hopeless.is_none()
                && repair.asked.is_none_or(|(server, link, at)| {
                    let is_late = now.since(at) >= patience_ms;
                    is_late || links.get(&server).is_none_or(|current| *current != link)
                })
        };
        let lost: Vec<u64> = self.repairs.iter().filter(|(_, r)| lost(r)).map(|(id, _)| *id).collect();
        lost.into_iter().for_each(|id| self.ask_for_blocks(g, id, now));
    }

    pub(super) fn handle_blocks(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        from: DataServerId,
        id: u64,
        crc: Option<u32>,
        payload: Bytes,
    ) {
        let doubtful_after = self.doubtful_after(g);
        let Some(repair) = self.repairs.get_mut(&id) else { return };
        let asked = repair.asked.take();
        match mend(g, cx, repair, &lost::open_answer(crc, &payload)) {
            Ok(mended) => {
                g.copy.scrub.repaired += u64::from(mended.blocks > 0 && repair.waiters.is_empty());
                if mended.blocks > 0 {
                    let Repair { object: GroupObject { inode, chunk }, offset, .. } = repair;
                    tracing::warn!(
                        "placement group {}: repaired {} blocks of {:x}.{chunk:08x} behind {offset} with the copy of server {from}",
                        g.copy.pg,
                        mended.blocks,
                        inode.0,
                    );
                }
                if !mended.left {
                    return self.end_repair(id);
                }
                if lost::is_intact_answer(crc, &payload) {
                    repair.refused.insert(from);
                    return self.ask_for_blocks(g, id, cx.now);
                }
                tracing::warn!(
                    "placement group {}: blocks from server {from} were damaged on their way",
                    g.copy.pg
                );
            }
            Err(StoreError::Busy) => return g.stall(),
            Err(error) => g.note("repairing an object", error),
        }
        *repair.unusable.entry(from).or_default() += 1;
        if repair.unusable.values().sum::<u32>() < UNUSABLE_MAX {
            return self.ask_for_blocks(g, id, cx.now);
        }
        repair.refuse_waiters(g, doubtful_after);
        // It is asked again as after a lost answer.
        repair.asked = asked;
    }

    pub(in crate::pg) fn repaired_part(&self, id: u64) -> Option<crate::pg::Part> {
        self.repairs.get(&id).map(|repair| (repair.object, repair.offset..repair.offset + repair.length))
    }

    /// Has the members asked again, because their older bytes may be of use now.
    pub(super) fn reopen_repairs(&mut self, object: GroupObject) {
        for repair in self.repairs.values_mut().filter(|repair| repair.object == object) {
            repair.refused.clear();
            repair.hopeless = None;
        }
    }

    /// Whether a member has yet to answer for bytes of the object.
    pub(super) fn is_repairing(&self, object: GroupObject) -> bool {
        self.repairs.values().any(|repair| repair.object == object && repair.hopeless.is_none())
    }

    /// Whether nobody has bytes of the object that are damaged here.
    pub(super) fn is_hopeless(&self, object: GroupObject) -> bool {
        self.repairs.values().any(|repair| repair.object == object && repair.hopeless.is_some())
    }

    /// What that means for the backfill of `server`.
    pub(super) fn unrepaired(&self, g: &Group, server: DataServerId, is_indispensable: bool) -> Unrepaired {
        let hopeless = self.repairs.values().filter(|repair| repair.hopeless.is_some());
        if !is_indispensable {
            return Unrepaired::Awaited(hopeless.map(|repair| repair.object).collect());
        }
        let asked = hopeless.filter(|repair| repair.refused.contains(&server));
        let ranges =
            asked.map(|repair| (repair.object, repair.offset..repair.offset + repair.length)).collect();
        let pending_from = self.pending.front().map_or(u64::MAX, |pending| pending.sequence);
        Unrepaired::Lost { ranges, doubtful_after: self.doubtful_after(g), pending_from }
    }

    pub(super) fn take_repair_waiters(&mut self) -> Vec<Request> {
        std::mem::take(&mut self.repairs).into_values().flat_map(|repair| repair.waiters).collect()
    }

    /// What waited is tried again first.
    fn end_repair(&mut self, id: u64) {
        let Some(repair) = self.repairs.remove(&id) else { return };
        repair.waiters.into_iter().rev().for_each(|waiter| self.queue.push_front(waiter));
    }

    fn ask_for_blocks(&mut self, g: &mut Group, id: u64, now: Tick) {
        let doubtful_after = self.doubtful_after(g);
        let Some(repair) = self.repairs.get_mut(&id) else { return };
        let mut candidates: Vec<&mut Peer> =
            self.peers.values_mut().filter(|peer| !repair.refused.contains(&peer.member.server)).collect();
        candidates.retain(|peer| !peer.is_absent(g, now));
        // Who surely has them first; what others have shows when it arrives.
        candidates.sort_by_key(|peer| {
            (repair.unusable.get(&peer.member.server), peer.role != PeerRole::Certain || peer.fill.is_some())
        });
        if candidates.is_empty() {
            repair.hopeless = Some(now);
            repair.refuse_waiters(g, doubtful_after);
            let (object, offset) = (repair.object, repair.offset);
            let GroupObject { inode, chunk } = object;
            // With members, comparing their copies counts it.
            if self.peers.is_empty()
                && self.repairs.values().filter(|repair| repair.object == object).count() == 1
                && let Some(run) = &mut g.copy.scrub.run
            {
                run.undecided += 1;
            }
            tracing::error!(
                "placement group {}: no replica has valid bytes of chunk {chunk} of inode {} at {offset}; start the data \
                 servers that are down, or else restore the file from a backup or remove it",
                g.copy.pg,
                inode.0
            );
            return;
        }
        let is_linked = |peer: &&mut &mut Peer| matches!(peer.stage, Stage::Streaming | Stage::Parked);
        let Some(peer) = candidates.iter_mut().find(is_linked) else {
            // Asked at a later tick.
            for peer in candidates.into_iter().filter(|peer| peer.stage == Stage::Idle) {
                self.last_link += 1;
                peer.restart(g, self.last_link, now);
            }
            return;
        };
        let (object, offset, length) = (repair.object, repair.offset, repair.length);
        repair.asked = Some((peer.member.server, peer.link, now));
        peer.stream(g, StreamBody::ReadBlocks { id, object, offset, length }, Bytes::new());
    }
}

impl Repair {
    /// Their clients try again if a [rollback](super::rollback) may bring valid bytes.
    fn refuse_waiters(&mut self, g: &mut Group, doubtful_after: u64) {
        let (GroupObject { inode, chunk }, block) = (self.object, BLOCK_BYTES as u32);
        let place = format!("object {:x}.{chunk:08x} from byte {}", inode.0, self.offset);
        let blocks = Vec::from_iter(self.offset / block..(self.offset + self.length) / block);
        let error = match Doubt::find(g, doubtful_after, self.object, &blocks) {
            Some(_) => DataError::Unavailable(format!(
                "{place} waits for a member that can roll back its last write"
            )),
            None => DataError::Corrupt(place),
        };
        self.waiters.drain(..).for_each(|waiter| order::refuse(g, waiter.token, error.clone()));
    }
}

/// Writes the blocks of the range that are damaged here and whose bytes arrived. Operations may have changed others of
/// them meanwhile, and the other copy may be an old one: each block is judged by its own checksum.
fn mend(g: &mut Group, cx: &mut Context<'_>, repair: &Repair, payload: &Bytes) -> Result<Mended, StoreError> {
    let key = g.copy.key(repair.object);
    let mut mended = Mended { blocks: 0, left: false };
    let Some(info) = cx.store.info(key)? else { return Ok(mended) };
    let end = info.size.min(u64::from(repair.offset) + u64::from(repair.length));
    let mut ops = Vec::new();
    for start in (u64::from(repair.offset)..end).step_by(BLOCK_BYTES) {
        let length = (end - start).min(BLOCK_BYTES as u64) as usize;
        match cx.store.read(key, start, length) {
            Ok(_) => continue,
            Err(StoreError::Corrupt { .. }) => {}
            Err(error) => return Err(error),
        }
        let at = (start - u64::from(repair.offset)) as usize;
        let theirs = payload.slice(payload.len().min(at)..payload.len().min(at + length));
        let block = (start / BLOCK_BYTES as u64) as u32;
        let mut data = g.payloads.replay(&g.copy.log, repair.object, block, &theirs).slice(..length);
        if !cx.store.fits(key, start, &data)? {
            data = theirs;
        }
        if data.len() < length || !cx.store.fits(key, start, &data)? {
            mended.left = true;
            continue;
        }
        let crc = crc32c(&data);
        let (truncate_seq, version) = (info.truncate_seq, info.version);
        ops.push(Op::Write { key, offset: start, data, crc, truncate_seq, version });
    }
    mended.blocks = ops.len() as u32;
    if !ops.is_empty() {
        g.copy.submit(cx, ops, true)?;
    }
    Ok(mended)
}
