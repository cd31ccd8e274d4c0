//! Objects that are written once, spoiled behind everybody's back, and looked at.

use super::*;
use protocol::crc32c::crc32c;
use protocol::ticket::Ticket;

/// Of a request that no client made.
pub(super) const ASKED_HERE: RequestToken = RequestToken(0);
/// Tokens from here on are those of [`World::write_after`].
pub(super) const FIRST_WRITE_TOKEN: u64 = u64::MAX - u32::MAX as u64;

/// Requests (session, low-water mark, numbers) and truncation floors (inode, sequence).
type Remembered = (Vec<(u64, u64, Vec<u64>)>, Vec<(u64, u64)>);

impl World {
    /// Faults begin.
    pub(in crate::pg::simulation) fn begin_faults(&mut self, every_ms: u64) {
        self.faults.every_ms = every_ms;
        self.at(1, Event::Fault);
    }

    /// The primary writes an object that no client knows.
    pub(in crate::pg::simulation) fn write_known(&mut self, inode: u64, number: u64) {
        self.write_filled(inode, number, inode as u8);
    }

    /// The same with other bytes.
    pub(in crate::pg::simulation) fn write_filled(&mut self, inode: u64, number: u64, byte: u8) {
        self.write_range(inode, number, 0..u64::from(CHUNK) - inode % 7, byte);
    }

    /// The same in a range of the object.
    pub(in crate::pg::simulation) fn write_range(
        &mut self,
        inode: u64,
        number: u64,
        range: std::ops::Range<u64>,
        byte: u8,
    ) {
        self.write_after(inode, number, Vec::new(), range, byte);
    }

    /// The same by somebody who knows of truncations.
    pub(in crate::pg::simulation) fn write_after(
        &mut self,
        inode: u64,
        number: u64,
        truncations: Vec<protocol::Truncation>,
        range: std::ops::Range<u64>,
        byte: u8,
    ) {
        let Some(primary) = self.meta.config().primary else { return };
        let payload = Bytes::from(vec![byte; (range.end - range.start) as usize]);
        let request = RequestId { session: SessionId(9000), sequence: number, low_water: 0 };
        let context = protocol::data::ObjectContext { truncations, ..self.known_object(inode) };
        let (offset, crc) = (range.start as u32, crc32c(&payload));
        let body = DataRequest::Write { request, context, offset, crc };
        let token = RequestToken(u64::MAX - number);
        self.with(primary, PG, |replica, cx| replica.handle_request(cx, token, (body, None), payload, None));
    }

    /// What a server says at once to a read of the first bytes that names no fence.
    pub(in crate::pg::simulation) fn read_at(
        &mut self,
        server: DataServerId,
        inode: u64,
        floor: protocol::data::ReadFloor,
    ) -> DataResponse {
        self.read_first(server, inode, 8, floor)
    }

    /// The same for so many bytes.
    pub(in crate::pg::simulation) fn read_first(
        &mut self,
        server: DataServerId,
        inode: u64,
        length: u32,
        floor: protocol::data::ReadFloor,
    ) -> DataResponse {
        let body = DataRequest::Read {
            context: self.known_object(inode),
            offset: 0,
            length,
            floor: Some(floor),
            near: false,
            lease: false,
        };
        self.said = None;
        self.with(server, PG, |replica, cx| {
            replica.handle_request(cx, ASKED_HERE, (body, None), Bytes::new(), None)
        });
        self.said.take().unwrap_or(Err(DataError::Overloaded))
    }

    /// The last operation that a server has.
    pub(in crate::pg::simulation) fn end(&self, server: DataServerId) -> protocol::replication::Position {
        self.nodes[&server].replicas.get(&PG).map_or_else(Default::default, Replica::position)
    }

    /// What a server says at once to a sync by somebody who was told of the write at `written`, if it says anything.
    pub(in crate::pg::simulation) fn sync(
        &mut self,
        server: DataServerId,
        written: protocol::replication::Position,
    ) -> Option<DataResponse> {
        let body = DataRequest::Sync { pgs: Vec::new(), written: vec![vec![written]] };
        self.said = None;
        self.with(server, PG, |replica, cx| {
            replica.handle_request(cx, ASKED_HERE, (body, None), Bytes::new(), None)
        });
        self.said.take()
    }

