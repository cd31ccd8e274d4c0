//! Snapshots in memory, which answer like a cluster.

use crate::source::Backend;
use bytes::Bytes;
use fs_client::meta::MetaFailure;
use futures_util::future::LocalBoxFuture;
use protocol::data_call::{Findings, Question};
use protocol::meta::{DirEntry, MetaReply, ReadOp};
use protocol::ranges::Stored;
use protocol::snapshot::{Described, Page, Reply, Request};
use protocol::{Attr, EntryName, Errno, FileKind, FileView, InodeId, Timestamp};
use rand_chacha::ChaCha8Rng;
use rand_core::Rng as _;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;

pub(super) const TOP: InodeId = InodeId(1);
/// The contents of a file that no data server can read.
pub(super) const LOST: &[u8] = b"lost";

#[derive(Clone, PartialEq)]
pub(super) struct Inode {
    kind: FileKind,
    mode: u32,
    mtime: i64,
    pub(super) bytes: Bytes,
}

impl std::fmt::Debug for Inode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{:?} {:o} {} {} {:?}",
            self.kind,
            self.mode,
            self.mtime,
            self.bytes.len(),
            self.bytes.last()
        )
    }
}

/// Each path below the top, with the first path of the same inode.
pub(super) type View = BTreeMap<PathBuf, (Inode, PathBuf)>;

#[derive(Clone, Default)]
pub(super) struct Model {
    names: BTreeMap<PathBuf, u64>,
    /// Each with the revisions of its last change, and of its last write.
    inodes: BTreeMap<u64, (Inode, u64, u64)>,
    revision: u64,
}

impl Model {
    pub(super) fn new() -> Self {
        let mut model = Self::default();
        model.create("", FileKind::Directory, b"");
        model
    }

