//! Questions that a primary answers at once, or tells to be asked again.

use super::chunk::{ALL, Chunk};
use super::plan::LOOSE_MAX;
use super::scan::RECORDS_PER_STEP;
use super::{Turn, Work, data_in, holds_still, unavailable};
use crate::pg::cold::{RECORDS, Urgency};
use crate::pg::primary::order::Judged;
use crate::pg::versions::group_of;
use protocol::DataServerId;
use protocol::cold::fragment::{FragmentId, NAMED_MAX, Refusal, Reply, Request, Response};
use protocol::data::DataError;
use protocol::replication::GroupObject;
use std::collections::BTreeMap;
use std::ops::Range;

pub(in crate::pg) fn answer(
    t: &mut Turn<'_, '_>,
    asker: Option<DataServerId>,
    request: &Request,
) -> Response {
    let reply = match request {
        _ if !holds_still(t.p, t.g) || !t.cx.leased() || !t.g.has_primary_lease(t.cx) => {
            unavailable("its primary is not up to date")
        }
        Request::Orphans { fragments, .. }
            if let Some(holder) = asker.filter(|_| fragments.len() <= NAMED_MAX) =>
        {
            orphans(t, holder, fragments)
        }
        Request::Unreadable { group, .. } if group.pg_num != t.g.copy.pg_num => unavailable("it was split"),
        Request::Unreadable { after, .. } => unreadable(t, *after),
        _ => return Err(Refusal::Invalid("the request is too large, or not for a primary".into())),
    };
    reply.map_err(|verdict| Refusal::Unavailable(t.explain(verdict).to_string()))
}

fn orphans(
    t: &mut Turn<'_, '_>,
    holder: DataServerId,
    fragments: &[(FragmentId, GroupObject)],
) -> Judged<Reply> {
    let mut chunks = BTreeMap::<GroupObject, Vec<FragmentId>>::new();
    for (id, object) in fragments {
        if object.inode.0 >= RECORDS.start
            || group_of(t.g.copy.pg.pool, *object, t.g.copy.pg_num) != t.g.copy.pg
        {
            return unavailable("the chunk is in another group");
        }
        let is_written = matches!(&t.p.cold.work, Some((Work::Job(job), ..)) if job.writes(*id));
        chunks.entry(*object).or_default().extend((!is_written).then_some(*id));
    }
    let (mut orphans, mut upto, mut outcome) = (Vec::new(), None, Ok(()));
    for (object, mut ids) in chunks {
        let Some(mut chunk) = t.load(object)? else { continue };
        ids.retain(|id| {
            chunk.record.fragments().all(|one| (one.place.id, one.place.server) != (*id, holder))
        });
        if !ids.is_empty() {
            // One chunk that has to wait holds up no other.
            outcome = outcome.and(unneeded(t, &mut chunk, holder, ids).map(|ids| orphans.extend(ids)));
            upto = upto.max(Some(chunk.recorded_at));
        }
    }
    if let Some(upto) = upto {
        t.settle(upto.max(t.p.inherited).max(t.p.cold.deleted_at))?;
    }
    outcome.map(|()| Reply::Fragments(orphans))
}

/// Those of a holder's unnamed fragments that it may delete. While a stripe is short they become loose instead, and a cleanup
/// adopts or deletes them.
fn unneeded(
    t: &mut Turn<'_, '_>,
    chunk: &mut Chunk,
    holder: DataServerId,
    mut ids: Vec<FragmentId>,
) -> Judged<Vec<FragmentId>> {
    if chunk.record.stripes.is_empty() {
        return Ok(ids);
    }
    // Other holders may have died unnoticed, and a running cleanup may take this one for absent.
    let is_busy = matches!(&t.p.cold.work, Some((Work::Cleanup(cleanup), ..)) if cleanup.chunks.contains(&chunk.object));
    let placer = t.p.cold.placer.clone().filter(|_| !is_busy && !t.p.cold.audit.has_doubts());
    let Some(layout) = placer.map(|placer| placer.layout) else {
        return unavailable("the stripes are being checked");
    };
    let Some(mut places) = ids.iter().map(|id| layout.place(holder, *id)).collect::<Option<Vec<_>>>() else {
        return unavailable("the holder is not known to be up");
    };
    places.retain(|place| !chunk.record.loose.contains(place));
    if !layout.is_short(&chunk.record) {
        ids.retain(|id| {
            places.iter().any(|place| place.id == *id)
                && chunk.record.fragments().all(|one| one.place.id != *id)
        });
        return Ok(ids);
    }
    let (mut record, room) = (chunk.record.clone(), LOOSE_MAX.saturating_sub(chunk.record.loose.len()));
    record.loose.extend(places.iter().take(room));
    t.store(chunk, record)?;
    t.p.cold.queue.push(Urgency::Upkeep, chunk.object);
    if places.len() > room { unavailable("the chunk has too many loose fragments") } else { Ok(Vec::new()) }
}

fn unreadable(t: &mut Turn<'_, '_>, after: Option<GroupObject>) -> Judged<Reply> {
    let (page, mut found) = (t.recorded(after, RECORDS_PER_STEP)?, Vec::new());
    for object in &page {
        let Some(layout) = t.g.cold.layout(t.g.copy.pg.pool) else {
            return unavailable("its primary has just started");
        };
        let may_return = t.load(*object)?.map_or(Some(false), |chunk| {
            let short = chunk.coded(&ALL).into_iter().filter(|(_, stripe)| layout.spare(stripe).is_none());
            short.map(|(_, stripe)| !layout.is_lost(stripe)).min()
        });
        found.extend(may_return.map(|may_return| (*object, may_return)));
    }
    Ok(Reply::Unreadable(found, page.get(RECORDS_PER_STEP - 1).copied()))
}

/// Every hole of a chunk with an unreadable record counts as data.
pub(in crate::pg) fn coded_bytes(t: &mut Turn<'_, '_>, object: GroupObject) -> Result<u64, DataError> {
    let info = t.p.info_of(t.g, t.cx, object).map_err(|verdict| t.explain(verdict))?.unwrap_or_default();
    match Chunk::load_if_coded(t.p, t.g, t.cx, object, &(0..info.size as u32))
        .map_err(|verdict| t.explain(verdict))
    {
        Err(DataError::Corrupt(_)) => {
            Ok(info.size.next_multiple_of(t.g.cold.geometry().block.into()) - info.allocated_bytes)
        }
        chunk => Ok(chunk?.map_or(0, |chunk| chunk.coded_bytes(&ALL).into())),
    }
}

/// The parts of a chunk's bytes that are stored or coded.
pub(in crate::pg) fn spans(
    t: &mut Turn<'_, '_>,
    object: GroupObject,
    bytes: Range<u32>,
) -> Result<Vec<Range<u32>>, DataError> {
    data_in(t.p, t.g, t.cx, object, bytes).map_err(|verdict| t.explain(verdict))
}
