//! A program that uses each Rust name to which the manual of 0.1.4 leads. The test is that it compiles, unchanged.
#![expect(dead_code, reason = "it is only compiled")]

use std::ffi::{OsStr, OsString};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, SystemTime};
use std::{error, io};

use bytes::Bytes;
use fs_client::client::{
    self, Builder, CacheMode, Client, Credentials, Dir, DirEntry, File, FileType, Lock, LockOptions,
    Metadata, OpenOptions, ReadDir, Rename, SetAttributes, SetXattr, Space,
};
use fs_client::exclusive::{Exclusive, Holder};
use fs_client::map_holder::MapHolder;
use fs_client::meta::coordination::{self, NamedLock, QueueRecord, TreeWatch};
use fs_client::meta::reader::Reader;
use fs_client::meta::znodes::{CreateOptions, Watch, Watched, ZnodeFailure, Znodes};
use fs_client::meta::{MetaClient, MetaConfig, MetaFailure};
use protocol::coordination::{Contender, LockReport, Permissions, transaction, watch};
use protocol::identity::Identity;
use protocol::meta::{
    self, ClientInfo, LockEntry, LockHolderInfo, LockRequest, LockResource, ReadAnswer, ReadOp,
};
use protocol::quota::{Limits, LimitsChange, Report, Totals};
use protocol::snapshot::{Period, Retention, Snapshot, State};
use protocol::transport::{Endpoint, TransportError};
use protocol::znode::export::{self, Adoption, Export};
use protocol::znode::{self, Acl, EventKind, Id, Lifetime, Op, Outcome, Read, Reading, Stat};
use protocol::{Attr, EntryName, Errno, FileKind, FileView, InodeId, Revision, SessionId, Timestamp};

type Result<T = ()> = std::result::Result<T, Box<dyn error::Error>>;

const SECOND: Duration = Duration::from_secs(1);

/// Fixes the type of a value.
fn is<T>(_: T) {}