    pub(super) fn read(top: &Path) -> Self {
        let (mut model, mut pending) = (Self::default(), vec![top.to_owned()]);
        while let Some(path) = pending.pop() {
            let found = path.symlink_metadata().unwrap();
            let kind = FileKind::from_mode(found.mode()).unwrap();
            let bytes = match kind {
                FileKind::File => std::fs::read(&path).unwrap(),
                FileKind::Symlink => path.read_link().unwrap().into_os_string().into_encoded_bytes(),
                _ => {
                    let entries = path.read_dir().unwrap().flatten();
                    pending.extend(
                        entries
                            .filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b".zabfs"))
                            .map(|entry| entry.path()),
                    );
                    Vec::new()
                }
            };
            model.names.insert(path.strip_prefix(top).unwrap().into(), found.ino());
            model.inodes.insert(
                found.ino(),
                (Inode { kind, mode: found.mode() & 0o777, mtime: found.mtime(), bytes: bytes.into() }, 0, 0),
            );
        }
        model
    }

    pub(super) fn view(&self) -> View {
        let shown = |(path, id): (&PathBuf, &u64)| {
            (path.clone(), (self.inodes[id].0.clone(), self.paths(*id)[0].clone()))
        };
        self.names.iter().skip(1).map(shown).collect()
    }

    /// The contents of the regular files.
    pub(super) fn files(&self) -> BTreeMap<PathBuf, Bytes> {
        self.view()
            .into_iter()
            .filter(|(_, (inode, _))| inode.kind == FileKind::File)
            .map(|(path, (inode, _))| (path, inode.bytes))
            .collect()
    }

    fn paths(&self, id: u64) -> Vec<PathBuf> {
        self.names.iter().filter(|(_, named)| **named == id).map(|(path, _)| path.clone()).collect()
    }

    fn update(&mut self, id: u64, change: impl FnOnce(&mut Inode, i64)) {
        self.revision += 1;
        let (inode, changed, written) = self.inodes.get_mut(&id).unwrap();
        let before = inode.bytes.clone();
        change(inode, 1_000_000_000 + 2 * self.revision as i64);
        (*changed, *written) = (self.revision, if before == inode.bytes { *written } else { self.revision });
    }

    fn link(&mut self, path: &Path, id: u64) {
        self.remove(path);
        self.names.insert(path.into(), id);
        self.update(id, |_, _| ());
    }

    pub(super) fn hard_link(&mut self, old: &str, new: &str) {
        self.link(new.as_ref(), self.names[Path::new(old)]);
    }

    pub(super) fn create(&mut self, path: impl AsRef<Path>, kind: FileKind, bytes: &[u8]) {
        let id = self.inodes.len() as u64 + 1;
        self.inodes.insert(id, (Inode { kind, mode: 0o777, mtime: 0, bytes: Bytes::new() }, 0, 0));
        self.link(path.as_ref(), id);
        self.write(path, bytes);
    }

    pub(super) fn write(&mut self, path: impl AsRef<Path>, bytes: &[u8]) {
        self.update(self.names[path.as_ref()], |inode, now| {
            (inode.bytes, inode.mtime) = (bytes.to_vec().into(), now)
        });
    }

    pub(super) fn remove(&mut self, path: impl AsRef<Path>) {
        self.names.retain(|other, _| !other.starts_with(&path));
        if let Some(parent) = path.as_ref().parent() {
            self.write(parent, b"");
        }
    }

    pub(super) fn rename(&mut self, from: impl AsRef<Path>, to: impl AsRef<Path>) {
        let (names, from, to) = (self.names.clone(), from.as_ref(), to.as_ref());
        self.remove(from);
        self.link(to, names[from]);
        self.names.extend(
            names.iter().filter_map(|(path, id)| Some((to.join(path.strip_prefix(from).ok()?), *id))),
        );
    }

    pub(super) fn change(&mut self, rng: &mut ChaCha8Rng) {
        let mut below = |limit: usize| rng.next_u32() as usize % limit.max(1);
        let [parent, file, any] = [Some(FileKind::Directory), Some(FileKind::File), None].map(|kind| {
            let fits = |id: &u64| kind.map_or(*id != TOP.0, |kind| self.inodes[id].0.kind == kind);
            let all: Vec<_> = self.names.iter().filter(|(_, id)| fits(id)).collect();
            all.get(below(all.len())).map(|(path, id)| ((*path).clone(), **id))
        });
        let (place, bytes) = (
            parent.unwrap().0.join(["a", "b", "c", "d", "e"][below(5)]),
            vec![self.revision as u8; 4096 * below(6)],
        );
        match (below(20), file, any) {
            (0..4, ..) => self.create(place, FileKind::Directory, b""),
            (4, ..) => self.create(place, FileKind::Symlink, b"../x"),
            (5..7, Some((_, id)), _) => self.link(&place, id),
            (7..9, Some((path, _)), _) => self.write(path, &bytes),
            (9, Some((_, id)), _) => self.update(id, |inode, _| inode.mode ^= 0o022),
            (10, Some((_, id)), _) => {
                self.update(id, |inode, _| inode.bytes = inode.bytes.iter().map(|byte| !byte).collect())
            }
            (11, _, Some((path, _))) => self.remove(path),
            (12..15, _, Some((path, _))) if !place.starts_with(&path) => self.rename(path, place),
            _ => self.create(place, FileKind::File, &bytes),
        }
    }

    fn entries(&self, directory: InodeId) -> BTreeMap<EntryName, InodeId> {
        let parent = self.paths(directory.0).remove(0);
        self.names
            .iter()
            .filter(|(path, _)| path.parent() == Some(&parent))
            .map(|(path, id)| (last_name(path), InodeId(*id)))
            .collect()
    }

    fn describe(&self, id: InodeId) -> Option<Described> {
        let (paths, (inode, changed, written)) = (self.paths(id.0), self.inodes.get(&id.0)?);
        let link = paths.first()?.parent().map(|parent| (InodeId(self.names[parent]), last_name(&paths[0])));
        let attr = Attr {
            inode: id,
            kind: inode.kind,
            mode: inode.mode,
            nlink: paths.len() as u32,
            uid: rustix::process::geteuid().as_raw(),
            gid: rustix::process::getegid().as_raw(),
            size: if inode.kind == FileKind::Directory { self.entries(id).len() } else { inode.bytes.len() }
                as u64,
            mtime: Timestamp { seconds: inode.mtime, nanoseconds: 0 },
            ctime: Timestamp { seconds: *changed as i64, nanoseconds: 0 },
            ..blank().attr
        };
        Some(Described { attr, modified: *written, link, has_xattrs: false })
    }
}

