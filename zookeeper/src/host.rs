//! What the metadata server tells the protocol's state machine.

use protocol::SessionId;
use protocol::znode::forward::Receipt;
use protocol::znode::{Error, Event, Id, Read, Reading};

/// The metadata server's committed state.
pub trait Host {
    /// The newest revision that is applied here.
    fn revision(&self) -> u64;

    /// Whether a directory is exported and served.
    fn is_exported(&self) -> bool;

    /// Reads at [`Self::revision`], with the ACL checked. The tree includes `/zookeeper`.
    ///
    /// # Errors
    /// The client's answer.
    fn read(&self, session: SessionId, caller: &[Id], read: &Read) -> Result<Reading, Error>;

    /// Figures for the four-letter words.
    fn status(&self) -> ServerStatus;

    /// Further figures for `mntr`, which take longer to find.
    fn census(&self) -> Option<Census> {
        None
    }

    /// What the cluster allows at present.
    fn terms(&self) -> Terms {
        Terms::default()
    }

    /// Whether a znode's mode closes it to all but the superuser, and an event will tell when that ends.
    fn is_closed(&self, _path: &str) -> bool {
        false
    }
}

/// See [`Host::terms`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Terms {
    /// Longest request.
    pub request_bytes_max: usize,
    /// The host answers [`Read::Page`]. A listing of more children than this takes several.
    pub page_names: Option<usize>,
}

impl Default for Terms {
    fn default() -> Self {
        Self { request_bytes_max: crate::limits::REQUEST_BYTES_MAX, page_names: None }
    }
}

/// See [`Host::census`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Census {
    /// Sessions of ZooKeeper's clients in the cluster.
    pub sessions: u64,
    /// Ephemeral znodes.
    pub ephemerals: u64,
    /// Bytes of all znodes' data.
    pub data_bytes: u64,
    /// Servers with a vote.
    pub voters: u64,
    /// At the leader: voters that are in sync with it.
    pub synced_followers: u64,
    /// Likewise the servers without a vote.
    pub synced_observers: u64,
    /// At the leader: servers that are connected to it.
    pub learners: u64,
}

/// A server's part in the quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// It is the only member.
    Standalone,
    /// It leads.
    Leader,
    /// It follows, with a vote.
    Follower,
    /// It follows without a vote.
    Observer,
}

/// See [`Host::status`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServerStatus {
    /// The server's number.
    pub id: u32,
    /// `None` without a leader.
    pub mode: Option<Mode>,
    /// Inodes of the whole file system, which has no separate count of znodes.
    pub inodes: u64,
}

/// What the transaction that was just applied means for ZooKeeper clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Commit {
    /// Its events.
    pub events: Vec<Event>,
    /// The answer to the request that it executed, which may be another server's.
    pub receipt: Option<Receipt>,
    /// Sessions that were opened or moved, with the connection that speaks for them now, or that ended (`None`).
    pub sessions: Vec<(SessionId, Option<u64>)>,
}
