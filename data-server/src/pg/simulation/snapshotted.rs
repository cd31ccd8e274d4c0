//! A file with snapshots, as its writer, its readers and the metadata leader treat it, beside a model that copies the file.
//!
//! Five kinds of work go on at once, each with one request at a time.

use std::collections::BTreeMap;

use bytes::Bytes;
use protocol::crc32c::crc32c;
use protocol::data::{DataError, DataRequest, DataResponse, ObjectContext};
use protocol::map::ClusterMap;
use protocol::split::Extent;
use protocol::ticket::Ticket;
use protocol::{DataServerId, InodeId, MapEpoch, ObjectId, PgId, RequestId, SessionId, Truncation};

use super::world::{CHUNK, PG, Rng};
use crate::pg::versions::{Pruning, Versioning};

const INODE: InodeId = InodeId(200);
const CHUNKS: usize = 4;
const SIZE: usize = CHUNKS * CHUNK as usize;
const SNAPSHOTS_MAX: usize = 5;
const RETRY_MS: u64 = 350;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    Writer,
    Reader,
    Barrier,
    Collector,
    Reclaimer,
}

#[derive(Clone, Debug)]
enum Intent {
    /// A write or a zeroing, after which the file has these bytes.
    Change(usize, Vec<u8>),
    ReadLive(usize, usize),
    ReadAt(u64, usize, usize),
    Barrier(u64),
    /// Of the truncations up to this one.
    Trim(u64),
    Prune,
}

#[derive(Debug)]
struct Job {
    intent: Intent,
    body: DataRequest,
    versioning: Option<Versioning>,
    payload: Bytes,
    /// The groups that it has yet to visit, if it is for all.
    groups: Vec<Extent>,
    /// Those that an answer may come for.
    attempts: Vec<u64>,
    retry_at: u64,
}

pub(super) struct Sent {
    pub(super) server: DataServerId,
    pub(super) pg: PgId,
    pub(super) attempt: u64,
    pub(super) body: DataRequest,
    pub(super) versioning: Option<Versioning>,
    pub(super) payload: Bytes,
}

#[derive(Debug)]
struct Snapshot {
    /// Two if a fenced writer's last write may be in it, until a read has shown which.
    contents: Vec<Vec<u8>>,
    truncations: Vec<Truncation>,
    is_ready: bool,
}

/// What the file's users do next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Mode {
    #[default]
    Everything,
    /// Nothing new but checks and reclaiming.
    Quiet,
}

/// How often things happened.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    /// Reads of snapshots that differ from the live file.
    pub(super) old_reads: u64,
    pub(super) trims: u64,
    pub(super) prunes: u64,
    pub(super) fences: u64,
}

#[derive(Debug, Default)]
pub(super) struct SnapshottedFile {
    pub(super) mode: Mode,
    pub(super) counts: Counts,
    /// Saving coded bytes needs space, so a trim may have to wait for that.
    pub(super) may_be_coded: bool,
    /// Shorter than `SIZE` where zeros follow.
    contents: Vec<u8>,
    /// Chunks whose contents are not known, until they are written anew.
    unknown: Vec<usize>,
    truncations: Vec<Truncation>,
    trimmed: u64,
    revision: u64,
    snapshots: BTreeMap<u64, Snapshot>,
    /// A snapshot was deleted at this revision, and nothing was pruned since.
    deleted_at: Option<u64>,
    /// The running trim began at this revision.
    trim_began: u64,
    /// Chunks of snapshots that are to be read whole.
    checks: Vec<(u64, usize)>,
    fence: MapEpoch,
    requests: u64,
    attempts: u64,
    jobs: BTreeMap<Lane, Job>,
}

fn padded(bytes: &[u8], length: usize) -> Vec<u8> {
    bytes.iter().copied().chain(std::iter::repeat(0)).take(length).collect()
}

fn changed(contents: &[u8], at: usize, bytes: &[u8]) -> Vec<u8> {
    let mut contents = padded(contents, SIZE);
    contents[at..][..bytes.len()].copy_from_slice(bytes);
    contents
}

/// Offset and length of some bytes of one chunk.
fn any_range(rng: &mut Rng) -> (usize, usize) {
    let at = rng.below(SIZE as u64);
    let most = if rng.chance(600) { 6 } else { u64::from(CHUNK) };
    (at as usize, 1 + rng.below(most.min(u64::from(CHUNK) - at % u64::from(CHUNK))) as usize)
}

