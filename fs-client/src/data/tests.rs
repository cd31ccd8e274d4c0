//! The client against small data servers over QUIC on loopback.

use super::*;
use crate::engine::testing::{attr, chunk_view};
use crate::meta::MetaConfig;
use crate::testing::Ca;
use protocol::call::{Call, Reply, Request, Response};
use protocol::crc32c::crc32c;
use protocol::data::{DataError, DataResponse, PlacedPart, Placement, ReadFloor};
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
        Request::Reassert(_) | Request::Renew { .. } => Reply::Renewed(Renewed::new(session, 0, 100)),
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
            let mut grant = WriteGrant::default();
            (grant.mode, grant.view) =
                (change.mode, Some(chunk_view(change.inode.0, world.size, world.size)));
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
                assert_eq!(kind, channel_kind::DATA);
                let world = world.clone();
                spawn_local(serve_rpc(channel, ServeLimits::default(), move |_, request, payload| {
                    let world = world.clone();
                    async move {
                        if world.borrow().mute == Some(id) {
                            std::future::pending::<()>().await;
                        }
                        while world.borrow().holds(id, &request) {
                            let released = world.borrow().released.clone();
                            released.notified().await;
                        }
                        serve_one(&mut world.borrow_mut(), id, &request, &payload)
                    }
                }));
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

#[test]
fn a_write_is_repeated_under_one_number_until_it_succeeds() {
    run(async {
        let Setup { world, client, .. } = &setup().await;
        world.borrow_mut().errors = VecDeque::from([
            DataError::Unavailable("taking over".to_owned()),
            DataError::Overloaded,
            DataError::NotPrimary { version: 1 },
        ]);
        let data = Bytes::from_static(b"12345678");
        assert_eq!(client.write(&basis(), piece(), data.clone()).await, Ok(4096));
        assert_eq!(client.write(&basis(), piece(), data).await, Ok(4096));
        let sequences: Vec<u64> = world.borrow().writes.iter().map(|(_, request)| request.sequence).collect();
        assert_eq!(sequences, [1, 1, 1, 1, 2]);
        let last = world.borrow().writes[4].1;
        assert_eq!((last.session, last.low_water), (SessionId(5), 2));
        assert!(
            world.borrow().fences.iter().all(|fence| *fence == FENCE),
            "a new primary must learn of fences"
        );
    });
}

#[test]
fn no_write_is_sent_while_the_session_may_have_expired() {
    run(async {
        let Setup { world, client, .. } =
            &setup_of(World { timeout_ms: Some(1000), ..World::default() }).await;
        world.borrow_mut().is_leader_held = true;
        while client.meta().is_session_valid() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let writing = spawn_local({
            let client = client.clone();
            async move { client.write(&basis(), piece(), Bytes::from_static(b"12345678")).await }
        });
        // The write would have arrived before the second of these.
        for _ in 0..2 {
            client.read(&basis(), piece(), Source::Primary).await.expect("the primary answers");
        }
        assert_eq!(world.borrow().writes(), 0);
        world.borrow_mut().is_leader_held = false;
        world.borrow().released.notify_waiters();
        assert_eq!(writing.await.expect("no panic"), Ok(4096));
    });
}

#[test]
fn a_new_map_moves_what_waits_for_a_server_that_is_gone() {
    run(async {
        let Setup { world, client, map, addresses, .. } = &setup().await;
        world.borrow_mut().mute = Some(1);
        let writing = spawn_local({
            let client = client.clone();
            async move { client.write(&basis(), piece(), Bytes::from_static(b"12345678")).await }
        });
        // Whether it has reached the mute server by now or not, it must end at the other one.
        tokio::task::yield_now().await;
        map.replace(map_of(addresses, 2, 2));
        assert_eq!(writing.await.expect("no panic"), Ok(4096));
        assert_eq!(world.borrow().writes.iter().map(|(id, _)| *id).collect::<Vec<_>>(), [2]);
    });
}

