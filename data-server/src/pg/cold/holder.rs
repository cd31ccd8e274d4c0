//! A server's own fragments. They have no group and no log.
//!
//! Each is an object under a reserved group number of its pool, and a record `f POOL ID` that names its chunk.

use super::{aligned, indices, overlap};
use crate::pg::types::PgStore;
use crate::store::{BLOCK_BYTES, FRAGMENT_SEED, ObjectKey, Op, Space, StoreError, Ticket, Transaction};
use bytes::Bytes;
use protocol::cold::fragment::{
    Allowance, BYTES_MAX, Damage, FragmentId, NAMED_MAX, Refusal, Reply, Request,
};
use protocol::crc32c::crc32c;
use protocol::replication::{GroupObject, Room};
use protocol::{ObjectId, PgId, PoolId, StoreUuid};
use std::ops::Range;

const PREFIX: &[u8] = b"f";
/// The most that fragments take beyond the full ratio.
const RESERVE_BYTES_MAX: u64 = 64 << 20;
/// A record has so many damaged ranges of a fragment. The last one includes all further damage.
const DAMAGE_MAX: usize = 64;

/// A fragment as its holder knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Held {
    pub(crate) pool: PoolId,
    pub(crate) id: FragmentId,
    pub(crate) chunk: GroupObject,
}

pub(crate) fn key(pool: PoolId, id: FragmentId) -> ObjectKey {
    let [inode @ .., a, b, c, d] = id;
    let pg = PgId { pool, seed: FRAGMENT_SEED }.to_u64();
    ObjectKey { pg, inode: u64::from_be_bytes(inode), chunk: u32::from_be_bytes([a, b, c, d]) }
}

fn meta_key(pool: PoolId, id: &[u8]) -> Vec<u8> {
    [PREFIX, &pool.0.to_be_bytes(), id].concat()
}

/// Whether this server holds the fragment for that chunk.
pub(crate) fn belongs_to(store: &mut dyn PgStore, id: FragmentId, object: ObjectId) -> bool {
    let record = store.get_meta(&meta_key(object.pool, &id)).ok().flatten();
    record.and_then(|record| postcard::from_bytes(&record).ok())
        == Some(GroupObject { inode: object.inode, chunk: object.chunk })
}

/// Whether a full store still takes a fragment. At least half of its reserve stays for ordered operations. A holder that
/// frees its own replica may go twice as far as others, so that those cannot lock it out.
pub(crate) fn has_reserve(space: Space, allowance: Allowance) -> bool {
    let (full_at, end) = match space.used >= space.full_at {
        true => (space.full_at, space.capacity),
        // Its file system is full.
        false => (space.preallocated - crate::store::kept_bytes(&space), space.preallocated),
    };
    let most = RESERVE_BYTES_MAX.min((end - full_at) / 2);
    match allowance {
        Allowance::FreesHere => space.used < full_at + most,
        Allowance::FreesElsewhere => space.used < full_at + most / 2,
        _ => false,
    }
}

/// Serves a put, read, verification or deletion. With a ticket, the answer may be sent only when that is durable.
pub(crate) fn serve(
    store: &mut dyn PgStore,
    (own, space): (StoreUuid, Space),
    request: &Request,
    payload: &Bytes,
) -> Result<(super::Answer, Option<Ticket>), StoreError> {
    let response = match *request {
        Request::Put { store, .. } if store != own => {
            Err(Refusal::Unavailable("the server has another store".into()))
        }
        Request::Put { allowance, .. } if store.room() == Room::Full && !has_reserve(space, allowance) => {
            Err(Refusal::Full)
        }
        Request::Put { allowance: Allowance::Backfill, .. } if store.room() != Room::Plenty => {
            Err(Refusal::Full)
        }
        Request::Put { pool, id, chunk, crc, allowance, .. } if payload.len() <= BYTES_MAX as usize => {
            let value = postcard::to_vec(&chunk).expect("encoding into memory does not fail").into();
            let ops = vec![
                Op::Write {
                    key: key(pool, id),
                    offset: 0,
                    data: payload.clone(),
                    crc,
                    truncate_seq: 0,
                    version: 1,
                },
                Op::PutMeta { key: meta_key(pool, &id), value },
            ];
            let use_reserve = matches!(allowance, Allowance::FreesHere | Allowance::FreesElsewhere);
            let submitted = store.submit(Transaction { ops, use_reserve })?;
            return Ok(((Ok(Reply::Done), Bytes::new()), Some(submitted.ticket)));
        }
        Request::Read { pool, id, ref bytes } if bytes.end <= BYTES_MAX => {
            match store
                .read(key(pool, id), bytes.start.into(), bytes.len())?
                .filter(|piece| piece.data.len() == bytes.len())
            {
                Some(piece) => return Ok(((Ok(Reply::Data(piece.crc)), piece.data), None)),
                None => Err(Refusal::Damaged),
            }
        }
        Request::Verify { pool, ref fragments } if fragments.len() <= NAMED_MAX => {
            let found = fragments.iter().map(|(id, crc)| verify(store, key(pool, *id), *crc));
            Ok(Reply::Verified(found.collect::<Result<_, _>>()?))
        }
        Request::Digest { pool, id } => {
            let piece = store.read(key(pool, id), 0, BYTES_MAX as usize)?;
            piece.map(|piece| Reply::Digest(piece.data.len() as u32, piece.crc)).ok_or(Refusal::Damaged)
        }
        Request::Salvage { pool, id, ref bytes } if bytes.end <= BYTES_MAX => {
            let (data, damage) = salvage(store, key(pool, id), bytes)?;
            let crc = crc32c(&data);
            let reply = if damage.is_empty() { Reply::Data(crc) } else { Reply::Salvaged(crc, damage) };
            return Ok(((Ok(reply), data), None));
        }
        Request::Delete { pool, ref ids } if ids.len() <= NAMED_MAX => {
            // A crash may undo it. The sweep after the restart then finds the orphans.
            store.submit(Transaction { ops: deletion(pool, ids), use_reserve: true })?;
            Ok(Reply::Done)
        }
        _ => Err(Refusal::Invalid("the request is too large, or not for a holder".into())),
    };
    Ok(((response, Bytes::new()), None))
}

