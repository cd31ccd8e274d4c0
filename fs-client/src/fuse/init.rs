//! INIT: which capabilities we ask the kernel for, through `fuser`, whose part ends there.
//!
//! `fuser` talks to a socket instead of the device, because one field of its answer has to be changed on the way: it
//! derives `max_pages` from the largest request, 256 pages for 1 MiB. A buffer of 1 MiB that does not begin on a page
//! boundary, as malloc(3) gives them, touches 257, and each segment of a `writev` takes at least one. The kernel would cut
//! such a call into several requests, and another mount's append could come between them.

use super::abi::{IO_PAGES_MAX, IO_SIZE_MAX};
use super::mount::PAGE_LIMIT;
use crate::buffer::BUFFER_BYTES;
use fuser::{Config, InitFlags, KernelConfig, Session, SessionACL};
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixDatagram;
use std::sync::{Arc, Mutex, PoisonError};

/// Most background requests (read-ahead, writeback, RELEASE, asynchronous direct I/O) that the kernel has
/// outstanding. Large, or a RELEASE waits behind reads that hang and a dead process keeps its lock.
pub(crate) const BACKGROUND_MAX: u16 = 8192;

/// What we ask for, and why.
///
/// Not asked for: WRITEBACK_CACHE (cannot be revoked safely), passthrough, io_uring, SECURITY_CTX, idmapped mounts.
const WANTED: [InitFlags; 18] = [
    // Pages of one file are read in parallel.
    InitFlags::FUSE_ASYNC_READ,
    // fcntl and flock locks are the cluster's.
    InitFlags::FUSE_POSIX_LOCKS,
    InitFlags::FUSE_FLOCK_LOCKS,
    // OPEN truncates: no SETATTR behind it.
    InitFlags::FUSE_ATOMIC_O_TRUNC,
    // open_by_handle_at finds inodes by their number with LOOKUP of `.` and `..`; numbers are never reused.
    InitFlags::FUSE_EXPORT_SUPPORT,
    InitFlags::FUSE_BIG_WRITES,
    // Default ACLs and the umask are applied where the inode is made.
    InitFlags::FUSE_DONT_MASK,
    // The kernel enforces ACLs. This implies `default_permissions`, so a mount without that does not ask.
    InitFlags::FUSE_POSIX_ACL,
    // A changed mtime or size drops pages.
    InitFlags::FUSE_AUTO_INVAL_DATA,
    InitFlags::FUSE_DO_READDIRPLUS,
    InitFlags::FUSE_READDIRPLUS_AUTO,
    // Names of one directory are looked up in parallel.
    InitFlags::FUSE_PARALLEL_DIROPS,
    // Requests of 1 MiB.
    InitFlags::FUSE_MAX_PAGES,
    // A symbolic link never changes its target.
    InitFlags::FUSE_CACHE_SYMLINKS,
    // Without it every buffered write asks for `security.capability` first.
    InitFlags::FUSE_HANDLE_KILLPRIV_V2,
    InitFlags::FUSE_SETXATTR_EXT,
    InitFlags::FUSE_HAS_EXPIRE_ONLY,
    // MAP_SHARED works on files opened for direct I/O.
    InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP,
];

/// Wanted for diagnosis only: reads of an aborted connection say ECONNABORTED instead of ENODEV.
const ABORT_ERROR: InitFlags = InitFlags::FUSE_ABORT_ERROR;

/// The capabilities whose absence only [limits](Limitations::limits) a mount.
const OPTIONAL: InitFlags = InitFlags::FUSE_HAS_EXPIRE_ONLY.union(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP);

/// The choices of one mount.
#[derive(Clone, Copy)]
pub(super) struct Wishes {
    pub(super) checks_permissions: bool,
    /// Whether to ask for `FUSE_ASYNC_DIO`; `None` asks where that is harmless.
    pub(super) async_dio: Option<bool>,
}

