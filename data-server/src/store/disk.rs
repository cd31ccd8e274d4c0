//! The file layer: the few calls the store makes on its directory, behind traits so that tests can rebuild what a
//! disk would hold after a power failure ([`SimDisk`](super::SimDisk)).

use std::{
    fmt,
    fs::{self, File, OpenOptions, TryLockError},
    io::{self, IoSliceMut},
    num::NonZeroU64,
    os::{
        fd::AsRawFd,
        unix::fs::{FileExt, OpenOptionsExt},
    },
    path::{Path, PathBuf},
    sync::Arc,
};

use super::types::BLOCK_BYTES;
use bytes::Bytes;
use rustix::{
    buffer::spare_capacity,
    fs::{Advice, AtFlags, FallocateFlags, StatxFlags},
    io::{Errno, ReadWriteFlags, preadv2},
};

/// See [`DiskFile::is_gone`].
pub(super) const GONE: &str = "files of the store were removed while it was in use";

/// A directory of named files.
pub trait Disk: fmt::Debug + Send + Sync + 'static {
    /// Opens a file for reading and writing; a missing one is `None` unless `create`.
    fn open(&self, name: &str, create: bool) -> io::Result<Option<Arc<dyn DiskFile>>>;
    /// Makes created files survive a power failure.
    fn sync_directory(&self) -> io::Result<()>;
    /// Takes the directory for this process; false when another one holds it.
    fn lock(&self) -> io::Result<bool>;
    /// Where another process of this machine finds a file; `None` if it cannot.
    fn path(&self, name: &str) -> Option<String>;
    /// Bytes the filesystem below has free.
    fn free_bytes(&self) -> io::Result<u64>;
    /// Sixteen random bytes that nobody can guess.
    fn random(&self) -> io::Result<[u8; 16]>;
}

/// A file with positioned reads and writes. Writes become durable with `sync` only, in any order and any part.
#[allow(clippy::len_without_is_empty, reason = "nobody asks a file whether it is empty")]
pub trait DiskFile: fmt::Debug + Send + Sync + 'static {
    fn len(&self) -> io::Result<u64>;
    /// Fills `out` from `offset`; fails with `UnexpectedEof` past the end.
    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()>;
    /// Appends `len` bytes from `offset` on to `out`, which after an error may be longer by any part of them.
    fn read_onto(&self, offset: u64, len: usize, out: &mut Vec<u8>) -> io::Result<()> {
        read_over_zeros(self, offset, len, out)
    }
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()>;
    /// Reads whole blocks past the page cache. After any error the caller reads them in the ordinary way.
    fn read_direct(&self, _offset: u64, _len: usize) -> io::Result<Bytes> {
        Err(io::ErrorKind::Unsupported.into())
    }
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Reserves the blocks up to `len` and extends the file to it, so that later writes there cannot run out of space.
    fn allocate(&self, len: u64) -> io::Result<()>;
    /// Reserves the blocks of holes up to `end`, also behind the end of the file, whose length stays.
    fn reserve(&self, end: u64) -> io::Result<()>;
    /// Gives the blocks of a range back to the file system. It reads as zeros, and the file's length stays.
    fn punch_hole(&self, _offset: u64, _len: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Reserves the blocks of a range again.
    fn fill_hole(&self, _offset: u64, _len: u64) -> io::Result<()> {
        Ok(())
    }

    /// Whether it may have fewer blocks than its length takes.
    fn has_holes(&self) -> bool {
        false
    }

    /// Fails for a file that [is gone](Self::is_gone): nothing in it survives this process.
    fn sync(&self) -> io::Result<()>;
    /// Whether somebody has removed it.
    fn is_gone(&self) -> bool {
        false
    }
    /// Has what is read from now on come from the disk. After a sync that failed the system reads out what was written as if
    /// it were there, and goes on to do so for later processes.
    fn forget_cached(&self) -> io::Result<()>;
    /// A hint: the disk may begin to write this range now, so that the next `sync` has less to wait for. Promises
    /// nothing; what goes wrong is told by `sync`.
    fn start_writeback(&self, _offset: u64, _len: u64) {}
    /// A hint: this range will be read soon.
    fn will_need(&self, _offset: u64, _len: u64) {}
    /// A hint: what is not [said to be needed](Self::will_need) is not to be read ahead.
    fn read_nothing_ahead(&self) {}
    /// A hint: this range will not be read soon, and what the disk has of it need not stay in memory.
    fn wont_need(&self, _offset: u64, _len: u64) {}
    /// Whether it is known that reading this byte would wait for the disk.
    fn is_cold(&self, _offset: u64) -> bool {
        false
    }
}

