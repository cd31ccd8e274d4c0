//! What a deterministic simulator needs to run a mount: the network, the machine and the kernel as traits.
//!
//! Only for this project's tests; not part of the stable interface. Timers are tokio's, so the simulator runs each mount
//! on a paused `current_thread` runtime of its own, inside [`run_on`].

use crate::client::Client;
use crate::connection;
use crate::fs::{FsConfig, WriteThroughScope, ZabFs};
use crate::fuse::notify::Known;
use crate::fuse::{Filesystem, Operation, Reply, RequestHeader, Waiting};
use crate::meta::{MetaClient, MetaConfig};
use crate::mount_options::CacheMode;
use crate::net;
use bytes::Bytes;
use protocol::transport::{Lost, TransportError};
use std::cell::RefCell;
use std::net::SocketAddr;
use std::ops::{Range, RangeInclusive};
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

pub use crate::core::padding::Activity;
pub use crate::self_calls::KNOCK;

/// The caller of the requests that a simulated mount causes itself.
pub const DAEMON_PID: u32 = u32::MAX;

/// A future that stays on its thread.
pub type LocalFuture<T> = Pin<Box<dyn Future<Output = T>>>;

/// Stands for the QUIC endpoint.
pub trait Network {
    /// What the names of the metadata servers resolve to.
    fn resolved(&self) -> Vec<SocketAddr>;
    /// Opens a connection.
    fn connect(&self, address: SocketAddr) -> LocalFuture<Result<Rc<dyn Connection>, TransportError>>;
    /// The newest metadata that the machine has seen. Without it every leader is accepted.
    fn history(&self) -> Option<&protocol::history::Memory> {
        None
    }
}

/// Carries encoded messages on channels of a [kind](protocol::channel_kind).
pub trait Connection {
    /// Sends a request at once; resolves to the header and payload of its answer. Requests that do not overtake arrive
    /// in order.
    fn call(
        &self,
        kind: u8,
        header: Vec<u8>,
        payload: Bytes,
        overtakes: bool,
    ) -> LocalFuture<Result<(Vec<u8>, Bytes), Lost>>;
    /// The next frame that the server pushes; `None` when the connection has ended.
    fn receive(&self, kind: u8) -> LocalFuture<Option<Vec<u8>>>;
    /// Ends the connection.
    fn close(&self);
    /// Whether it has ended.
    fn is_closed(&self) -> bool;
    /// Resolves when it has ended.
    fn closed(&self) -> LocalFuture<()>;
}

/// Stands for the operating system.
pub trait Machine {
    /// CLOCK_BOOTTIME.
    fn boottime(&self) -> Duration;
    /// CLOCK_BOOTTIME minus CLOCK_MONOTONIC.
    fn suspended(&self) -> Duration;
    /// Random bits.
    fn random(&self) -> u128;
    /// A field of `/proc/<thread>/status`.
    fn status_field(&self, thread: u32, field: &str) -> Option<String>;
    /// The mount has met a race.
    fn note_race(&self, _race: Race) {}
}

/// A rare order of events that the mount handles, and that the kernel's model cannot see. Tests demand a run that meets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Race {
    /// The kernel's size was corrected while a write that raises it was under way.
    CorrectionDuringGrowth,
    /// A write to an inline file does not touch the buffered ones before it.
    DisjointInlineWrite,
    /// A fill met another mount's truncation while a resize of this mount was waiting for servers.
    FillDuringResize,
    /// A write waits for a reader that is blocked although no fill has its page.
    ReaderBlockedWithoutFill,
    /// A lookup keeps its file, because its caller has used up the kernel's retry after `ESTALE`.
    LookupAfterLastRetry,
    /// A caller with the current size is blocked throughout a grace period, and may zero a page after the next growth.
    CallerOutlastsGracePeriod,
    /// An unseen caller's `stat` has a size that the file has outgrown, which is no sign of a truncation.
    OutgrownUnseenStat,
    /// In a fenced view, a call that forces a size waits for a starved caller with a smaller one.
    RivalInView,
    /// A size is discarded, because a write through the page cache ends beyond it.
    SizeBesideCachedWrite,
    /// A `read` that has yielded its turn to an unseen caller has to yield it again.
    ReadYieldsAgain,
    /// In a fenced view, an untaken size has the kernel discard an attempt to put a new mode in place.
    ModeBesideUntakenSize,
    /// The retry after `ESTALE` has waited in the kernel for longer than retries take, and gets a twin again.
    LateRetryMeetsTwin,
}