/// Whether `FUSE_ASYNC_DIO` applies only to calls with `O_DIRECT`. Otherwise it queues every asynchronous call on a descriptor
/// that bypasses the page cache, and io_uring does not store the position after a queued call. That changed together with the
/// setting for the size of requests, and one version before 7.42.
fn queues_only_direct_calls(version: (u32, u32)) -> bool {
    version < (7, 42) && !std::path::Path::new(PAGE_LIMIT).exists()
}

/// What the kernel offered and granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Granted {
    /// Version of the kernel's protocol.
    pub version: (u32, u32),
    /// Every capability that the kernel offered.
    pub offered: InitFlags,
    /// Those in force.
    pub granted: InitFlags,
}

impl Granted {
    /// Whether SETXATTR has its extended form.
    pub(crate) fn setxattr_ext(&self) -> bool {
        self.granted.contains(InitFlags::FUSE_SETXATTR_EXT)
    }

    /// Whether a failed LOOKUP may [detach mounts](super::submounts): on every kernel but those known to keep them.
    pub(super) fn may_detach_submounts(&self) -> bool {
        self.version <= (7, 45) || !self.missing().is_empty()
    }

    /// Whether the mount is without `default_permissions`.
    pub(crate) fn ignores_permissions(&self) -> bool {
        (self.offered - self.granted).contains(InitFlags::FUSE_POSIX_ACL)
    }

    /// Wanted but not offered: an older kernel.
    pub fn missing(&self) -> InitFlags {
        wanted() & !self.granted & !(self.offered & InitFlags::FUSE_POSIX_ACL)
    }
}

/// Capabilities to do without, as on an older kernel: their names, separated by commas. For tests.
const WITHOUT: &str = "ZABFS_FUSE_WITHOUT";

/// What programs notice of an older kernel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Limitations {
    /// `MAP_SHARED` fails on descriptors that bypass the page cache.
    pub(crate) no_shared_mappings: bool,
    /// Pages are written back from copies, so `munmap` and exit do not wait for the mount.
    pub(crate) copies_pages: bool,
    /// Most pages in one request, if that is fewer than [`IO_PAGES_MAX`].
    pub(crate) request_pages: Option<u16>,
    /// Capabilities that were asked for and not granted.
    pub(crate) missing: u64,
    /// `sync` and `syncfs` reach the mount.
    forwards_sync: bool,
    /// `FUSE_ASYNC_DIO` is in force.
    queues_calls: bool,
    /// io_uring was seen not to advance a descriptor's position.
    pub(crate) loses_positions: bool,
}

impl Limitations {
    /// Of a mount that has just been made.
    pub(crate) fn of(granted: &Granted, is_block: bool) -> Self {
        // Linux 6.13 made the limit a setting.
        let setting = std::fs::read_to_string(PAGE_LIMIT).ok();
        let limit = setting.and_then(|text| text.trim().parse().ok()).unwrap_or(256);
        let pages = if granted.granted.contains(InitFlags::FUSE_MAX_PAGES) { limit } else { 32 };
        Self {
            no_shared_mappings: !granted.granted.contains(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP),
            // Linux 6.16 did away with the copies. A kernel that lacks a capability is older, whatever it is made to say.
            copies_pages: granted.version < (7, 44) || !granted.missing().is_empty(),
            request_pages: Some(pages).filter(|pages| *pages < IO_PAGES_MAX),
            missing: granted.missing().bits(),
            forwards_sync: granted.granted.contains(InitFlags::FUSE_HAS_SYNCFS)
                || (is_block && granted.version >= (7, 45)),
            queues_calls: granted.granted.contains(InitFlags::FUSE_ASYNC_DIO),
            loses_positions: false,
        }
    }

