//! A read: from the primary of the object's group or another in-sync member, and from a second one where the first is
//! silent. What [`policy`](super::policy) decides is done here.

use super::attempt::{self, Target};
use super::policy::{Candidate, Choice};
use super::servers::ServerKey;
use super::write_data::Payload;
use super::{Basis, DataClient, DataFailure, Piece, room, within};
use bytes::Bytes;
use protocol::crc32c::crc32c;
use protocol::data::{DataReply, DataRequest, ObjectContext, ReadFloor};
use protocol::data_call::Versioning;
use protocol::transport::rpc::RpcError;
use protocol::{DataServerId, MapEpoch, PgId};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::{JoinSet, spawn_local};
use tokio::time::Instant;

/// Reads whose bytes arrive damaged are repeated this often.
const DAMAGED_READS_MAX: u32 = 3;
/// A read of several chunks that met this many writes in a row fails.
const ROUNDS_MAX: u32 = 1000;
/// Between two looks whether another hedge is within the bounds.
const LOOK_AGAIN: Duration = Duration::from_millis(10);

/// Who may answer a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The primary only.
    Primary,
    /// The primary, and another member where it is silent.
    PrimaryFirst,
    /// Whoever is best.
    Any,
}

/// What was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadBytes {
    /// The bytes.
    pub bytes: Bytes,
    /// As [`DataReply::Data::member`](DataReply::Data): they count only if the metadata leader, asked since the read
    /// began, says no newer epoch.
    pub member: Option<MapEpoch>,
    /// What the object was.
    pub stamp: Stamp,
}

/// Reads of an object under the same truncations that have equal stamps found the same bytes in it: see
/// [`DataReply::Data::changed`](DataReply::Data).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// The configuration of the object's group.
    pub version: u64,
    /// The operation that changed it last.
    pub changed: u64,
}

/// How reads of this mount were answered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadCounts {
    /// By primaries.
    pub by_primaries: u64,
    /// By other members.
    pub by_members: u64,
    /// A second server was asked, as the first was silent.
    pub hedged: u64,
    /// And that one answered first.
    pub hedges_won: u64,
    /// A member left it to the primary.
    pub referred: u64,
    /// Repeated, as the member that had answered knew an older map than the metadata leader.
    pub repeated: u64,
    /// Their bytes were here already, and confirmed.
    pub ahead: u64,
    /// Their bytes came from the disk of a data server on this machine.
    pub near: u64,
}

/// What is to be read.
struct Wanted {
    piece: Piece,
    context: ObjectContext,
    /// A server on this machine may say where the bytes are.
    near: bool,
    /// A primary may name the holders of coded bytes.
    is_referable: bool,
}

impl Wanted {
    fn request(&self, floor: Option<ReadFloor>) -> DataRequest {
        let Piece { offset, length, .. } = self.piece;
        DataRequest::Read {
            context: self.context.clone(),
            offset,
            length,
            floor,
            near: self.near,
            lease: false,
        }
    }
}

/// A read that another member may answer.
#[derive(Clone, Copy)]
struct Plan {
    pg: PgId,
    choice: Choice,
    primary: DataServerId,
    member: ServerKey,
    floor: ReadFloor,
}

impl DataClient {
    /// How reads were answered so far.
    pub(crate) fn read_counts(&self) -> ReadCounts {
        self.read_counts.get()
    }

    pub(crate) fn count_repeated_read(&self) {
        self.count(|counts| counts.repeated += 1);
    }

    pub(super) fn count(&self, change: impl FnOnce(&mut ReadCounts)) {
        let mut counts = self.read_counts.get();
        change(&mut counts);
        self.read_counts.set(counts);
    }

    /// The metadata leader spoke of this map epoch: members that know only older ones are of no use.
    pub(crate) fn note_epoch(&self, epoch: MapEpoch) {
        self.heard.set(self.heard.get().max(epoch));
    }