impl SnapshottedFile {
    pub(super) fn is_idle(&self) -> bool {
        let is_trimmed = self.truncations.last().is_none_or(|last| last.seq <= self.trimmed);
        self.jobs.is_empty() && self.checks.is_empty() && self.deleted_at.is_none() && is_trimmed
    }

    /// Has every ready snapshot read whole.
    pub(super) fn check_all(&mut self) {
        let ready = self.snapshots.iter().filter(|(_, snapshot)| snapshot.is_ready);
        self.checks = ready.flat_map(|(revision, _)| (0..CHUNKS).map(|chunk| (*revision, chunk))).collect();
    }

    /// Deletes the snapshots that `is_deleted` chooses. The writer has no request under way.
    pub(super) fn delete(&mut self, is_deleted: impl Fn(u64) -> bool) {
        self.revision += 1;
        self.snapshots.retain(|revision, _| !is_deleted(*revision));
        self.deleted_at = Some(self.revision);
    }

    /// All servers have lost their power: pending snapshots go, and the live file may have lost writes.
    pub(super) fn lose_unsynced(&mut self) {
        self.jobs.retain(|lane, _| ![Lane::Writer, Lane::Barrier].contains(lane));
        self.snapshots.retain(|_, snapshot| snapshot.is_ready);
        self.delete(|_| false);
        self.unknown = (0..CHUNKS).collect();
    }

    /// Now and then the writer's session ends in a write, and a snapshot is taken at once. Returns the session to be fenced.
    pub(super) fn abandon_writer(&mut self, rng: &mut Rng) -> Option<SessionId> {
        let Intent::Change(at, bytes) = self.jobs.get(&Lane::Writer)?.intent.clone() else { return None };
        if !self.may_take() || !rng.chance(4) {
            return None;
        }
        self.jobs.remove(&Lane::Writer);
        self.take(vec![padded(&self.contents, SIZE), changed(&self.contents, at, &bytes)]);
        self.unknown.push(at / CHUNK as usize);
        let session = self.session();
        self.counts.fences += 1;
        Some(session)
    }

    pub(super) fn note_fence(&mut self, fence: MapEpoch) {
        self.fence = fence;
    }

    fn session(&self) -> SessionId {
        SessionId(2000 + self.counts.fences)
    }

    fn may_take(&self) -> bool {
        self.mode == Mode::Everything && self.unknown.is_empty() && self.snapshots.len() < SNAPSHOTS_MAX
    }

    fn take(&mut self, contents: Vec<Vec<u8>>) {
        self.revision += 1;
        let truncations = self.truncations.clone();
        self.snapshots.insert(self.revision, Snapshot { contents, truncations, is_ready: false });
    }

    fn stamp(&self) -> Option<Versioning> {
        self.snapshots.keys().next_back().map(|newest| Versioning::Stamp(*newest))
    }

    /// Begins what is due, and returns the requests to send now.
    pub(super) fn step(&mut self, now: u64, rng: &mut Rng, map: &ClusterMap) -> Vec<Sent> {
        for lane in [Lane::Writer, Lane::Reader, Lane::Barrier, Lane::Collector, Lane::Reclaimer] {
            if !self.jobs.contains_key(&lane)
                && let Some(intent) = self.choose(lane, rng)
            {
                let job = self.job(intent);
                self.jobs.insert(lane, job);
            }
        }
        let mut sent = Vec::new();
        for job in self.jobs.values_mut().filter(|job| job.retry_at <= now) {
            let Some((pg, server)) = job.route(map, self.fence) else { continue };
            self.attempts += 1;
            job.attempts.push(self.attempts);
            job.retry_at = now + RETRY_MS;
            let (body, versioning, payload) = (job.body.clone(), job.versioning.clone(), job.payload.clone());
            sent.push(Sent { server, pg, attempt: self.attempts, body, versioning, payload });
        }
        sent
    }