    /// A line for `.zabfs/status`, which `zabfs doctor` reads.
    pub(crate) fn describe_sync(&self) -> &'static str {
        match self.forwards_sync {
            true => "  sync: sync and syncfs wait for this mount\n",
            false => "  sync: sync and syncfs do not reach this mount; read .zabfs/sync instead\n",
        }
    }

    pub(super) fn is_sufficient(&self) -> bool {
        self.missing & !OPTIONAL.bits() == 0
    }

    /// The sentence about io_uring's positions, if they are wrong.
    pub(crate) fn position_limit(&self) -> Option<String> {
        let cause = if self.queues_calls { "unless the mount has -o noasync_dio" } else { "on this kernel" };
        self.loses_positions
            .then(|| format!("io_uring without offsets reads and overwrites the wrong bytes {cause}, on descriptors that bypass the page cache"))
    }

    /// A sentence for each limit that programs may meet.
    pub(super) fn limits(&self) -> Vec<String> {
        let mappings = "MAP_SHARED fails with ENODEV on descriptors that may write, except for SQLite's WAL mode and LMDB \
                        (needs Linux 6.6, or -o write_through=always)";
        let splits = |pages| {
            format!(
                "a read or write is split and not atomic if its buffers touch more than {pages} pages, or it has more segments \
                 than that (needs Linux 6.13 and fs.fuse.max_pages_limit={IO_PAGES_MAX})"
            )
        };
        let missing: Vec<&str> =
            InitFlags::from_bits_truncate(self.missing).iter_names().map(|(name, _)| name).collect();
        let limits = [
            self.position_limit(),
            self.no_shared_mappings.then(|| mappings.to_owned()),
            self.request_pages.map(splits),
            (!missing.is_empty()).then(|| format!("lacks {}", missing.join(", "))),
        ];
        limits.into_iter().flatten().collect()
    }

    /// Lines for `.zabfs/status`, which `zabfs doctor` reads.
    pub(crate) fn describe(&self) -> String {
        let text: String = self.limits().iter().map(|limit| format!("  kernel: {limit}\n")).collect();
        if text.is_empty() { "  kernel: has every capability that zabfs uses\n".to_owned() } else { text }
    }
}

fn masked() -> io::Result<InitFlags> {
    let names = std::env::var(WITHOUT).unwrap_or_default();
    names.split(',').filter(|name| !name.is_empty()).try_fold(InitFlags::empty(), |masked, name| {
        let unknown = || io::Error::other(format!("{WITHOUT} names {name:?}, which is no FUSE capability"));
        Ok(masked | InitFlags::from_name(name).ok_or_else(unknown)?)
    })
}

/// Where `max_pages` (u16) is in the answer to INIT: behind `fuse_out_header` and 28 bytes of `fuse_init_out`.
const MAX_PAGES_AT: usize = 16 + 28;

/// Answers the kernel's INIT, which mount(2) queued on `device` (blocking).
pub(super) fn negotiate(mut device: &File, wishes: Wishes) -> io::Result<Granted> {
    let mut message = vec![0; BUFFER_BYTES];
    let length = device.read(&mut message)?;
    let (granted, answer) = answer(&message[..length], wishes)?;
    device.write_all(&answer)?;
    Ok(granted)
}

fn answer(init: &[u8], wishes: Wishes) -> io::Result<(Granted, Vec<u8>)> {
    let (ours, theirs) = UnixDatagram::pair()?;
    ours.send(init)?;
    // Whatever else `fuser` might want to read ends in an error instead of waiting for ever.
    ours.shutdown(Shutdown::Write)?;
    let granted = Arc::new(Mutex::new(None));
    let negotiator = Negotiator { granted: granted.clone(), wishes };
    // The session owns no mount, so dropping it closes its descriptor and nothing else.
    drop(Session::from_fd(negotiator, OwnedFd::from(theirs), SessionACL::All, Config::default())?);
    let granted = granted.lock().unwrap_or_else(PoisonError::into_inner).take();
    let granted =
        granted.ok_or_else(|| io::Error::other("the kernel's INIT never reached the negotiation"))?;
    let mut answer = vec![0; super::mount::PAGE_BYTES];
    let length = ours.recv(&mut answer)?;
    answer.truncate(length);
    raise_max_pages(&mut answer);
    Ok((granted, answer))
}

