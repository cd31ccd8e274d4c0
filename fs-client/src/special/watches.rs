//! `.zabfs/watch/PATH`: a mirror of the tree's directories, in which every other name is a stream of its changes.
//!
//! A directory cannot be read, so `NAME@` is the stream of any NAME, and `NAME@REVISION` starts after that revision.

use super::feed::{FEED_FLAGS, Feed, Status};
use super::locks::What;
use super::nodes::{Node, Watched};
use super::{NAME, replay};
use crate::callers;
use crate::fs::ZabFs;
use crate::fuse::abi::fopen;
use crate::fuse::{Opened, RequestHeader};
use crate::meta::MetaFailure;
use crate::meta::coordination::TreeWatch;
use bytes::Bytes;
use protocol::coordination::watch::{ChangeKind, Event, User, is_within, join, normalize, split_suffix};
use protocol::meta::{MetaReply, ReadOp};
use protocol::{Attr, EntryName, Errno, FileKind, InodeId};
use std::cell::RefCell;
use std::rc::Rc;

/// Most open watches of a mount.
const WATCHES_MAX: usize = 256;
/// The directories of `.zabfs` in which something can be watched.
const SPECIAL_DIRECTORIES: [&[u8]; 3] = [b"/.zabfs", b"/.zabfs/services", b"/.zabfs/elections"];

/// An open watch.
pub(super) struct WatchHandle {
    pub(super) feed: Feed,
    /// `None` while a task reads from it.
    watch: RefCell<Option<TreeWatch>>,
    /// The path that the mount shows as `shown_root`.
    root: Vec<u8>,
    /// `/`, or `/.zabfs` for private names.
    shown_root: Vec<u8>,
    is_replayed: bool,
}

impl WatchHandle {
    /// Whether the root of the mount no longer has its path.
    fn is_moved_by(&self, event: &Event) -> bool {
        matches!(event, Event::Change(_, ChangeKind::Deleted, path) if is_within(&self.root, path))
    }

    fn text(&self, events: Vec<Event>) -> Bytes {
        let in_mount = |event| match event {
            Event::Change(revision, kind, path) if self.root != b"/" => {
                let inside = path.strip_prefix(&self.root[..]).filter(|_| is_within(&path, &self.root))?;
                Some(Event::Change(revision, kind, normalize(&join(&self.shown_root, inside))?))
            }
            event => Some(event),
        };
        let text =
            |event| if self.is_replayed { replay::record(&event) } else { format!("{event}\n").into_bytes() };
        events.into_iter().filter_map(in_mount).flat_map(text).collect()
    }
}

impl ZabFs {
    /// `directory` is the inode of `parent`, unless that is in `.zabfs`.
    pub(super) async fn watch_lookup(
        &self,
        parent: &[u8],
        directory: Option<InodeId>,
        name: &[u8],
    ) -> Result<Node, Errno> {
        let access = |found: Option<Attr>, bits: u32| match found {
            Some(attr) => (attr.uid, attr.gid, attr.mode & bits),
            None => (self.special.owner.0, self.special.owner.1, bits),
        };
        let (path, found) = (join(parent, name), self.subdirectory(directory, name).await?);
        if found.is_some() || SPECIAL_DIRECTORIES.contains(&&path[..]) {
            let watched = Watched { path, access: access(found, 0o555) };
            return Ok(Node::WatchDirectory(watched, found.map(|attr| attr.inode)));
        }
        let (name, after) = split_suffix(name).unwrap_or((name, None));
        let found = match directory {
            Some(directory) if name.is_empty() => Some(self.meta.attr(directory).await?),
            _ => self.subdirectory(directory, name).await?,
        };
        let path = normalize(&join(parent, name)).ok_or(Errno::ENAMETOOLONG)?;
        let is_special = is_within(&path, &join(b"/", NAME));
        if is_special && !SPECIAL_DIRECTORIES[1..].iter().any(|watchable| is_within(&path, watchable)) {
            return Err(Errno::ENOENT);
        }
        Ok(Node::WatchFile(Watched { path, access: access(found, 0o444) }, after))
    }

