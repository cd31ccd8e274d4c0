//! What every part of zabfs shares: identifiers, messages, the errno table, frames, the QUIC transport and
//! the certificates that name its peers.
//!
//! | module | what |
//! |---|---|
//! | [`id`], [`name`], [`attr`], [`errno`] | the vocabulary |
//! | [`meta`] | client and data server → metadata cluster |
//! | [`call`], [`lease`] | a session's calls, and the leases that they carry |
//! | [`qualifier`], [`precondition`], [`handle`] | what refines a change; what it depends on; what a handle is for |
//! | [`posix_acl`], [`inode_flags`] | access control lists; the flags of chattr(1) |
//! | [`znode`] | the exported directory as znodes |
//! | [`coordination`] | queues, barriers, services, watches and transactions |
//! | [`quota`], [`trash`] | totals and limits of directory trees; removed names |
//! | [`object`], [`claim`] | files as S3 objects; the NBD server that may write an image |
//! | [`data`] | client → data server |
//! | [`mask`] | writes that change only some bytes of their range |
//! | [`ranges`] | finding holes and copying, on the data servers |
//! | [`ends`] | what a client remembers of groups' orders |
//! | [`replication`] | data server ↔ data server |
//! | [`cold`] | erasure coding and compression |
//! | [`space`] | what a pool's data needs on each disk |
//! | [`failover`] | the primary lease of a data server |
//! | [`version`] | protocol versions, and how peers agree on one |
//! | [`channel_kind`] | what the channels of a connection are for |
//! | [`frame`], [`transport`] | frames, and the QUIC connections that carry them |
//! | [`identity`] | the certificate authority and who the certificates name |
//! | [`access`] | join tokens, revocation, and the limits of clients |
//! | [`map`] | the cluster map: servers, pools, placement-group configurations |
//! | [`metrics`], [`monitor`] | Prometheus metrics; activity reports, overviews and maintenance |
//! | [`diagnosis`] | problems and warnings as typed values |
//! | [`history`] | marks by which a restored or rolled-back cluster is recognised |
//! | [`settings`] | the cluster settings, and the values that they take |
//! | [`split`] | which groups multiply into which |
//! | [`text`], [`units`] | text that users supply: escaping, line ends, sizes and durations |
//!
//! Architecture invariant: nothing here decides anything about the namespace, replication or placement.

pub mod access;
pub mod attr;
pub mod attr_rules;
#[doc(hidden)]
pub mod backoff;
pub mod batch;
pub mod call;
pub mod claim;
pub mod cold;
pub mod coordination;
pub mod crc32c;
pub mod data;
pub mod data_call;
pub mod diagnosis;
pub mod ends;
pub mod errno;
pub mod failover;
pub mod fleet;
pub mod frame;
pub mod growth;
pub mod handle;
pub mod health;
pub mod history;
pub mod id;
pub mod identity;
pub mod inode_flags;
pub mod lease;
pub mod locks;
pub mod map;
pub mod map_change;
pub mod mask;
pub mod meta;
pub mod metrics;
pub mod monitor;
// The same switch as in zab, which sees nothing of this crate: for those who see this one and not zab.
// The file is a symbolic link, which `cargo package` follows.
pub mod mutant;
pub mod name;
pub mod object;
pub mod posix_acl;
pub mod precondition;
pub mod presence;
pub mod qualifier;
pub mod quota;
pub mod ranges;
pub mod replication;
pub mod retired;
pub mod settings;
pub mod snapshot;
pub mod space;
pub mod split;
pub mod terms;
pub mod text;
pub mod ticket;
pub mod transport;
pub mod trash;
pub mod units;
pub mod version;
pub mod znode;

/// Kinds of channels, for [`transport::Connection::open_channel`].
pub mod channel_kind {
    /// Calls to a metadata server: [`MetaRequest`](crate::meta::MetaRequest) →
    /// [`MetaResponse`](crate::meta::MetaResponse).
    pub const META: u8 = 1;
    /// Frames of [`Push`](crate::meta::Push), opened by the leader on a connection that calls it.
    pub const PUSH: u8 = 2;
    /// Calls to a data server: [`DataRequest`](crate::data::DataRequest) →
    /// [`DataResponse`](crate::data::DataResponse).
    pub const DATA: u8 = 3;
    /// Frames of [`PeerFrame`](crate::replication::PeerFrame) between data servers, one direction per channel.
    pub const PEER: u8 = 4;
    /// Frames between metadata servers.
    pub const ZAB: u8 = 5;
    /// Calls to a data server as on [`DATA`], all of them [masked writes](crate::mask).
    pub const MASKED_DATA: u8 = 6;
    /// Calls of a session to a metadata server: [`Call`](crate::call::Call) → [`Response`](crate::call::Response).
    pub const CALLS: u8 = 7;
    /// Frames of [`Notice`](crate::call::Notice), opened by a metadata server on a connection that uses [`CALLS`].
    pub const NOTICES: u8 = 8;
    /// Frames of [`Batch`](crate::znode::forward::Batch) from a metadata server to the leader.
    pub const FORWARD: u8 = 9;
    /// Calls to a data server as on [`DATA`], all of them about [ranges of files](crate::ranges).
    pub const RANGES: u8 = 10;
    /// Calls to a data server: [`DataCall`](crate::data_call::DataCall) → [`DataResponse`](crate::data::DataResponse).
    pub const DATA_CALLS: u8 = 11;
    /// Calls to a data server about [fragments](crate::cold::fragment).
    pub const FRAGMENTS: u8 = 12;
    /// Calls to a metadata server: [`access::Request`](crate::access::Request) → [`Response`](crate::call::Response).
    pub const ACCESS: u8 = 16;
    /// Frames of [`Revocations`](crate::access::Revocations), opened by a metadata server on a data server's connection.
    pub const REVOCATIONS: u8 = 17;
}

pub use attr::{Attr, FileKind, FileView, Layout, Timestamp, Truncation};
pub use errno::Errno;
pub use id::{
    DataServerId, InodeId, MapEpoch, MetadataServerId, ObjectId, PgId, PoolId, RequestId, Revision,
    SessionId, StoreUuid,
};
pub use name::EntryName;

/// Random bytes for keys and identifiers.
pub fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    aws_lc_rs::rand::fill(&mut bytes).expect("the library aborts rather than fail");
    bytes
}