    fn choose(&mut self, lane: Lane, rng: &mut Rng) -> Option<Intent> {
        let is_quiet = self.mode == Mode::Quiet;
        match lane {
            Lane::Writer if is_quiet => None,
            Lane::Writer => self.choose_change(rng),
            Lane::Reader => {
                if let Some((revision, chunk)) = self.checks.pop() {
                    let read = Intent::ReadAt(revision, chunk * CHUNK as usize, CHUNK as usize);
                    return self.snapshots.contains_key(&revision).then_some(read);
                }
                let nth = rng.below(self.snapshots.len() as u64) as usize;
                let (revision, snapshot) = self.snapshots.iter().nth(nth)?;
                let (at, length) = any_range(rng);
                (snapshot.is_ready && !is_quiet).then_some(Intent::ReadAt(*revision, at, length))
            }
            Lane::Barrier => {
                let pending = self.snapshots.iter().find(|(_, snapshot)| !snapshot.is_ready);
                pending.map(|(revision, _)| Intent::Barrier(*revision))
            }
            Lane::Collector => {
                let newest = self.truncations.last()?.seq;
                self.trim_began = self.revision;
                (newest > self.trimmed && (is_quiet || rng.chance(30))).then_some(Intent::Trim(newest))
            }
            Lane::Reclaimer => {
                // A trim may still save under the stamp of the deleted snapshot.
                let is_trimming =
                    |at: &u64| self.jobs.contains_key(&Lane::Collector) && self.trim_began < *at;
                self.deleted_at.filter(|at| !is_trimming(at))?;
                self.deleted_at = None;
                Some(Intent::Prune)
            }
        }
    }

    /// What the leader does while it has the file's write leases takes no request.
    fn choose_change(&mut self, rng: &mut Rng) -> Option<Intent> {
        let mut fresh = |length| (0..length).map(|_| 1 + rng.below(255) as u8).collect::<Vec<_>>();
        if let Some(chunk) = self.unknown.last() {
            return Some(Intent::Change(chunk * CHUNK as usize, fresh(CHUNK)));
        }
        let bytes = fresh(CHUNK);
        let (at, length) = any_range(rng);
        match rng.below(20) {
            0..10 => return Some(Intent::Change(at, bytes[..length].to_vec())),
            10 | 11 => return Some(Intent::Change(at, vec![0; length])),
            12 => return Some(Intent::ReadLive(at, length)),
            13 | 14 => {
                self.revision += 1;
                self.truncations.retain(|older| older.size < at as u64);
                self.truncations.push(Truncation { seq: self.revision, size: at as u64 });
                self.contents.truncate(at);
            }
            15..18 if self.may_take() => self.take(vec![padded(&self.contents, SIZE)]),
            _ => {
                let chosen = self.snapshots.keys().nth(rng.below(SNAPSHOTS_MAX as u64) as usize).copied()?;
                self.delete(|revision| revision == chosen);
            }
        }
        None
    }

    fn job(&mut self, intent: Intent) -> Job {
        let fence = self.fence;
        let context = |at: usize, truncations: &[Truncation]| ObjectContext {
            object: ObjectId { pool: PG.pool, inode: INODE, chunk: at as u32 / CHUNK },
            pg_num: 0,
            chunk_size: CHUNK,
            truncations: truncations.to_vec(),
            fence,
            ticket: Ticket::default(),
        };
        let read = |at: usize, length: usize, truncations: &[Truncation]| DataRequest::Read {
            context: context(at, truncations),
            offset: at as u32 % CHUNK,
            length: length as u32,
            floor: None,
            near: false,
            lease: false,
        };
        let (sync, mut payload) = (DataRequest::Sync { pgs: Vec::new(), written: Vec::new() }, Bytes::new());
        let (body, versioning) = match &intent {
            Intent::Change(at, bytes) => {
                self.requests += 1;
                let request =
                    RequestId { session: self.session(), sequence: self.requests, low_water: self.requests };
                let (context, offset) = (context(*at, &self.truncations), *at as u32 % CHUNK);
                let body = if bytes[0] == 0 {
                    DataRequest::Zero { request, context, offset, length: bytes.len() as u32 }
                } else {
                    payload = Bytes::from(bytes.clone());
                    DataRequest::Write { request, context, offset, crc: crc32c(bytes) }
                };
                (body, self.stamp())
            }
            Intent::ReadLive(at, length) => (read(*at, *length, &self.truncations), None),
            Intent::ReadAt(revision, at, length) => {
                (read(*at, *length, &self.snapshots[revision].truncations), Some(Versioning::At(*revision)))
            }
            Intent::Barrier(_) => (sync, Some(Versioning::Barrier(fence))),
            &Intent::Trim(floor) => {
                let truncations = self.truncations.clone();
                (
                    DataRequest::TrimInode {
                        pg: PG,
                        pg_num: 0,
                        inode: INODE,
                        chunk_size: CHUNK,
                        truncations,
                        floor,
                    },
                    self.stamp(),
                )
            }
            Intent::Prune => {
                let snapshots = self.snapshots.keys().copied().collect();
                (
                    sync,
                    Some(Versioning::Prune(Pruning {
                        inode: INODE,
                        snapshots,
                        revision: self.revision,
                        fence,
                    })),
                )
            }
        };
        Job { intent, body, versioning, payload, groups: Vec::new(), attempts: Vec::new(), retry_at: 0 }
    }

