//! Client (and metadata leader) → data server. Data servers talk among themselves in `replication`.
//!
//! Every request goes to the primary of the object's placement group, only reads may go to another in-sync member, see
//! [`ReadFloor`]. Bytes travel as the frame's payload, with a crc32c in the header that is computed where the bytes are
//! born and checked where they end.

use crate::attr::Truncation;
use crate::id::{InodeId, MapEpoch, ObjectId, PgId, RequestId};
use crate::replication::Position;
use crate::split::Extent;
use crate::ticket::Ticket;
use serde::{Deserialize, Serialize};

/// Largest payload of one read or write in bytes: one FUSE request.
pub const IO_MAX: u32 = 1 << 20;

/// Most sequence numbers from a session's oldest unfinished operation in a group to its newest.
pub const SPAN_MAX: u64 = 4096;

/// An object that a reader is [promised](DataReply::Data::leased) to stay as it is does so for this long, in milliseconds,
/// from when it was asked for. Longer than four reads in sequence take, and short for whoever has to wait once.
pub const LEASE_MS: u64 = 25;

/// What every data operation on an object carries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectContext {
    /// The object.
    pub object: ObjectId,
    /// The number of groups under which the sender found the object's group: a group that is at another one refuses, as
    /// what the sender does next (a sync) would miss the group that has the object by now.
    pub pg_num: u32,
    /// Bytes per chunk of its file, at most [`CHUNK_SIZE_MAX`](crate::map::CHUNK_SIZE_MAX).
    pub chunk_size: u32,
    /// The inode's truncations, oldest first: an object with a `truncate_seq` below an entry's is cut to the
    /// least such size before use. Sizes are file offsets.
    pub truncations: Vec<Truncation>,
    /// The newest map epoch at which the client knows of a fenced session (0 for none): the primary catches
    /// up with the map to at least here before it orders the operation.
    pub fence: MapEpoch,
    /// The client's for this inode, from the file's view. Metadata servers need none.
    pub ticket: Ticket,
}

/// What a member that is not primary has to know before it answers a read (DESIGN 5 and 7.5). Whatever it cannot be
/// certain of it leaves to the primary: [`DataError::NotPrimary`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadFloor {
    /// The newest map epoch that the client has heard of: the member's map is at least this new.
    pub known: MapEpoch,
    /// The end of the group's order as the client last heard it from there: the member knows this configuration, and
    /// its log reaches this sequence.
    pub at: Position,
}

/// A request to a data server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DataRequest {
    /// Reads up to `length` bytes at `offset` of the object. The reply's payload ends where the object ends;
    /// what is missing reads as zeros.
    Read {
        /// Which object.
        context: ObjectContext,
        /// Byte offset in the object.
        offset: u32,
        /// Bytes wanted, at most [`IO_MAX`].
        length: u32,
        /// Another member than the primary may answer if it knows this; `None`: only the primary.
        floor: Option<ReadFloor>,
        /// Where the bytes lie will do, if the reader is on the server's machine: see [`Placement`].
        near: bool,
        /// The reader goes on reading, and does not write: a promise is welcome that nothing changes for a moment.
        lease: bool,
    },
    /// Writes the payload at `offset` of the object. Returns when every in-sync replica has written it to its
    /// files (not fsynced).
    Write {
        /// For exactly-once execution.
        request: RequestId,
        /// Which object.
        context: ObjectContext,
        /// Byte offset in the object.
        offset: u32,
        /// crc32c of the payload.
        crc: u32,
    },
    /// Makes `length` bytes at `offset` zero and frees their space where it can.
    Zero {
        /// For exactly-once execution.
        request: RequestId,
        /// Which object.
        context: ObjectContext,
        /// Byte offset in the object.
        offset: u32,
        /// Bytes.
        length: u32,
    },
    /// Returns when everything that was ever acknowledged in these groups, all with this primary, is on
    /// stable storage of all in-sync replicas.
    Sync {
        /// The groups, each once.
        pgs: Vec<Extent>,
        /// For each group the last operation of every configuration that the client was told of and has not synced. If one is
        /// gone, as all replicas had lost their power, the answer is [`DataError::LostWrites`].
        written: Vec<Vec<Position>>,
    },
    /// Cuts every object of the inode in this group as `truncations` say and deletes what is empty then. From
    /// its completion on, operations whose newest truncation is older than `floor` are refused as
    /// [`DataError::StaleTruncation`]. Returns when that is on stable storage of all in-sync replicas. Metadata servers only.
    /// Idempotent.
    TrimInode {
        /// The group.
        pg: PgId,
        /// What it is taken to hold, as in [`Extent`].
        pg_num: u32,
        /// The inode.
        inode: InodeId,
        /// Bytes per chunk, to turn sizes into chunk indices.
        chunk_size: u32,
        /// As in [`ObjectContext`].
        truncations: Vec<Truncation>,
        /// Least truncation sequence that operations must know from now on.
        floor: u64,
    },
    /// Begins a scrub of these groups, all with this primary; returns at once. Administrators only.
    Scrub {
        /// The groups.
        pgs: Vec<PgId>,
        /// Read every block of every copy.
        deep: bool,
    },
    /// Objects of a group in order of inode and chunk → [`DataReply::Objects`]. Administrators only.
    List {
        /// The group.
        pg: PgId,
        /// Under which number of groups it is to hold them.
        pg_num: u32,
        /// Only those behind this inode and chunk.
        after: Option<(InodeId, u32)>,
        /// At most so many, and at most [`LIST_MAX`].
        limit: u32,
    },
    /// How long an object is → [`DataReply::Measured`], once whatever was ordered before is on every in-sync replica. From
    /// then on nothing that a session sent which `context.fence` fences makes it longer. Metadata servers only.
    Measure {
        /// Which object.
        context: ObjectContext,
    },
}