    /// Asks the primary for the sweep of a truncation to 0 bytes. The answer is a late one.
    pub(in crate::pg::simulation) fn cut_to_nothing(&mut self, inode: u64) {
        self.cut_to(inode, 0);
    }

    pub(in crate::pg::simulation) fn cut_to(&mut self, inode: u64, size: u64) {
        self.cut_under(None, inode, size);
    }

    /// The same for a file that the snapshot `stamp` has.
    pub(in crate::pg::simulation) fn cut_under(&mut self, stamp: Option<u64>, inode: u64, size: u64) {
        let Some(primary) = self.meta.config().primary else { return };
        let body = DataRequest::TrimInode {
            pg: PG,
            pg_num: self.meta.pg_num,
            inode: protocol::InodeId(inode),
            chunk_size: self.meta.chunk_size,
            truncations: vec![protocol::Truncation { seq: 1, size }],
            floor: 1,
        };
        self.said = None;
        let request = (body, stamp.map(Versioning::Stamp));
        self.with(primary, PG, |replica, cx| {
            replica.handle_request(cx, ASKED_HERE, request, Bytes::new(), None)
        });
    }

    /// Takes the last answer to the write with this number.
    pub(in crate::pg::simulation) fn answer_to_write(&mut self, number: u64) -> Option<DataResponse> {
        self.known_answers.remove(&(u64::MAX - number))
    }

    /// What a restart does to a primary's payloads, without its other effects.
    pub(in crate::pg::simulation) fn forget_payloads(&mut self, server: DataServerId) {
        self.with(server, PG, |replica, _| replica.group.payloads = Default::default());
    }

    pub(in crate::pg::simulation) fn has_late_answer(&self) -> bool {
        self.said.is_some()
    }

    /// What a server said since to the last read that it could not answer at once.
    pub(in crate::pg::simulation) fn late_answer(&mut self) -> Option<DataResponse> {
        self.said.take()
    }

    /// A server does not reach the metadata cluster.
    pub(in crate::pg::simulation) fn isolate(&mut self, server: DataServerId, for_ms: u64) {
        self.lonely.insert(server, self.now + for_ms);
    }

    /// What one server sends to another is lost, while both believe in their connection.
    pub(in crate::pg::simulation) fn silence(&mut self, from: DataServerId, to: DataServerId, for_ms: u64) {
        self.silent.insert((from, to), self.now + for_ms);
    }

    /// A server's disk takes up to 1.5 s for each write and sync.
    pub(in crate::pg::simulation) fn slow_down(&mut self, server: DataServerId, for_ms: u64) {
        self.node(server).slow_until = self.now + for_ms;
    }

    /// A server's store has no room before its checkpoint ends.
    pub(in crate::pg::simulation) fn keep_busy(&mut self, server: DataServerId, for_ms: u64) {
        let node = self.node(server);
        (node.store.busy, node.room_scheduled) = (true, true);
        let incarnation = node.incarnation;
        self.at(for_ms, Event::Room(server, incarnation));
    }

    /// An administrator wants another primary.
    pub(in crate::pg::simulation) fn move_primary(&mut self, to: DataServerId) {
        let before = self.meta.epoch;
        self.meta.move_primary(PG, to);
        self.publish(before);
    }

    /// Objects of these inodes on a server.
    pub(in crate::pg::simulation) fn known(
        &self,
        server: DataServerId,
        inodes: std::ops::Range<u64>,
    ) -> Objects {
        let objects = self.nodes[&server].store.objects().iter();
        objects.filter(|(key, _)| inodes.contains(&key.inode)).map(|(k, o)| (*k, o.clone())).collect()
    }

    /// Blocks on a server that do not match their checksum.
    pub(in crate::pg::simulation) fn damaged(
        &self,
        server: DataServerId,
    ) -> &BTreeSet<(crate::store::ObjectKey, u64)> {
        &self.nodes[&server].store.damaged
    }

