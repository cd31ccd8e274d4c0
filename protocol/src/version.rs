//! Protocol versions: what a process announces, and what two processes agree on.
//!
//! Two versions matter. A *connection's* is the newest that both ends speak, and says which messages may be sent on it. The
//! *cluster's* is replicated, rises only with `zabfs upgrade finish`, and says which rows may be written and what every
//! server can be relied on to do. `docs/internals/FORMATS.md` has the rules for changing either.

use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU16, Ordering};

/// The oldest protocol version that this build speaks. A cluster that has recorded no version is at this one.
pub const OLDEST: u16 = 22;
/// The newest.
pub const NEWEST: u16 = 26;

/// From this version on a connection carries [`Request::Versions`](crate::monitor::Request::Versions) and
/// [`Request::FinishUpgrade`](crate::monitor::Request::FinishUpgrade).
pub const UPGRADES: u16 = 23;
/// From this version on a connection carries [`Request::RenewPrimaryLease`](crate::call::Request::RenewPrimaryLease), and a
/// cluster replaces a primary when its [primary lease](crate::failover) has ended.
pub const PRIMARY_LEASES: u16 = 23;
/// From this version on a cluster has the setting [`PG_AUTOSCALE`](crate::settings::PG_AUTOSCALE).
pub const AUTOSCALING: u16 = 23;
/// From this version on a connection carries the requests of [`presence`](crate::presence), and a cluster keeps stale
/// sessions.
pub const STALE_SESSIONS: u16 = 24;
/// From this version on a connection carries [`Qualifier::Written`](crate::qualifier::Qualifier::Written).
pub const WRITE_TIMES: u16 = 24;
/// From this version on a connection carries [`Request::ConditionalWrite`](crate::call::Request::ConditionalWrite) and
/// [`Op::ReplacePermissions`](crate::coordination::Op::ReplacePermissions).
pub const PRECONDITIONS: u16 = 24;
/// From this version on a connection carries [`Removal`](crate::trash::Removal)s and surveys of the trash, and a cluster
/// records the former and counts the size of its trash.
pub const REMOVALS: u16 = 24;
/// From this version on a batch comes with [`terms`](crate::terms), and a cluster has their rows.
pub const TERMS: u16 = 24;
/// From this version on a cluster has the setting [`FUSEBLK`](crate::settings::FUSEBLK).
pub const BLOCK_MOUNTS: u16 = 24;
/// From this version on a cluster has transactions that take several entries of the log, counts each session's ephemeral
/// znodes, and may have pools of more than 4,096 placement groups.
pub const LARGE_TRANSACTIONS: u16 = 24;
/// From this version on a connection carries the messages of [`health`](crate::health), and a cluster has the settings
/// [`ELECTION_TIMEOUT`](crate::settings::ELECTION_TIMEOUT) and [`RECALL_TIMEOUT`](crate::settings::RECALL_TIMEOUT).
pub const HEALTH: u16 = 24;
/// From this version on a connection carries [`Notice::MapChange`](crate::call::Notice::MapChange).
pub const MAP_CHANGES: u16 = 24;
/// From this version on a cluster records which members of a group are uncertain only because they were away.
pub const ABSENT_MEMBERS: u16 = 24;
/// From this version on a connection carries the requests of [`snapshot`](crate::snapshot) and
/// [`data_call`](crate::data_call), a client stamps its writes, and a cluster may have snapshots.
pub const SNAPSHOTS: u16 = 24;
/// From this version on a connection carries the requests of [`object`](crate::object), and a cluster has their records and
/// access keys.
pub const OBJECTS: u16 = 24;
/// From this version on a connection carries the requests of [`fleet`](crate::fleet), and a cluster records events, the dates
/// of certificates and backups, and revocations of whole machines.
pub const FLEET: u16 = 24;
/// From this version on a cluster's backfills can copy the checksums of blocks that no replica can read.
pub const LOST_BLOCKS: u16 = 24;

/// From this version on a connection carries pages of a znode's children, the operations on zxids and
/// [`Request::ZooKeeper`](crate::monitor::Request::ZooKeeper). A cluster confirms renewals of ZooKeeper's sessions and takes
/// forwarded requests again, and has long names, former ACLs, the event log in blocks, and the setting
/// [`ZOOKEEPER_MAX_BUFFER`](crate::settings::ZOOKEEPER_MAX_BUFFER).
pub const FULL_ZOOKEEPER: u16 = 24;