/// Stands for the [`Notifier`](crate::fuse::Notifier).
pub trait Kernel {
    /// INVAL_INODE of a range.
    fn invalidate_pages(&self, node: u64, range: Range<u64>) -> LocalFuture<Known>;
    /// INVAL_INODE at offset -1.
    fn invalidate_attributes(&self, node: u64) -> Known;
    /// RETRIEVE
    fn retrieve(&self, _node: u64, _range: Range<u64>) -> Bytes {
        Bytes::new()
    }
    /// INVAL_ENTRY, with or without EXPIRE_ONLY.
    fn invalidate_entry(&self, parent: u64, name: &[u8], expire_only: bool) -> LocalFuture<Known>;
    /// A GETATTR by the mount itself, unless the node's size is `wanted`. Resolves to the size when that holds, or after
    /// `patience`.
    fn correct_size(
        &self,
        _node: u64,
        _wanted: RangeInclusive<u64>,
        _patience: Duration,
    ) -> LocalFuture<Option<u64>> {
        Box::pin(std::future::ready(None))
    }
    /// The same, unless the node has this mode and these owners. Resolves to whether it has them.
    fn correct_permissions(
        &self,
        _node: u64,
        _attr: protocol::Attr,
        _patience: Duration,
    ) -> LocalFuture<Option<bool>> {
        Box::pin(std::future::ready(None))
    }
    /// Whether the mount can make calls on its own files.
    fn is_reachable(&self) -> bool {
        true
    }
    /// What a caller is doing.
    fn activity(&self, _thread: u32) -> Activity {
        Activity::Asleep
    }
    /// A REMOVEXATTR of [`KNOCK`] by the mount itself. Resolves to whether it was sent.
    fn knock(&self, _node: u64) -> LocalFuture<bool> {
        Box::pin(std::future::ready(false))
    }
    /// A SETATTR of the access time by the mount itself. Resolves to whether it has succeeded.
    fn touch(&self, _node: u64) -> LocalFuture<bool> {
        Box::pin(std::future::ready(false))
    }
    /// Whether a caller is known to be in no page fault.
    fn lacks_mapping(&self, _thread: u32) -> bool {
        false
    }
    /// The callers that have a descriptor of the node.
    fn threads_with_descriptor(&self, _node: u64) -> Vec<u32> {
        Vec::new()
    }
}

thread_local! {
    static MACHINE: RefCell<Option<Rc<dyn Machine>>> = const { RefCell::new(None) };
}

/// Runs `work` with `machine` in place of the operating system.
pub fn run_on<T>(machine: Rc<dyn Machine>, work: impl FnOnce() -> T) -> T {
    struct Restore(Option<Rc<dyn Machine>>);
    impl Drop for Restore {
        fn drop(&mut self) {
            MACHINE.set(self.0.take());
        }
    }
    let _restore = Restore(MACHINE.replace(Some(machine)));
    work()
}

/// The machine that this thread simulates now.
pub(crate) fn machine() -> Option<Rc<dyn Machine>> {
    MACHINE.with_borrow(Clone::clone)
}

/// Tells the simulator, if there is one, that `race` has occurred if `has_occurred` says so.
pub(crate) fn note_race(race: Race, has_occurred: impl FnOnce() -> bool) {
    if let Some(machine) = machine().filter(|_| has_occurred()) {
        machine.note_race(race);
    }
}

/// Starts the clients and the file system of a mount. Must be called within a `LocalSet`.
pub fn start(
    network: Rc<dyn Network>,
    kernel: Rc<dyn Kernel>,
    meta: MetaConfig,
    config: FsConfig,
) -> Rc<ZabFs> {
    let data = connection::start(net::Network::Simulated(network), meta);
    let fs = ZabFs::new(data.meta().clone(), data, config, Waiting::default());
    fs.kernel.set_model(kernel);
    fs
}

/// Starts a library client whose engine runs on this thread. Must be called within a `LocalSet`.
pub fn start_library(
    network: Rc<dyn Network>,
    meta: MetaConfig,
    cache: CacheMode,
) -> (Client, Rc<MetaClient>) {
    let data = connection::start(net::Network::Simulated(network), meta);
    (Client::start_here(data.clone(), cache), data.meta().clone())
}

/// Starts the session of a command. Must be called within a `LocalSet`.
pub fn start_command(network: Rc<dyn Network>, meta: MetaConfig) -> crate::snapshot::SnapshotReader {
    crate::snapshot::SnapshotReader::new(connection::start(net::Network::Simulated(network), meta))
}

/// Whether the mount has dropped work, and refuses changes.
pub fn is_stopped(fs: &ZabFs) -> bool {
    is_session_stopped(&fs.meta)
}

/// Whether the session's mount or library client has dropped work, and refuses changes.
pub fn is_session_stopped(meta: &MetaClient) -> bool {
    meta.is_stopped()
}

/// Makes the session's mount the exclusive one of the root, as `-o exclusive` does. `false` if it is refused.
pub async fn make_exclusive(meta: &Rc<MetaClient>) -> bool {
    crate::exclusive::Exclusive::default().acquire(meta, protocol::InodeId::ROOT).await.is_ok()
}

/// `zabfs resume`
pub fn resume(fs: &ZabFs) {
    fs.resume();
}

/// The session of a mount.
pub fn meta(fs: &ZabFs) -> &Rc<MetaClient> {
    &fs.meta
}

/// Reads snapshots in the session of a mount.
pub fn snapshot_reader(fs: &ZabFs) -> crate::snapshot::SnapshotReader {
    fs.engine.snapshots().reader.clone()
}

/// Answers a request as the dispatcher does: it is listed as waiting meanwhile.
pub async fn serve(fs: Rc<ZabFs>, header: RequestHeader, operation: Operation, opcode: u32) -> Reply {
    let interrupt = fs.waiting.register(header, &operation, opcode, tokio::time::Instant::now().into_std());
    let reply = fs.clone().handle(header, operation, interrupt).await;
    fs.waiting.finish(header.unique);
    fs.replied();
    reply
}

/// Switches `-o write_through=always` on for the descriptors that are opened from now on.
pub fn always_write_through(fs: &ZabFs) {
    fs.set_write_through(WriteThroughScope::All);
}

/// Switches `-o write_through` for the descriptors that are opened from now on.
pub fn set_write_through(fs: &ZabFs, is_on: bool) {
    fs.set_write_through(if is_on { WriteThroughScope::Suitable } else { WriteThroughScope::None });
}