    /// Reads one piece. What the object does not have is missing at the end of the answer.
    pub async fn read(
        self: &Rc<Self>,
        basis: &Basis,
        piece: Piece,
        source: Source,
    ) -> Result<ReadBytes, DataFailure> {
        if piece.length == 0 {
            return self.fetch(basis, piece, source).await;
        }
        match self.read_kept(basis, piece, source).await? {
            Some(read) => Ok(read),
            None => self.fetch(basis, piece, source).await,
        }
    }

    /// Reads pieces as they were at one moment, also if they are of several objects.
    ///
    /// When all have come, every object is asked whether it still is what was read. If so, all of them were that at once,
    /// between the last piece and the first question. If not, somebody writes to these objects, though perhaps elsewhere
    /// in them: from then on all is read twice and the bytes are compared.
    pub(crate) async fn read_together(
        self: &Rc<Self>,
        basis: &Basis,
        pieces: &[Piece],
        source: Source,
    ) -> Result<Vec<ReadBytes>, DataFailure> {
        if pieces.len() < 2 {
            return self.read_each(basis, pieces, source).await;
        }
        let mut questions: Vec<Piece> = pieces.iter().map(|piece| Piece { length: 0, ..*piece }).collect();
        for round in 0..ROUNDS_MAX {
            let read = self.read_each(basis, pieces, source).await?;
            let now = self.read_each(basis, &questions, source).await?;
            let is_same = |(read, now): (&ReadBytes, &ReadBytes)| {
                read.stamp == now.stamp || (round > 0 && read.bytes == now.bytes)
            };
            if read.iter().zip(&now).all(is_same) {
                let oldest = read.iter().chain(&now).filter_map(|read| read.member).min();
                return Ok(read.into_iter().map(|read| ReadBytes { member: oldest, ..read }).collect());
            }
            questions = pieces.to_vec();
        }
        Err(DataFailure::Rejected(format!("a read of several chunks met {ROUNDS_MAX} writes in a row")))
    }

    /// Reads pieces, all at the same time.
    async fn read_each(
        self: &Rc<Self>,
        basis: &Basis,
        pieces: &[Piece],
        source: Source,
    ) -> Result<Vec<ReadBytes>, DataFailure> {
        if let [piece] = pieces {
            return Ok(vec![self.read(basis, *piece, source).await?]);
        }
        let mut reading = JoinSet::new();
        for (index, piece) in pieces.iter().copied().enumerate() {
            let (client, basis) = (self.clone(), basis.clone());
            reading.spawn_local(async move { (index, client.read(&basis, piece, source).await) });
        }
        let mut read = BTreeMap::new();
        while let Some(ended) = reading.join_next().await {
            let (index, bytes) = ended.map_err(|error| DataFailure::Rejected(error.to_string()))?;
            read.insert(index, bytes?);
        }
        Ok(read.into_values().collect())
    }

    /// Has a data server read one piece.
    pub(super) async fn fetch(
        self: &Rc<Self>,
        basis: &Basis,
        piece: Piece,
        source: Source,
    ) -> Result<ReadBytes, DataFailure> {
        let room = room(&self.reading_kib, piece.length).await;
        let context = self.context(basis, piece.object);
        let near = self.near.are_wanted(self.started.elapsed(), piece.length);
        let wanted = Wanted { piece, context, near, is_referable: self.referrals.are_wanted(piece.length) };
        within(room, self.fetch_wanted(basis.generation, wanted, source)).await
    }

