//! What the core and its driver say to each other.

use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use protocol::data::DataResponse;
use protocol::map::{Member, PgChange, PgConfig};
use protocol::replication::{PeerMessage, Room};
use protocol::{DataServerId, MapEpoch, PgId, StoreUuid};

use super::fences::Fences;
use crate::store::{
    Digest, LostBlock, ObjectInfo, ObjectKey, Piece, Placed, Progress, StoreError, Submitted, Ticket,
    Transaction,
};

/// Milliseconds of a clock that never stops, not even in suspend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tick(pub u64);

impl Tick {
    /// Milliseconds from `earlier` to here; 0 if it is later.
    pub fn since(self, earlier: Tick) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// Bounds and intervals of a replica.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// A link that does not answer is started anew after this, in milliseconds.
    pub retry_ms: u64,
    /// A member without whose progress nothing can be acknowledged is proposed to be dropped after this.
    pub drop_after_ms: u64,
    /// How long a predecessor that cannot be reached may believe to be primary: the session timeout and a
    /// margin. A new primary drops nobody before.
    pub grace_ms: u64,
    /// Operations that are ordered and not yet written everywhere.
    pub window_ops: usize,
    /// Their bytes. Whatever a member can lack after a lost link fits into one message.
    pub window_bytes: usize,
    /// Requests that wait to be ordered, and reads that wait for operations in flight; beyond it clients are
    /// told to wait.
    pub queue_max: usize,
    /// Entries kept for members that return.
    pub log_max: usize,
    /// Entries dropped at once beyond that.
    pub log_trim: usize,
    /// Objects that a member may lack one by one; with more of them everything is copied, as both sides keep a list.
    pub fill_objects_max: usize,
    /// Bytes of one piece of a fill.
    pub fill_piece_bytes: u32,
    /// Bytes of a fill on their way to one member.
    pub fill_window_bytes: usize,
    /// Messages and bytes on their way to a member that counts for nothing yet; beyond it starts over later.
    pub lag_bytes: usize,
    /// A file for whose change somebody had to wait is in use by several: it is leased to nobody for so long, in milliseconds.
    pub shared_ms: u64,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            retry_ms: 1000,
            drop_after_ms: 5000,
            grace_ms: 11_000,
            window_ops: 128,
            window_bytes: 6 << 20,
            queue_max: 512,
            log_max: 2048,
            log_trim: 512,
            fill_objects_max: 16_384,
            fill_piece_bytes: 1 << 20,
            fill_window_bytes: 2 << 20,
            lag_bytes: 16 << 20,
            shared_ms: 60_000,
        }
    }
}

/// Who this server is: a store at one of its starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Me {
    /// The server.
    pub server: DataServerId,
    /// Its store.
    pub store: StoreUuid,
    /// This start.
    pub incarnation: u64,
}

impl Me {
    /// Whether a configuration's entry means this very start.
    pub fn is(&self, member: &Member) -> bool {
        member.server == self.server && member.store == self.store && member.incarnation == self.incarnation
    }
}

/// What the cluster map says about one group.
#[derive(Clone, Debug)]
pub struct GroupView {
    /// The group's configuration.
    pub config: PgConfig,
    /// Epoch of the map.
    pub epoch: MapEpoch,
    /// Who may change nothing any more.
    pub fences: Rc<Fences>,
    /// Wanted replicas.
    pub size: usize,
    /// Least replicas with which the group serves writes.
    pub min_size: usize,
    /// Wanted number of groups: the group is split when its configuration is at fewer.
    pub pg_num: u32,
    /// Operations that were ordered under older configurations are from before a restored backup.
    pub restored_at: u64,
    /// There are no more data servers than replicas: a copy makes none fuller than the others are.
    pub is_everywhere: bool,
}

impl Default for GroupView {
    fn default() -> Self {
        Self {
            config: PgConfig::default(),
            epoch: MapEpoch(0),
            fences: Rc::default(),
            size: usize::MAX,
            min_size: usize::MAX,
            pg_num: 0,
            restored_at: 0,
            is_everywhere: false,
        }
    }
}

