//! The files that are exported, and the images that connections share.

use crate::image::Image;
use crate::wire::{Description, Refusal};
use fs_client::client::{Client, Dir, Error, File, FileType, LockOptions, OpenOptions};
use protocol::text::{escape, escape_path};
use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

/// How long a writer waits for an image's lock. A server that has died keeps it for its session timeout of 10 s.
const LOCK_TIMEOUT: Duration = Duration::from_secs(15);
/// Most names in a list of the exports.
const LISTED_MAX: usize = 10_000;

/// The writable image of one file, while a connection has it.
type Slot = Arc<tokio::sync::Mutex<Weak<Image>>>;

pub(crate) struct Exports {
    root: Dir,
    path: PathBuf,
    is_directory: bool,
    read_only: bool,
    /// By inode.
    writable: Mutex<HashMap<u64, Slot>>,
}

fn refusal(error: Error) -> Refusal {
    let is_missing = [libc::ENOENT, libc::EISDIR, libc::ENXIO, libc::ELOOP, libc::ENAMETOOLONG, libc::EINVAL]
        .contains(&error.errno());
    if is_missing { Refusal::Unknown(error.to_string()) } else { Refusal::Denied(error.to_string()) }
}

impl Exports {
    pub(crate) async fn new(client: &Client, path: PathBuf, read_only: bool) -> Result<Self, Error> {
        let is_directory = client.metadata(&path).await?.is_dir();
        if !is_directory {
            client.open(&path, OpenOptions::new().read(true)).await?;
        }
        Ok(Self { root: Dir::clone(client), path, is_directory, read_only, writable: Mutex::default() })
    }

    pub(crate) async fn names(&self) -> Result<Vec<Vec<u8>>, Refusal> {
        if !self.is_directory {
            return Ok(self.path.file_name().map(|name| name.as_bytes().to_vec()).into_iter().collect());
        }
        let (mut entries, mut names) = (self.root.read_dir(&self.path).await.map_err(refusal)?, Vec::new());
        while names.len() < LISTED_MAX
            && let Some(entry) = entries.next_entry().await.map_err(refusal)?
        {
            // The protocol's names are UTF-8.
            if entry.file_type() == FileType::File && entry.file_name().to_str().is_some() {
                names.push(entry.file_name().as_bytes().to_vec());
            }
        }
        names.sort();
        Ok(names)
    }

    /// A single file is also the default export. No name leaves a directory.
    fn path_of(&self, name: &[u8]) -> Result<PathBuf, Refusal> {
        let own = Path::new(OsStr::from_bytes(name));
        match self.is_directory {
            true if own.file_name() == Some(own.as_os_str()) => Ok(self.path.join(own)),
            false if name.is_empty() || self.path.file_name() == Some(own.as_os_str()) => {
                Ok(self.path.clone())
            }
            _ => Err(Refusal::Unknown(format!("there is no export '{}'", escape(name)))),
        }
    }

    /// A file that cannot be written, such as one of a snapshot, is served read-only.
    async fn open(&self, path: &Path) -> Result<(File, bool), Error> {
        let options = OpenOptions::new().read(true).follow_symlink(!self.is_directory);
        if !self.read_only {
            match self.root.open(path, options.write(true)).await {
                Err(error) if [libc::EROFS, libc::EACCES, libc::EPERM].contains(&error.errno()) => {}
                opened => return Ok((opened?, false)),
            }
        }
        Ok((self.root.open(path, options).await?, true))
    }

    pub(crate) async fn describe(&self, name: &[u8]) -> Result<Description, Refusal> {
        let (file, read_only) = self.open(&self.path_of(name)?).await.map_err(refusal)?;
        Ok(Description { size: file.metadata().await.map_err(refusal)?.size(), read_only })
    }

    /// All writable connections of a file get one image, so a flush on any of them covers the writes of all.
    pub(crate) async fn attach(&self, name: &[u8]) -> Result<(Arc<Image>, Description), Refusal> {
        let path = self.path_of(name)?;
        let (file, read_only) = self.open(&path).await.map_err(refusal)?;
        let image = match read_only {
            true => Arc::new(Image::new(file, None)),
            false => tokio::time::timeout(LOCK_TIMEOUT, self.share(file))
                .await
                .map_err(|_| {
                    let why = format!(
                        "another program has locked '{}'; 'zabfs locks' shows which",
                        escape_path(&path)
                    );
                    tracing::warn!("a client is refused: {why}");
                    Refusal::Denied(why)
                })?
                .map_err(refusal)?,
        };
        image.quiesce().await;
        let size = image.size().await.map_err(refusal)?;
        Ok((image, Description { size, read_only }))
    }

    async fn share(&self, file: File) -> Result<Arc<Image>, Error> {
        let inode = file.metadata().await?.ino();
        let slot = {
            let mut slots = self.writable.lock().unwrap_or_else(PoisonError::into_inner);
            slots.retain(|_, slot| {
                Arc::strong_count(slot) > 1 || slot.try_lock().is_ok_and(|image| image.strong_count() > 0)
            });
            slots.entry(inode).or_default().clone()
        };
        let mut slot = slot.lock().await;
        if let Some(image) = slot.upgrade()
            && !image.is_fenced().await
        {
            return Ok(image);
        }
        let lock = file.lock(LockOptions::exclusive().range(..=i64::MAX as u64)).await?;
        let image = Arc::new(Image::new(file, Some(lock)));
        *slot = Arc::downgrade(&image);
        Ok(image)
    }
}
