//! The real operating system and clock.

use super::{Clock, Env, Host, Lock, Space, Stat};
use crate::error::{Context as _, Result};
use crate::event::Operator;
use fs_client::fuse::mountinfo;
use futures_util::future::LocalBoxFuture;
use protocol::access::AuthorityPem;
use protocol::identity::{Authority, ClusterId, PendingKey};
use protocol::transport::HostPort;
use std::ffi::OsString;
use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime};

pub(crate) struct Linux;

impl Env {
    /// The real environment of the machine in `dir`.
    pub(crate) fn real(dir: Option<&Path>, operator: Rc<dyn Operator>) -> Result<Self> {
        Ok(Self {
            host: Rc::new(Linux),
            cluster: Rc::new(super::quic::Quic),
            metadata: Rc::new(Linux),
            clock: Rc::new(Linux),
            operator,
            dir: dir.map(std::path::absolute).transpose()?.unwrap_or_default(),
            client: None,
            clients: Default::default(),
        })
    }
}

impl Host for Linux {
    fn read(&self, path: &Path) -> io::Result<String> {
        protocol::text::read(path)
    }

    fn stat(&self, path: &Path) -> io::Result<Stat> {
        let found = path.metadata()?;
        Ok(Stat {
            is_dir: found.is_dir(),
            device: found.dev(),
            bytes: found.len(),
            modified: found.modified()?,
        })
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        let mut names =
            fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
        names.sort();
        Ok(names)
    }

    fn absolute(&self, path: &Path) -> io::Result<PathBuf> {
        std::path::absolute(path)
    }

    fn canonical(&self, path: &Path) -> io::Result<PathBuf> {
        path.canonicalize()
    }

    fn space(&self, path: &Path) -> io::Result<Space> {
        let space = rustix::fs::statvfs(path)?;
        Ok(Space { bytes: space.f_blocks * space.f_frsize, free: space.f_bavail * space.f_frsize })
    }

    fn is_mountpoint(&self, path: &Path) -> io::Result<bool> {
        Ok(mountinfo::top_at(path)?.is_some())
    }

    fn is_on_zabfs(&self, path: &Path) -> bool {
        let is_its = |mount: &mountinfo::MountInfo, device| {
            mount.is_zabfs() && rustix::fs::makedev(mount.major, mount.minor) == device
        };
        let found = self.stat(path).ok().zip(mountinfo::all().ok());
        found.is_some_and(|(stat, mounts)| mounts.iter().any(|mount| is_its(mount, stat.device)))
    }

    fn create(&self, path: &Path, text: &str, mode: u32) -> io::Result<()> {
        File::options().write(true).create_new(true).mode(mode).open(path)?.write_all(text.as_bytes())
    }

    fn create_dir(&self, path: &Path, mode: u32) -> io::Result<()> {
        fs::DirBuilder::new().mode(mode).create(path)
    }

    fn symlink(&self, target: &Path, path: &Path) -> io::Result<()> {
        std::os::unix::fs::symlink(target, path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        if path.symlink_metadata()?.is_dir() { fs::remove_dir(path) } else { fs::remove_file(path) }
    }

    fn remove_tree(&self, dir: &Path) -> io::Result<()> {
        fs::remove_dir_all(dir)
    }

    fn sync(&self, path: &Path) -> io::Result<()> {
        File::open(path)?.sync_all()
    }

    fn lock(&self, path: &Path, waits: bool) -> io::Result<Lock> {
        let file = File::open(path)?;
        if waits {
            file.lock()?
        } else {
            file.try_lock()?
        }
        Ok(Lock(Box::new(file)))
    }

    fn is_locked(&self, path: &Path) -> bool {
        File::open(path).is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }

    fn generate_key(&self) -> Result<String> {
        Ok(PendingKey::generate_pem()?)
    }

    fn generate_authority(&self) -> Result<AuthorityPem> {
        Ok(Authority::generate(ClusterId::random()?)?.export())
    }

    fn program(&self) -> io::Result<PathBuf> {
        std::env::current_exe()
    }

    fn systemctl(&self, arguments: &[&str]) -> Result {
        let status = std::process::Command::new("systemctl")
            .args(arguments)
            .status()
            .context("cannot run systemctl")?;
        ensure!(status.success(), "'systemctl {}' has failed ({status})", arguments.join(" "));
        Ok(())
    }

    fn is_own_address(&self, ip: IpAddr) -> bool {
        protocol::transport::is_own_address(ip)
    }

    fn resolve(&self, address: &HostPort) -> Result<Vec<SocketAddr>> {
        Ok(address.resolve_blocking().map_err(|error| error.to_string())?)
    }

    fn probe_port(&self, address: SocketAddr) -> io::Result<()> {
        UdpSocket::bind(address).map(drop)
    }

    /// Asks the routing table; no packet is sent.
    fn source_address(&self, peer: SocketAddr) -> Option<IpAddr> {
        let any: SocketAddr = if peer.is_ipv6() { ([0_u16; 8], 0).into() } else { ([0_u8; 4], 0).into() };
        let socket = UdpSocket::bind(any).ok()?;
        socket.connect(peer).ok()?;
        Some(socket.local_addr().ok()?.ip())
    }
}

impl Clock for Linux {
    fn now(&self) -> SystemTime {
        SystemTime::now()
    }

    fn uptime(&self) -> Duration {
        static START: LazyLock<Instant> = LazyLock::new(Instant::now);
        START.elapsed()
    }

    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(duration))
    }
}