/// The chunk store as the core sees it. `submit` takes effect for reads at once; how far transactions are
/// written and durable comes in through [`super::Replica::handle_progress`].
pub trait PgStore {
    /// Applies a transaction whole or not at all.
    fn submit(&mut self, transaction: Transaction) -> Result<Submitted, StoreError>;
    /// Reads up to `len` bytes; `None` if there is no such object.
    fn read(&mut self, key: ObjectKey, offset: u64, len: usize) -> Result<Option<Piece>, StoreError>;
    /// Whether to [`read`](Self::read) these bytes now. Otherwise the disk fetches them, and a tick follows.
    fn is_warm(&mut self, _key: ObjectKey, _bytes: Range<u32>) -> bool {
        true
    }
    /// Where bytes are that [`read`](Self::read) would bring, if others can read them there; `None` if not.
    fn place(&mut self, key: ObjectKey, offset: u64, len: usize) -> Result<Option<Placed>, StoreError>;
    /// What is known about an object.
    fn info(&mut self, key: ObjectKey) -> Result<Option<ObjectInfo>, StoreError>;
    /// Objects of a group in order, behind `after` (inode and chunk).
    fn list(
        &mut self,
        pg: u64,
        after: Option<(u64, u32)>,
        limit: usize,
    ) -> Result<Vec<(ObjectKey, ObjectInfo)>, StoreError>;
    /// A record beside the data.
    fn get_meta(&mut self, key: &[u8]) -> Result<Option<Bytes>, StoreError>;
    /// Records with a prefix in order, behind `after`.
    fn list_meta(
        &mut self,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<(Vec<u8>, Bytes)>, StoreError>;
    /// The fingerprint of an object, from its blocks' checksums.
    fn digest(&mut self, key: ObjectKey) -> Result<Option<Digest>, StoreError>;
    /// Whether an object should hold these bytes from `offset`, the beginning of a block, on, by its checksums.
    fn fits(&mut self, key: ObjectKey, offset: u64, bytes: &[u8]) -> Result<bool, StoreError>;
    /// The parts of a range of an object's bytes that are no holes, in order.
    fn stored(&mut self, key: ObjectKey, bytes: Range<u32>) -> Result<Vec<Range<u32>>, StoreError>;
    /// How far the store has come.
    fn progress(&self) -> Progress;
    /// How much space is left.
    fn room(&self) -> Room;
    /// The checksum that a stored block should have. Without it, no backfill gets past a corrupt block.
    fn checksum(&mut self, _key: ObjectKey, _block: u32) -> Result<Option<u32>, StoreError> {
        Ok(None)
    }
    /// Applies a transaction after which the `lost` blocks, which it has written, read as corrupt.
    fn submit_with_lost(
        &mut self,
        transaction: Transaction,
        lost: &[LostBlock],
    ) -> Result<Submitted, StoreError> {
        match lost {
            [] => self.submit(transaction),
            _ => Err(StoreError::Invalid("this store cannot keep lost blocks".to_owned())),
        }
    }
    /// Durably saves valid blocks, given with their offsets, that lost ones of the object's `version` will replace.
    fn save_older_blocks(
        &mut self,
        _key: ObjectKey,
        _version: u64,
        _blocks: &[(u32, Bytes)],
    ) -> Result<(), StoreError> {
        Err(StoreError::Invalid("this store cannot save older blocks".to_owned()))
    }
}

/// What a step of the core needs from outside.
pub struct Context<'a> {
    /// Now.
    pub now: Tick,
    /// Seconds since 1970, for what has to outlive restarts; decides nothing but when a scrub is due.
    pub unix_s: u64,
    /// Until when this server's session with the metadata cluster is certainly alive.
    pub lease_until: Tick,
    /// The store.
    pub store: &'a mut dyn PgStore,
}

impl Context<'_> {
    /// Whether this server may act as a primary.
    pub fn leased(&self) -> bool {
        self.now < self.lease_until
    }
}

/// Names a client's request until it is answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestToken(pub u64);

/// What the core wants done.
#[derive(Clone, Debug)]
pub enum Output {
    /// Send to another data server; may be lost with the connection.
    Send {
        /// To whom.
        to: DataServerId,
        /// What.
        message: PeerMessage,
        /// Its bytes.
        payload: Bytes,
    },
    /// Answer a client.
    Reply {
        /// Which request.
        token: RequestToken,
        /// The answer.
        response: DataResponse,
        /// Its bytes.
        payload: Bytes,
    },
    /// Ask the metadata cluster for a change of the configuration at `version`.
    Propose {
        /// Version it is based on.
        version: u64,
        /// The change.
        change: PgChange,
    },
    /// Make everything up to the ticket durable and report progress.
    RequestDurable(Ticket),
    /// The store is busy: call [`super::Replica::handle_room`] when it has room.
    WaitRoom,
    /// A newer map is needed.
    FetchMap,
    /// A corrupt block was found; count it.
    CorruptBlock,
    /// A piece of an object was sent to a member that is being filled; count it.
    Copied {
        /// It was the object's last one.
        whole: bool,
        /// Its bytes.
        bytes: usize,
    },
    /// A group began in the store with this transaction: load its replica, in the place of one that there may be, with
    /// [`super::Replica::load_newborn`], and show it the map.
    Born {
        /// The group.
        pg: PgId,
        /// The transaction.
        ticket: Ticket,
    },
    /// This server does not hold the group any more: forget the replica.
    Removed,
    /// The store failed for good: stop the server.
    Fatal(StoreError),
}
