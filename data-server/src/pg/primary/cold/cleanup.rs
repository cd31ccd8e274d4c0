//! Ends the stripes that supply nothing, and deletes loose fragments. Several chunks share one sync.
//!
//! While a stripe of its chunk is short, a loose fragment is read first. If it is a lacking one, it is adopted instead.

use super::job::edit;
use super::plan::{disposable, tidied};
use super::{Turn, unavailable, wait_unless};
use crate::pg::cold::{Answer, Layout, Place, Presence, Slot, record_of};
use crate::pg::primary::order::{Judged, trouble};
use bytes::Bytes;
use protocol::DataServerId;
use protocol::cold::fragment::{FragmentId, Refusal, Reply, Request};
use protocol::replication::GroupObject;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

pub(super) const CHUNKS_MAX: usize = 32;
/// Fragments that holders read for one cleanup. The next one takes those that are left.
const CANDIDATES_MAX: usize = if cfg!(test) { 2 } else { 16 };

#[derive(Debug)]
enum Stage {
    /// So many chunks are done.
    Tidy(usize),
    Adopt,
    Sync(u64),
    Delete(Vec<(DataServerId, Slot<Answer>)>),
    Forget,
}

#[derive(Debug)]
pub(super) struct Cleanup {
    pub(super) chunks: Vec<GroupObject>,
    stage: Stage,
    /// The layout by which it has judged the stripes.
    layout: Rc<Layout>,
    /// The chunks that still have stripes.
    striped: BTreeSet<GroupObject>,
    /// Loose fragments of short stripes, whose holders were asked for their digests.
    candidates: Vec<(GroupObject, Place, Slot<Answer>)>,
    /// Fragments that became loose before the sync.
    doomed: BTreeMap<GroupObject, Vec<Place>>,
    failed: BTreeSet<DataServerId>,
}

impl Cleanup {
    pub(super) fn new(chunks: Vec<GroupObject>, layout: Rc<Layout>) -> Self {
        let (striped, candidates, doomed, failed) = Default::default();
        Self { chunks, stage: Stage::Tidy(0), layout, striped, candidates, doomed, failed }
    }

    pub(super) fn step(&mut self, t: &mut Turn<'_, '_>) -> Judged<()> {
        loop {
            self.stage = match self.stage {
                Stage::Tidy(done) if done < self.chunks.len() => {
                    t.warm(if done == 0 { &self.chunks } else { &[] })?;
                    self.tidy(t, self.chunks[done])?;
                    Stage::Tidy(done + 1)
                }
                Stage::Tidy(_) => Stage::Adopt,
                Stage::Adopt if !self.candidates.is_empty() => self.adopt(t).map(|()| Stage::Adopt)?,
                Stage::Adopt if self.doomed.is_empty() => Stage::Forget,
                Stage::Adopt => Stage::Sync(t.g.copy.head().sequence),
                Stage::Sync(upto) => {
                    t.settle(upto)?;
                    Stage::Delete(self.delete(t))
                }
                Stage::Delete(ref answers) => {
                    wait_unless(answers.iter().all(|(_, answer)| answer.is_filled()))?;
                    let failed = answers
                        .iter()
                        .filter(|(_, answer)| answer.take().is_none_or(|(response, _)| response.is_err()));
                    self.failed.extend(failed.map(|(server, _)| *server));
                    Stage::Forget
                }
                Stage::Forget => return self.forget(t),
            };
        }
    }

    fn tidy(&mut self, t: &mut Turn<'_, '_>, object: GroupObject) -> Judged<()> {
        if let Some(mut chunk) = t.load(object)? {
            let (record, layout) = (tidied(&chunk, &self.layout), &self.layout);
            t.store(&mut chunk, record)?;
            self.striped.extend((!chunk.record.stripes.is_empty()).then_some(object));
            for place in disposable(&chunk.record, layout).copied() {
                if !layout.is_short(&chunk.record) || layout.presence(&place) != Presence::Up {
                    self.doomed.entry(object).or_default().push(place);
                } else if self.candidates.len() < CANDIDATES_MAX {
                    let request = Request::Digest { pool: t.g.copy.pg.pool, id: place.id };
                    self.candidates.push((object, place, t.g.cold.call(place.server, request, Bytes::new())));
                }
            }
        } else if t.p.info_of(t.g, t.cx, object)?.is_none_or(|info| info.size == 0) {
            // The record is unreadable and covers nothing. Its holders' sweeps find its fragments.
            t.p.cut_own(t.g, t.cx, record_of(object), 0)?;
            t.p.cold.scan.recount_soon();
        }
        Ok(())
    }

    /// Adopts the last candidate, or dooms it.
    fn adopt(&mut self, t: &mut Turn<'_, '_>) -> Judged<()> {
        let (object, place, answer) = self.candidates.last().expect("one is left");
        wait_unless(answer.is_filled())?;
        let (mut chunk, mut replaced) = (t.chunk(*object)?, None);
        let mut record = chunk.record.clone();
        match answer.peek(|(response, _)| response.clone()) {
            Some(Ok(Reply::Digest(length, crc))) => {
                replaced = self.layout.adopt(&mut record, *place, (length, crc))
            }
            Some(Err(Refusal::Damaged)) => {}
            _ => _ = self.failed.insert(place.server),
        }
        t.store(&mut chunk, record)?;
        if let Some(replaced) = replaced {
            t.count_repairs(replaced.is_damaged().into());
        } else if !self.failed.contains(&place.server) {
            self.doomed.entry(*object).or_default().push(*place);
        }
        self.candidates.pop();
        Ok(())
    }

    fn delete(&mut self, t: &Turn<'_, '_>) -> Vec<(DataServerId, Slot<Answer>)> {
        let (layout, pool, mut ids) =
            (t.placer().layout, t.g.copy.pg.pool, BTreeMap::<_, Vec<FragmentId>>::new());
        // Stripes may have become short meanwhile, and holders may have returned.
        self.doomed.retain(|chunk, _| Rc::ptr_eq(&layout, &self.layout) || !self.striped.contains(chunk));
        for place in self.doomed.values().flatten().filter(|place| layout.presence(place) == Presence::Up) {
            ids.entry(place.server).or_default().push(place.id);
        }
        ids.into_iter()
            .map(|(server, ids)| (server, t.g.cold.call(server, Request::Delete { pool, ids }, Bytes::new())))
            .collect()
    }

    fn forget(&mut self, t: &mut Turn<'_, '_>) -> Judged<()> {
        while let Some((object, places)) = self.doomed.last_key_value() {
            edit(t, *object, |record| {
                record.loose.retain(|place| !places.contains(place) || self.failed.contains(&place.server))
            })?;
            self.doomed.pop_last();
        }
        // An operation can delete only all records of a file.
        for record in BTreeMap::from_iter(self.chunks.iter().map(|chunk| (chunk.inode, record_of(*chunk))))
            .into_values()
        {
            if t.p.info_of(t.g, t.cx, record)?.is_some_and(|info| info.size == 0) {
                let all =
                    t.g.copy
                        .objects_of(t.cx, record.inode.0)
                        .map_err(|error| trouble(t.g, record, (0, 0), error))?;
                if all.iter().all(|(_, info)| info.size == 0) {
                    t.p.delete_own(t.g, t.cx, record.inode)?;
                    t.p.cold.deleted_at = t.g.copy.head().sequence;
                }
            }
        }
        self.failed
            .first()
            .map_or(Ok(()), |server| unavailable(format!("data server {server} does not answer")))
    }
}