#[test]
fn a_group_that_does_not_serve_keeps_no_other_waiting() {
    run(async {
        let Setup { world, client, .. } = &setup().await;
        world.borrow_mut().held_writes = Some(0);
        let data = Bytes::from(vec![7; 1 << 20]);
        let of = |chunk| {
            let object = ObjectId { chunk, ..piece().object };
            Piece { object, length: 1 << 20, ..piece() }
        };
        for _ in 0..IN_FLIGHT_BYTES_MAX >> 20 {
            let (client, stuck, data) = (client.clone(), of(0), data.clone());
            spawn_local(async move { client.write(&basis(), stuck, data).await });
        }
        tokio::task::yield_now().await;
        assert_eq!(client.write(&basis(), of(1), data).await, Ok(4096));
    });
}

#[test]
fn final_answers_are_told_apart() {
    run(async {
        let Setup { world, client, .. } = &setup().await;
        let basis = &basis();
        let read = || client.read(basis, piece(), Source::Any);
        assert_eq!(read().await, Ok(half_read(None)));
        world.borrow_mut().damage_next = true;
        assert_eq!(read().await, Ok(half_read(None)), "read again after damage on the way");
        assert_eq!(world.borrow().reads, 3, "what was damaged is not what is returned");
        for (error, failure) in [
            (DataError::StaleTruncation { known: 3 }, DataFailure::Stale),
            (DataError::WrongTicket(InodeId(5)), DataFailure::Stale),
            (DataError::Full, DataFailure::Full),
            (DataError::Corrupt("x".to_owned()), DataFailure::Corrupt("x".to_owned())),
            (DataError::Fenced, DataFailure::SessionLost),
        ] {
            world.borrow_mut().errors.push_back(error);
            assert_eq!(read().await, Err(failure));
        }
        assert_eq!(client.meta.generation(), 1, "being fenced ends the session");
        assert_eq!(read().await, Err(DataFailure::SessionLost), "the old generation sends nothing more");
    });
}

#[test]
fn several_objects_are_read_as_they_were_at_one_moment() {
    run(async {
        let Setup { world, client, .. } = &setup().await;
        let file = ChunkedFile { pool: PoolId(1), inode: InodeId(9), chunk_size: 4096 };
        let pieces = file.pieces(0, 8192, 4096).expect("in reach");
        let read = async || {
            let read = client.read_together(&basis(), &pieces, Source::Any).await.expect("they are read");
            read.iter().map(|read| read.bytes[0]).collect::<Vec<_>>()
        };
        assert_eq!(read().await, b"xx");
        assert_eq!(world.borrow().reads, 4, "bytes, and whether they are still the same");
        world.borrow_mut().written_behind = Some(0);
        assert_eq!(read().await, b"yy", "not the first as before the write and the second as after it");
        world.borrow_mut().is_written_elsewhere = true;
        assert_eq!(read().await, b"yy");
    });
}

#[test]
fn what_was_read_ahead_counts_while_nothing_changed_it() {
    run(async {
        let Setup { world, client, .. } = &setup().await;
        let (basis, file) = (basis(), ChunkedFile { pool: PoolId(1), inode: InodeId(9), chunk_size: 4096 });
        let read = async |at: u64, length: u64| {
            let piece = file.pieces(at, length, 4096).expect("in reach")[0];
            let read = client.read(&basis, piece, Source::Any).await.expect("it is read");
            (read.bytes.first().copied(), read.bytes.len(), client.read_counts().ahead)
        };
        client.read_ahead(&basis, &file, (4096, 4096), 8192, 12_000, true);
        assert_eq!(read(0, 4096).await, (Some(b'x'), 2048, 0), "it begins behind that");
        assert_eq!(read(4096, 1000).await, (Some(b'x'), 1000, 1));
        assert_eq!(read(5096, 3096).await, (Some(b'x'), 1048, 2), "the object ends there");
        assert_eq!(read(5096, 3096).await, (Some(b'x'), 1548, 2), "who read to the end needed it last");
        world.borrow_mut().changed = 1;
        assert_eq!(read(8192, 3000).await, (Some(b'y'), 1500, 2), "somebody wrote since");

        client.read_ahead(&basis, &file, (0, 4096), 4096, 4096, true);
        let other = Basis { truncations: vec![Truncation { seq: 1, size: 9 }], ..basis.clone() };
        let piece = file.pieces(0, 4096, 4096).expect("in reach")[0];
        client.read(&other, piece, Source::Any).await.expect("it is read");
        assert_eq!(client.read_counts().ahead, 2, "the file was cut since");
        client.forget_ahead(InodeId(9));
        assert_eq!(read(0, 4096).await, (Some(b'y'), 2048, 2), "the file was closed");
    });
}

