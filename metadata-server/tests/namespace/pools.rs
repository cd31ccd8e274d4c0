//! Pools: what administrators may do to them, and how files get theirs.

use super::invariants::check;
use super::model::Said;
use super::world::{World, rows};
use metadata_server::cluster::map;
use metadata_server::cluster::map::{PgUpdate, Registration};
use metadata_server::cluster::placement;
use metadata_server::cluster::placement::balance::{OVERRIDES_MAX, OverrideUpdate};
use metadata_server::cluster::pools;
use metadata_server::state::key;
use metadata_server::state::prep::{NewSession, Prep, PrepError};
use metadata_server::state::record::SessionKind;
use metadata_server::tree::sessions;
use protocol::map::{Member, PgChange, PgConfig, Pool};
use protocol::meta::{
    DataServerRegistration, DataServerReport, DiskRoom, LossReport, MetaError, MetaReply, NewNode,
    POOL_XATTR, PoolChange, PoolSettings, ReadOp, SalvageReport, SetAttr, WriteOp, XattrMode,
};
use protocol::replication::{Holding, Position};
use protocol::{DataServerId, EntryName, Errno, FileKind, InodeId, PgId, PoolId, SessionId, StoreUuid};
use std::collections::BTreeMap;

/// Administrators and data servers beside the clients of a [`World`].
pub(super) struct Cluster {
    pub(super) world: World,
    session: SessionId,
    nonce: u128,
}

impl Cluster {
    /// Data servers by host.
    pub(super) fn new(hosts: &[&str]) -> Self {
        let mut world = World::new();
        let session = world.open_session();
        let mut cluster = Cluster { world, session, nonce: 1 };
        (1..).zip(hosts).for_each(|(id, host)| cluster.register(id, host));
        cluster
    }

    pub(super) fn register(&mut self, id: u32, host: &str) {
        let said = DataServerRegistration {
            store: StoreUuid(u128::from(id)),
            incarnation: 1,
            clean: true,
            address: "127.0.0.1:1".parse().expect("an address"),
            host: host.into(),
            capacity: 1 << 40,
            timeout_ms: 1000,
            starts: Vec::new(),
            positions: vec![],
        };
        let server = DataServerId(id);
        let registration = Registration { server, session: SessionId(u64::from(id) + 900), said: &said };
        self.decide(|prep| map::register(prep, &registration)).expect("it registers");
    }