    async fn subdirectory(&self, directory: Option<InodeId>, name: &[u8]) -> Result<Option<Attr>, Errno> {
        let Some(directory) = directory else { return Ok(None) };
        match self.meta.lookup(directory, EntryName::new(name)?).await {
            Ok(attr) => Ok(Some(attr).filter(|attr| attr.kind == FileKind::Directory)),
            Err(MetaFailure::Errno(Errno::ENOENT)) => Ok(None),
            Err(failure) => Err(failure.into()),
        }
    }

    pub(super) async fn open_watch(
        &self,
        request: RequestHeader,
        path: &[u8],
        after: Option<u64>,
        flags: u32,
    ) -> Result<Opened, Errno> {
        let is_replayed = match flags as i32 & libc::O_ACCMODE {
            libc::O_RDONLY => false,
            libc::O_RDWR if flags as i32 & libc::O_NOATIME == 0 => false,
            // All threads of other pid namespaces have the number 0.
            libc::O_RDWR if request.pid != 0 => true,
            _ => return Err(Errno::EACCES),
        };
        let is_full = || {
            self.handles.specials().iter().filter(|open| matches!(open.what, What::Watch(_))).count()
                >= WATCHES_MAX
        };
        let (special, top) = (join(b"/", NAME), b"/".to_vec());
        let (root, shown_root) = match (self.config.root, self.meta.shown_names().0) {
            (_, Some(names)) if is_within(path, &special) => (names.watched_path(), special),
            (root, _) if root == InodeId::ROOT || is_within(path, &special) => (top.clone(), top),
            (root, _) => match self.meta.read(ReadOp::Path(root)).await? {
                MetaReply::Bytes(path) => (path, top),
                _ => return Err(MetaFailure::Unexpected("a path").into()),
            },
        };
        let path = normalize(&join(&root, &path[shown_root.len()..])).ok_or(Errno::ENAMETOOLONG)?;
        let groups = callers::status_field(request.pid, "Groups:").unwrap_or_default();
        let gids =
            groups.split_whitespace().filter_map(|gid| gid.parse().ok()).chain([request.gid]).collect();
        if is_full() {
            return Err(Errno::EMFILE);
        }
        let watch = TreeWatch::start(&self.meta, path, after, User { uid: request.uid, gids }).await?;
        let handle = WatchHandle {
            feed: Feed::default(),
            watch: Some(watch.foreign_only(is_replayed)).into(),
            root,
            shown_root,
            is_replayed,
        };
        let opened =
            self.special_opened(self.engine.files.next_number(), request.node, What::Watch(Rc::new(handle)));
        if is_replayed {
            self.special.replays.begin(opened.handle, request.pid);
        }
        Ok(Opened { flags: FEED_FLAGS | fopen::NOFLUSH, ..opened })
    }

    /// Fetches the next lines if all have been read. A reader that stops costs one page.
    pub(super) fn start_watching(self: &Rc<Self>, handle: &Rc<WatchHandle>) {
        if !handle.feed.begin() {
            return;
        }
        let mut watch = handle.watch.take().expect("one task at a time reads a watch");
        let (fs, handle) = (self.clone(), handle.clone());
        tokio::task::spawn_local(async move {
            let fetching = async {
                loop {
                    let mut events = watch.read().await?;
                    if let Some(index) = events.iter().position(|event| handle.is_moved_by(event)) {
                        events.truncate(index);
                        return Ok((handle.text(events), Status::Failed(Errno::ESTALE)));
                    }
                    let text = handle.text(events);
                    if !text.is_empty() {
                        return Ok::<_, MetaFailure>((text, Status::Idle));
                    }
                    handle.feed.wait();
                    watch.changed().await;
                }
            };
            let fetched = tokio::select! {
                biased;
                () = handle.feed.closed() => return,
                fetched = fetching => fetched,
            };
            handle.watch.replace(Some(watch));
            match fetched {
                Ok((text, next)) => handle.feed.deliver(&fs, text, next),
                Err(failure) => handle.feed.deliver(&fs, Bytes::new(), Status::Failed(failure.into())),
            }
        });
    }
}