/// Objects that one answer to [`DataRequest::List`] names at most.
pub const LIST_MAX: u32 = 8192;

/// An object of a group as [`DataRequest::List`] shows it; the answer's payload is a postcard list of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedObject {
    /// The inode.
    pub inode: InodeId,
    /// Which of its chunks.
    pub chunk: u32,
    /// Length in bytes.
    pub size: u64,
    /// Space that it occupies in one replica.
    pub allocated: u64,
    /// The newest truncation that it was cut by.
    pub truncate_seq: u64,
}

/// Where on its disk a data server has what was read. A reader on the same machine takes the bytes from there itself.
///
/// They may be overwritten as soon as the server has said this. The payload that comes with it is therefore what they are
/// known by: the crc32c of each block in `parts` that is in a file, four bytes each, little endian. A block that does not
/// match is to be asked for again, with its bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// Whole blocks, one after the other; [`PLACED_PARTS_MAX`] at most.
    pub parts: Vec<PlacedPart>,
    /// What was read begins so many bytes behind the beginning of the first block.
    pub skip: u32,
    /// Bytes that were read.
    pub length: u32,
}

/// Neighbouring blocks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacedPart {
    /// Path of the file and byte offset in it; `None`: nothing was ever written there, and it reads as zeros.
    pub at: Option<(String, u64)>,
    /// Number of blocks of [`PLACED_BLOCK_BYTES`].
    pub blocks: u32,
}

/// Parts of one [`Placement`], at most: what is scattered more travels as bytes.
pub const PLACED_PARTS_MAX: usize = 16;

/// Bytes that one checksum of a [`Placement`] is of.
pub const PLACED_BLOCK_BYTES: usize = crate::crc32c::BLOCK_BYTES;

/// A successful answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DataReply {
    /// The payload is what was read, or says how to know it.
    Data {
        /// crc32c of the payload.
        crc: u32,
        /// The configuration, and the end of the group's order where this was answered.
        at: Position,
        /// Answered by a member that is not primary, with a map of this epoch. What was acknowledged under newer
        /// configurations may be missing: the client compares with an epoch that the metadata leader told it since it
        /// began to read. `None`: answered by the primary, and nothing is missing.
        member: Option<MapEpoch>,
        /// Sequence of the operation that changed the object last, 0 if there is no object. Answers under one
        /// `at.version`, with equal truncations in the requests, that are equal here show the same object: what was read
        /// before is still there.
        changed: u64,
        /// The bytes are to be had there; `None`: they are the payload.
        placed: Option<Placement>,
        /// Nobody changes the object for [`LEASE_MS`] from when this was asked.
        leased: bool,
    },
    /// Written.
    Written {
        /// Change of allocated bytes by this operation (counted once, not per replica).
        allocated: i64,
        /// As in [`DataReply::Data`].
        at: Position,
        /// Where the write itself is in the group's order.
        written: Position,
    },
    /// On stable storage.
    Synced,
    /// Cut and deleted.
    Trimmed {
        /// Change of allocated bytes.
        allocated: i64,
    },
    /// The scrubs have begun, or wait for others of this server to end.
    Scrubbing,
    /// The payload is a postcard list of [`ListedObject`].
    Objects {
        /// crc32c of the payload.
        crc: u32,
        /// Nothing follows.
        end: bool,
    },
    /// The object's length in bytes, 0 if there is none.
    Measured {
        /// Bytes.
        length: u32,
    },
}

/// Why a data server did not do it. The first three ask the client to try again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum DataError {
    /// Not the primary, and not certain enough to answer a read in its place; the client should have a map with the
    /// group's configuration at least this new.
    #[error("this server is not the primary; the group's configuration {version} or newer says who is")]
    NotPrimary {
        /// Configuration version that this server knows.
        version: u64,
    },
    /// The group does not serve now (too few replicas, taking over, or the server lost the metadata cluster).
    #[error("the placement group is not serving: {0}")]
    Unavailable(String),
    /// Too many requests in service; wait a little.
    #[error("the data server has too many requests in service")]
    Overloaded,
    /// The operation is based on a state before a truncation: fetch the file's view again.
    #[error("the operation knows no truncation as new as {known}")]
    StaleTruncation {
        /// The newest truncation that this object or inode knows.
        known: u64,
    },
    /// The session was fenced: nothing that it sends takes effect any more.
    #[error("the session was fenced")]
    Fenced,
    /// No space, and nothing was written.
    #[error("the data servers are full")]
    Full,
    /// What the client was told to be written, and did not sync, was lost: all replicas lost their power or are corrupt.
    #[error("unsynced writes are gone: all replicas had lost their power or were corrupt")]
    LostWrites,
    /// No replica has valid bytes.
    #[error("no replica of the object has valid bytes at this place: {0}")]
    Corrupt(String),
    /// The certificate does not allow it.
    #[error("the certificate does not allow this operation: {0}")]
    Refused(String),
    /// The ticket is none of this client for this inode: fetch the file's view again.
    #[error("the metadata cluster gave this client no such ticket for {0}")]
    WrongTicket(InodeId),
    /// The request makes no sense: wrong crc, offset beyond the chunk, unknown pool.
    #[error("malformed request: {0}")]
    Malformed(String),
    /// The request's number is below the session's low-water mark.
    #[error("the request is older than what the client said was finished")]
    Superseded,
}

/// What travels back.
pub type DataResponse = Result<DataReply, DataError>;