    pub(super) fn decide<T>(
        &mut self,
        decide: impl FnOnce(&mut Prep<'_>) -> Result<T, PrepError>,
    ) -> Result<T, MetaError> {
        let (result, _) = self.world.propose(None, None, decide, |_, _| Ok(Said::Done));
        self.world.settle();
        check(&self.world.leader.machine.committed());
        assert_eq!(self.world.leader.rows(), self.world.follower.rows());
        result
    }

    fn change(&mut self, change: PoolChange) -> Result<Vec<String>, MetaError> {
        self.nonce += 1;
        let nonce = self.nonce;
        self.decide(|prep| pools::change_pool(prep, nonce, &change))
    }

    fn create_with(&mut self, name: &str, settings: PoolSettings) -> Result<Vec<String>, MetaError> {
        self.change(PoolChange::Create { name: name.into(), settings })
    }

    pub(super) fn set(&mut self, name: &str, settings: PoolSettings) -> Result<Vec<String>, MetaError> {
        self.change(PoolChange::Set { name: name.into(), settings })
    }

    fn remove(&mut self, name: &str) -> Result<Vec<String>, MetaError> {
        self.change(PoolChange::Remove { name: name.into() })
    }

    pub(super) fn class(&mut self, server: u32, class: Option<&str>) -> Result<(), MetaError> {
        self.decide(|prep| placement::set_class(prep, DataServerId(server), class))
    }

    pub(super) fn pool(&self, name: &str) -> (PoolId, Pool) {
        let pools = &self.world.leader.machine.map().pools;
        let (id, pool) = pools.iter().find(|(_, pool)| pool.name == name).expect("the pool exists");
        (*id, pool.clone())
    }

    fn write(&mut self, op: WriteOp) -> Result<MetaReply, MetaError> {
        let answer = self.world.unmodelled(self.session, op);
        self.world.settle();
        check(&self.world.leader.machine.committed());
        answer
    }

    fn make(&mut self, parent: InodeId, name: &str, kind: FileKind) -> InodeId {
        let node = NewNode { kind, mode: 0o755, uid: 1, gid: 1, rdev: 0, target: vec![] };
        let op = WriteOp::Create { parent, name: entry(name), node, handle: None };
        match self.write(op) {
            Ok(MetaReply::Entry(attr)) => attr.inode,
            other => panic!("{name} was not made: {other:?}"),
        }
    }

    fn choose(&mut self, inode: InodeId, pool: &str) -> Result<MetaReply, MetaError> {
        let (name, value) = (POOL_XATTR.to_vec(), pool.as_bytes().to_vec());
        self.write(WriteOp::Setxattr { inode, name, value, mode: XattrMode::Either })
    }

    fn pool_of(&self, inode: InodeId) -> String {
        match self.world.read(self.session, &ReadOp::Getxattr { inode, name: POOL_XATTR.to_vec() }) {
            Ok(MetaReply::Bytes(name)) => String::from_utf8(name).expect("a name is text"),
            other => panic!("inode {inode} names no pool: {other:?}"),
        }
    }
}

fn entry(name: &str) -> EntryName {
    EntryName::new(name).expect("a legal name")
}

pub(super) fn sizes(size: u32, min_size: u32) -> PoolSettings {
    PoolSettings { size: Some(size), min_size: Some(min_size), ..PoolSettings::default() }
}

/// What the refusal says.
pub(super) fn why<T: std::fmt::Debug>(result: Result<T, MetaError>) -> String {
    match result {
        Err(MetaError::Refused(why)) => why,
        other => panic!("this is no refusal: {other:?}"),
    }
}

#[test]
fn a_pool_is_made_once_and_with_settings_that_make_sense() {
    let mut cluster = Cluster::new(&["a", "b", "c"]);
    assert_eq!(
        cluster.create_with("fast", sizes(2, 1)).expect("it is made").len(),
        1,
        "one replica may write"
    );
    let (id, pool) = cluster.pool("fast");
    assert_eq!((id, pool.size, pool.min_size, pool.pg_num), (PoolId(2), 2, 1, 32));
    assert!(why(cluster.create_with("fast", sizes(2, 2))).contains("already"));
    assert!(why(cluster.create_with("a/b", sizes(2, 2))).contains("no name"));
    assert!(why(cluster.create_with("x", sizes(2, 3))).contains("min_size"));
    assert!(why(cluster.create_with("x", sizes(8, 3))).contains("1 to 7"));
    for (chunk_size, pg_num, inline_limit) in
        [(4097, 1, 0), (4096, 1, 0), (1 << 20, 0, 0), (1 << 20, 1, 1 << 20)]
    {
        let settings = PoolSettings {
            chunk_size: Some(chunk_size),
            pg_num: Some(pg_num),
            inline_limit: Some(inline_limit),
            ..PoolSettings::default()
        };
        assert!(why(cluster.create_with("x", settings)).contains("possible"));
    }
    // The answer to the first attempt was lost.
    let create = |settings| PoolChange::Create { name: "again".into(), settings };
    for _ in 0..2 {
        let change = create(sizes(3, 2));
        cluster.decide(|prep| pools::change_pool(prep, 77, &change)).expect("the second one is the first");
    }
    let change = create(sizes(3, 2));
    assert!(why(cluster.decide(|prep| pools::change_pool(prep, 78, &change))).contains("already"));
}

#[test]
fn there_are_no_more_groups_than_the_map_has_room_for() {
    let mut cluster = Cluster::new(&["a", "b", "c"]);
    let settings = |size, pg_num| PoolSettings { pg_num: Some(pg_num), ..sizes(size, 2) };
    for name in ["a", "b", "c", "d"] {
        cluster.create_with(name, settings(7, 4096)).expect("there is room");
    }
    assert!(why(cluster.create_with("e", settings(7, 4096))).contains("room for"));
    cluster.create_with("e", settings(3, 4096)).expect("there is room");
    assert!(why(cluster.set("e", sizes(7, 2))).contains("room for"));
}

#[test]
fn what_is_fixed_is_refused_and_what_is_unwise_is_said() {
    let mut cluster = Cluster::new(&["a", "b", "c"]);
    let one = |settings: PoolSettings| settings;
    let groups = |pg_num| one(PoolSettings { pg_num: Some(pg_num), ..PoolSettings::default() });
    assert!(why(cluster.set("data", groups(31))).contains("never merged"));
    assert!(why(cluster.set("data", groups(32_769))).contains("1 to 32768"));
    assert!(why(cluster.set("nothing", sizes(2, 1))).contains("no pool"));
    assert!(
        why(cluster.set("data", PoolSettings { size: Some(1), ..PoolSettings::default() }))
            .contains("min_size")
    );
    let warnings = cluster.set("data", sizes(4, 2)).expect("it may");
    assert!(warnings[0].contains("3 hosts are in"), "{warnings:?}");
    assert_eq!(cluster.set("data", sizes(3, 2)), Ok(vec![]));
    let odd = PoolSettings { pg_num: Some(12), ..PoolSettings::default() };
    assert!(cluster.create_with("odd", odd).expect("it may")[0].contains("power of two"));
    // Two servers on one host are two failure domains only if servers are what counts.
    let mut cluster = Cluster::new(&["a", "a", "b"]);
    assert!(cluster.set("data", sizes(3, 2)).expect("it may")[0].contains("2 hosts are in"));
    let server = PoolSettings { failure_domain: Some("server".into()), ..PoolSettings::default() };
    assert_eq!(cluster.set("data", server), Ok(vec![]));
    assert_eq!(cluster.pool("data").1.rule, 1);
}

#[test]
fn a_file_keeps_the_chunk_size_that_its_pool_had_when_it_was_made() {
    let mut cluster = Cluster::new(&["a", "b", "c"]);
    let mut files = vec![cluster.make(InodeId::ROOT, "first", FileKind::File)];
    for chunk_size in [1 << 20, 64 << 10] {
        let settings = PoolSettings { chunk_size: Some(chunk_size), ..PoolSettings::default() };
        assert_eq!(cluster.set("data", settings), Ok(vec![]));
        files.push(cluster.make(InodeId::ROOT, &chunk_size.to_string(), FileKind::File));
    }
    let sizes: Vec<u32> = files.iter().map(|file| cluster.world.view(*file).chunk_size).collect();
    assert_eq!(sizes, [4 << 20, 1 << 20, 64 << 10]);
    assert_eq!(cluster.pool("data").1.chunk_size_of(0), 4 << 20, "of a file whose record names none");
}

#[test]
fn a_class_is_taken_as_long_as_a_server_has_it() {
    let mut cluster = Cluster::new(&["a", "b", "c"]);
    let ssd = || PoolSettings { class: Some(Some("ssd".into())), ..sizes(2, 1) };
    assert!(why(cluster.create_with("fast", ssd())).contains("no data server has"));
    assert!(why(cluster.class(1, Some("S S"))).contains("no device class"));
    assert!(why(cluster.class(9, Some("ssd"))).contains("no data server 9"));
    cluster.class(2, Some("hdd")).expect("it is one");
    cluster.class(3, Some("ssd")).expect("it is one");
    let warnings = cluster.create_with("fast", ssd()).expect("one is enough to begin");
    assert!(warnings.iter().any(|warning| warning.contains("1 hosts of class 'ssd' are in")), "{warnings:?}");
    assert_eq!(cluster.pool("fast").1.rule, 4, "the second class, hosts");
    let crush = crush::CrushMap::parse_text(&cluster.world.leader.machine.map().crush).expect("it parses");
    let (mut scratch, mut out) = (crush::Scratch::default(), Vec::new());
    crush.do_rule(4, 7, 3, &[0x1_0000; 4], &mut scratch, &mut out);
    assert_eq!(out, [3], "nothing but the class");
    assert!(why(cluster.class(3, None)).contains("last one"));
    cluster.class(1, Some("ssd")).expect("it is one");
    cluster.class(3, None).expect("another one has it");
    let all = PoolSettings { class: Some(None), ..PoolSettings::default() };
    cluster.set("fast", all).expect("it may");
    cluster.class(1, None).expect("nobody needs it");
}

#[test]
fn what_is_made_in_a_directory_gets_its_pool() {
    let mut cluster = Cluster::new(&["a", "b", "c"]);
    cluster.create_with("fast", sizes(2, 1)).expect("it is made");
    let directory = cluster.make(InodeId::ROOT, "d", FileKind::Directory);
    let old = cluster.make(directory, "old", FileKind::File);
    assert_eq!(cluster.choose(directory, "slow"), Err(Errno::EINVAL.into()));
    assert_eq!(cluster.choose(old, "fast"), Err(Errno::ENOTDIR.into()));
    cluster.choose(directory, "fast").expect("a directory may");
    let new = cluster.make(directory, "new", FileKind::File);
    let below = cluster.make(directory, "below", FileKind::Directory);
    let deep = cluster.make(below, "deep", FileKind::File);
    for (inode, pool) in [(directory, "fast"), (old, "data"), (new, "fast"), (below, "fast"), (deep, "fast")]
    {
        assert_eq!(cluster.pool_of(inode), pool);
    }
    assert_eq!(cluster.world.view(new).pool, PoolId(2));
    // A file keeps its pool wherever it goes, and the attribute is not listed.
    let (name, new_name) = (entry("new"), entry("moved"));
    let mode = protocol::meta::RenameMode::Replace;
    let root = InodeId::ROOT;
    let moved = cluster.write(WriteOp::Rename { parent: directory, name, new_parent: root, new_name, mode });
    moved.expect("it moves");
    assert_eq!(cluster.pool_of(new), "fast");
    let listed = cluster.world.read(cluster.session, &ReadOp::Listxattr(new));
    assert_eq!(listed, Ok(MetaReply::Names(vec![])));
    let removal = || WriteOp::Removexattr { inode: below, name: POOL_XATTR.to_vec() };
    cluster.choose(directory, "data").expect("back");
    cluster.write(removal()).expect("as its parent");
    assert_eq!((cluster.pool_of(below), cluster.pool_of(deep)), ("data".into(), "fast".into()));
}

#[test]
fn a_pool_goes_only_when_nothing_names_it() {
    let mut cluster = Cluster::new(&["a", "b", "c"]);
    cluster.create_with("fast", sizes(2, 1)).expect("it is made");
    assert!(why(cluster.remove("data")).contains("default pool"));
    let directory = cluster.make(InodeId::ROOT, "d", FileKind::Directory);
    cluster.choose(directory, "fast").expect("a directory may");
    let file = cluster.make(directory, "f", FileKind::File);
    cluster.make(directory, "fifo", FileKind::Fifo);
    assert!(why(cluster.remove("fast")).contains("2 files and directories"));
    cluster.choose(directory, "data").expect("back");
    assert!(why(cluster.remove("fast")).contains("1 files and directories"));
    // Its chunks are there until they were swept.
    cluster.write(WriteOp::Hold(file)).expect("nobody else has it");
    let view = cluster.world.view(file);
    let (inode, truncate_seq) = (file, view.truncate_seq());
    let commit = WriteOp::CommitWrite { inode, truncate_seq, end: 99, allocated: 99, kill_privileges: false };
    cluster.write(commit).expect("under the hold");
    cluster.write(WriteOp::Unlink { parent: directory, name: entry("f") }).expect("it goes");
    assert!(why(cluster.remove("fast")).contains("still being removed"));
    let purge = rows(&cluster.world.leader.machine.committed())[&key::purge(file)].clone();
    let purge = postcard::from_bytes(&purge).expect("it decodes");
    cluster.decide(|prep| prep.finish_purge(file, &purge)).expect("swept");
    let pg = PgId { pool: PoolId(2), seed: 3 };
    let update = PgUpdate { pg, based_on: 0, config: PgConfig::default() };
    cluster.decide(|prep| map::update_groups(prep, &[update])).expect("a group of it");
    assert!(cluster.world.leader.machine.map().pgs.contains_key(&pg));
    cluster.remove("fast").expect("nothing names it");
    let map = cluster.world.leader.machine.map();
    assert!(map.pools.len() == 1 && !map.pgs.contains_key(&pg) && map.removed_pools.contains(&PoolId(2)));
    // Planned before the pool went.
    let late = PgUpdate { pg, based_on: 0, config: PgConfig::default() };
    assert_eq!(cluster.decide(|prep| map::update_groups(prep, &[late])), Ok(0));
    cluster.create_with("fast", sizes(2, 1)).expect("the name is free");
    assert_eq!(cluster.pool("fast").0, PoolId(3), "the number is not used again");
}

#[test]
fn a_lowered_inline_limit_leaves_what_is_there() {
    let mut cluster = Cluster::new(&["a"]);
    let file = cluster.make(InodeId::ROOT, "f", FileKind::File);
    let write = |offset, length| WriteOp::WriteInline {
        inode: file,
        offset: Some(offset),
        data: vec![7; length],
        kill_privileges: false,
    };
    cluster.write(write(0, 9000)).expect("below the limit");
    cluster
        .set("data", PoolSettings { inline_limit: Some(4096), ..PoolSettings::default() })
        .expect("it may");
    cluster.write(write(8000, 1000)).expect("what is there may be overwritten");
    assert_eq!(cluster.write(write(8000, 1001)), Err(MetaError::Respill));
    let change = SetAttr { size: Some(100), ..SetAttr::default() };
    cluster.write(WriteOp::Setattr { inode: file, change }).expect("cut");
    cluster.write(write(100, 3996)).expect("up to the limit");
    assert_eq!(cluster.write(write(4000, 97)), Err(MetaError::Respill));
}

#[test]
fn a_group_is_split_by_its_primary_one_step_at_a_time() {
    let mut cluster = Cluster::new(&["a", "b", "c"]);
    let settings = |pg_num| PoolSettings { pg_num: Some(pg_num), ..sizes(3, 2) };
    cluster.create_with("few", settings(4)).expect("it is made");
    let pg = |seed| PgId { pool: PoolId(2), seed };
    let member = |id| Member {
        server: DataServerId(id),
        store: StoreUuid(u128::from(id)),
        incarnation: 1,
        uncertain: false,
    };
    for seed in 0..4 {
        let (primary, in_sync) = (Some(DataServerId(1)), (1..4).map(member).collect());
        let config = PgConfig { primary, in_sync, activated: true, pg_num: 4, ..PgConfig::default() };
        let update = PgUpdate { pg: pg(seed), based_on: 0, config };
        cluster.decide(|prep| map::update_groups(prep, &[update])).expect("it begins");
    }
    cluster.set("few", settings(6)).expect("more are possible");
    let config = |cluster: &Cluster, seed| cluster.world.leader.machine.map().pgs.get(&pg(seed)).cloned();
    let split = |cluster: &mut Cluster, server, seed, pg_num, holders: &[u32]| {
        let version = config(cluster, seed).expect("it exists").version;
        let holders = holders.iter().map(|id| DataServerId(*id)).collect();
        let change = PgChange::Split { pg_num, holders };
        cluster.decide(|prep| map::change_group(prep, DataServerId(server), pg(seed), version, &change))
    };
    assert!(why(split(&mut cluster, 2, 0, 6, &[1, 2, 3])).contains("not the primary"));
    for wrong in [0, 4, 9, u32::MAX] {
        assert!(why(split(&mut cluster, 1, 0, wrong, &[1, 2, 3])).contains("cannot be split"), "{wrong}");
    }
    let known = config(&cluster, 0).expect("it exists");
    assert_eq!((known.pg_num, config(&cluster, 4)), (4, None));

    split(&mut cluster, 1, 0, 6, &[1, 2]).expect("a step");
    let (parent, child) = (config(&cluster, 0).expect("as before"), config(&cluster, 4).expect("it begins"));
    assert_eq!((parent.pg_num, parent.activated, parent.certain().count()), (6, true, 3));
    assert_eq!((child.pg_num, child.activated, child.primary), (6, false, Some(DataServerId(1))));
    let certain: Vec<u32> = child.certain().map(|member| member.server.0).collect();
    assert_eq!((certain, child.in_sync.len()), (vec![1, 2], 3), "the third lacks it");
    split(&mut cluster, 1, 3, 6, &[1, 2, 3]).expect("also where no group is split off");
    assert_eq!(cluster.world.leader.machine.map().pgs.range(pg(0)..).count(), 5);

    // A backup that is older than a split was restored: who has the child is not known.
    split(&mut cluster, 1, 1, 8, &[]).expect("the pool had eight before");
    assert_eq!(cluster.pool("few").1.pg_num, 8);
    let child = config(&cluster, 5).expect("it begins");
    assert_eq!((child.primary, child.certain().count(), child.in_sync.len()), (None, 0, 3));
}

fn overrides(seed: u32, based_on: &[(u32, u32)], to: &[(u32, u32)]) -> OverrideUpdate {
    let pairs = |pairs: &[(u32, u32)]| {
        pairs.iter().map(|(from, to)| (DataServerId(*from), DataServerId(*to))).collect()
    };
    OverrideUpdate { pg: PgId { pool: PoolId(2), seed }, based_on: pairs(based_on), to: pairs(to) }
}

#[test]
fn overrides_are_in_the_map_once_and_go_with_their_pool() {
    let mut cluster = Cluster::new(&["a", "b", "c", "d"]);
    cluster.create_with("fast", sizes(2, 1)).expect("it is made");
    let known = |cluster: &Cluster| cluster.world.leader.machine.map().overrides.len();
    let update = [overrides(3, &[], &[(1, 2)]), overrides(4, &[], &[(2, 3)])];
    assert_eq!(cluster.decide(|prep| placement::balance_once(prep, 77, &update)), Ok(true));
    assert_eq!(known(&cluster), 2);
    assert_eq!(cluster.decide(|prep| placement::balance_once(prep, 77, &update)), Ok(false), "a repetition");
    assert!(
        why(cluster.decide(|prep| placement::balance_once(prep, 78, &update))).contains("changed meanwhile")
    );
    // The planner's decision came too late for one of them.
    let update = [overrides(3, &[(1, 2)], &[(1, 4)]), overrides(4, &[(9, 9)], &[])];
    assert_eq!(cluster.decide(|prep| placement::set_overrides(prep, &update)), Ok(1));
    let map = cluster.world.leader.machine.map().overrides.clone();
    assert_eq!(map[&PgId { pool: PoolId(2), seed: 3 }], [(DataServerId(1), DataServerId(4))]);
    cluster.decide(|prep| placement::clear_overrides(prep)).expect("they are dropped");
    assert_eq!(known(&cluster), 0);
    cluster
        .decide(|prep| placement::balance_once(prep, 79, &[overrides(3, &[], &[(1, 2)])]))
        .expect("it is stored");
    cluster.remove("fast").expect("nobody names it");
    assert_eq!(known(&cluster), 0);
}

#[test]
fn more_overrides_than_the_bound_are_refused() {
    let mut cluster = Cluster::new(&["a", "b"]);
    let settings = PoolSettings { pg_num: Some(OVERRIDES_MAX as u32), ..sizes(1, 1) };
    cluster.create_with("fast", settings).expect("it is made");
    let all: Vec<_> = (0..OVERRIDES_MAX as u32).map(|seed| overrides(seed, &[], &[(1, 2)])).collect();
    assert_eq!(cluster.decide(|prep| placement::set_overrides(prep, &all)), Ok(OVERRIDES_MAX));
    let one_more = OverrideUpdate { pg: PgId { pool: PoolId(1), seed: 0 }, ..overrides(0, &[], &[(1, 2)]) };
    assert!(why(cluster.decide(|prep| placement::set_overrides(prep, &[one_more]))).contains("4097 groups"));
    assert_eq!(cluster.world.leader.machine.map().overrides.len(), OVERRIDES_MAX);
}

/// A group of the first pool with these in-sync members on their first starts; `true` for uncertain ones.
fn place(cluster: &mut Cluster, seed: u32, members: &[(u32, bool)]) {
    let member = |(id, uncertain): &(u32, bool)| Member {
        server: DataServerId(*id),
        store: StoreUuid(u128::from(*id)),
        incarnation: 1,
        uncertain: *uncertain,
    };
    let in_sync: Vec<Member> = members.iter().map(member).collect();
    let primary = in_sync.iter().find(|member| !member.uncertain).map(|member| member.server);
    let config = PgConfig { primary, in_sync, activated: true, pg_num: 32, ..PgConfig::default() };
    let update = PgUpdate { pg: PgId { pool: PoolId(1), seed }, based_on: 0, config };
    assert_eq!(cluster.decide(|prep| map::update_groups(prep, &[update])), Ok(1));
}

#[test]
fn a_wish_that_is_based_on_an_older_configuration_has_no_effect() {
    let mut cluster = Cluster::new(&["a", "b", "c", "d"]);
    place(&mut cluster, 0, &[(1, false), (2, false), (3, false), (4, false)]);
    let pg = PgId { pool: PoolId(1), seed: 0 };
    let known = |cluster: &Cluster| cluster.world.leader.machine.map().pgs[&pg].clone();
    let before = known(&cluster);
    let mut ask = |server, version| {
        let change = PgChange::Drop(DataServerId(server));
        cluster.decide(|prep| map::change_group(prep, DataServerId(1), pg, version, &change))
    };
    ask(4, before.version).expect("it is the newest");
    assert!(matches!(ask(3, before.version), Err(MetaError::PgChanged { .. })));
    assert_eq!(known(&cluster).in_sync.len(), 3);
}

/// What a data server says when it starts again.
fn said_again(cluster: &Cluster, server: DataServerId, incarnation: u64) -> DataServerRegistration {
    let info = cluster.world.leader.machine.map().data_servers[&server].clone();
    DataServerRegistration {
        store: info.store,
        incarnation,
        clean: true,
        address: info.address,
        host: info.host,
        capacity: 1 << 40,
        timeout_ms: 1000,
        starts: Vec::new(),
        positions: vec![],
    }
}

#[test]
fn a_start_with_a_little_less_free_space_moves_no_data() {
    let mut cluster = Cluster::new(&["a", "b", "c"]);
    let (server, session) = (DataServerId(1), SessionId(990));
    let mut crush_after = |incarnation, gib: u64| {
        let said =
            DataServerRegistration { capacity: gib << 30, ..said_again(&cluster, server, incarnation) };
        cluster
            .decide(|prep| map::register(prep, &Registration { server, session, said: &said }))
            .expect("it starts");
        cluster.world.leader.machine.map().crush.clone()
    };
    let first = crush_after(70, 500);
    assert_eq!(crush_after(71, 470), first);
    assert_ne!(crush_after(72, 440), first, "small steps add up");
}

/// A data server's process ends.
pub(super) fn leave(cluster: &mut Cluster, server: DataServerId) {
    let incarnation = cluster.world.leader.machine.map().data_servers[&server].incarnation;
    let said = said_again(cluster, server, incarnation);
    let new = NewSession {
        nonce: u128::from(server.0),
        timeout_ms: 1000,
        certificate: format!("data-{server}"),
        info: Default::default(),
        kind: SessionKind::Data(server),
    };
    let started = cluster.decide(|prep| {
        let session = sessions::open_session(prep, new)?;
        map::register(prep, &Registration { server, session, said: &said })?;
        Ok(session)
    });
    let session = started.expect("it starts");
    cluster.decide(|prep| map::leave(prep, server, session, Some("its disk failed"))).expect("it leaves");
}

#[test]
fn a_server_whose_disk_failed_may_have_lost_something_whatever_it_says() {
    let mut cluster = Cluster::new(&["a", "b", "c"]);
    place(&mut cluster, 0, &[(1, false), (2, false), (3, false)]);
    let (server, session) = (DataServerId(1), SessionId(990));
    leave(&mut cluster, server);
    for (incarnation, is_uncertain) in [(70, true), (71, true)] {
        let said = said_again(&cluster, server, incarnation);
        cluster
            .decide(|prep| map::register(prep, &Registration { server, session, said: &said }))
            .expect("it starts again");
        let config = &cluster.world.leader.machine.map().pgs[&PgId { pool: PoolId(1), seed: 0 }];
        let member = config.in_sync.iter().find(|member| member.server == server).expect("a member");
        assert_eq!((member.incarnation, member.uncertain), (incarnation, is_uncertain));
    }
}

#[test]
fn a_store_that_was_put_back_from_a_copy_may_have_lost_something_whatever_it_says() {
    let mut cluster = Cluster::new(&["a", "b", "c"]);
    place(&mut cluster, 0, &[(1, false), (2, false), (3, false)]);
    let (server, session) = (DataServerId(1), SessionId(990));
    // The copy was made after the start with the mark 10, and counts its starts as the original did.
    for (incarnation, starts, is_uncertain) in
        [(2, vec![10], false), (3, vec![10, 20], false), (3, vec![10, 30], true)]
    {
        let said = DataServerRegistration { starts, ..said_again(&cluster, server, incarnation) };
        cluster
            .decide(|prep| map::register(prep, &Registration { server, session, said: &said }))
            .expect("it starts again");
        let config = &cluster.world.leader.machine.map().pgs[&PgId { pool: PoolId(1), seed: 0 }];
        assert_eq!(config.in_sync_member(server).map(|member| member.uncertain), Some(is_uncertain));
    }
}

#[test]
fn a_group_without_members_is_salvaged_from_the_newest_complete_copy_or_begins_empty() {
    let mut cluster = Cluster::new(&["a", "b", "c"]);
    let [copied, empty] = [0, 1].map(|seed| PgId { pool: PoolId(1), seed });
    [copied, empty].iter().for_each(|pg| place(&mut cluster, pg.seed, &[(1, false)]));
    leave(&mut cluster, DataServerId(1));
    cluster.decide(|prep| map::declare_lost(prep, 1, DataServerId(1), false)).expect("groups wait for it");
    let said = |sequence, is_complete| DataServerReport {
        disk: Some(DiskRoom { file_system: 1, spare: 0, growth: 0 }),
        outside: vec![(copied, Holding { at: Position { version: 1, sequence }, is_complete })],
        ..DataServerReport::default()
    };
    let mut reports = BTreeMap::from([(DataServerId(2), said(9, false))]);
    assert!(why(cluster.decide(|prep| map::salvage(prep, 2, true, &reports))).contains("3 has not said yet"));
    reports.insert(DataServerId(3), said(5, true));
    let report = cluster.decide(|prep| map::salvage(prep, 3, false, &reports));
    assert_eq!(report, Ok(SalvageReport { from_copies: 1, emptied: 0, left: 1 }));
    assert_eq!(cluster.world.leader.machine.map().pgs[&copied].primary, Some(DataServerId(3)));
    let report = cluster.decide(|prep| map::salvage(prep, 4, true, &reports));
    assert_eq!(report, Ok(SalvageReport { from_copies: 0, emptied: 1, left: 0 }));
    assert_ne!(cluster.world.leader.machine.map().pgs[&empty].primary, Some(DataServerId(1)));
}

#[test]
fn groups_go_on_without_what_is_declared_lost_and_keep_their_last_member() {
    let mut cluster = Cluster::new(&["a", "b", "c", "d"]);
    place(&mut cluster, 0, &[(1, false), (2, false), (3, false)]);
    place(&mut cluster, 1, &[(1, false), (3, true)]);
    place(&mut cluster, 2, &[(1, false)]);
    place(&mut cluster, 3, &[(2, false), (3, false)]);
    let lost = |cluster: &mut Cluster, nonce, id| {
        cluster.decide(|prep| map::declare_lost(prep, nonce, DataServerId(id), false))
    };
    assert!(why(lost(&mut cluster, 1, 9)).contains("there is no data server 9"));
    assert!(why(lost(&mut cluster, 1, 1)).contains("is up"));
    for id in [1, 4] {
        leave(&mut cluster, DataServerId(id));
    }
    assert!(why(lost(&mut cluster, 1, 4)).contains("no placement group waits for data server 4"));
    let report = lost(&mut cluster, 1, 1).expect("groups wait for it");
    assert_eq!((report.freed, report.complete, report.gone), (2, 1, 1));
    assert_eq!(lost(&mut cluster, 1, 1), Ok(LossReport::default()), "a repetition");
    let map = cluster.world.leader.machine.map();
    let members = |seed| -> Vec<u32> {
        let config = &map.pgs[&PgId { pool: PoolId(1), seed }];
        config.in_sync.iter().map(|member| member.server.0).collect()
    };
    assert_eq!([members(0), members(1), members(2), members(3)], [vec![2, 3], vec![3], vec![1], vec![2, 3]]);
    let config = &map.pgs[&PgId { pool: PoolId(1), seed: 1 }];
    assert_eq!((config.primary, config.activated), (None, false));
    assert_eq!(map.data_servers[&DataServerId(1)].reweight, 0);

    // The store does not come back, an empty one under the same number does.
    let mut said = DataServerRegistration {
        store: StoreUuid(1),
        incarnation: 2,
        clean: true,
        address: "127.0.0.1:1".parse().expect("an address"),
        host: "a".into(),
        capacity: 1 << 40,
        timeout_ms: 1000,
        starts: Vec::new(),
        positions: vec![],
    };
    let (server, session) = (DataServerId(1), SessionId(990));
    let refused = cluster.decide(|prep| map::register(prep, &Registration { server, session, said: &said }));
    assert!(why(refused).contains("declared lost"));
    said.store = StoreUuid(77);
    cluster
        .decide(|prep| map::register(prep, &Registration { server, session, said: &said }))
        .expect("an empty store is a new server");
    let map = cluster.world.leader.machine.map();
    assert!(map.data_servers[&server].reweight > 0 && map.data_servers[&server].up);
    assert_eq!(
        map.pgs[&PgId { pool: PoolId(1), seed: 2 }].in_sync[0].store,
        StoreUuid(1),
        "it is not that member"
    );
}