/// The kernel lowers it again to what it allows.
#[allow(clippy::host_endian_bytes, reason = "the kernel on this machine reads it")]
fn raise_max_pages(answer: &mut [u8]) {
    if let Some(field) = answer.get_mut(MAX_PAGES_AT..MAX_PAGES_AT + 2) {
        field.copy_from_slice(&IO_PAGES_MAX.to_ne_bytes());
    }
}

fn wanted() -> InitFlags {
    WANTED.into_iter().fold(ABORT_ERROR, |all, flag| all | flag)
}

/// Answers INIT and nothing else: its other methods are never called.
struct Negotiator {
    granted: Arc<Mutex<Option<Granted>>>,
    wishes: Wishes,
}

impl fuser::Filesystem for Negotiator {
    fn init(&mut self, _: &fuser::Request, config: &mut KernelConfig) -> io::Result<()> {
        let refused = |what: &str, nearest: u32| {
            io::Error::other(format!("fuser refuses {what}; the nearest it takes is {nearest}"))
        };
        config.set_max_write(IO_SIZE_MAX as u32).map_err(|nearest| refused("requests of 1 MiB", nearest))?;
        config
            .set_max_background(BACKGROUND_MAX)
            .map_err(|nearest| refused("the number of background requests", nearest.into()))?;
        let offered = config.capabilities() - masked()?;
        let mut granted = wanted() & offered;
        let version = (config.kernel_abi().0, config.kernel_abi().1);
        if self.wishes.async_dio.unwrap_or_else(|| queues_only_direct_calls(version)) {
            granted |= InitFlags::FUSE_ASYNC_DIO & offered;
        }
        if !self.wishes.checks_permissions {
            granted -= InitFlags::FUSE_POSIX_ACL;
        }
        // The kernel offers this to a privileged server only.
        granted |= InitFlags::FUSE_HAS_SYNCFS & offered;
        // `fuser` asks for some by itself, among them FUSE_ASYNC_DIO.
        config.remove_capabilities(!granted);
        config
            .add_capabilities(granted)
            .map_err(|bits| io::Error::other(format!("the kernel offered {bits:?} and took it back")))?;
        *self.granted.lock().unwrap_or_else(PoisonError::into_inner) =
            Some(Granted { version, offered, granted });
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::host_endian_bytes, reason = "the kernel's messages have this machine's byte order")]
mod tests {
    use super::*;

    /// The capabilities in the answer to a kernel that offers all.
    fn requested(async_dio: bool) -> InitFlags {
        let (length, opcode, all) = (104, 26, u32::MAX);
        let words = [length, opcode, 1, 0, 0, 0, 0, 0, 0, 0, 7, 47, 1 << 17, all, all];
        let mut init = Vec::from_iter(words.into_iter().flat_map(u32::to_ne_bytes));
        init.resize(length as usize, 0);
        let wishes = Wishes { checks_permissions: true, async_dio: Some(async_dio) };
        let (granted, answer) = answer(&init, wishes).unwrap();
        let word = |at: usize| u64::from(u32::from_ne_bytes(*answer[at..].first_chunk().unwrap()));
        let flags = InitFlags::from_bits_retain(word(16 + 12) | word(16 + 32) << 32);
        assert_eq!(flags - InitFlags::FUSE_INIT_EXT, granted.granted);
        granted.granted
    }

    #[test]
    fn the_kernel_is_asked_only_for_what_was_chosen() {
        let chosen = wanted() | InitFlags::FUSE_HAS_SYNCFS;
        assert_eq!(requested(false), chosen);
        assert_eq!(requested(true), chosen | InitFlags::FUSE_ASYNC_DIO);
    }
}
