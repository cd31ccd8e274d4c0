//! The outside, as traits. `linux`, `quic` and `metadata` implement them for the product.

pub(crate) mod files;
#[allow(clippy::disallowed_methods, reason = "the real host")]
pub(crate) mod linux;
#[allow(clippy::disallowed_methods, reason = "the real backups")]
pub(crate) mod metadata;
#[allow(clippy::disallowed_methods, reason = "the real network")]
pub(crate) mod quic;
pub(crate) mod systemd;
#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "it runs the real host")]
pub(crate) mod tests;

use crate::client::Client;
use crate::error::Result;
use crate::event::Operator;
use futures_util::future::LocalBoxFuture;
use metadata_server::backup::encryption::{Keys, Recipients};
use metadata_server::backup::inventory::Inventory;
use metadata_server::backup::restore::{Restore, Restored};
use metadata_server::backup::succession::Succession;
use protocol::access::{JoinRequest, Joined, Token};
use protocol::diagnosis::Diagnosis;
use protocol::identity::{Identity, Role};
use protocol::meta::MetaRequest;
use protocol::transport::HostPort;
use protocol::{access, call, monitor};
use std::any::Any;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, SystemTime};

pub(crate) type Pending<'a, T> = LocalBoxFuture<'a, Result<T>>;

/// Everything that one run of a procedure can reach.
pub(crate) struct Env {
    pub(crate) host: Rc<dyn Host>,
    pub(crate) cluster: Rc<dyn Cluster>,
    pub(crate) metadata: Rc<dyn Metadata>,
    pub(crate) clock: Rc<dyn Clock>,
    pub(crate) operator: Rc<dyn Operator>,
    /// The machine's directory, absolute. Empty for a command that only speaks to a cluster.
    pub(crate) dir: PathBuf,
    /// The client of such a command.
    pub(crate) client: Option<Client>,
    /// Clients by their certificate and first addresses. Each remembers the servers that it has heard of.
    pub(crate) clients: RefCell<BTreeMap<(String, String), Client>>,
}

/// A file lock. It ends when this value is dropped, or its process.
pub struct Lock(#[expect(dead_code, reason = "it is only dropped")] pub(crate) Box<dyn Any>);

/// The attributes of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stat {
    pub(crate) is_dir: bool,
    pub(crate) device: u64,
    pub(crate) bytes: u64,
    pub(crate) modified: SystemTime,
}

/// The size of a file system, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Space {
    pub(crate) bytes: u64,
    pub(crate) free: u64,
}

/// An operating system. No change of a file or directory is durable before its `sync`.
pub(crate) trait Host {
    /// A text file of at most 1 MiB, however it was saved.
    fn read(&self, path: &Path) -> io::Result<String>;
    fn stat(&self, path: &Path) -> io::Result<Stat>;
    /// The names in a directory, sorted.
    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>>;
    fn absolute(&self, path: &Path) -> io::Result<PathBuf>;
    fn canonical(&self, path: &Path) -> io::Result<PathBuf>;
    fn space(&self, path: &Path) -> io::Result<Space>;
    fn is_mountpoint(&self, path: &Path) -> io::Result<bool>;
    fn is_on_zabfs(&self, path: &Path) -> bool;

    /// Makes a file that does not exist yet.
    fn create(&self, path: &Path, text: &str, mode: u32) -> io::Result<()>;
    fn create_dir(&self, path: &Path, mode: u32) -> io::Result<()>;
    fn symlink(&self, target: &Path, path: &Path) -> io::Result<()>;
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file or an empty directory.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Removes a directory with its contents, one by one.
    fn remove_tree(&self, dir: &Path) -> io::Result<()>;
    fn sync(&self, path: &Path) -> io::Result<()>;

    /// Locks a file or directory. Unless it `waits`, it fails with `WouldBlock` while another has the lock.
    fn lock(&self, path: &Path, waits: bool) -> io::Result<Lock>;
    fn is_locked(&self, path: &Path) -> bool;

    /// A new private key, as PEM.
    fn generate_key(&self) -> Result<String>;
    /// The authority of a new cluster.
    fn generate_authority(&self) -> Result<access::AuthorityPem>;

    /// The file of this program.
    fn program(&self) -> io::Result<PathBuf>;
    fn systemctl(&self, arguments: &[&str]) -> Result;

    fn is_own_address(&self, ip: IpAddr) -> bool;
    fn resolve(&self, address: &HostPort) -> Result<Vec<SocketAddr>>;
    /// Whether a server could listen on this UDP address.
    fn probe_port(&self, address: SocketAddr) -> io::Result<()>;
    /// The address from which this system would send to `peer`.
    fn source_address(&self, peer: SocketAddr) -> Option<IpAddr>;
}

