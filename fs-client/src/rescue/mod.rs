//! Saves what is left of dropped work in a private directory on the local disk.

mod remains;

pub(crate) use remains::Remnant;

use crate::core::behind::{Dropped, Place};
use crate::meta::MetaClient;
use futures_util::stream::{self, StreamExt};
use protocol::InodeId;
use protocol::presence::Stop;
use protocol::text::{escape, escape_path};
use remains::Remains;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::task::{JoinHandle, spawn_blocking, spawn_local};
use tokio::time::{Instant, sleep, timeout};

/// How long the leader has to name the paths, and how many it is asked for at once.
const PATHS_PATIENCE: Duration = Duration::from_secs(3);
const PATHS_AT_ONCE: usize = 64;
/// Most paths that are logged of one loss.
const LOGGED_MAX: usize = 1000;
/// While the mount is stopped, remains that no disk took are offered again this often.
const RETRY_EVERY: Duration = Duration::from_secs(5);
/// How long the end of the mount waits for a rescue.
const EXIT_PATIENCE: Duration = Duration::from_secs(30);

/// The rescues of one session.
pub(crate) struct Rescues {
    meta: Rc<MetaClient>,
    /// The mountpoint, or another name of the client.
    name: String,
    /// Where remains are saved, the first that works. Without any they are not.
    directories: RefCell<Vec<PathBuf>>,
    running: RefCell<Vec<JoinHandle<()>>>,
}

impl Rescues {
    pub(crate) fn new(meta: Rc<MetaClient>, name: String) -> Self {
        Self { meta, name, directories: RefCell::default(), running: RefCell::default() }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Saves in `chosen` or the user's state directory, and failing that in `/var/tmp`.
    pub(crate) fn enable(&self, chosen: Option<PathBuf>) {
        let user = crate::os::own_ids().0;
        let state = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
        let state = state.or_else(|| Some(std::env::home_dir()?.join(".local/state")));
        let state = if user == 0 { Some("/var/lib".into()) } else { state };
        let first = chosen.or(state.map(|state| state.join("zabfs-rescue")));
        self.directories
            .replace(first.into_iter().chain([format!("/var/tmp/zabfs-rescue-{user}").into()]).collect());
    }

    /// Saves dropped work in the background. `remnant` gives what the client has of a file with this size and inline bytes.
    pub(crate) fn start(
        &self,
        Dropped { inodes, changes }: Dropped,
        remnant: impl Fn(InodeId, Place, (u64, Option<Vec<u8>>)) -> Remnant,
    ) {
        let places = inodes.iter().map(|unsent| unsent.place.clone()).collect::<Vec<_>>();
        let written = inodes.into_iter().filter(|unsent| unsent.lacks_bytes);
        let files =
            written.filter_map(|unsent| Some(remnant(unsent.inode, unsent.place, unsent.file?))).collect();
        let mut remains = Remains { files, changes, ..Remains::default() };
        let (meta, directories, name) =
            (self.meta.clone(), self.directories.borrow().clone(), directory_name(&self.name));
        let mut running = self.running.borrow_mut();
        running.retain(|rescue| !rescue.is_finished());
        running.push(spawn_local(async move {
            let changed = remains.changes.iter().flat_map(|change| &change.places);
            let anchors: BTreeSet<_> = places.iter().chain(changed).map(|place| place.anchor).collect();
            let (meta, deadline) = (&meta, Instant::now() + PATHS_PATIENCE);
            let path =
                |anchor| async move { (anchor, meta.path_within(anchor, deadline - Instant::now()).await) };
            let paths: Vec<_> = stream::iter(anchors).map(path).buffered(PATHS_AT_ONCE).collect().await;
            remains.anchors = paths.into_iter().filter_map(|(anchor, path)| Some((anchor, path?))).collect();
            for place in places.iter().take(LOGGED_MAX) {
                tracing::error!("changes of {} may be lost", escape(&remains.path(place)));
            }
            rescue(meta, Arc::new(remains), directories, name).await;
        }));
    }

    /// Waits for the rescues that are running.
    pub(crate) async fn finish(&self) {
        for rescue in self.running.take() {
            let _ = timeout(EXIT_PATIENCE, rescue).await;
        }
    }
}

async fn rescue(meta: &Rc<MetaClient>, remains: Arc<Remains>, directories: Vec<PathBuf>, name: String) {
    for attempt in 0.. {
        for directory in &directories {
            let (remains, parent, name) = (remains.clone(), directory.clone(), name.clone());
            match spawn_blocking(move || save(&remains, &parent, &name))
                .await
                .unwrap_or_else(|panic| Err(panic.into()))
            {
                Ok(place) => {
                    tracing::error!(
                        "what is left of the dropped work is in {}, with a list",
                        escape_path(&place)
                    );
                    if meta.is_stopped() {
                        meta.set_presence(Some(Stop::new(Some(place.to_string_lossy().into_owned()))));
                    }
                    return;
                }
                Err(error) if attempt == 0 => {
                    tracing::error!(
                        "cannot save what is left of the dropped work in {}: {error}",
                        escape_path(directory)
                    );
                }
                Err(_) => {}
            }
        }
        if directories.is_empty() || !meta.is_stopped() {
            return;
        }
        sleep(RETRY_EVERY).await;
    }
}

fn directory_name(mountpoint: &str) -> String {
    let seconds = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
    let plain = |c: char| if c.is_ascii_alphanumeric() { c } else { '-' };
    let mountpoint: String = mountpoint.trim_matches(['/', '(', ')']).chars().map(plain).take(128).collect();
    format!("{mountpoint}-{seconds}")
}

fn private() -> DirBuilder {
    let mut builder = DirBuilder::new();
    builder.mode(0o700);
    builder
}

fn create(path: &Path) -> io::Result<File> {
    path.parent().map_or(Ok(()), |parent| private().recursive(true).create(parent))?;
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)
}