fn last_name(path: &Path) -> EntryName {
    EntryName::new(path.file_name().unwrap().as_encoded_bytes()).unwrap()
}

fn blank() -> FileView {
    postcard::from_bytes(&[0; 100]).unwrap()
}

/// The snapshots, by id.
#[derive(Default)]
pub(super) struct Cluster(pub(super) RefCell<Vec<Model>>);

type Response<T> = LocalBoxFuture<'static, Result<T, MetaFailure>>;

impl Backend for Cluster {
    fn ask(&self, request: Request) -> Response<Reply> {
        let all = self.0.borrow();
        let at = |id: u64| &all[id as usize];
        let reply = match request {
            Request::Describe { snapshot, inodes } => {
                Reply::Described(inodes.iter().map(|id| at(snapshot).describe(*id)).collect())
            }
            Request::Entries { snapshot, directory, .. } => {
                let entry =
                    |(name, id)| DirEntry { name, cookie: 0, attr: at(snapshot).describe(id).unwrap().attr };
                Reply::Entries(Page::new(
                    at(snapshot).entries(directory).into_iter().map(entry).collect(),
                    None,
                ))
            }
            Request::Changes { between: [old, new], .. } => {
                let inodes = at(old).inodes.keys().copied().map(InodeId);
                Reply::Inodes(Page::new(
                    inodes.filter(|id| at(old).describe(*id) != at(new).describe(*id)).collect(),
                    None,
                ))
            }
            Request::ChangedEntries { between, directory, .. } => {
                let sides = between.map(|id| at(id).entries(directory));
                let names: BTreeSet<_> = sides.iter().flat_map(BTreeMap::keys).collect();
                let both = names
                    .into_iter()
                    .map(|name| (name.clone(), sides.each_ref().map(|side| side.get(name).copied())));
                Reply::ChangedEntries(Page::new(both.filter(|(_, [old, new])| old != new).collect(), None))
            }
            Request::Read { snapshot, op: ReadOp::Readlink(id) } => {
                Reply::Read(MetaReply::Bytes(at(snapshot).inodes[&id.0].0.bytes.to_vec()).into())
            }
            Request::Read { snapshot, op: ReadOp::View { inode, .. } } => Reply::Read(
                MetaReply::View(FileView { attr: at(snapshot).describe(inode).unwrap().attr, ..blank() })
                    .into(),
            ),
            Request::Properties { .. } => Reply::Properties(Vec::new(), true),
            other => panic!("{other:?}"),
        };
        Box::pin(async { Ok(reply) })
    }

    fn read(&self, snapshot: u64, view: &Rc<FileView>, range: Range<u64>) -> Response<Vec<Bytes>> {
        let bytes = self.0.borrow()[snapshot as usize].inodes[&view.attr.inode.0]
            .0
            .bytes
            .slice(range.start as usize..range.end as usize);
        Box::pin(async { if bytes == LOST { Err(Errno::EIO.into()) } else { Ok(vec![bytes]) } })
    }

    fn survey(&self, _: u64, _: &FileView, bytes: Range<u64>, _: &Question) -> Response<Findings> {
        Box::pin(async move {
            Ok(Findings {
                stored: Stored { spans: vec![bytes.clone()], until: bytes.end },
                freed: Vec::new(),
            })
        })
    }
}