#[test]
fn under_a_read_lease_bytes_that_were_read_ahead_are_not_confirmed() {
    run(async {
        let Setup { world, client, .. } = &setup().await;
        let file = ChunkedFile { pool: PoolId(1), inode: InodeId(9), chunk_size: 4096 };
        let piece = file.pieces(0, 100, 4096).expect("in reach")[0];
        let questions = async |lease| {
            client.forget_ahead(InodeId(9));
            client.read_ahead(&basis(), &file, (0, 4096), 4096, 4096, lease);
            client.read(&basis(), piece, Source::Any).await.expect("it is read");
            let before = world.borrow().reads;
            client.read(&basis(), piece, Source::Any).await.expect("it is read");
            world.borrow().reads - before
        };
        assert_eq!(questions(true).await, 1, "there is no lease");
        world.borrow_mut().leases = true;
        let began = Instant::now();
        client.meta().confirm(InodeId(9), 0).await.expect("a view");
        while questions(true).await > 0 {
            assert!(began.elapsed() < Duration::from_secs(30), "it asks although it has the lease");
        }
        assert_eq!(questions(false).await, 1, "the caller does not rely on it");
        client.read_ahead(&basis(), &file, (0, 4096), 4096, 4096, true);
        let change = protocol::lease::LeaseChange::new(InodeId(9), WriteMode::Shared);
        client.meta().change_lease(0, (change, None), None).await.map(drop).expect("a write lease");
        assert_eq!(questions(true).await, 1, "this client may write");
    });
}

#[test]
fn a_small_file_is_asked_for_once_and_only_under_a_lease() {
    run(async {
        let Setup { world, client, .. } = &setup().await;
        let file = ChunkedFile { pool: PoolId(1), inode: InodeId(9), chunk_size: 1 << 20 };
        let is_asked_for = |size| {
            client.forget_ahead(InodeId(9));
            client.read_whole_ahead(&basis(), &file, size)
        };
        assert!(!is_asked_for(4000), "there is no lease");
        world.borrow_mut().leases = true;
        let began = Instant::now();
        while !is_asked_for(4000) {
            assert!(began.elapsed() < Duration::from_secs(30), "the lease has no effect");
            client.meta().confirm(InodeId(9), 0).await.expect("a view");
            tokio::task::yield_now().await;
        }
        assert!(!client.read_whole_ahead(&basis(), &file, 4000), "a second opening asks again");
        let piece = file.pieces(0, 4000, 4096).expect("in reach")[0];
        client.read(&basis(), piece, Source::Any).await.expect("it is read");
        assert_eq!(client.read_counts().ahead, 1);
        assert!(!is_asked_for(0) && !is_asked_for(200_000));
    });
}