/// From this version on a connection carries the requests about [holders](crate::snapshot::Holder) and
/// [mirrors](crate::snapshot::Mirror), and [`Request::Enter`](crate::snapshot::Request::Enter). A cluster records holders,
/// mirrors, and the permissions above a snapshot.
pub const SAFE_BACKUPS: u16 = 25;
/// From this version on a connection carries [marks](crate::history), and the requests about moved disks and shutdowns. A cluster
/// records its leaderships, its last restore and shutdowns, and has settings for the pace of recovery and scrubs.
pub const ACCIDENTS: u16 = 25;
/// From this version on a connection carries the requests about a bucket's [settings](crate::object::settings), anonymous reads,
/// objects in snapshots and [`KeyTerms`](crate::object::KeyTerms). A cluster records settings, terms and [claims](crate::claim).
pub const GATEWAYS: u16 = 25;
/// From this version on a connection carries the requests of [`cold`](crate::cold), and a cluster may have policies and stripes.
pub const COLD_DATA: u16 = 25;
/// From this version on a connection carries the listings of [private names](crate::coordination::private), and servers accept
/// certificates that [manage](crate::access::Scope::manages) a subtree.
pub const VOLUMES: u16 = 25;
/// From this version on a metadata server applies a long log while it catches up, and resumes a transfer of the state.
pub const ARCHIVE: u16 = 26;
/// From this version on a cluster's stores split a group in steps, and groups are split by size.
pub const SPLIT_STEPS: u16 = 26;
/// From this version on a connection carries the [backfill limit](crate::cold::Fullness::BackfillFull) of fragments, their
/// [digests](crate::cold::fragment::Request::Digest), and [`Request::TakeBack`](crate::fleet::Request::TakeBack). A cluster's
/// stripe records may name a punch.
pub const COLD_SPACE: u16 = 26;
/// From this version on a cluster has the setting [`WRITE_THROUGH`](crate::settings::WRITE_THROUGH).
pub const CACHED_WRITERS: u16 = 26;
/// From this version on a connection carries [`Request::BatchWithTail`](crate::call::Request::BatchWithTail), and a cluster
/// executes the tail.
pub const TAILS: u16 = 26;
/// From this version on a leader recalls the read leases on a directory that gets a quota.
pub const QUOTA_RECALLS: u16 = 26;
/// From this version on a connection carries [referrals](crate::cold::referral), and clients' reads of fragments.
pub const REFERRALS: u16 = 26;
/// From this version on a connection carries [`Versioning::Synced`](crate::data_call::Versioning::Synced).
pub const SYNCED_WRITES: u16 = 26;
/// From this version on a cluster's metadata states and chunk indexes split large rows, so that they fill their pages.
pub const SPLIT_ROWS: u16 = 26;
/// From this version on a cluster indexes its trash by path.
pub const TRASH_PATHS: u16 = 26;
/// From this version on a connection carries the [codes](crate::diagnosis) of warnings.
pub const CODES: u16 = 26;
/// From this version on a connection carries [rotations](crate::access::rotation) and the authorities that each side trusts. A
/// cluster may store two authorities, and has the setting [`BACKUP_RECIPIENT`](crate::settings::BACKUP_RECIPIENT).
pub const ROTATION: u16 = 26;

/// Longest name of a release that is kept of a peer, in bytes.
const RELEASE_BYTES_MAX: usize = 64;

static CAP: AtomicU16 = AtomicU16::new(NEWEST);

/// Has this process announce no newer version than `newest`. Call it before binding an endpoint.
///
/// # Errors
/// This build does not speak that version.
pub fn cap(newest: u16) -> Result<(), String> {
    if !(OLDEST..=NEWEST).contains(&newest) {
        return Err(format!("this build speaks protocol versions {OLDEST} to {NEWEST}, not {newest}"));
    }
    CAP.store(newest, Ordering::Relaxed);
    Ok(())
}

/// What a process announces.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// The oldest protocol version that it speaks.
    pub oldest: u16,
    /// The newest.
    pub newest: u16,
    /// Its release, such as `0.1.0`; empty if it names none.
    pub release: String,
}

impl Version {
    /// This release, speaking up to `newest`.
    pub fn up_to(newest: u16) -> Self {
        Self { oldest: OLDEST, newest, release: env!("CARGO_PKG_VERSION").to_owned() }
    }