fn read_over_zeros<F: DiskFile + ?Sized>(
    file: &F,
    offset: u64,
    len: usize,
    out: &mut Vec<u8>,
) -> io::Result<()> {
    let start = out.len();
    out.resize(start + len, 0);
    file.read_at(offset, &mut out[start..])
}

/// A directory of the operating system.
#[derive(Debug)]
pub struct OsDisk {
    dir: PathBuf,
    lock_file: File,
}

impl OsDisk {
    /// Creates `dir` if it is missing.
    pub fn open(dir: &Path) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        let lock_file = OpenOptions::new().create(true).truncate(false).write(true).open(dir.join("lock"))?;
        Ok(Self { dir: dir.canonicalize()?, lock_file })
    }
}

impl Disk for OsDisk {
    fn open(&self, name: &str, create: bool) -> io::Result<Option<Arc<dyn DiskFile>>> {
        let path = self.dir.join(name);
        // What users keep to themselves is in here.
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(create).truncate(false).mode(0o600);
        match options.open(path) {
            Ok(file) => Ok(Some(Arc::new(OsFile(file)))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn sync_directory(&self) -> io::Result<()> {
        File::open(&self.dir)?.sync_all()
    }

    fn lock(&self) -> io::Result<bool> {
        match self.lock_file.try_lock() {
            Ok(()) => Ok(true),
            Err(TryLockError::WouldBlock) => Ok(false),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    fn path(&self, name: &str) -> Option<String> {
        self.dir.join(name).to_str().map(str::to_owned)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let stat = rustix::fs::fstatvfs(&self.lock_file)?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    fn random(&self) -> io::Result<[u8; 16]> {
        Ok(protocol::random_bytes())
    }
}

#[derive(Debug)]
struct OsFile(File);

impl OsFile {
    /// For one call: the store's size is limited by the number of its open files.
    fn direct(&self) -> io::Result<File> {
        OpenOptions::new()
            .read(true)
            .custom_flags(libc::O_DIRECT)
            .open(format!("/proc/self/fd/{}", self.0.as_raw_fd()))
    }

    fn fallocate(&self, flags: FallocateFlags, offset: u64, len: u64) -> Result<(), Errno> {
        loop {
            match rustix::fs::fallocate(&self.0, flags, offset, len) {
                Err(Errno::INTR) => {}
                result => return result,
            }
        }
    }
}

impl DiskFile for OsFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(out, offset)
    }

    fn read_onto(&self, mut offset: u64, len: usize, out: &mut Vec<u8>) -> io::Result<()> {
        let end = out.len() + len;
        if end < out.capacity() {
            // The kernel would fill the rest of the buffer as well.
            return read_over_zeros(self, offset, len, out);
        }
        out.reserve_exact(len);
        while out.len() < end {
            match rustix::io::pread(&self.0, spare_capacity(out), offset) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(count) => offset += count as u64,
                Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        out.truncate(end);
        Ok(())
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write_all_at(data, offset)
    }

    #[allow(unsafe_code, reason = "zeroing the buffer first would cost as much as the copy that this saves")]
    fn read_direct(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        let mut buffer = Vec::<u8>::with_capacity(len + BLOCK_BYTES);
        let start = buffer.as_ptr().addr().wrapping_neg() % BLOCK_BYTES;
        buffer.resize(start, 0);
        let (read, _) = rustix::io::pread(self.direct()?, &mut buffer.spare_capacity_mut()[..len], offset)?;
        if read.len() < len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        // SAFETY: the kernel has filled the `len` bytes that follow the first `start`.
        unsafe { buffer.set_len(start + len) };
        Ok(Bytes::from(buffer).slice(start..))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        match self.fallocate(FallocateFlags::empty(), 0, len) {
            // The filesystem cannot reserve: running out of space then shows at the write.
            Err(Errno::OPNOTSUPP) if self.len()? < len => self.set_len(len),
            Err(Errno::OPNOTSUPP) => Ok(()),
            result => Ok(result?),
        }
    }

    fn reserve(&self, end: u64) -> io::Result<()> {
        match self.fallocate(FallocateFlags::KEEP_SIZE, 0, end) {
            Err(Errno::OPNOTSUPP) => Ok(()),
            result => Ok(result?),
        }
    }

    fn punch_hole(&self, offset: u64, len: u64) -> io::Result<()> {
        Ok(self.fallocate(FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, len)?)
    }

    fn fill_hole(&self, offset: u64, len: u64) -> io::Result<()> {
        match self.fallocate(FallocateFlags::KEEP_SIZE, offset, len) {
            Err(Errno::OPNOTSUPP) => Ok(()),
            result => Ok(result?),
        }
    }

    fn has_holes(&self) -> bool {
        use std::os::unix::fs::MetadataExt;
        self.0.metadata().is_ok_and(|file| file.blocks() * 512 < file.len())
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_data()?;
        if self.is_gone() { Err(io::Error::new(io::ErrorKind::NotFound, GONE)) } else { Ok(()) }
    }

    fn is_gone(&self) -> bool {
        // Not its times: once somebody has seen them, Linux gives the next write a time of its own, and the next sync has the
        // inode to write as well.
        let links = rustix::fs::statx(&self.0, "", AtFlags::EMPTY_PATH, StatxFlags::NLINK);
        links.is_ok_and(|links| links.stx_nlink == 0)
    }

    fn forget_cached(&self) -> io::Result<()> {
        // Pages that wait for the disk would stay.
        self.sync()?;
        Ok(rustix::fs::fadvise(&self.0, 0, None, Advice::DontNeed)?)
    }

    #[allow(unsafe_code, reason = "sync_file_range has no safe wrapper in std")]
    fn start_writeback(&self, offset: u64, len: u64) {
        let (Ok(offset), Ok(len)) = (offset.try_into(), len.try_into()) else { return };
        // SAFETY: the descriptor is open for as long as `self` lives; the call touches no memory of ours.
        // Without the flags to wait it reports no error of earlier writes, so none is lost for `sync`.
        unsafe { libc::sync_file_range(self.0.as_raw_fd(), offset, len, libc::SYNC_FILE_RANGE_WRITE) };
    }

    fn will_need(&self, offset: u64, len: u64) {
        // Only a hint: nothing is lost where it is refused.
        let _ = rustix::fs::fadvise(&self.0, offset, NonZeroU64::new(len), Advice::WillNeed);
    }

    fn read_nothing_ahead(&self) {
        let _ = rustix::fs::fadvise(&self.0, 0, None, Advice::Random);
    }

    fn wont_need(&self, offset: u64, len: u64) {
        let _ = rustix::fs::fadvise(&self.0, offset, NonZeroU64::new(len), Advice::DontNeed);
    }

    fn is_cold(&self, offset: u64) -> bool {
        preadv2(&self.0, &mut [IoSliceMut::new(&mut [0])], offset, ReadWriteFlags::NOWAIT)
            == Err(Errno::AGAIN)
    }
}