/// What the caller learns of an error of [`serve`].
pub(crate) fn refusal(error: &StoreError) -> Refusal {
    match error {
        StoreError::Corrupt { .. } => Refusal::Damaged,
        StoreError::Full { .. } => Refusal::Full,
        other => Refusal::Unavailable(other.to_string()),
    }
}

fn verify(store: &mut dyn PgStore, key: ObjectKey, crc: Option<u32>) -> Result<Damage, StoreError> {
    let is_intact = match (store.info(key)?, crc.map(|_| store.read(key, 0, BYTES_MAX as usize))) {
        (info, None) => info.is_some(),
        (Some(info), Some(Err(StoreError::Corrupt { .. }))) => {
            let (_, mut damage) = salvage(store, key, &(0..info.size as u32))?;
            let last =
                damage.drain(damage.len().min(DAMAGE_MAX - 1)..).reduce(|one, next| one.start..next.end);
            damage.extend(last);
            return Ok(damage);
        }
        (_, Some(read)) => read?.map(|piece| piece.crc) == crc,
    };
    Ok(Damage::from_iter((!is_intact).then_some(0..BYTES_MAX)))
}

/// Reads block by block.
fn salvage(
    store: &mut dyn PgStore,
    key: ObjectKey,
    bytes: &Range<u32>,
) -> Result<(Bytes, Damage), StoreError> {
    let (mut data, mut damage, step) = (vec![0; bytes.len()], rangemap::RangeSet::new(), BLOCK_BYTES as u32);
    for block in aligned(bytes, step).step_by(BLOCK_BYTES).filter_map(|at| overlap(bytes, &(at..at + step))) {
        match store.read(key, block.start.into(), block.len()) {
            Ok(Some(piece)) if piece.data.len() == block.len() => {
                data[indices(&block, bytes.start)].copy_from_slice(&piece.data)
            }
            Ok(_) | Err(StoreError::Corrupt { .. }) => damage.insert(block),
            Err(error) => return Err(error),
        }
    }
    Ok((data.into(), damage.into_iter().collect()))
}

pub(crate) fn deletion(pool: PoolId, ids: &[FragmentId]) -> Vec<Op> {
    ids.iter()
        .flat_map(|id| [Op::Delete { key: key(pool, *id) }, Op::DeleteMeta { key: meta_key(pool, id) }])
        .collect()
}

/// A page of this server's fragments.
pub(super) fn list(
    store: &mut dyn PgStore,
    after: Option<Held>,
    limit: usize,
) -> Result<Vec<Held>, StoreError> {
    let parse = |(key, value): &(Vec<u8>, Bytes)| {
        let (pool, id) = key.strip_prefix(PREFIX)?.split_first_chunk()?;
        Some(Held {
            pool: PoolId(u32::from_be_bytes(*pool)),
            id: id.try_into().ok()?,
            chunk: postcard::from_bytes(value).ok()?,
        })
    };
    let rows = store.list_meta(PREFIX, after.map(|held| meta_key(held.pool, &held.id)).as_deref(), limit)?;
    rows.iter()
        .map(parse)
        .collect::<Option<_>>()
        .ok_or_else(|| StoreError::Damaged("a fragment's record does not decode".into()))
}
