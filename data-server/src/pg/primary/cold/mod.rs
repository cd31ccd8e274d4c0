//! The primary's part in [cold data](crate::pg::cold). It changes chunks and their records with ordinary operations.
//!
//! A crash keeps a prefix of the log, so every prefix is valid:
//!
//! * No change of a record changes what a read sees.
//! * A record names a fragment before that exists, and until its end is durable on all members.
//! * Replicas are freed only after a record covers them with fragments that are all durable.
//! * A cut needs no change of the record, whose cover counts only within the chunk. It is clipped before the chunk grows again.
//! * Likewise a [punch](crate::pg::cold::Record::punch) is in the record before it happens, and is clipped before the next write.
//!
//! | module | job |
//! |---|---|
//! | `chunk` | a chunk together with its record: the one place that tells holes from coded bytes |
//! | `requests`, `fetches` | what clients' requests do first, and their wait for holders |
//! | `scan`, `plan`, `queue` | counting stripes, and finding the chunks that need a job |
//! | `job`, `cleanup` | writing fragments, and deleting them |
//! | `pressure` | hurrying when space runs out |
//! | `audit` | having holders check their fragments |
//! | `questions` | answers to holders and to `fsck` |

mod audit;
mod chunk;
mod cleanup;
mod fetches;
mod job;
mod plan;
mod pressure;
mod questions;
mod queue;
mod requests;
mod scan;

pub(in crate::pg) use fetches::Carried;
pub(super) use fetches::Want;
pub(super) use pressure::{expects_room, note_room};
pub(in crate::pg) use questions::{answer, coded_bytes, spans};
pub(super) use requests::{Edit, data_in, is_coded, look, lost_in, note_trim, pace_trim, prepare, read};

use super::Primary;
use super::order::{Judged, Verdict};
use super::peer::PeerRole;
use crate::pg::cold::{Lane, Placer, Urgency};
use crate::pg::group::{Group, touches};
use crate::pg::types::{Context, Tick};
use audit::Audit;
use cleanup::Cleanup;
use fetches::Fetches;
use job::Job;
use protocol::cold::PoolReport;
use protocol::data::DataError;
use protocol::replication::{GroupObject, Room, Unit};
use protocol::split::Extent;
use queue::Queue;
use scan::Scan;
use std::rc::Rc;

/// Background work that takes longer than so many times `Settings::retry_ms` is given up, and begun again later.
const DEADLINE_FACTOR: u64 = 60;

/// The state of one tenure.
#[derive(Debug, Default)]
pub(in crate::pg) struct Cold {
    pub(super) fetches: Fetches,
    /// Belongs to the request that is being judged.
    pub(super) carried: Carried,
    pub(super) audit: Audit,
    placer: Option<Placer>,
    /// Chunks whose version is at most this are cold.
    cold_upto: u64,
    /// A member is nearly full.
    is_hurried: bool,
    scan: Scan,
    queue: Queue,
    work: Option<(Work, Urgency, Tick)>,
    /// Promotions that may not be committed yet, each with its sequence.
    promoted: Vec<(GroupObject, u64)>,
    /// The sequence of the last deletion of records.
    deleted_at: u64,
}

#[derive(Debug)]
enum Work {
    Job(Box<Job>),
    Cleanup(Cleanup),
}

impl Cold {
    /// Objects have changed without an operation: a split has moved some, or a scrub has replaced one.
    pub(super) fn start_over(&mut self) {
        (self.placer, self.scan, self.queue, self.work, self.audit) = Default::default();
    }

    pub(in crate::pg) fn is_busy_in(&self, lane: Lane) -> bool {
        match lane {
            Lane::Scan => false,
            Lane::Audit => self.audit.is_busy(),
            Lane::Job => self.work.is_some(),
        }
    }

    /// The chunk may have stripes that supply nothing any more.
    pub(super) fn note_cut(&mut self, g: &Group, chunk: GroupObject) {
        if g.copy.has_stripes {
            self.queue.push(Urgency::Upkeep, chunk);
        }
    }

    /// A change waits for earlier promotions. A member that lacks one would otherwise be sent it with the changed bytes.
    pub(super) fn await_promotions(&mut self, unit: Unit, committed: u64) -> Judged<()> {
        self.promoted.retain(|(_, sequence)| *sequence > committed);
        wait_unless(!self.promoted.iter().any(|(chunk, _)| touches(unit, Unit::Object(*chunk))))
    }
}

fn wait_unless(is_ready: bool) -> Judged<()> {
    if is_ready { Ok(()) } else { Err(Verdict::Wait) }
}

fn unavailable<T>(why: impl ToString) -> Judged<T> {
    Err(DataError::Unavailable(why.to_string()).into())
}