    /// This process, with its [`cap`].
    pub fn own() -> Self {
        Self::up_to(CAP.load(Ordering::Relaxed))
    }

    /// The newest version that both speak.
    ///
    /// # Errors
    /// There is none.
    pub fn negotiate(&self, peer: &Version) -> Result<u16, String> {
        let common = self.newest.min(peer.newest);
        if common < self.oldest.max(peer.oldest) {
            return Err(format!(
                "it speaks protocol {} and this side {}; upgrade the older one, one release at a time",
                peer.range(),
                self.range()
            ));
        }
        Ok(common)
    }

    fn range(&self) -> String {
        match self.oldest == self.newest {
            true => format!("version {}", self.newest),
            false => format!("versions {} to {}", self.oldest, self.newest),
        }
    }

    /// What follows a greeting whose header names [`Self::oldest`]. Version 22 ignores it.
    pub(crate) fn announcement(&self) -> Vec<u8> {
        postcard::to_vec(&(self.newest, &self.release)).expect("a number and a string encode")
    }

    /// The inverse. Later versions may append to an announcement.
    pub(crate) fn announced(oldest: u16, announcement: &[u8]) -> Result<Self, String> {
        if announcement.is_empty() {
            return Ok(Self { oldest, newest: oldest, release: String::new() });
        }
        let (newest, release): (u16, &str) = postcard::from_bytes(announcement)
            .map_err(|error| format!("its announcement of versions does not decode: {error}"))?;
        let release = release[..release.floor_char_boundary(RELEASE_BYTES_MAX)].to_owned();
        Ok(Self { oldest, newest, release })
    }
}

/// The versions in a cluster, as its leader knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versions {
    /// The cluster's protocol version.
    pub cluster: u16,
    /// The version that finishing an upgrade leads to: the leader's newest.
    pub target: u16,
    /// Metadata servers, data servers, then clients with a session.
    pub processes: Vec<Process>,
    /// Why an upgrade to `target` cannot be finished now.
    pub obstacles: Vec<String>,
}

/// One process of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    /// What it is.
    pub kind: ProcessKind,
    /// A server's number, or a client's session.
    pub id: u64,
    /// Where its connection comes from; `None` if it is the leader or has none.
    pub address: Option<SocketAddr>,
    /// `None` while it is not connected to the leader.
    pub version: Option<Version>,
}

/// What a [`Process`] is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs, reason = "the names say it")]
pub enum ProcessKind {
    Metadata,
    Data,
    Client,
}

impl std::fmt::Display for ProcessKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(match self {
            Self::Metadata => "metadata server",
            Self::Data => "data server",
            Self::Client => "session",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn speaks(oldest: u16, newest: u16) -> Version {
        Version { oldest, newest, release: "x".to_owned() }
    }

    #[test]
    fn neighbours_agree_on_the_newest_common_version() {
        assert_eq!(speaks(22, 23).negotiate(&speaks(22, 23)), Ok(23));
        assert_eq!(speaks(22, 23).negotiate(&speaks(22, 22)), Ok(22));
        assert_eq!(speaks(22, 23).negotiate(&speaks(23, 24)), Ok(23));
        let refused = speaks(22, 23).negotiate(&speaks(15, 15)).unwrap_err();
        assert!(refused.starts_with("it speaks protocol version 15 and this side versions 22 to 23"));
        assert!(speaks(22, 23).negotiate(&speaks(24, 25)).is_err());
    }

    #[test]
    fn an_announcement_may_be_absent_or_longer() {
        assert_eq!(Version::announced(22, &[]).map(|version| version.newest), Ok(22));
        let longer = [speaks(22, 30).announcement(), vec![1, 2, 3]].concat();
        assert_eq!(Version::announced(22, &longer), Ok(speaks(22, 30)));
        assert!(Version::announced(22, &[0xff]).is_err());
        let wordy = Version { release: "ä".repeat(100), ..speaks(22, 23) };
        assert_eq!(Version::announced(22, &wordy.announcement()).unwrap().release, "ä".repeat(32));
    }

    #[test]
    fn a_cap_names_a_version_of_this_build() {
        assert!(cap(OLDEST - 1).unwrap_err().contains("not 21"));
        assert!(cap(NEWEST + 1).is_err());
    }
}