    async fn fetch_wanted(
        self: &Rc<Self>,
        generation: u64,
        mut wanted: Wanted,
        source: Source,
    ) -> Result<ReadBytes, DataFailure> {
        let (piece, mut damaged) = (wanted.piece, 0);
        let mut plan = self.plan(&wanted, source);
        while damaged < DAMAGED_READS_MAX {
            let (reply, payload) = match plan {
                Some(plan) => self.race(generation, &wanted, plan).await?,
                None => self.ask_primary(generation, &wanted).await?,
            };
            let DataReply::Data { crc, at, member, changed, placed, .. } = reply else {
                return Err(DataFailure::Rejected("a read was answered by something else".to_owned()));
            };
            if crc != crc32c(&payload) {
                tracing::warn!(object = %piece.object, "bytes were damaged on their way from a data server; reading again");
                (plan, damaged) = (None, damaged + 1);
                continue;
            }
            let stamp = Stamp { version: at.version, changed };
            let is_near = placed.as_ref().is_some_and(|placement| !placement.parts.is_empty());
            let bytes = match placed {
                None => payload,
                Some(placement) if wanted.is_referable && !is_near => {
                    let following = self.referrals.follow(self, &wanted.context, (&placement, &payload));
                    let Some(bytes) = Box::pin(following).await else {
                        (plan, wanted.is_referable) = (None, false);
                        continue;
                    };
                    bytes
                }
                Some(placement) => match self.near.read(self.started.elapsed(), placement, payload).await {
                    Some(bytes) => bytes,
                    None if wanted.near => {
                        wanted.near = false;
                        // The same server has to read the blocks itself, or it never learns that they are corrupt.
                        plan.iter_mut().for_each(|plan| plan.choice.primary_first = member.is_none());
                        continue;
                    }
                    None => {
                        return Err(DataFailure::Rejected("a read was answered without bytes".to_owned()));
                    }
                },
            };
            self.count(|counts| {
                match member {
                    Some(_) => counts.by_members += 1,
                    None => counts.by_primaries += 1,
                }
                counts.near += u64::from(is_near);
            });
            let bytes = bytes.slice(..bytes.len().min(piece.length as usize));
            return Ok(ReadBytes { bytes, member, stamp });
        }
        Err(DataFailure::Corrupt("what data servers send does not match its checksum".to_owned()))
    }

    async fn ask_primary(&self, generation: u64, wanted: &Wanted) -> Result<(DataReply, Bytes), DataFailure> {
        let target = Target::Object(wanted.piece.object);
        let payload = Payload {
            versioning: wanted.is_referable.then_some(Versioning::Referable),
            ..Bytes::new().into()
        };
        self.execute(generation, target, &wanted.request(None), payload).await
    }

    /// Whom to ask, if not just the primary: members are asked once the primary was shown the newest fence.
    fn plan(&self, Wanted { piece, context, .. }: &Wanted, source: Source) -> Option<Plan> {
        let map = self.map.current();
        let (pg, config) = map.locate(piece.object)?;
        let primary = config.primary.filter(|_| config.activated && source != Source::Primary)?;
        let at = self.ends.borrow().of(pg, context.fence)?;
        let is_near = |id: DataServerId| {
            let info = map.data_servers.get(&id);
            info.is_some_and(|info| info.host == self.host || self.near.is_own(info.address.ip()))
        };
        let candidate = |id| Candidate { id, is_near: is_near(id) };
        let is_up = |id: &DataServerId| map.data_servers.get(id).is_some_and(|info| info.up);
        let others = config.certain().map(|m| m.server).filter(|id| *id != primary && is_up(id));
        let others: Vec<Candidate> = others.map(candidate).collect();
        let now = self.started.elapsed();
        let policy = self.policy.borrow();
        let mut choice = policy.choose(now, piece.length, candidate(primary), &others, u64::from(pg.seed))?;
        choice.primary_first |= source == Source::PrimaryFirst;
        let member = attempt::key_of(&map, choice.member)?;
        let floor = ReadFloor { known: map.epoch.max(self.heard.get()), at };
        Some(Plan { pg, choice, primary, member, floor })
    }

