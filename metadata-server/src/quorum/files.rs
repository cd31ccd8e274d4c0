//! The few file operations that the log and the record need, so that tests can lose, tear and fail them.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// One flat directory of files.
pub trait Directory: Send + Sync {
    /// The names of all files, in no particular order.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Opens an existing file for reading and writing.
    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>>;

    /// Makes a file of `len` zeros with its blocks allocated *and written*, so that writing into it changes no
    /// file-system metadata. Replaces an existing one. Neither contents nor name are durable yet.
    fn create(&self, name: &str, len: u64) -> io::Result<Box<dyn DiskFile>>;

    /// Renames a file; an open one stays usable.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes names durable: files created, renamed or removed so far.
    fn sync(&self) -> io::Result<()>;
}

/// An open file.
pub trait DiskFile: Send {
    /// Its length in bytes.
    fn length(&self) -> io::Result<u64>;

    /// Fills the buffer from `offset`.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Overwrites bytes that exist.
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Makes everything written durable.
    fn sync(&mut self) -> io::Result<()>;
}

/// What a disk cannot read is left out in blocks of this size.
pub(super) const BLOCK_BYTES: usize = 4096;
/// A disk with more unreadable blocks in one file has failed as a whole.
const UNREADABLE_MAX: usize = 64;

/// The bytes of a file.
pub(super) struct Contents {
    /// With other bytes where the disk cannot read any more, which match no checksum.
    pub(super) bytes: Vec<u8>,
    /// Where the last block is that cannot be read.
    pub(super) unreadable: Option<usize>,
}

/// Reads a whole file, bad sectors and all.
pub(super) fn read_all(file: &dyn DiskFile) -> io::Result<Contents> {
    let len = usize::try_from(file.length()?).map_err(|_| io::ErrorKind::FileTooLarge)?;
    let mut bytes = vec![0; len];
    if file.read_at(0, &mut bytes).is_ok() {
        return Ok(Contents { bytes, unreadable: None });
    }
    let (mut unreadable, mut count) = (None, 0);
    for (index, block) in bytes.chunks_mut(BLOCK_BYTES).enumerate() {
        let at = index * BLOCK_BYTES;
        if let Err(error) = file.read_at(at as u64, block) {
            (unreadable, count) = (Some(at), count + 1);
            if count > UNREADABLE_MAX {
                return Err(error);
            }
            block.fill(0xff);
        }
    }
    Ok(Contents { bytes, unreadable })
}

/// A directory of the operating system.
#[derive(Clone, Debug)]
pub struct OsDirectory {
    path: PathBuf,
}

impl OsDirectory {
    /// The existing directory `path`.
    pub fn new(path: &Path) -> OsDirectory {
        OsDirectory { path: path.to_owned() }
    }
}

/// Zeros are written in pieces of this size.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// Bytes of zeros after which the disk is waited for: written all at once they would delay whatever else is synced,
/// transactions above all.
const ZEROS_BETWEEN_SYNCS: u64 = 1 << 20;

/// Fills the first `len` bytes of a file with zeros, a little at a time. Not all are durable yet.
pub(super) fn write_zeros(file: &mut dyn DiskFile, len: u64) -> io::Result<()> {
    for at in (0..len).step_by(ZEROS.len()) {
        let end = len.min(at + ZEROS.len() as u64);
        file.write_at(at, &ZEROS[..(end - at) as usize])?;
        if end.is_multiple_of(ZEROS_BETWEEN_SYNCS) {
            file.sync()?;
        }
    }
    Ok(())
}

impl Directory for OsDirectory {
    fn list(&self) -> io::Result<Vec<String>> {
        let names = fs::read_dir(&self.path)?.map(|entry| entry.map(|entry| entry.file_name()));
        // A name that is no UTF-8 is none of ours.
        names.filter_map(|name| name.map(|name| name.into_string().ok()).transpose()).collect()
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let file = OpenOptions::new().read(true).write(true).open(self.path.join(name))?;
        Ok(Box::new(OsFile(file)))
    }

    fn create(&self, name: &str, len: u64) -> io::Result<Box<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true).mode(0o600);
        let mut file = OsFile(options.open(self.path.join(name))?);
        write_zeros(&mut file, len)?;
        Ok(Box::new(file))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path.join(from), self.path.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path.join(name))
    }

    fn sync(&self) -> io::Result<()> {
        File::open(&self.path)?.sync_all()
    }
}

struct OsFile(File);

impl DiskFile for OsFile {
    fn length(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(buffer, offset)
    }

    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.0.sync_data()
    }
}