#[test]
fn who_reads_in_sequence_finds_it_ahead_whatever_the_size() {
    const END: u64 = 50_000;
    run(async {
        let Setup { client, .. } = &setup().await;
        for size in [1000_u32, 3000, 4096, 5000, 8192] {
            let file = ChunkedFile { pool: PoolId(1), inode: InodeId(size.into()), chunk_size: 4096 };
            let (mut pieces, before) = (0, client.read_counts().ahead);
            for at in (0..END).step_by(size as usize) {
                let next = at + u64::from(size);
                client.read_ahead(&basis(), &file, (next, size), at, END, true);
                for piece in file.pieces(at, next.min(END) - at, 4096).expect("in reach") {
                    pieces += u64::from(at >= 2 * u64::from(size));
                    client.read(&basis(), piece, Source::Any).await.expect("it is read");
                }
            }
            assert_eq!(client.read_counts().ahead - before, pieces, "of READs of {size} bytes");
            assert!(client.ahead.borrow().is_empty(), "what nobody comes for is left");
        }
    });
}

#[test]
fn little_is_read_ahead_when_many_read_at_once() {
    run(async {
        let Setup { client, .. } = &setup().await;
        let file = |inode| ChunkedFile { pool: PoolId(1), inode: InodeId(inode), chunk_size: 4096 };
        for inode in 0..1000 {
            client.read_ahead(&basis(), &file(inode), (0, 4096), 4096, 4096, true);
        }
        for inode in 0..1000 {
            let piece = file(inode).pieces(0, 4096, 4096).expect("in reach")[0];
            client.read(&basis(), piece, Source::Any).await.expect("it is read");
        }
        assert_eq!(client.read_counts().ahead, 32);
    });
}

#[test]
fn bytes_on_this_machines_disk_are_taken_from_there_unless_they_changed() {
    run(async {
        let Setup { world, client, .. } = &setup().await;
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("extents");
        let contents = vec![b'd'; 1 << 17];
        std::fs::write(&path, &contents).expect("writes");
        let at = Some((path.to_str().expect("a plain name").to_owned(), 0));
        let placement = Placement { parts: vec![PlacedPart { at, blocks: 32 }], skip: 0, length: 1 << 17 };
        let sums = contents.chunks(4096).flat_map(|block| crc32c(block).to_le_bytes()).collect();
        world.borrow_mut().placed = Some((placement, sums));
        let read = async |length| {
            let read = client.read(&basis(), Piece { length, ..piece() }, Source::Any).await.expect("reads");
            (read.bytes[0], read.bytes.len(), world.borrow().reads, client.read_counts().near)
        };
        assert_eq!(read(1 << 17).await, (b'd', 1 << 17, 1, 1));
        assert_eq!(read(8192).await, (b'x', 4096, 2, 1), "not worth the way");
        std::fs::write(&path, vec![b'n'; 1 << 17]).expect("writes");
        assert_eq!(read(1 << 17).await, (b'x', 1 << 16, 4, 1), "the server is asked for the bytes");
        std::fs::remove_file(&path).expect("removes");
        assert_eq!(read(1 << 17).await, (b'x', 1 << 16, 6, 1));
        assert_eq!(read(1 << 17).await, (b'x', 1 << 16, 8, 1));
        assert_eq!(read(1 << 17).await, (b'x', 1 << 16, 9, 1), "left alone for a while");
    });
}

/// The first server leads all groups, the second is a member.
fn map_with_members(addresses: &[SocketAddr], epoch: u64) -> ClusterMap {
    let mut map = map_of(addresses, epoch, 1);
    for config in map.pgs.values_mut() {
        config.activated = true;
        config.in_sync = [1, 2].map(|id| Member { server: DataServerId(id), ..member() }).to_vec();
    }
    map
}

/// The same, the member on this machine and the primary on another.
fn map_with_near_member(client: &DataClient, addresses: &[SocketAddr]) -> ClusterMap {
    let mut map = map_with_members(addresses, 5);
    client.near.own.borrow_mut().insert(addresses[0].ip(), false);
    map.data_servers.get_mut(&DataServerId(2)).expect("it exists").host = os::host_name();
    map
}

