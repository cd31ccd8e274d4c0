//! The files that are exported, and the images that connections share.

use crate::image::{End, Image};
use crate::tenure::{Claim, Tenure, Writer, is_fence};
use crate::wire::{Description, Refusal};
use fs_client::client::{Client, Dir, Error, File, FileType, OpenOptions};
use protocol::claim::Step;
use protocol::text::{escape, escape_path};
use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How long a writer waits for an image's lock. A server that has died keeps it for its session timeout of 10 s.
const LOCK_TIMEOUT: Duration = Duration::from_secs(15);
/// Most names in a list of the exports.
const LISTED_MAX: usize = 10_000;

/// The writable image of one file, and the number of its connections.
type Slot = Arc<tokio::sync::Mutex<Option<(Arc<Image>, usize)>>>;

pub(crate) struct Exports {
    server: String,
    root: Dir,
    path: PathBuf,
    is_directory: bool,
    read_only: bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// By inode.
    slots: HashMap<u64, Slot>,
    /// The image that the connections of each path write.
    served: HashMap<PathBuf, Arc<Image>>,
    /// Paths with a fence that the cluster may not know of, and the last file there of which it does.
    unrecorded: HashMap<PathBuf, Option<u64>>,
}

impl State {
    fn forget(&mut self, image: &Arc<Image>) {
        let is_unrecorded = image.end().is_some_and(|end| {
            end == End::Replaced || (end == End::Fenced && !image.is_claimed.load(Relaxed))
        });
        let paths = self.served.extract_if(|_, served| Arc::ptr_eq(served, image)).map(|(path, _)| path);
        self.unrecorded.extend(paths.filter(|_| is_unrecorded).map(|path| (path, None)));
    }
}

fn denied(why: String) -> Refusal {
    tracing::warn!("a client is refused: {why}");
    Refusal::Denied(why)
}

fn fenced(path: &Path, cure: &str) -> Refusal {
    let path = escape_path(path);
    denied(format!(
        "this server is fenced: '{path}' was used elsewhere or replaced under a guest. End that guest, and then {cure}"
    ))
}

fn refusal(error: Error) -> Refusal {
    let is_missing = [libc::ENOENT, libc::EISDIR, libc::ENXIO, libc::ELOOP, libc::ENAMETOOLONG, libc::EINVAL]
        .contains(&error.errno());
    if is_missing { Refusal::Unknown(error.to_string()) } else { Refusal::Denied(error.to_string()) }
}