    /// The store under a server; for faults that nobody notices.
    pub(in crate::pg::simulation) fn store(&mut self, server: DataServerId) -> &mut SimStore {
        &mut self.node(server).store
    }

    /// Begins a deep scrub, if there is a primary.
    pub(in crate::pg::simulation) fn scrub(&mut self) {
        self.start_scrub(true);
    }

    pub(in crate::pg::simulation) fn start_scrub(&mut self, deep: bool) {
        if let Some(primary) = self.meta.config().primary {
            self.with(primary, PG, |replica, cx| {
                replica.handle_scrub_start(cx, deep);
            });
        }
    }

    /// What the primary says of how many there are.
    pub(in crate::pg::simulation) fn whole_copies(&self) -> Option<usize> {
        self.nodes[&self.meta.config().primary?].replicas.get(&PG)?.whole_copies()
    }

    /// No scrub is under way.
    pub(in crate::pg::simulation) fn is_scrubbed(&self) -> bool {
        let primary = self.meta.config().primary.and_then(|id| self.nodes[&id].replicas.get(&PG));
        primary.is_some_and(|r| r.is_active() && !r.is_scrubbing() && !r.wants_credit())
    }

    /// Whether the group claims the turn of its primary's server.
    pub(in crate::pg::simulation) fn claims_a_scrub(&self) -> bool {
        let primary = self.meta.config().primary.and_then(|id| self.nodes[&id].replicas.get(&PG));
        primary.is_some_and(|replica| replica.scrub_due(self.now / 1000, 1, 1).is_some())
    }

    /// What the primary says of scrubs.
    pub(in crate::pg::simulation) fn scrub_record(&self) -> Option<protocol::replication::ScrubRecord> {
        let primary = self.meta.config().primary.and_then(|id| self.nodes[&id].replicas.get(&PG));
        Some(primary?.report()?.scrub)
    }

    /// State of the servers, for a person who looks for the fault.
    pub(in crate::pg::simulation) fn describe(&self) -> String {
        let node = |(id, node): (&DataServerId, &Node)| {
            let lease = node.lease_until;
            let state: Vec<String> = node
                .replicas
                .iter()
                .map(|(pg, replica)| format!("\n  {pg}: {}", replica.describe()))
                .collect();
            format!(
                "server {id} (incarnation {}, lease {lease}, now {}, damaged {:?}): {}",
                node.incarnation,
                self.now,
                node.store.damaged,
                state.concat()
            )
        };
        self.nodes.iter().map(node).collect::<Vec<_>>().join("\n")
    }

    /// Requests that a living server has and does not answer.
    pub(in crate::pg::simulation) fn unanswered(&self) -> usize {
        self.nodes.values().filter(|node| node.alive).map(|node| node.tokens.len()).sum()
    }

    /// Servers that hold what was synced in every group, and know it.
    fn may_be_left(&self) -> Vec<DataServerId> {
        let fit = |server: &DataServerId| {
            let node = &self.nodes[server];
            let certain = |config: &PgConfig| {
                config.certain().any(|m| m.server == *server && m.incarnation == node.incarnation)
            };
            // Or it is dropped before the others are missed.
            let is_heard = node.lease_until > self.now + 1_000
                && self.lonely.get(server).map_or(0, |until| *until).max(node.paused_until) <= self.now;
            node.clean && node.alive && is_heard && self.meta.groups.values().all(certain)
        };
        self.ids().into_iter().filter(fit).collect()
    }

    pub(in crate::pg::simulation) fn may_lose_all_but_one(&self) -> bool {
        !self.may_be_left().is_empty()
    }

    /// All members are lost but one, and the power fails there too. Everybody waits for the others until an
    /// administrator says that they will not come back.
    pub(in crate::pg::simulation) fn lose_all_but_one(&mut self) {
        self.forget_unsynced();
        let fit = self.may_be_left();
        let left = fit[self.rng.below(fit.len() as u64) as usize];
        let lost: Vec<DataServerId> = self.ids().into_iter().filter(|id| *id != left).collect();
        lost.iter().for_each(|id| self.destroy(*id));
        self.stop(left, true, Some(50));
    }

