//! The client against small data servers over QUIC on loopback.

mod reads;
mod referrals;
mod syncs;
mod writes;

use super::*;
use crate::engine::testing::{attr, chunk_view};
use crate::meta::MetaConfig;
use crate::testing::Ca;
use protocol::call::{Call, Reply, Request, Response};
use protocol::crc32c::crc32c;
use protocol::data::{DataError, DataResponse, PlacedPart, Placement, ReadFloor};
use protocol::data_call::DataCall;
use protocol::identity::Role;
use protocol::lease::{Fetch, Fetched, Item, Parts, Renewed, WriteGrant, WriteMode};
use protocol::map::{DataServerInfo, Member, PgConfig, Pool};
use protocol::meta::{ClientInfo, MetaReply, MetaRequest, WriteOp};
use protocol::replication::Position;
use protocol::ticket::Ticket;
use protocol::transport::TransportConfig;
use protocol::transport::rpc::{ServeLimits, serve_rpc};
use protocol::{InodeId, MapEpoch, PgId, SessionId, StoreUuid, Timestamp, channel_kind};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::timeout;

/// What the session's grants carry.
const FENCE: MapEpoch = MapEpoch(7);

/// End of every group's order.
const AT: Position = Position { version: 1, sequence: 9 };

#[derive(Default)]
pub(crate) struct World {
    /// What the next requests are answered with, before they are served.
    pub(crate) errors: VecDeque<DataError>,
    /// Ids of every write as it came, with the server it came to.
    writes: Vec<(u32, RequestId)>,
    /// Newest fence that each write knew.
    fences: Vec<MapEpoch>,
    reads: u32,
    /// What each read carried, with the server that it came to.
    floors: Vec<(u32, Option<ReadFloor>)>,
    /// Groups of each sync that was answered, with the server.
    pub(crate) syncs: Vec<(u32, Vec<PgId>)>,
    /// Data server that answers nothing.
    mute: Option<u32>,
    /// Data server whose syncs wait, and chunk whose writes wait, until `released` rings.
    pub(crate) held_syncs: Option<u32>,
    pub(crate) held_writes: Option<u32>,
    pub(crate) released: Rc<Notify>,
    /// The leader's answers wait until `released` rings.
    is_leader_held: bool,
    /// Of the session, in place of 10 s.
    timeout_ms: Option<u32>,
    damage_next: bool,
    /// A synced write is answered like any other, as by an older server.
    ignores_synced: bool,
    /// The object is coded, and the second server answers for its fragment with these bytes.
    fragment: Option<Bytes>,
    /// Where a reader on this machine is told that the bytes are, and what they are known by.
    placed: Option<(Placement, Bytes)>,
    /// The operation that changed every object last, and its bytes.
    changed: u64,
    /// Chunk behind whose next read somebody writes to every object.
    written_behind: Option<u32>,
    /// Somebody writes to every object all the time, though not to the bytes that are read.
    is_written_elsewhere: bool,
    /// The primary promises what it is asked to.
    leases: bool,
    /// Size of the only file, and how often others append to it before they pause. Each is seen at the next question.
    pub(crate) size: u64,
    pub(crate) appends: u32,
    /// Times that somebody took the hold: then nobody appends.
    pub(crate) holds: u32,
    /// Groups that were synced.
    synced: Vec<Extent>,
    /// Under how many groups each write found its own.
    pg_nums: Vec<u32>,
}

type Shared = Rc<RefCell<World>>;

pub(crate) struct Setup {
    pub(crate) world: Shared,
    pub(crate) client: Rc<DataClient>,
    pub(crate) map: Rc<MapHolder>,
    addresses: Vec<SocketAddr>,
    _ca: Ca,
}

impl World {
    /// Writes that were answered.
    pub(crate) fn writes(&self) -> usize {
        self.writes.len()
    }

    fn holds(&self, id: u32, request: &DataRequest) -> bool {
        match request {
            DataRequest::Sync { .. } => self.held_syncs == Some(id),
            DataRequest::Write { context, .. } => self.held_writes == Some(context.object.chunk),
            _ => false,
        }
    }
}

fn bind(ca: &Ca, role: Role, id: u32) -> Endpoint {
    let address = ([127, 0, 0, 1], 0).into();
    Endpoint::bind(address, ca.identity(role, id), TransportConfig::default()).expect("binds")
}

/// A metadata server that opens a session, and two data servers of which the first is primary of all.
pub(crate) async fn setup() -> Setup {
    setup_of(World::default()).await
}