fn moves_between_threads(_: impl Send + Sync + 'static) {}

async fn clients() -> Result {
    let credentials: Credentials = Credentials::new(1, 1).groups([2]).umask(0o22);
    let builder: Builder =
        Client::builder("/etc/zabfs").servers(["a:1"]).identity("tls").root("/a").name("a");
    let builder = builder.credentials(credentials).session_timeout(SECOND).outlast_silence(false);
    let client: Client = builder.cache(CacheMode::Strict).cache(CacheMode::Full).connect().await?;
    moves_between_threads(client.with_credentials(Credentials::of_process()));
    is::<&Dir>(&client);
    client.sync_all().await?;
    client.resume().await?;
    let closed: client::Result<()> = client.close().await;
    let error: client::Error = closed.err().ok_or("closed")?;
    is::<(i32, io::ErrorKind, String)>((error.errno(), error.kind(), error.to_string()));
    Err(io::Error::from(error).into())
}

async fn directories(dir: &Dir) -> Result {
    let other: Dir = dir.with_credentials(Credentials::of_process()).open_dir(Path::new("a")).await?;
    is::<File>(dir.create_unnamed("a", 0o644).await?);
    is::<Bytes>(dir.read("a").await?);
    dir.write("a", "text").await?;
    dir.sync().await?;
    dir.create_dir("a").await?;
    dir.create_dir_with_mode("a", 0o755).await?;
    dir.create_special("a", 0o10_644, 0).await?;
    dir.create_dir_all("a").await?;
    dir.symlink("a", "b").await?;
    is::<PathBuf>(dir.read_link("a").await?);
    dir.hard_link("a", "b").await?;
    dir.hard_link_to("a", &other, "b").await?;
    dir.rename("a", "b").await?;
    for mode in [Rename::Replace, Rename::NoReplace, Rename::Exchange, Rename::default()] {
        dir.rename_with("a", &other, "b", mode).await?;
    }
    dir.remove_file("a").await?;
    dir.remove_dir("a").await?;
    dir.remove_dir_all("a").await?;
    is::<[Metadata; 2]>([dir.metadata("a").await?, dir.symlink_metadata("a").await?]);
    let now = SystemTime::now();
    dir.set_attributes("a", SetAttributes::new().permissions(0o644).uid(1).gid(1)).await?;
    dir.set_symlink_attributes("a", SetAttributes::new().accessed(now).modified(now).touch()).await?;
    is::<Vec<u8>>(dir.xattr("a", "user.a").await?);
    for mode in [SetXattr::Either, SetXattr::Create, SetXattr::Replace, SetXattr::default()] {
        dir.set_xattr("a", "user.a", "value", mode).await?;
    }
    dir.remove_xattr("a", "user.a").await?;
    is::<Vec<OsString>>(dir.list_xattrs("a").await?);
    let space: Space = dir.space().await?;
    is::<[u64; 2]>([space.total(), space.available()]);
    moves_between_threads(other);
    Ok(())
}

async fn listings(dir: &Dir) -> Result {
    let mut listing: ReadDir = dir.read_dir("a").await?.resume_after(1);
    is::<Vec<DirEntry>>(listing.next_batch().await?);
    let entry: DirEntry = listing.next_entry().await?.ok_or("empty")?;
    is::<(&OsStr, FileType, u64, u64)>((entry.file_name(), entry.file_type(), entry.ino(), entry.cookie()));
    let of: Metadata = entry.metadata().ok_or("unknown")?;
    is::<[FileType; 5]>([
        of.file_type(),
        FileType::File,
        FileType::Directory,
        FileType::Symlink,
        FileType::Special,
    ]);
    is::<[bool; 3]>([of.is_file(), of.is_dir(), of.is_symlink()]);
    is::<[u64; 3]>([of.size(), of.blocks(), of.ino()]);
    is::<[u32; 4]>([of.permissions(), of.nlink(), of.uid(), of.gid()]);
    is::<[SystemTime; 4]>([of.accessed(), of.modified(), of.changed(), of.created()]);
    moves_between_threads(listing);
    Ok(())
}

async fn files(dir: &Dir) -> Result {
    let options: OpenOptions = OpenOptions::new().read(true).write(true).append(true).truncate(true);
    let file: File =
        dir.open("a", options.create(true).create_new(true).follow_symlink(false).mode(0o644)).await?;
    let other: File = dir.open("b", OpenOptions::default()).await?;
    is::<Bytes>(file.read_at(0, 1).await?);
    file.write_at(0, "text").await?;
    file.append("text").await?;
    is::<io::Result<u64>>(file.write_from(0, tokio::io::empty()).await);
    is::<io::Result<u64>>(file.read_into(0, tokio::io::sink()).await);
    file.set_len(1).await?;
    file.grow(1).await?;
    file.punch_hole(0, 1).await?;
    is::<[Option<u64>; 2]>([file.seek_data(0).await?, file.seek_hole(0).await?]);
    is::<u64>(file.copy_from(0, &other, 0, 1).await?);
    file.sync().await?;
    is::<Metadata>(file.metadata().await?);
    file.set_attributes(SetAttributes::new()).await?;
    file.link(dir, "b").await?;
    is::<Vec<u8>>(file.xattr("user.a").await?);
    file.set_xattr("user.a", "value", SetXattr::Either).await?;
    file.remove_xattr("user.a").await?;
    is::<Vec<OsString>>(file.list_xattrs().await?);
    let lock: Lock = file.lock(LockOptions::exclusive().range(0..1)).await?;
    moves_between_threads((other, file.try_lock(LockOptions::shared()).await?.map(is::<Lock>)));
    is::<[bool; 2]>([lock.is_held().await, lock.is_lost().await]);
    lock.unlock().await?;
    Ok(file.close().await?)
}

async fn quotas_and_snapshots(dir: &Dir) -> Result {
    dir.set_quota("a", LimitsChange::new(Some(Some(1)), None)).await?;
    dir.set_quota("a", LimitsChange::REMOVE).await?;
    let Report { directory, path, totals, limits: Limits { bytes, inodes, .. }, .. } = dir.quota("a").await?;
    is::<(InodeId, Option<Vec<u8>>, [Option<u64>; 2], Totals)>((directory, path, [bytes, inodes], totals));
    is::<[u64; 4]>([totals.bytes, totals.files, totals.directories, totals.inodes()]);

    let taken: Snapshot = dir.create_snapshot("a", "one").await?;
    is::<(InodeId, EntryName, Timestamp, Vec<u8>)>((taken.directory, taken.name, taken.time, taken.path));
    is::<[bool; 3]>([taken.is_orphan, taken.is_held, taken.is_suspect]);
    is::<[State; 4]>([taken.state, State::Pending, State::Ready, State::Deleting]);
    is::<Option<Period>>(taken.period);
    is::<[Period; 5]>([Period::Minutely, Period::Hourly, Period::Daily, Period::Weekly, Period::Monthly]);
    is::<Vec<Snapshot>>(dir.snapshots("a").await?);
    dir.delete_snapshot(taken.id).await?;
    dir.schedule_snapshots("a", "daily=3".parse::<Retention>()?).await?;

    let holder: Holder = dir.exclusive_holder("a", "name").await?.ok_or("free")?;
    is::<(u64, bool, String)>((holder.session(), holder.is_mount(), holder.to_string()));
    let exclusive = Exclusive::new("name", "holder");
    is::<[&String; 2]>([&exclusive.name, &exclusive.holder]);
    Ok(dir.block_exclusive_mounts("a", exclusive).await?)
}

fn endpoint(servers: &[SocketAddr]) -> Result<Endpoint> {
    let bound: std::result::Result<Endpoint, TransportError> =
        fs_client::mount::bind(servers, Identity::load("tls".as_ref())?);
    Ok(bound?)
}

async fn session(addresses: Vec<SocketAddr>) -> Result {
    let info = ClientInfo { host: "host".into(), pid: 1, mountpoint: "program".into() };
    let endpoint = endpoint(&addresses)?;
    let config = MetaConfig { addresses, session_timeout: SECOND, info };
    let meta: Rc<MetaClient> = MetaClient::start(endpoint, config, Rc::new(MapHolder::default()));
    is::<SessionId>(meta.ready(SECOND).await?.id);
    is::<tokio::sync::watch::Receiver<u64>>(meta.generations());
    meta.close(SECOND).await;
    is::<[MetaFailure; 3]>([
        MetaFailure::Errno(Errno(1)),
        MetaFailure::SessionLost,
        MetaFailure::Refused("".into()),
    ]);
    Err(Errno::from(MetaFailure::from(Errno::ENOENT)).into())
}

async fn named_locks(meta: &Rc<MetaClient>, name: EntryName) -> Result {
    let mut options = coordination::LockOptions::default();
    (options.is_shared, options.is_nonblocking, options.command) = (true, true, "program".into());
    let lock = NamedLock::take(meta, name.clone(), &options).await?;
    is::<u64>(lock.token());
    lock.publish(Bytes::new()).await?;
    lock.lost().await;
    lock.release().await?;

    is::<Vec<LockResource>>(meta.locks_in_use().await?);
    is::<[LockResource; 2]>([LockResource::Flock(InodeId(1)), LockResource::Posix(InodeId::ROOT)]);
    let LockReport { holders, waiters, value, delegate, .. } =
        meta.lock_report(LockResource::Named(name)).await?;
    is::<(Vec<Contender>, Bytes, Option<SessionId>)>((waiters, value, delegate));
    for Contender { entry: LockEntry { session, request, holder, token, waiter, since, .. }, uid, .. } in
        holders
    {
        let LockRequest { owner, exclusive, start, end, pid, .. } = request;
        let (LockHolderInfo { host, command, .. }, Timestamp { seconds, nanoseconds }) = (holder, since);
        is::<([u64; 5], [u32; 2], i64)>(([token, waiter, owner, start, end], [pid, nanoseconds], seconds));
        is::<(SessionId, Option<u32>, bool, [String; 2])>((session, uid, exclusive, [host, command]));
    }
    Ok(())
}

async fn queues_watches_and_transactions(meta: &Rc<MetaClient>) -> Result {
    let name = EntryName::new("name")?;
    is::<&[u8]>(name.as_bytes());
    let record = QueueRecord::take(meta, name.clone(), true).await?;
    is::<&Bytes>(record.bytes());
    record.lost().await;
    record.acknowledge().await?;
    QueueRecord::take(meta, name.clone(), false).await?.give_back().await;

    let mut changes =
        TreeWatch::start(meta, "/a".into(), None, watch::User { uid: 1, gids: vec![1] }).await?;
    changes.changed().await;
    is::<u64>(changes.position());
    for event in changes.read().await? {
        match event {
            watch::Event::Change(revision, kind, path) => {
                is::<(u64, &str, Vec<u8>)>((revision, kind.name(), path))
            }
            watch::Event::Compacted(revision) => is::<u64>(revision),
            _ => is([watch::ChangeKind::Created, watch::ChangeKind::Changed, watch::ChangeKind::Deleted]),
        }
    }

    let steps = vec![
        transaction::Step::Version("/a".into(), None::<Timestamp>),
        transaction::Step::Token(name, 1),
        transaction::Step::Write("/a".into(), Bytes::new(), Permissions { uid: 1, gid: 1, mode: 0o644 }),
        transaction::Step::Rename("/a".into(), "/b".into()),
        transaction::Step::Remove("/b".into()),
    ];
    if let Err(transaction::Failure { index, errno, .. }) = meta.transact(steps).await? {
        is::<(u32, Errno)>((index, errno));
    }
    Ok(())
}

async fn znode_changes(servers: Vec<SocketAddr>) -> Result {
    let znodes: Znodes = Znodes::connect(endpoint(&servers)?, servers.clone()).await?;
    is::<Znodes>(Znodes::connect_as(endpoint(&servers)?, servers, "program").await?);
    is::<(Znodes, &Rc<MapHolder>)>((Znodes::new(znodes.session().clone()), znodes.map()));
    let acl = || [vec![Acl { rights: 1, id: Id::new("world", "anyone") }], Acl::open()].concat();
    for lifetime in [Lifetime::Persistent, Lifetime::Ephemeral, Lifetime::Container, Lifetime::Ttl(1)] {
        let options = CreateOptions::default().acl(acl()).lifetime(lifetime).sequential(true);
        is::<(String, Stat)>(znodes.create("/a", Some(Bytes::new()), options).await?);
    }
    is::<[Stat; 2]>([znodes.set("/a", None, 1).await?, znodes.set_acl("/a", acl(), 1).await?]);
    znodes.delete("/a", 1).await?;
    let (path, lifetime) = (String::new, Lifetime::default());
    let ops = [
        CreateOptions::default().op("/a", None),
        Op::Create { path: path(), data: None, acl: acl(), lifetime, is_sequential: false },
        Op::Delete { path: path(), version: 1 },
        Op::SetData { path: path(), data: None, version: 1 },
        Op::SetAcl { path: path(), acl: acl(), version: 1 },
        Op::Check { path: path(), version: 1 },
    ];
    for outcome in znodes.multi(&ops).await? {
        match outcome {
            Outcome::Created(path, stat) => is::<(String, Stat)>((path, stat)),
            Outcome::Changed(stat) => is::<Stat>(stat),
            _ => is([Outcome::Deleted, Outcome::Checked]),
        }
    }
    znodes.close().await;
    Ok(())
}

async fn znode_reads(znodes: &Znodes) -> Result {
    let of: Stat = znodes.stat("/a").await?;
    is::<([u64; 4], [i64; 2])>(([of.czxid, of.mzxid, of.pzxid, of.ephemeral_owner], [of.ctime, of.mtime]));
    is::<[i32; 5]>([of.version, of.cversion, of.aversion, of.data_length, of.num_children]);
    is::<(Option<Bytes>, Stat)>(znodes.get("/a").await?);
    is::<(Vec<String>, Stat)>(znodes.children("/a").await?);
    for Acl { id: Id { scheme, id }, .. } in znodes.acl("/a").await?.0 {
        is::<[String; 2]>([scheme, id]);
    }
    is::<Read>(Read::Page("/a".into(), "after".into()));
    for read in [Read::Stat, Read::Data, Read::Children, Read::Acl, Read::Descendants, Read::Ephemerals] {
        let (reading, revision) = znodes.read(read("/a".into())).await?;
        match reading {
            Reading::Stat(stat) | Reading::Data(_, stat) | Reading::Children(_, stat) => is::<Stat>(stat),
            Reading::Acl(acl, _) => is::<Vec<Acl>>(acl),
            Reading::Descendants(count) => is::<u32>(count),
            Reading::Paths(names) | Reading::Page(names, _, _) => is::<Vec<String>>(names),
            _ => is::<u64>(revision),
        }
    }
    let mut watch: Watch = znodes.watch(Some(1)).await?;
    match watch.next().await? {
        Watched::Event { revision, event: znode::Event { kind, path, .. }, .. } => {
            is::<(u64, String)>((revision, path));
            is::<[EventKind; 4]>([kind, EventKind::Created, EventKind::Deleted, EventKind::DataChanged]);
        }
        Watched::Gap { after, .. } => is::<u64>(after),
        _ => is::<u64>(watch.position()),
    }
    Ok(())
}

async fn znode_exports(znodes: &Znodes, attr: Attr) -> Result {
    use export::Step::{Abort, Adopt, Begin, Finish, Show};
    let root = InodeId::ROOT;
    for step in [Show, Begin(root), Adopt(vec![Adoption { attr, contents: None }]), Finish(root), Abort(root)]
    {
        let Export { directory, is_served, .. } = znodes.export(step).await?.ok_or("none")?;
        is::<(InodeId, bool)>((directory, is_served));
    }
    Ok(())
}

fn znode_failures(failure: ZnodeFailure) {
    use znode::Error as E;
    is::<Option<E>>(failure.refusal());
    is([
        E::NoNode,
        E::NodeExists,
        E::NotEmpty,
        E::BadVersion,
        E::NoAuth,
        E::InvalidAcl,
        E::BadPath,
        E::BadTtl,
    ]);
    is([E::NoChildrenForEphemerals, E::SpecialFile, E::TooLarge, E::NoSpace, E::NotExported, E::Damaged]);
    match failure {
        ZnodeFailure::Refused { index, path, error, .. } => is::<(usize, String, E)>((index, path, error)),
        ZnodeFailure::Session(failure) => is::<MetaFailure>(failure),
        ZnodeFailure::Unreachable(why) => is::<String>(why),
        _ => is(E::OldCluster),
    }
}

async fn reads_from_followers(servers: Vec<SocketAddr>, request: LockRequest) -> Result {
    let mut reader = Reader::new(endpoint(&servers)?, servers.clone(), servers);
    is::<([Revision; 2], Option<SocketAddr>)>(([reader.sync().await?, reader.seen()], reader.answered_by()));
    let (inode, resource) = (InodeId::ROOT, || LockResource::Flock(InodeId::ROOT));
    let ops = [
        ReadOp::Lookup { parent: inode, name: EntryName::new("a")? },
        ReadOp::Getattr(inode),
        ReadOp::View { inode, known: 0 },
        ReadOp::Readlink(inode),
        ReadOp::Readdir { inode, cookie: 0, limit: 1 },
        ReadOp::Parent(inode),
        ReadOp::Path(inode),
        ReadOp::Getxattr { inode, name: "user.a".into() },
        ReadOp::Listxattr(inode),
        ReadOp::TestLock { resource: resource(), request },
        ReadOp::LockState(resource()),
        ReadOp::NamedLocks,
    ];
    for op in &ops {
        match reader.read(op).await? {
            ReadAnswer::Attr(attr) | ReadAnswer::View(FileView { attr, .. }) => attributes(&attr),
            ReadAnswer::Unchanged => {}
            ReadAnswer::Bytes(bytes) => is::<Vec<u8>>(bytes),
            ReadAnswer::Names(names) => is::<Vec<Vec<u8>>>(names),
            ReadAnswer::Entries { entries, end } => {
                for meta::DirEntry { name, cookie, attr, .. } in entries {
                    is::<(EntryName, u64, Attr, bool)>((name, cookie, attr, end));
                }
            }
            ReadAnswer::Conflict(entry) => is::<Option<LockEntry>>(entry),
            ReadAnswer::LockState { holders, waiters } => is::<[Vec<LockEntry>; 2]>([holders, waiters]),
            ReadAnswer::Errno(errno) => is::<Errno>(errno),
        }
    }
    Ok(())
}

fn attributes(of: &Attr) {
    use FileKind::{BlockDevice, CharDevice, Directory, Fifo, File, Socket, Symlink};
    is::<[FileKind; 8]>([of.kind, File, Directory, Symlink, Fifo, Socket, CharDevice, BlockDevice]);
    is::<(InodeId, [u32; 5], [u64; 2])>((
        of.inode,
        [of.mode, of.nlink, of.uid, of.gid, of.rdev],
        [of.size, of.blocks],
    ));
    is::<[Timestamp; 4]>([of.atime, of.mtime, of.ctime, of.btime]);
}