    /// All members are lost at once but one, which goes on.
    pub(in crate::pg::simulation) fn lose_all_others(&mut self) {
        let fit = self.may_be_left();
        let left = fit[self.rng.below(fit.len() as u64) as usize];
        let lost: Vec<DataServerId> = self.ids().into_iter().filter(|id| *id != left).collect();
        lost.iter().for_each(|id| self.destroy(*id));
    }

    /// Requests and truncation floors that a server remembers in a group.
    fn remembered(&self, server: DataServerId, pg: PgId) -> Option<Remembered> {
        let copy = &self.nodes[&server].replicas.get(&pg)?.group.copy;
        let image = copy.table.image(copy.head());
        let session = |s: &protocol::replication::SessionImage| {
            (s.session.0, s.low_water, s.done.iter().map(|(number, _)| *number).collect())
        };
        Some((image.sessions.iter().map(session).collect(), image.floors))
    }

    /// What a primary says of how much its group holds, if it is not so.
    fn miscounted(&self, pg: PgId, config: &PgConfig) -> Option<String> {
        let node = &self.nodes[&config.primary?];
        let report = node.replicas.get(&pg)?.report()?;
        let objects = node.store.objects().iter().filter(|(key, _)| key.pg == pg.to_u64());
        let (count, bytes) =
            objects.fold((0, 0), |(count, bytes), (_, object)| (count + 1, bytes + object.allocated_bytes()));
        let right = report.objects == count && report.bytes == bytes;
        (!right).then(|| format!("group {pg} holds {count} objects of {bytes} bytes and reports {report:?}"))
    }

    /// What differs between the in-sync members of a group, or is where it does not belong, if something is.
    pub(in crate::pg::simulation) fn divergence(&self) -> Option<String> {
        self.meta.groups.iter().find_map(|(pg, config)| self.divergence_of(*pg, config))
    }

    fn divergence_of(&self, pg: PgId, config: &PgConfig) -> Option<String> {
        let objects = |server: &DataServerId| -> Objects {
            let all = self.nodes[server].store.objects().iter();
            all.filter(|(key, _)| key.pg == pg.to_u64()).map(|(k, o)| (*k, o.clone())).collect()
        };
        let members: Vec<DataServerId> = config.in_sync.iter().map(|m| m.server).collect();
        let (first, others) = members.split_first()?;
        let expected = objects(first);
        if let Some(wrong) = self.miscounted(pg, config) {
            return Some(wrong);
        }
        let belongs = |key: &&crate::store::ObjectKey| {
            let (inode, chunk) = (protocol::InodeId(key.inode), key.chunk);
            let object = protocol::replication::GroupObject { inode, chunk };
            crate::pg::versions::group_of(pg.pool, object, config.pg_num) == pg
        };
        if let Some(key) = expected.keys().find(|key| !belongs(key)) {
            return Some(format!("{key} on server {first} belongs to another group"));
        }
        for other in others {
            let (ours, theirs) = (self.remembered(*first, pg), self.remembered(*other, pg));
            if ours != theirs {
                return Some(format!(
                    "group {pg}: servers {first} and {other} remember {ours:?} and {theirs:?}"
                ));
            }
            let objects = objects(other);
            if objects != expected {
                let differing = expected.iter().find(|(key, object)| objects.get(key) != Some(object));
                let extra = objects.iter().find(|(key, _)| !expected.contains_key(key));
                let there = differing.and_then(|(key, _)| objects.get(key));
                return Some(format!(
                    "group {pg}: servers {first} and {other} differ: {differing:?} {there:?} {extra:?}"
                ));
            }
        }
        None
    }

    fn known_object(&self, inode: u64) -> protocol::data::ObjectContext {
        let object = protocol::ObjectId { pool: PG.pool, inode: protocol::InodeId(inode), chunk: 0 };
        protocol::data::ObjectContext {
            object,
            pg_num: 1,
            chunk_size: self.meta.chunk_size,
            truncations: Vec::new(),
            fence: MapEpoch(0),
            ticket: Ticket::default(),
        }
    }
}
