//! A client that reads, writes and syncs blocks, one call at a time, at whom its map names as primary; some reads go to other
//! members.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use protocol::crc32c::crc32c;
use protocol::data::{DataError, DataReply, DataRequest, DataResponse, ObjectContext, ReadFloor};
use protocol::map::CHUNK_SIZE_DEFAULT;
use protocol::meta::{MetaRequest, MetaResponse};
use protocol::replication::Position;
use protocol::split::Extent;
use protocol::{MapEpoch, PgId, RequestId, SessionId};

use super::ledger::{Block, OBJECTS, WRITERS};
use super::session::{Heard, Session};
use super::{PATIENCE_MS, Parcel, is_passing};
use crate::sim::actor::{Stage, Wish};
use crate::sim::world::DATA_SERVERS;

#[derive(Clone, Copy, Debug)]
enum Call {
    Read { least: u64 },
    Write { number: u64 },
    Sync { number: u64, written: Position },
}

/// What a member answered in a primary's place. It counts if the metadata leader, asked after that, has no newer map.
struct Unconfirmed {
    at: u64,
    map_epoch: MapEpoch,
    block: Block,
    least: u64,
    bytes: Vec<u8>,
}

/// See the module.
pub(crate) struct BlockClient {
    id: u32,
    think_ms: u64,
    pub(crate) session: Session,
    call: Option<(Block, Call)>,
    /// Number of the call, the same in each attempt.
    sequence: u64,
    send_at: u64,
    /// The group that each attempt of the call went to, and the fence that it showed.
    asked: BTreeSet<(PgId, MapEpoch)>,
    /// Where the order of each group ended when it last answered, and the fence that it had been shown.
    ends: BTreeMap<PgId, (MapEpoch, Position)>,
    unconfirmed: Option<Unconfirmed>,
}