fn member() -> Member {
    Member { server: DataServerId(1), store: StoreUuid(1), incarnation: 1, uncertain: false }
}

#[test]
fn a_member_answers_where_the_primary_is_silent() {
    run(async {
        let Setup { world, client, map, addresses, .. } = &setup().await;
        map.replace(map_with_members(addresses, 5));
        let basis = basis();
        let read = || client.read(&basis, piece(), Source::PrimaryFirst);
        assert_eq!(read().await, Ok(half_read(None)), "the primary has to be shown the fence first");
        world.borrow_mut().mute = Some(1);
        for _ in 0..3 {
            assert_eq!(read().await, Ok(half_read(Some(5))));
        }
        let counts = client.read_counts();
        assert_eq!((counts.by_primaries, counts.by_members, counts.hedged, counts.hedges_won), (1, 3, 3, 3));
        client.note_epoch(MapEpoch(8));
        assert_eq!(client.read(&basis, piece(), Source::Any).await, Ok(half_read(Some(8))));
        let floor = |known| Some(ReadFloor { known: MapEpoch(known), at: AT });
        let expected = [(1, None), (2, floor(5)), (2, floor(5)), (2, floor(5)), (2, floor(8))];
        assert_eq!(world.borrow().floors, expected);
    });
}

#[test]
fn a_new_fence_is_shown_to_the_primary_before_members_are_asked() {
    run(async {
        let Setup { world, client, map, addresses, .. } = &setup().await;
        map.replace(map_with_near_member(client, addresses));
        let before = DataReply::Written { allocated: 0, at: AT, written: AT };
        client.ends.borrow_mut().note(piece().object.pg(4), MapEpoch(FENCE.0 - 1), &before);
        assert_eq!(client.read(&basis(), piece(), Source::Any).await, Ok(half_read(None)));
        assert_eq!(world.borrow().floors, [(1, None)], "the member is nearer, but was not to be asked");
    });
}

#[test]
fn what_a_member_cannot_answer_the_primary_is_asked() {
    run(async {
        let Setup { world, client, map, addresses, .. } = &setup().await;
        map.replace(map_with_near_member(client, addresses));
        let basis = basis();
        assert_eq!(client.read(&basis, piece(), Source::Any).await, Ok(half_read(None)));
        // It is nearer, but the first connection to it takes a while, in which the primary is asked, too.
        while client.read(&basis, piece(), Source::Any).await != Ok(half_read(Some(5))) {}
        while client.read_counts().referred == 0 {
            world.borrow_mut().errors.push_back(DataError::NotPrimary { version: 1 });
            // On a busy machine the primary is asked first and gets the error.
            client.read(&basis, piece(), Source::Any).await.expect("one of the two answers");
            world.borrow_mut().errors.clear();
        }
        world.borrow_mut().floors.clear();
        assert_eq!(client.read(&basis, piece(), Source::Primary).await, Ok(half_read(None)));
        assert_eq!(world.borrow().floors, [(1, None)]);
    });
}

#[test]
fn a_sync_names_the_last_write_until_its_loss_was_said() {
    run(async {
        let Setup { world, client, .. } = &setup().await;
        client.write(&basis(), piece(), Bytes::from_static(b"12345678")).await.expect("written");
        let group = [*client.unsynced.borrow().keys().next().expect("one")];
        assert_eq!(client.written(&group), [[AT]]);
        world.borrow_mut().errors.push_back(DataError::LostWrites);
        assert_eq!(client.sync_all(0).await, Err(DataFailure::LostWrites));
        assert_eq!((client.losses(), client.written(&group)), (1, vec![vec![]]));
        assert_eq!(client.sync_all(0).await, Ok(()));
        assert_eq!((client.losses(), client.unsynced_groups()), (1, 0));
    });
}