impl Exports {
    pub(crate) async fn new(
        client: &Client,
        path: PathBuf,
        read_only: bool,
        server: String,
    ) -> Result<Self, Error> {
        let is_directory = client.metadata(&path).await?.is_dir();
        if !is_directory {
            client.open(&path, OpenOptions::new().read(true)).await?;
        }
        Ok(Self { server, root: Dir::clone(client), path, is_directory, read_only, state: Mutex::default() })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn options(&self) -> OpenOptions {
        OpenOptions::new().read(true).follow_symlink(!self.is_directory)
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
        let options = self.options();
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

    /// All writable connections of a file get one image, so a flush on any of them covers the writes of all. Each must
    /// [detach](Self::detach).
    pub(crate) async fn attach(&self, name: &[u8]) -> Result<(Arc<Image>, Description), Refusal> {
        let path = self.path_of(name)?;
        let (file, read_only) = self.open(&path).await.map_err(refusal)?;
        let locked = |_| {
            denied(format!("another program has locked '{}'; 'zabfs locks' shows which", escape_path(&path)))
        };
        let image = match read_only {
            true => Arc::new(Image::new((Tenure::of_reader(file), Claim::Unrecorded), None)),
            false => tokio::time::timeout(LOCK_TIMEOUT, self.share(&path, file)).await.map_err(locked)??,
        };
        image.quiesce().await;
        match image.tenure().file.metadata().await {
            Ok(found) => Ok((image, Description { size: found.size(), read_only })),
            Err(error) => {
                self.detach(&image, false).await;
                Err(refusal(error))
            }
        }
    }

    fn slot(&self, inode: u64) -> Slot {
        let slots = &mut self.state().slots;
        slots.retain(|_, slot| {
            Arc::strong_count(slot) > 1 || slot.try_lock().is_ok_and(|image| image.is_some())
        });
        slots.entry(inode).or_default().clone()
    }

    async fn share(&self, path: &Path, file: File) -> Result<Arc<Image>, Refusal> {
        let (inode, options) = (file.metadata().await.map_err(refusal)?.ino(), self.options().write(true));
        let writer = Writer {
            server: self.server.clone(),
            root: self.root.clone(),
            path: path.to_owned(),
            options,
            inode,
        };
        let slot = self.slot(inode);
        let mut slot = slot.lock().await;
        let earlier = self.state().served.get(path).cloned();
        if let Some(earlier) =
            earlier.filter(|image| image.writer.as_ref().is_some_and(|own| own.inode != inode))
        {
            // This may be its guest, which has reconnected.
            earlier.stop(End::Replaced).await;
            self.state().forget(&earlier);
        }
        if let Some((image, connections)) = &mut *slot {
            if image.keep_lock().await {
                *connections += 1;
                self.state().served.insert(path.to_owned(), image.clone());
                return Ok(image.clone());
            }
            self.state().forget(image);
        }
        let is_unrecorded =
            self.state().unrecorded.get(path).is_some_and(|recorded| *recorded != Some(inode));
        if is_unrecorded && !writer.step(&file, Step::Inherit).await.map_err(refusal)? {
            return Err(fenced(path, "restart the server"));
        }
        let begun = writer.begin(file).await.map_err(|error| match is_fence(&error) {
            true => fenced(path, "run 'zabfs nbd --unfence' with this path"),
            false => refusal(error),
        })?;
        let (image, mut state) = (Arc::new(Image::new(begun, Some(writer))), self.state());
        state.unrecorded.remove(path);
        state.served.insert(path.to_owned(), image.clone());
        *slot = Some((image.clone(), 1));
        Ok(image)
    }

    /// Tells the cluster of the claims and fences that only this process knows of.
    pub(crate) async fn record(&self) {
        let served: Vec<_> = self.state().served.values().cloned().collect();
        for image in served {
            match image.end() {
                Some(End::Replaced) => self.state().forget(&image),
                _ => image.claim_late().await,
            }
        }
        let unrecorded = self.state().unrecorded.clone();
        for (path, recorded) in unrecorded {
            let Ok(file) = self.root.open(&path, self.options().write(true)).await else { continue };
            let Ok(inode) = file.metadata().await.map(|found| found.ino()) else { continue };
            let slot = self.slot(inode);
            let Ok(_alone) = slot.try_lock() else { continue };
            let is_due = recorded != Some(inode) && self.state().unrecorded.contains_key(&path);
            if is_due && file.claim(Step::Inherit(self.server.clone())).await.is_ok() {
                self.state().unrecorded.insert(path, Some(inode));
            }
        }
    }

    /// A connection has ended. Unless its client `has_left`, that may return with old requests, so the claim stays.
    pub(crate) async fn detach(&self, image: &Arc<Image>, has_left: bool) {
        let Some(writer) = &image.writer else { return };
        let slot = self.slot(writer.inode);
        let mut slot = slot.lock().await;
        let Some((_, connections)) = slot.as_mut().filter(|(own, _)| Arc::ptr_eq(own, image)) else { return };
        *connections -= 1;
        if !has_left {
            image.awaits_guest.store(true, Relaxed);
            image.claim_late().await;
        }
        if *connections > 0 {
            return;
        }
        let is_locked = image.keep_lock().await;
        if !has_left && writer.is_replaced(&image.tenure().file).await == Ok(true) {
            image.stop(End::Replaced).await;
        }
        self.state().forget(image);
        image.quiesce().await;
        if is_locked && !image.awaits_guest.load(Relaxed) {
            // A claim that stays can only fence this server.
            let _ = writer.step(&image.tenure().file, Step::Release).await;
        }
        *slot = None;
    }
}
