//! What machines ask about themselves, and what operators ask about all of them: certificates, disks, backups and events.
//!
//! A [`Request`] travels as [`access::Request::Fleet`](crate::access::Request::Fleet). It needs no session, and may be repeated.

use crate::access::Holder;
use crate::identity::Role;
use crate::settings::Values;
use crate::{DataServerId, MetadataServerId, quota, trash};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Most data servers of one machine.
pub const DISKS_MAX: usize = 64;
/// How many events a cluster keeps.
pub const EVENTS_KEPT: u64 = 10_000;
/// Most events of one reply.
pub const EVENTS_PAGE_MAX: u32 = 1000;

/// Identifies a public key.
pub fn key_digest(key: &[u8]) -> [u8; 32] {
    crate::identity::sha256(key)
}

/// A request to the leader. A *storage machine* is one that has joined with a server, and asks with any of its certificates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Records the sender's certificate, which a restored cluster may not know. The server fills it in from the connection →
    /// [`Reply::Done`]
    CheckIn(Option<Certificate>),
    /// For anyone → [`Reply::Orders`]
    Orders,
    /// For anyone → [`Reply::Hosts`]
    Hosts,
    /// For a storage machine: records a certificate of the role data or client for this public key → [`Reply::Done`]
    Reserve(Role, Vec<u8>),
    /// The certificate that the sender's machine has reserved for this key, from any server → [`Reply::Certified`]
    Sign(Vec<u8>),
    /// For administrators and its own machine: marks a data server out → [`Reply::Done`]
    TakeOut(DataServerId),
    /// Likewise: forgets a data server that no placement group needs, and revokes its certificate → [`Reply::Done`]
    Retire(DataServerId),
    /// Revokes the certificates of the sender's machine, which has no servers any more → [`Reply::Done`]
    Leave,
    /// For administrators: the certificates after this name; empty at the end → [`Reply::Expiries`]
    Expiries(Option<String>),
    /// For administrators: a backup has been written and verified → [`Reply::Done`]
    BackedUp,
    /// For certificates without limits → [`Reply::Events`]
    Events {
        /// The first ones after this number; `None` for the last ones.
        after: Option<u64>,
        /// At most [`EVENTS_PAGE_MAX`].
        limit: u32,
    },
    /// For certificates without limits → [`Reply::Usage`]
    Usage,
    /// For anyone: the newest metadata that the sender's machine has seen → [`Reply::History`]
    History(crate::history::Mark),
    /// For anyone: the cluster's view of a data server's store, whose certificate has this name → [`Reply::Store`]
    Store(DataServerId, String),
    /// For administrators and that data server: gives its store to a machine, and reserves a certificate → [`Reply::Done`]
    Adopt(Adoption),
    /// For administrators and its own machine: a restored backup knows a data server that was retired since. It is forgotten
    /// once all of the machine's present ones are up → [`Reply::Done`]
    Retired {
        /// The retired one.
        server: DataServerId,
        /// At most [`DISKS_MAX`].
        present: Vec<DataServerId>,
    },
    /// For a data server, to any metadata server: connects to the sender from a new port → [`Reply::Reached`]
    CallBack,
    /// For servers and administrators: mounts commit their deferred work, and defer no more → [`Reply::Deferring`]
    Stop(Shutdown),
    /// For administrators: lets a store register again that was removed or declared lost → [`Reply::Done`]
    TakeBack(DataServerId),
    /// For anyone → [`Reply::Rooms`]
    Rooms,
}

/// A store that changes its machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Adoption {
    /// The number of its data server.
    pub server: u32,
    /// The name of its present certificate.
    pub certificate: String,
    /// The name of any certificate of the new machine.
    pub owner: String,
    /// The public key for its new certificate.
    pub key: Vec<u8>,
    /// An administrator accepts it although it is [barred](StoreState::Barred).
    pub takes_back: bool,
}

/// The cluster's view of a store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoreState {
    /// Its data server runs on this host.
    Alive(String),
    /// Its data server is down, or unknown to a restored cluster.
    Away,
    /// It was revoked, removed or declared lost.
    Barred {
        /// It may complete a placement group or a stripe that cannot be read.
        is_needed: bool,
    },
}

/// What is about to be stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Shutdown {
    /// The servers of the sender's machine.
    Machine,
    /// All machines; for administrators.
    Cluster,
    /// Nothing after all; likewise.
    Cancelled,
}

/// A successful answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// It is committed.
    Done,
    /// See there.
    Orders(Orders),
    /// See there.
    Hosts(Hosts),
    /// Its record, and the certificate as PEM.
    Certified(Holder, String),
    /// Names, and when each expires in seconds since 1970.
    Expiries(Vec<(String, i64)>),
    /// Oldest first.
    Events(Vec<Event>),
    /// See there.
    Usage(Usage),
    /// See there.
    History(crate::history::Standing),
    /// See there.
    Store(StoreState),
    /// Whether the sender has answered.
    Reached(bool),
    /// The first mounts that may still have deferred work, and whether each is stale. Live ones come first.
    Deferring(Vec<(crate::meta::ClientInfo, bool)>),
    /// The room in each data server's file system, for the [model of space](crate::space::Model).
    Rooms(BTreeMap<DataServerId, crate::meta::DiskRoom>),
}

/// What a certificate of a joined machine says.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// Without the revision of the join.
    pub holder: Holder,
    /// Seconds since 1970.
    pub expires: i64,
    /// The number of its authority. Servers read it from the certificate.
    #[serde(skip)]
    pub issuer: u32,
}

/// What machines follow.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Orders {
    /// The cluster's settings.
    pub settings: Values,
    /// The revision of the last restore; 0 if there was none.
    pub restored_at: u64,
}

/// The names of the machines that run servers, as far as they are known.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hosts {
    /// Of metadata servers.
    pub metadata: BTreeMap<MetadataServerId, String>,
    /// Of data servers.
    pub data: BTreeMap<DataServerId, String>,
}

/// Something that has happened.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// They count from 1.
    pub number: u64,
    /// Seconds since 1970, by the leader's clock.
    pub time: i64,
    /// One word, such as `election`.
    pub kind: String,
    /// Whether it means trouble.
    pub is_warning: bool,
    /// For people.
    pub text: String,
}

/// Quotas, the trash and backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The first quotas.
    pub quotas: Vec<quota::Report>,
    /// Whether there are further ones.
    pub has_more_quotas: bool,
    /// `None` while it is being counted.
    pub trash: Option<trash::Size>,
    /// When the metadata was last backed up, in seconds since 1970.
    pub last_backup: Option<i64>,
}