impl BlockClient {
    pub(super) fn new(id: u32, think_ms: u64) -> Self {
        Self {
            id,
            think_ms,
            session: Session::new(),
            call: None,
            sequence: 0,
            send_at: 0,
            asked: BTreeSet::new(),
            ends: BTreeMap::new(),
            unconfirmed: None,
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.call.is_none() && self.session.is_attached()
    }

    pub(crate) fn wakes_at(&self) -> u64 {
        self.send_at.min(self.session.wakes_at())
    }

    pub(crate) fn tick(&mut self, stage: &mut Stage<'_>) {
        self.session.keep(stage);
        if self.send_at > stage.time {
            return;
        }
        self.send_at = stage.time + PATIENCE_MS;
        let Some(session) = self.session.id else { return };
        // A call is given up now and then, as other groups may serve.
        if stage.is_busy_time && (self.call.is_none() || stage.rng.chance(150)) {
            self.begin_call(stage);
        }
        let attempt = self.attempt(session, stage);
        stage.wishes.extend(attempt);
    }

    fn begin_call(&mut self, stage: &mut Stage<'_>) {
        let object = stage.rng.below(OBJECTS.into()) as u32;
        self.sequence += 1;
        self.asked.clear();
        self.call = Some(if stage.rng.chance(500) {
            let block = Block { object, writer: self.id };
            (block, Call::Write { number: stage.oracle.ledger.next_number(block) })
        } else {
            let block = Block { object, writer: stage.rng.below(WRITERS.into()) as u32 };
            (block, Call::Read { least: stage.oracle.ledger.least(block) })
        });
    }

    fn attempt(&mut self, session: SessionId, stage: &mut Stage<'_>) -> Option<Wish> {
        let (block, call) = self.call?;
        let (object, (offset, length)) = (block.object_id(), block.place());
        let (pg, config) = self.session.map.locate(object)?;
        let (pg_num, fence, sequence) = (config.pg_num, self.session.fence, self.sequence);
        let (chunk_size, ticket) = (CHUNK_SIZE_DEFAULT, Default::default());
        let context = ObjectContext { object, pg_num, chunk_size, truncations: Vec::new(), fence, ticket };
        let (mut payload, mut server) = (Bytes::new(), config.primary);
        self.asked.insert((pg, fence));
        let request = match call {
            Call::Read { .. } => {
                let end = self.ends.get(&pg).filter(|(shown, _)| *shown == fence && stage.rng.chance(500));
                let floor = end.map(|(_, at)| ReadFloor { known: self.session.map.epoch, at: *at });
                if floor.is_some() {
                    server = Some(stage.rng.pick(&config.in_sync).server);
                }
                DataRequest::Read { context, offset, length, floor, near: false, lease: false }
            }
            Call::Write { number } => {
                payload = block.filled_with(number);
                let request = RequestId { session, sequence, low_water: sequence };
                DataRequest::Write { request, context, offset, crc: crc32c(&payload) }
            }
            Call::Sync { written, .. } => {
                DataRequest::Sync { pgs: vec![Extent { pg, pg_num }], written: vec![vec![written]] }
            }
        };
        let parcel = Box::new(Parcel::Request { call: sequence, pg, request, versioning: None });
        Some(Wish::Post(DATA_SERVERS + server?.0, parcel, payload))
    }

    /// A data server has answered.
    pub(super) fn replied(
        &mut self,
        sequence: u64,
        response: DataResponse,
        bytes: &[u8],
        stage: &mut Stage<'_>,
    ) -> Result<(), String> {
        let Some((block, call)) = self.call.take_if(|_| sequence == self.sequence) else { return Ok(()) };
        self.send_at = stage.time + stage.rng.between(1, self.think_ms);
        let ledger = &mut stage.oracle.ledger;
        if let (Ok(DataReply::Data { at, .. } | DataReply::Written { at, .. }), Some((pg, fence))) =
            (&response, self.asked.first())
            && self.asked.len() == 1
        {
            self.ends.insert(*pg, (*fence, *at));
        }
        match (call, response) {
            (Call::Read { least }, Ok(DataReply::Data { member: Some(map_epoch), .. })) => {
                self.unconfirmed =
                    Some(Unconfirmed { at: stage.time, map_epoch, block, least, bytes: bytes.to_vec() });
                if self.session.link.is_up {
                    self.session.link.send(MetaRequest::SubscribeMap { known: MapEpoch(0) }, stage);
                }
            }
            (Call::Read { least }, Ok(DataReply::Data { .. })) => ledger.found(block, least, bytes)?,
            (Call::Write { number }, Ok(DataReply::Written { written, .. })) => {
                ledger.written(block, number);
                self.sequence += 1;
                self.call = stage.rng.chance(500).then_some((block, Call::Sync { number, written }));
            }
            (Call::Sync { number, .. }, Ok(DataReply::Synced)) => ledger.synced(block, number),
            (Call::Sync { .. }, Err(DataError::LostWrites)) if ledger.trusts_only_syncs => {}
            (_, Err(DataError::Fenced)) => self.session.expired(stage),
            (_, Err(error)) if is_passing(&error) => self.call = Some((block, call)),
            (_, other) => return Err(format!("{call:?} of {block:?} was answered {other:?}")),
        }
        Ok(())
    }

    /// A metadata server has answered.
    pub(crate) fn answered(
        &mut self,
        call: u64,
        response: MetaResponse,
        stage: &mut Stage<'_>,
    ) -> Result<(), String> {
        match self.session.answered(call, response, stage) {
            Heard::Map { asked_at } => {
                let read = self.unconfirmed.take_if(|read| read.at <= asked_at);
                if let Some(read) = read.filter(|read| read.map_epoch >= self.session.map.epoch) {
                    stage.oracle.ledger.found(read.block, read.least, &read.bytes)?;
                    stage.oracle.ledger.member_reads += 1;
                }
            }
            Heard::Expired => self.call = None,
            Heard::Nothing => {}
            Heard::Answer(other) => return Err(format!("a client of blocks was answered {other:?}")),
        }
        Ok(())
    }
}