async fn setup_of(world: World) -> Setup {
    let ca = Ca::new();
    let world = Rc::new(RefCell::new(world));
    let leader = bind(&ca, Role::Metadata, 1);
    let metadata = leader.local_addr();
    spawn_local(serve_metadata(leader, world.clone()));
    let mut addresses = Vec::new();
    for id in [1, 2] {
        let endpoint = bind(&ca, Role::Data, id);
        addresses.push(endpoint.local_addr());
        spawn_local(serve_data(endpoint, id, world.clone()));
    }
    let endpoint = bind(&ca, Role::Client, 1);
    let map = Rc::new(MapHolder::default());
    map.replace(map_of(&addresses, 1, 1));
    let config = MetaConfig {
        addresses: vec![metadata],
        session_timeout: Duration::from_secs(10),
        info: ClientInfo::default(),
    };
    let meta = MetaClient::start(endpoint.clone(), config, map.clone());
    meta.ready(Duration::from_secs(10)).await.expect("a session opens");
    let client = DataClient::new(endpoint, meta, map.clone());
    Setup { world, client, map, addresses, _ca: ca }
}

fn map_of(addresses: &[SocketAddr], epoch: u64, primary: u32) -> ClusterMap {
    let mut map = ClusterMap { epoch: MapEpoch(epoch), ..ClusterMap::default() };
    let pool = Pool {
        name: "data".to_owned(),
        size: 3,
        min_size: 2,
        pg_num: 4,
        rule: 0,
        chunk_size: 4096,
        inline_limit: 0,
        first_chunk_size: None,
    };
    map.pools.insert(PoolId(1), pool);
    for seed in 0..4 {
        let primary = Some(DataServerId(primary));
        let config = PgConfig { version: epoch, primary, pg_num: 4, ..PgConfig::default() };
        map.pgs.insert(PgId { pool: PoolId(1), seed }, config);
    }
    for (index, address) in addresses.iter().enumerate() {
        let info = DataServerInfo {
            address: *address,
            host: String::new(),
            up: true,
            session: SessionId(1),
            store: StoreUuid(index as u128),
            incarnation: 1,
            crush_weight: 0,
            reweight: 0,
            failure: None,
        };
        map.data_servers.insert(DataServerId(index as u32 + 1), info);
    }
    map
}

async fn serve_metadata(endpoint: Endpoint, world: Shared) {
    while let Some(connection) = endpoint.accept().await {
        let world = world.clone();
        spawn_local(async move {
            while let Ok((_, channel)) = connection.accept_channel().await {
                let world = world.clone();
                spawn_local(serve_rpc(channel, ServeLimits::default(), move |_, call: Call, _| {
                    let world = world.clone();
                    async move {
                        while world.borrow().is_leader_held {
                            let released = world.borrow().released.clone();
                            released.notified().await;
                        }
                        let response: Response = Ok(lead(&mut world.borrow_mut(), &call.request));
                        (response, Bytes::new())
                    }
                }));
            }
        });
    }
}

fn lead(world: &mut World, request: &Request) -> Reply {
    let session = MetaReply::Session {
        session: SessionId(5),
        timeout_ms: world.timeout_ms.unwrap_or(10_000),
        fence: FENCE,
        now: Timestamp::default(),
    };
    match request {
        Request::Meta(MetaRequest::OpenSession { .. }) => Reply::Meta(session),
        Request::Reassert(_) | Request::Renew { .. } => {
            Reply::Renewed(Renewed { session, recalled: 0, limit: 100 })
        }
        Request::Fetch(Fetch::View { inode, .. }) => {
            if world.appends > 0 && world.holds == 0 {
                world.appends -= 1;
                world.size += 1;
            }
            let view = chunk_view(inode.0, world.size, world.size);
            let mut item =
                Item::new(view.attr, Parts::BODY.only_if(world.leases), view.data_revision, InodeId::ROOT);
            item.view = Some(Box::new(view));
            let mut fetched = Fetched::default();
            (fetched.stamp.map_epoch, fetched.items) = (MapEpoch(1), vec![item]);
            Reply::Fetched(fetched)
        }
        Request::ChangeLease { change, .. } => {
            world.holds += u32::from(change.mode >= WriteMode::Extending);
            let grant = WriteGrant {
                mode: change.mode,
                view: Some(chunk_view(change.inode.0, world.size, world.size)),
                ..WriteGrant::default()
            };
            Reply::Leased(grant, None)
        }
        Request::Meta(MetaRequest::Write { op: WriteOp::CommitWrite { inode, .. }, .. }) => {
            Reply::Meta(MetaReply::Written {
                attr: attr(inode.0, world.size),
                offset: 0,
                data_revision: world.size,
            })
        }
        _ => Reply::Meta(MetaReply::Unchanged),
    }
}