    pub(super) fn answer(
        &mut self,
        now: u64,
        attempt: u64,
        response: DataResponse,
        payload: &Bytes,
    ) -> Result<(), String> {
        let Some((&lane, job)) = self.jobs.iter_mut().find(|(_, job)| job.attempts.contains(&attempt)) else {
            return Ok(());
        };
        match response {
            Ok(_) => {}
            Err(
                DataError::Unavailable(_)
                | DataError::NotPrimary { .. }
                | DataError::Overloaded
                | DataError::Corrupt(_),
            ) => {
                job.retry_at = job.retry_at.min(now + 15);
                return Ok(());
            }
            Err(DataError::Full)
                if lane == Lane::Writer
                    || (self.may_be_coded && lane == Lane::Collector && job.versioning.is_some()) =>
            {
                return Ok(());
            }
            Err(error) => return Err(format!("{error:?} answers {job:?}")),
        }
        job.groups.pop();
        (job.attempts, job.retry_at) = (Vec::new(), 0);
        if !job.groups.is_empty() {
            return Ok(());
        }
        let job = self.jobs.remove(&lane).expect("it was found");
        self.finish(job.intent, payload)
    }

    fn finish(&mut self, intent: Intent, payload: &Bytes) -> Result<(), String> {
        let live = padded(&self.contents, SIZE);
        match intent {
            Intent::Change(at, bytes) => {
                self.contents = changed(&live, at, &bytes);
                self.unknown.retain(|chunk| *chunk != at / CHUNK as usize);
            }
            Intent::ReadLive(at, length) if padded(payload, length) != live[at..][..length] => {
                return Err(format!("the file has {payload:?} at {at}, not {:?}", &live[at..][..length]));
            }
            Intent::ReadLive(..) => {}
            Intent::ReadAt(revision, at, length) => {
                let Some(Snapshot { contents, .. }) = self.snapshots.get_mut(&revision) else {
                    return Ok(());
                };
                let (found, expected) = (padded(payload, length), contents[0][at..][..length].to_vec());
                contents.retain(|contents| contents[at..][..length] == found);
                if contents.is_empty() {
                    return Err(format!("snapshot {revision} has {found:?} at {at}, not {expected:?}"));
                }
                self.counts.old_reads += u64::from(found != live[at..][..length]);
            }
            Intent::Barrier(revision) => {
                self.snapshots.entry(revision).and_modify(|snapshot| snapshot.is_ready = true);
            }
            Intent::Trim(seq) => {
                self.truncations.retain(|truncation| truncation.seq >= seq);
                (self.trimmed, self.counts.trims) = (seq, self.counts.trims + 1);
            }
            Intent::Prune => self.counts.prunes += 1,
        }
        Ok(())
    }
}

impl Job {
    fn route(&mut self, map: &ClusterMap, fence: MapEpoch) -> Option<(PgId, DataServerId)> {
        if let DataRequest::Read { context, .. }
        | DataRequest::Write { context, .. }
        | DataRequest::Zero { context, .. } = &mut self.body
        {
            let (pg, config) = map.locate(context.object)?;
            (context.pg_num, context.fence) = (config.pg_num, fence);
            return Some((pg, config.primary?));
        }
        let groups: Vec<_> = match self.groups.is_empty() {
            true => map.extents(PG.pool).collect(),
            false => self.groups.iter().flat_map(|group| map.successors(*group)).collect(),
        };
        if groups != self.groups {
            (self.groups, self.attempts) = (groups, Vec::new());
        }
        let group = *self.groups.last()?;
        match &mut self.body {
            DataRequest::Sync { pgs, .. } => *pgs = vec![group],
            DataRequest::TrimInode { pg, pg_num, .. } => (*pg, *pg_num) = (group.pg, group.pg_num),
            other => unreachable!("{other:?} is not sent"),
        }
        Some((group.pg, map.pgs.get(&group.pg)?.primary?))
    }
}