#[test]
fn a_later_write_does_not_hide_the_loss_of_one_before() {
    let at = |version, sequence| Position { version, sequence };
    let mut unsynced = Unsynced::default();
    for written in [at(4, 99), at(4, 100), at(6, 61), at(4, 98), Position::default()] {
        unsynced.note(written);
    }
    assert_eq!(unsynced.written, [at(4, 100), at(6, 61)]);
}

#[test]
fn a_sync_covers_what_was_written() {
    run(async {
        let Setup { client, .. } = &setup().await;
        client.write(&basis(), piece(), Bytes::from_static(b"12345678")).await.expect("written");
        assert_eq!(client.unsynced_groups(), 1);
        client.sync_all(0).await.expect("synced");
        assert_eq!(client.unsynced_groups(), 0);
        let file = ChunkedFile { pool: PoolId(1), inode: InodeId(9), chunk_size: 4096 };
        assert_eq!(client.groups_of(&file, 0..0).len(), 0);
        assert_eq!(client.groups_of(&file, 0..4096).len(), 1);
        assert_eq!(client.groups_of(&file, 0..1 << 40).len(), 4, "all groups, without hashing every chunk");
    });
}

/// The first two of the four groups on the first server, the others on the second.
fn parted_map(addresses: &[SocketAddr], epoch: u64) -> ClusterMap {
    let mut map = map_of(addresses, epoch, 1);
    for (pg, config) in &mut map.pgs {
        config.primary = Some(DataServerId(1 + pg.seed / 2));
    }
    map
}

/// Writes to so many chunks that every group has some.
async fn write_everywhere(client: &Rc<DataClient>) {
    for chunk in 0..32 {
        let object = ObjectId { chunk, ..piece().object };
        let data = Bytes::from_static(b"12345678");
        assert_eq!(client.write(&basis(), Piece { object, ..piece() }, data).await, Ok(4096));
    }
    assert_eq!(client.unsynced_groups(), 4);
}

fn all_groups() -> BTreeSet<PgId> {
    (0..4).map(|seed| PgId { pool: PoolId(1), seed }).collect()
}

#[test]
fn a_sync_waits_for_every_group_on_every_server() {
    run(async {
        let Setup { world, client, map, addresses, .. } = &setup().await;
        map.replace(parted_map(addresses, 2));
        write_everywhere(client).await;
        world.borrow_mut().held_syncs = Some(2);
        let syncing = spawn_local({
            let client = client.clone();
            async move { client.sync_all(0).await }
        });
        while world.borrow().syncs.is_empty() {
            tokio::task::yield_now().await;
        }
        // The answers of one server come in order: this one comes after that of its sync.
        let first_group = (0..32).map(|chunk| ObjectId { chunk, ..piece().object });
        let of_first = first_group.into_iter().find(|object| object.pg(4).seed < 2).expect("one of 32");
        client.read(&basis(), Piece { object: of_first, ..piece() }, Source::Any).await.expect("read");
        tokio::task::yield_now().await;
        assert!(!syncing.is_finished(), "the other server has not answered");
        // Whoever asks for everything meanwhile waits for the same.
        let other = client.clone();
        let second = spawn_local(async move { other.sync_all(0).await });
        client.read(&basis(), Piece { object: of_first, ..piece() }, Source::Any).await.expect("read");
        tokio::task::yield_now().await;
        assert!(!second.is_finished(), "what is being synced is not synced yet");
        world.borrow_mut().held_syncs = None;
        world.borrow().released.notify_waiters();
        assert_eq!(syncing.await.expect("no panic"), Ok(()));
        assert_eq!(second.await.expect("no panic"), Ok(()));
        let synced: BTreeSet<PgId> = world.borrow().syncs.iter().flat_map(|(_, pgs)| pgs.clone()).collect();
        assert_eq!(synced, all_groups());
        assert_eq!(client.unsynced_groups(), 0);
    });
}