async fn serve_data(endpoint: Endpoint, id: u32, world: Shared) {
    while let Some(connection) = endpoint.accept().await {
        let world = world.clone();
        spawn_local(async move {
            while let Ok((kind, channel)) = connection.accept_channel().await {
                let world = world.clone();
                let answer = move |_, call: DataCall, payload: Bytes| {
                    let world = world.clone();
                    async move {
                        if world.borrow().mute == Some(id) {
                            std::future::pending::<()>().await;
                        }
                        while world.borrow().holds(id, &call.request) {
                            let released = world.borrow().released.clone();
                            released.notified().await;
                        }
                        if matches!(call.versioning, Some(Versioning::Synced(_)))
                            && !world.borrow().ignores_synced
                        {
                            let reply =
                                DataReply::Written { allocated: 0, at: AT, written: Position::default() };
                            return (Ok(reply), Bytes::new());
                        }
                        let coded = referrals::serve(&world.borrow(), &call);
                        coded.unwrap_or_else(|| {
                            serve_one(&mut world.borrow_mut(), id, &call.request, &payload)
                        })
                    }
                };
                if kind == channel_kind::DATA_CALLS {
                    spawn_local(serve_rpc(channel, ServeLimits::default(), answer));
                    continue;
                }
                assert_eq!(kind, channel_kind::DATA);
                let plain = move |peer, request: DataRequest, payload| answer(peer, request.into(), payload);
                spawn_local(serve_rpc(channel, ServeLimits::default(), plain));
            }
        });
    }
}

fn serve_one(world: &mut World, id: u32, request: &DataRequest, payload: &Bytes) -> (DataResponse, Bytes) {
    if let DataRequest::Write { request, context, crc, .. } = request {
        assert_eq!(*crc, crc32c(payload));
        world.pg_nums.push(context.pg_num);
        world.writes.push((id, *request));
        world.fences.push(context.fence);
    }
    if let DataRequest::Read { floor, .. } = request {
        world.floors.push((id, *floor));
    }
    if let Some(error) = world.errors.pop_front() {
        return (Err(error), Bytes::new());
    }
    match request {
        DataRequest::Read { context, length, floor, near, .. } => {
            world.reads += 1;
            let elsewhere = if world.is_written_elsewhere { u64::from(world.reads) } else { 0 };
            let changed = world.changed + elsewhere;
            let data = Bytes::from(vec![b'x' + world.changed as u8; *length as usize / 2]);
            let placed = world.placed.clone().filter(|_| *near);
            let (placed, data) = placed.map_or((None, data), |(placement, sums)| (Some(placement), sums));
            let crc = crc32c(&data) ^ u32::from(std::mem::take(&mut world.damage_next));
            let member = floor.map(|floor| floor.known);
            if world.written_behind == Some(context.object.chunk) {
                world.written_behind = None;
                world.changed += 1;
            }
            (Ok(DataReply::Data { crc, at: AT, member, changed, placed, leased: false }), data)
        }
        DataRequest::Write { .. } => {
            (Ok(DataReply::Written { allocated: 4096, at: AT, written: AT }), Bytes::new())
        }
        DataRequest::Sync { pgs, .. } => {
            world.syncs.push((id, pgs.iter().map(|extent| extent.pg).collect()));
            world.synced.extend(pgs);
            (Ok(DataReply::Synced), Bytes::new())
        }
        _ => (Err(DataError::Malformed("not in this test".to_owned())), Bytes::new()),
    }
}

fn piece() -> Piece {
    Piece { object: ObjectId { pool: PoolId(1), inode: InodeId(9), chunk: 0 }, offset: 0, length: 8, at: 0 }
}

fn basis() -> Basis {
    Basis { generation: 0, truncations: vec![], chunk_size: 4096, ticket: Ticket::default() }
}

/// What a read of [`piece`] brings.
fn half_read(member: Option<u64>) -> ReadBytes {
    let stamp = Stamp { version: AT.version, changed: 0 };
    ReadBytes { bytes: Bytes::from_static(b"xxxx"), member: member.map(MapEpoch), stamp }
}

pub(crate) fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    LocalSet::new().block_on(&runtime, async {
        timeout(Duration::from_secs(30), test).await.expect("the test ends in time");
    });
}