pub(crate) trait Clock {
    fn now(&self) -> SystemTime;
    /// The time since any fixed moment. It never jumps.
    fn uptime(&self) -> Duration;
    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()>;
}

/// The files of an identity directory, as PEM.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Credentials {
    pub(crate) authority: String,
    pub(crate) certificate: String,
    pub(crate) key: String,
}

impl Credentials {
    pub(crate) fn identity(&self) -> Result<Identity> {
        Ok(Identity::from_pem(&self.authority, &self.certificate, &self.key)?)
    }
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.certificate)
    }
}

/// The answer to a join.
pub(crate) struct Admission {
    /// The server that has answered.
    pub(crate) server: SocketAddr,
    /// The authority's certificate, as PEM.
    pub(crate) authority: String,
    pub(crate) joined: Joined,
}

/// The network, as far as it leads to a cluster's servers.
pub(crate) trait Cluster {
    /// A link with this certificate, which can reach addresses like those of `servers`.
    fn connect(&self, credentials: &Credentials, servers: &[SocketAddr]) -> Result<Rc<dyn Link>>;
    /// Asks the token's servers for certificates, or for the renewal of `expired` ones (DER).
    fn admit<'a>(
        &'a self,
        token: &'a Token,
        request: &'a JoinRequest,
        expired: &'a [Vec<u8>],
    ) -> Pending<'a, Admission>;
    /// Listens as a data server, and has metadata servers call back. False only if one has tried in vain, and none has succeeded.
    /// The port is free again when it returns.
    fn is_reachable<'a>(
        &'a self,
        credentials: &'a Credentials,
        listen: SocketAddr,
        callers: &'a [SocketAddr],
    ) -> Pending<'a, bool>;
}

#[derive(Clone, Debug)]
pub(crate) enum Request {
    Meta(MetaRequest),
    Access(access::Request),
    Monitor(monitor::Request),
    /// Gives a setting a value, in a session of its own.
    Configure(&'static str, Option<&'static str>),
}

/// Whom a request goes to, and for how long.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Reach {
    /// To the leader, which is searched for so long. The last attempt may take longer.
    Leader(Duration),
    /// Likewise, and it ends then.
    LeaderWithin(Duration),
    /// Only to the first server.
    Server(Duration),
}

/// Requests with one certificate. Each may arrive more than once.
pub(crate) trait Link {
    fn identity(&self) -> &Identity;
    fn ask<'a>(
        &'a self,
        servers: &'a [SocketAddr],
        request: Request,
        reach: Reach,
    ) -> Pending<'a, call::Reply>;
    /// The leader's diagnosis, or else any server's.
    fn diagnose<'a>(&'a self, servers: &'a [SocketAddr], timeout: Duration) -> Pending<'a, Diagnosis>;
    /// Whether this server completes a handshake at `address`.
    fn answers(&self, address: SocketAddr, role: Role, id: u32) -> LocalBoxFuture<'_, bool>;
    /// Writes and verifies a backup. It fails as busy if the leader does not begin it. Otherwise it closes the link.
    fn back_up<'a>(
        &'a self,
        servers: &'a [SocketAddr],
        output: Output<'a>,
    ) -> Pending<'a, metadata_server::backup::format::Summary>;
}

/// The file of a new backup.
#[derive(Clone, Copy)]
pub(crate) struct Output<'a> {
    pub(crate) file: &'a Path,
    pub(crate) replaces: bool,
    /// The backup is given up rather than leave fewer bytes on the disk.
    pub(crate) left_free: u64,
    /// Instead of those in the cluster's settings.
    pub(crate) recipients: Option<&'a Recipients>,
}

/// Backup files, and the directories of stopped metadata servers.
pub(crate) trait Metadata {
    fn inventory(&self, backup: &Path, keys: &Keys) -> Result<Inventory>;
    fn is_encrypted(&self, backup: &Path) -> bool;
    /// The generation in a backup's head; `None` if that cannot be read.
    fn generation(&self, backup: &Path) -> Option<u64>;
    /// Reads a whole backup, and describes its damage.
    fn damage(&self, backup: &Path) -> Result<Option<String>>;
    /// Writes a backup of what the server in `dir` has.
    fn salvage(&self, dir: &Path, backup: &Path) -> Result;
    fn restore(&self, restore: &Restore, succession: Succession) -> Result<Restored>;
    /// Why the server in `dir` must not start, if a restored cluster has revoked it.
    fn superseded(&self, dir: &Path) -> Option<&'static str>;
}