    /// Asks one, and the other too if the first is silent for long; the first good answer counts.
    async fn race(
        self: &Rc<Self>,
        generation: u64,
        wanted: &Wanted,
        plan: Plan,
    ) -> Result<(DataReply, Bytes), DataFailure> {
        let piece = wanted.piece;
        let mut generations = self.meta.watch_generation();
        generations.mark_unchanged();
        let primary = self.ask_primary(generation, wanted);
        let member_request = wanted.request(Some(plan.floor));
        let member = self.ask_member(&plan, &member_request, wanted.context.fence);
        tokio::pin!(primary, member);
        let delay = self.policy.borrow().delay(piece.length);
        let began = Instant::now();
        let first = plan.choice.primary_first;
        let (mut primary_since, mut member_since) = (first.then_some(began), (!first).then_some(began));
        let (mut hedged, mut referred) = (false, false);
        let mut look = began + delay;
        loop {
            let (ask_primary, ask_member) = (primary_since.is_some(), member_since.is_some() && !referred);
            let may_hedge = !hedged && (primary_since.is_none() || member_since.is_none());
            tokio::select! {
                biased;
                answer = &mut primary, if ask_primary => {
                    if answer.is_ok() {
                        self.judge_race(&plan, piece, true, primary_since, hedged);
                    }
                    return answer;
                }
                answer = &mut member, if ask_member => match answer {
                    Some(answer) => {
                        self.judge_race(&plan, piece, false, member_since, hedged);
                        return Ok(answer);
                    }
                    None => {
                        self.count(|counts| counts.referred += 1);
                        referred = true;
                        primary_since = primary_since.or_else(|| Some(Instant::now()));
                    }
                },
                () = tokio::time::sleep_until(look), if may_hedge => {
                    if self.policy.borrow_mut().may_hedge(self.started.elapsed()) {
                        hedged = true;
                        self.count(|counts| counts.hedged += 1);
                        let now = Some(Instant::now());
                        (primary_since, member_since) = (primary_since.or(now), member_since.or(now));
                    } else {
                        look += delay.max(LOOK_AGAIN);
                    }
                }
                _ = generations.changed() => return Err(DataFailure::SessionLost),
            }
        }
    }

    /// What the race says of its runners.
    fn judge_race(&self, plan: &Plan, piece: Piece, by_primary: bool, since: Option<Instant>, hedged: bool) {
        let now = self.started.elapsed();
        let mut policy = self.policy.borrow_mut();
        let (winner, loser) = match by_primary {
            true => (plan.primary, plan.choice.member),
            false => (plan.choice.member, plan.primary),
        };
        // Asking whether something changed says nothing of how fast a server reads.
        if piece.length > 0 {
            policy.answered(now, winner, piece.length, since.map_or(Duration::ZERO, |since| since.elapsed()));
        }
        let first_won = by_primary == plan.choice.primary_first;
        if hedged && first_won {
            policy.useless();
        } else if hedged {
            policy.overtaken(now, loser);
            self.count(|counts| counts.hedges_won += 1);
        }
    }

    /// One try. `None` if the primary has to be asked.
    async fn ask_member(
        self: &Rc<Self>,
        plan: &Plan,
        request: &DataRequest,
        fence: MapEpoch,
    ) -> Option<(DataReply, Bytes)> {
        let link = match self.servers.connected(plan.member) {
            Some(link) => link,
            None => {
                // Goes on if the primary is faster, so that the next read finds it open.
                let (client, key) = (self.clone(), plan.member);
                let connecting = spawn_local(async move { client.servers.connect(key).await });
                connecting.await.ok()?.ok()?
            }
        };
        let call = protocol::data_call::DataCall {
            request: request.clone(),
            form: protocol::channel_kind::DATA,
            versioning: None,
        };
        let answer = link.calls().call(&call, Bytes::new()).await;
        if matches!(answer, Err(RpcError::Disconnected(_) | RpcError::Malformed(_))) {
            self.servers.discard(plan.member).await;
        }
        let (reply, payload) = answer.ok()?;
        let reply = reply.ok()?;
        self.ends.borrow_mut().note(plan.pg, fence, &reply);
        Some((reply, payload))
    }
}
