//! Ends the stripes that supply nothing, and deletes loose fragments. Several chunks share one sync.

use super::job::edit;
use super::plan::{disposable, tidied};
use super::{Turn, unavailable, wait_unless};
use crate::pg::cold::{Answer, Place, Presence, Slot, record_of};
use crate::pg::primary::order::{Judged, trouble};
use bytes::Bytes;
use protocol::DataServerId;
use protocol::cold::fragment::{FragmentId, Request};
use protocol::replication::GroupObject;
use std::collections::{BTreeMap, BTreeSet};

pub(super) const CHUNKS_MAX: usize = 32;

#[derive(Debug)]
enum Stage {
    /// So many chunks are done.
    Tidy(usize),
    Sync(u64),
    Delete(Vec<(DataServerId, Slot<Answer>)>),
    Forget,
}

#[derive(Debug)]
pub(super) struct Cleanup {
    pub(super) chunks: Vec<GroupObject>,
    stage: Stage,
    /// Fragments that became loose before the sync.
    doomed: Vec<(GroupObject, Vec<Place>)>,
    failed: BTreeSet<DataServerId>,
}

impl Cleanup {
    pub(super) fn new(chunks: Vec<GroupObject>) -> Self {
        Self { chunks, stage: Stage::Tidy(0), doomed: Vec::new(), failed: BTreeSet::new() }
    }

    pub(super) fn step(&mut self, t: &mut Turn<'_, '_>) -> Judged<()> {
        loop {
            self.stage = match self.stage {
                Stage::Tidy(done) if done < self.chunks.len() => {
                    t.warm(if done == 0 { &self.chunks } else { &[] })?;
                    self.tidy(t, self.chunks[done])?;
                    Stage::Tidy(done + 1)
                }
                Stage::Tidy(_) if self.doomed.is_empty() => Stage::Forget,
                Stage::Tidy(_) => Stage::Sync(t.g.copy.head().sequence),
                Stage::Sync(upto) => {
                    t.settle(upto)?;
                    Stage::Delete(self.delete(t))
                }
                Stage::Delete(ref answers) => {
                    wait_unless(answers.iter().all(|(_, answer)| answer.is_filled()))?;
                    let failed = answers
                        .iter()
                        .filter(|(_, answer)| answer.take().is_none_or(|(response, _)| response.is_err()));
                    self.failed = failed.map(|(server, _)| *server).collect();
                    Stage::Forget
                }
                Stage::Forget => return self.forget(t),
            };
        }
    }

    fn tidy(&mut self, t: &mut Turn<'_, '_>, object: GroupObject) -> Judged<()> {
        let layout = t.placer().layout;
        if let Some(mut chunk) = t.load(object)? {
            let record = tidied(&chunk, &layout);
            t.store(&mut chunk, record)?;
            let doomed: Vec<Place> = disposable(&chunk.record, &layout).copied().collect();
            self.doomed.extend((!doomed.is_empty()).then_some((object, doomed)));
        } else if t.p.info_of(t.g, t.cx, object)?.is_none_or(|info| info.size == 0) {
            // The record is unreadable and covers nothing. Its holders' sweeps find its fragments.
            t.p.cut_own(t.g, t.cx, record_of(object), 0)?;
            t.p.cold.scan.recount_soon();
        }
        Ok(())
    }

    fn delete(&self, t: &Turn<'_, '_>) -> Vec<(DataServerId, Slot<Answer>)> {
        let (layout, pool, mut ids) =
            (t.placer().layout, t.g.copy.pg.pool, BTreeMap::<_, Vec<FragmentId>>::new());
        for place in self
            .doomed
            .iter()
            .flat_map(|(_, places)| places)
            .filter(|place| layout.presence(place) == Presence::Up)
        {
            ids.entry(place.server).or_default().push(place.id);
        }
        ids.into_iter()
            .map(|(server, ids)| (server, t.g.cold.call(server, Request::Delete { pool, ids }, Bytes::new())))
            .collect()
    }

    fn forget(&mut self, t: &mut Turn<'_, '_>) -> Judged<()> {
        while let Some((object, places)) = self.doomed.last() {
            edit(t, *object, |record| {
                record.loose.retain(|place| !places.contains(place) || self.failed.contains(&place.server))
            })?;
            self.doomed.pop();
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