/// Makes a new directory in `parent`, and returns it once everything in it is on stable storage. Blocks.
fn save(remains: &Remains, parent: &Path, name: &str) -> io::Result<PathBuf> {
    private().recursive(true).create(parent)?;
    // Its owner could exchange the new directory for a link.
    if ![0, crate::os::own_ids().0].contains(&std::fs::symlink_metadata(parent)?.uid()) {
        return Err(io::Error::other("it belongs to another user"));
    }
    let mut places =
        (0..).map(|count| parent.join(if count == 0 { name.to_owned() } else { format!("{name}.{count}") }));
    let place = loop {
        let place = places.next().expect("there is no last");
        match private().create(&place) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            made => break made.map(|()| place)?,
        }
    };
    fill(remains, &place).inspect_err(|_| drop(std::fs::remove_dir_all(&place))).map(|()| place)
}

fn fill(remains: &Remains, place: &Path) -> io::Result<()> {
    let mut saved = Vec::new();
    for remnant in &remains.files {
        let path = remains.path(&remnant.place);
        let names = path.split(|byte| *byte == b'/').filter(|name| ![&b""[..], b".", b".."].contains(name));
        let mirrored =
            names.fold(PathBuf::from(remnant.folder()), |path, name| path.join(OsStr::from_bytes(name)));
        // The path may be too long here, or another file's.
        let numbered = Path::new(remnant.folder()).join(format!("inode-{}", remnant.inode));
        let (file, name) = match create(&place.join(&mirrored)) {
            Ok(file) => (file, mirrored),
            Err(_) => (create(&place.join(&numbered))?, numbered),
        };
        remnant.runs.iter().try_for_each(|(offset, run)| file.write_all_at(run, *offset))?;
        file.set_len(remnant.size)?;
        saved.push(name.into_os_string().into_encoded_bytes());
    }
    let mut list = create(&place.join("changes.txt"))?;
    list.write_all(remains.list(&saved).as_bytes())?;
    Ok(rustix::fs::syncfs(list)?)
}