#[test]
fn a_sync_that_failed_is_still_owed() {
    run(async {
        let Setup { world, client, .. } = &setup().await;
        write_everywhere(client).await;
        world.borrow_mut().errors.push_back(DataError::Refused("x".to_owned()));
        assert_eq!(client.sync_all(0).await, Err(DataFailure::Refused("x".to_owned())));
        assert_eq!(client.unsynced_groups(), 4);
        assert_eq!(client.sync_all(0).await, Ok(()));
        assert_eq!(client.unsynced_groups(), 0);
    });
}

#[test]
fn groups_that_part_during_a_sync_are_synced_one_by_one() {
    run(async {
        let Setup { world, client, map, addresses, .. } = &setup().await;
        write_everywhere(client).await;
        world.borrow_mut().errors.push_back(DataError::NotPrimary { version: 9 });
        let syncing = spawn_local({
            let client = client.clone();
            async move { client.sync_all(0).await }
        });
        while !world.borrow().errors.is_empty() {
            tokio::task::yield_now().await;
        }
        map.replace(parted_map(addresses, 9));
        assert_eq!(syncing.await.expect("no panic"), Ok(()));
        let synced: BTreeSet<PgId> = world.borrow().syncs.iter().flat_map(|(_, pgs)| pgs.clone()).collect();
        assert_eq!(synced, all_groups());
    });
}

/// The same servers with twice as many groups.
fn split_map(addresses: &[SocketAddr], epoch: u64) -> ClusterMap {
    let mut map = map_of(addresses, epoch, 1);
    map.pools.get_mut(&PoolId(1)).expect("the pool").pg_num = 8;
    for seed in 0..8 {
        let config = PgConfig { pg_num: 8, ..map.pgs[&PgId { pool: PoolId(1), seed: seed % 4 }].clone() };
        map.pgs.insert(PgId { pool: PoolId(1), seed }, config);
    }
    map
}

#[test]
fn a_sync_covers_what_was_split_off_meanwhile() {
    run(async {
        let Setup { world, client, map, addresses, .. } = &setup().await;
        let data = || Bytes::from_static(b"12345678");
        client.write(&basis(), piece(), data()).await.expect("written");
        let seed = piece().object.pg(4).seed;
        // Chosen before the split, and also what was noted.
        let file = ChunkedFile { pool: PoolId(1), inode: InodeId(9), chunk_size: 4096 };
        let chosen = client.groups_of(&file, 0..4096);
        map.replace(split_map(addresses, 2));
        let half = |seed| Extent { pg: PgId { pool: PoolId(1), seed }, pg_num: 8 };
        for round in 0..2 {
            match round {
                0 => client.sync(0, chosen.clone()).await.expect("synced"),
                _ => {
                    client.write(&basis(), piece(), data()).await.expect("written");
                    client.sync_all(0).await.expect("synced");
                }
            }
            let mut synced = std::mem::take(&mut world.borrow_mut().synced);
            synced.sort();
            match round {
                0 => assert_eq!(synced, [half(seed), half(seed + 4)], "both halves"),
                _ => assert_eq!(synced, [half(piece().object.pg(8).seed)], "only where it was written"),
            }
            assert_eq!(client.unsynced_groups(), 0);
        }
        assert_eq!(world.borrow().pg_nums, [4, 8]);
    });
}

#[test]
fn a_write_that_is_sent_again_names_its_group_by_the_new_map() {
    run(async {
        let Setup { world, client, map, addresses, .. } = &setup().await;
        world.borrow_mut().errors = VecDeque::from([DataError::NotPrimary { version: 9 }]);
        let basis = basis();
        let write = client.write(&basis, piece(), Bytes::from_static(b"12345678"));
        let split = async {
            while world.borrow().writes.is_empty() {
                tokio::task::yield_now().await;
            }
            map.replace(split_map(addresses, 2));
        };
        let (written, ()) = tokio::join!(write, split);
        written.expect("written");
        let world = world.borrow();
        assert_eq!((&world.pg_nums[..], world.writes[0].1), (&[4, 8][..], world.writes[1].1));
    });
}