fn holds_still(p: &Primary, g: &Group) -> bool {
    p.is_active() && g.config().activated && !g.is_undivided() && !p.split.is_draining()
}

/// Whether no member could lead with a log that a sync does not reach.
fn are_all_certain(p: &Primary, g: &Group) -> bool {
    p.has_quorum(g)
        && p.peers
            .values()
            .all(|peer| peer.role == PeerRole::Learner || (peer.role == PeerRole::Certain && peer.is_whole()))
}

fn has_plenty_of_room(p: &Primary, cx: &Context<'_>) -> bool {
    let mut rooms = p.peers.values().filter(|peer| !peer.waits_for_room()).map(|peer| peer.room);
    cx.store.room() == Room::Plenty && rooms.all(|room| room == Room::Plenty)
}

fn is_clean(p: &Primary, g: &Group) -> bool {
    are_all_certain(p, g) && g.config().learners.is_empty() && g.config().in_sync.len() >= g.view.size
}

pub(in crate::pg) fn wanted(p: &Primary, g: &Group, lane: Lane, now: Tick) -> Option<Urgency> {
    p.cold.placer.as_ref().filter(|_| holds_still(p, g) && !g.stalled && !p.cold.is_busy_in(lane))?;
    match lane {
        Lane::Scan => scan::wanted(&p.cold, now),
        Lane::Audit => p.cold.audit.wanted(now),
        Lane::Job => {
            let possible = p.cold.queue.due(now).filter(|urgency| match urgency {
                Urgency::Upkeep => are_all_certain(p, g),
                Urgency::Conversion => is_clean(p, g),
                _ => p.has_quorum(g) && p.peers.values().all(|peer| !peer.needed() || peer.is_whole()),
            });
            let hurries = |urgency| urgency == Urgency::Conversion && p.cold.is_hurried;
            possible.map(|urgency| if hurries(urgency) { Urgency::Hurried } else { urgency }).min()
        }
    }
}

pub(in crate::pg) fn report(p: &Primary, g: &Group, report: &mut PoolReport) {
    let (cold, pg) = (&p.cold, g.copy.pg);
    let count = cold.scan.count().filter(|_| p.is_active() && !g.is_undivided());
    report.has_stripes |= count.map_or(g.copy.has_stripes, |count| count.tally != Default::default());
    let Some(count) = count else { return };
    let is_current = g.cold.layout(pg.pool).is_some_and(|layout| Rc::ptr_eq(&layout, &count.placer.layout))
        && cold.placer.as_ref() == Some(&count.placer)
        && !cold.audit.has_doubts();
    report.groups.push((Extent { pg, pg_num: g.copy.pg_num }, is_current));
    report.tally.add(&count.tally);
    report.queued += cold.queue.len() + u64::from(cold.work.is_some() || scan::is_behind(cold));
}

/// One step of a primary.
pub(in crate::pg) struct Turn<'a, 'b> {
    pub(in crate::pg) p: &'a mut Primary,
    pub(in crate::pg) g: &'a mut Group,
    pub(in crate::pg) cx: &'a mut Context<'b>,
}

impl Turn<'_, '_> {
    /// Takes up the newest layout, members and ages.
    pub(in crate::pg) fn follow(&mut self) {
        if !holds_still(self.p, self.g) || !self.cx.leased() {
            self.abandon();
        }
        let Some(layout) = self.g.cold.layout(self.g.copy.pg.pool).filter(|_| self.p.is_active()) else {
            return;
        };
        pressure::follow(self, &layout);
        let (config, cold) = (self.g.config(), &mut self.p.cold);
        let preferred = match layout.wanted().filter(|(code, policy)| code.k == 1 && policy.class.is_none()) {
            None => Some(Vec::new()),
            Some(_) if config.learners.is_empty() && config.in_sync.len() == self.g.view.size => {
                Some(config.in_sync.iter().map(|member| member.server).collect())
            }
            Some(_) => None,
        };
        let placer = Placer { layout, preferred, avoided: Vec::new() };
        if cold.placer.as_ref() != Some(&placer) {
            let before = cold.placer.as_ref().map(|before| &*before.layout);
            cold.audit.handle_layout(before, &placer.layout);
            if before.is_none_or(|before| before.policy != placer.layout.policy) {
                cold.scan.forget_chunks();
            }
            cold.queue.retry_now();
            cold.placer = Some(placer);
        }
    }

    pub(in crate::pg) fn start(&mut self, lane: Lane, random: u128) {
        self.follow();
        let Some(urgency) = wanted(self.p, self.g, lane, self.cx.now).filter(|_| self.cx.leased()) else {
            return;
        };
        let urgency = if urgency == Urgency::Hurried { Urgency::Conversion } else { urgency };
        let deadline = Tick(self.cx.now.0 + DEADLINE_FACTOR * self.g.settings.retry_ms);
        let layout = self.placer().layout;
        let mut chunks =
            |most| std::iter::from_fn(|| self.p.cold.queue.pop(urgency)).take(most).collect::<Vec<_>>();
        let work = match (lane, urgency) {
            (Lane::Scan, _) => return scan::step(self),
            (Lane::Audit, _) => return self.p.cold.audit.start(deadline),
            (Lane::Job, Urgency::Upkeep) => Work::Cleanup(Cleanup::new(chunks(cleanup::CHUNKS_MAX), layout)),
            (Lane::Job, _) => Work::Job(Box::new(Job::new(chunks(1)[0], urgency, random))),
        };
        self.p.cold.work = Some((work, urgency, deadline));
    }

    /// Goes on with everything that waits. The primary serves.
    pub(super) fn pump(&mut self) {
        fetches::pump(self);
        if !holds_still(self.p, self.g) {
            return self.abandon();
        }
        audit::pump(self);
        let Some((mut work, urgency, deadline)) = self.p.cold.work.take() else { return };
        let outcome = match &mut work {
            Work::Job(job) => job.step(self),
            Work::Cleanup(cleanup) => cleanup.step(self),
        };
        match outcome {
            Err(Verdict::Wait) if self.cx.now < deadline => {
                return self.p.cold.work = Some((work, urgency, deadline));
            }
            Ok(()) => self.p.cold.queue.note_success(urgency),
            Err(verdict) => {
                let why = match self.explain(verdict) {
                    DataError::Unavailable(why) => why,
                    other => other.to_string(),
                };
                if self.p.cold.queue.note_failure(urgency, self.cx.now, self.g.settings.retry_ms) {
                    tracing::warn!(
                        "placement group {}: work on cold data ({urgency:?}) keeps failing: {why}",
                        self.g.copy.pg
                    );
                }
            }
        }
        for chunk in work.chunks() {
            match self.load(chunk) {
                Ok(Some(loaded)) => self.examine(&loaded),
                Ok(None) => {}
                Err(_) => self.p.cold.queue.push(Urgency::Upkeep, chunk),
            }
        }
    }

    fn abandon(&mut self) {
        self.p.cold.audit.abandon();
        for chunk in self.p.cold.work.take().iter().flat_map(|(work, ..)| work.chunks()) {
            self.p.cold.queue.push(Urgency::Upkeep, chunk);
        }
    }

    /// The error for a caller that does not wait. Damage is repaired meanwhile.
    fn explain(&mut self, verdict: Verdict) -> DataError {
        match verdict {
            Verdict::Refuse(error) => error,
            Verdict::Wait | Verdict::Fetch(_) => {
                DataError::Unavailable("it waits for a disk or a member".to_owned())
            }
            Verdict::Damaged { object, offset, length } => {
                self.p.begin_repair(self.g, self.cx.now, object, offset, length, None);
                match self.p.is_hopeless(object) {
                    true => DataError::Corrupt(self.g.copy.key(object).to_string()),
                    false => DataError::Unavailable("a damaged block is being repaired".to_owned()),
                }
            }
        }
    }

    fn count_repairs(&mut self, repaired: u64) {
        let counts = &mut self.g.copy.scrub;
        counts.repaired += repaired;
        // A mark survives a handover in the log, while the count of the primary that made it may not.
        counts.found = counts.found.max(counts.repaired);
    }

    fn placer(&self) -> Placer {
        self.p.cold.placer.clone().expect("background work starts only with a layout")
    }

    /// Succeeds when the log up to this sequence is durable on all members that count.
    fn sync(&mut self, upto: u64) -> Judged<()> {
        self.p.check_writable(self.g, false)?;
        let mut is_durable = self.g.copy.reached().durable >= upto;
        if !is_durable && !self.g.copy.is_syncing(upto) {
            self.g.request_durable();
        }
        for peer in self.p.peers.values_mut().filter(|peer| peer.needed()) {
            peer.sync(self.g, upto);
            is_durable &= peer.durable >= upto;
        }
        wait_unless(is_durable && self.p.committed >= upto)
    }

    /// Succeeds when no rollback and no other member can bring back a record from before this sequence.
    fn settle(&mut self, upto: u64) -> Judged<()> {
        if are_all_certain(self.p, self.g) {
            self.sync(upto)
        } else {
            unavailable("a member is not up to date")
        }
    }
}

impl Work {
    fn chunks(&self) -> Vec<GroupObject> {
        match self {
            Self::Job(job) => vec![job.chunk],
            Self::Cleanup(cleanup) => cleanup.chunks.clone(),
        }
    }
}
