//! A file system in memory, which knows what a power cut would leave of it.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::SystemTime;

#[derive(Clone, PartialEq)]
enum Contents {
    File(Rc<str>),
    Dir(Rc<BTreeMap<OsString, usize>>),
}

#[derive(Clone)]
struct Inode {
    live: Contents,
    durable: Contents,
    modified: SystemTime,
}

#[derive(Clone)]
pub(super) struct Disk {
    /// The first is the root.
    inodes: Vec<Inode>,
    /// Pairs of directories with an unsynced rename between them. A rename is atomic, so they become durable together.
    renames: Vec<[usize; 2]>,
}

impl Default for Disk {
    fn default() -> Self {
        let empty = Contents::Dir(Rc::default());
        Self {
            inodes: vec![Inode { live: empty.clone(), durable: empty, modified: SystemTime::UNIX_EPOCH }],
            renames: Vec::new(),
        }
    }
}

impl Disk {
    fn entries(&self, inode: usize) -> io::Result<&BTreeMap<OsString, usize>> {
        match &self.inodes[inode].live {
            Contents::Dir(entries) => Ok(entries),
            Contents::File(_) => Err(ErrorKind::NotADirectory.into()),
        }
    }

    fn find(&self, path: &Path) -> io::Result<usize> {
        if !path.is_absolute() {
            return Err(ErrorKind::NotFound.into());
        }
        path.iter()
            .skip(1)
            .try_fold(0, |dir, name| self.entries(dir)?.get(name).copied().ok_or(ErrorKind::NotFound.into()))
    }

    /// Sets or removes the entry for `path`, and returns its directory.
    fn link(&mut self, path: &Path, inode: Option<usize>) -> io::Result<usize> {
        let (dir, name) =
            (self.find(path.parent().expect("not the root"))?, path.file_name().expect("a name"));
        let Contents::Dir(entries) = &mut self.inodes[dir].live else {
            return Err(ErrorKind::NotADirectory.into());
        };
        match inode {
            Some(inode) => Rc::make_mut(entries).insert(name.to_owned(), inode),
            None => Rc::make_mut(entries).remove(name),
        };
        Ok(dir)
    }

    pub(super) fn exists(&self, path: impl AsRef<Path>) -> bool {
        self.find(path.as_ref()).is_ok()
    }

    pub(super) fn read(&self, path: impl AsRef<Path>) -> io::Result<&str> {
        match &self.inodes[self.find(path.as_ref())?].live {
            Contents::File(text) => Ok(text),
            Contents::Dir(_) => Err(ErrorKind::IsADirectory.into()),
        }
    }

    pub(super) fn modified(&self, path: &Path) -> io::Result<SystemTime> {
        Ok(self.inodes[self.find(path)?].modified)
    }

    pub(super) fn list(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        Ok(self.entries(self.find(dir)?)?.keys().cloned().collect())
    }

    /// `path` and everything below it, each directory after its contents.
    pub(super) fn walk(&self, path: &Path) -> Vec<PathBuf> {
        let below =
            self.list(path).unwrap_or_default().into_iter().flat_map(|name| self.walk(&path.join(name)));
        below.chain(self.exists(path).then(|| path.to_owned())).collect()
    }

    /// Makes a file, or without `text` a directory.
    pub(super) fn create(&mut self, path: &Path, text: Option<&str>, now: SystemTime) -> io::Result<()> {
        if self.exists(path) {
            return Err(ErrorKind::AlreadyExists.into());
        }
        self.link(path, Some(self.inodes.len()))?;
        let contents = |text: Option<&str>| {
            text.map_or(Contents::Dir(Rc::default()), |text| Contents::File(text.into()))
        };
        self.inodes.push(Inode { live: contents(text), durable: contents(text.map(|_| "")), modified: now });
        Ok(())
    }

    pub(super) fn remove(&mut self, path: &Path) -> io::Result<()> {
        if self.entries(self.find(path)?).is_ok_and(|entries| !entries.is_empty()) {
            return Err(ErrorKind::DirectoryNotEmpty.into());
        }
        self.link(path, None).map(drop)
    }

    pub(super) fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let inode = self.find(from)?;
        if self.list(to).is_ok_and(|names| !names.is_empty()) {
            return Err(ErrorKind::DirectoryNotEmpty.into());
        }
        let dirs = [self.link(to, Some(inode))?, self.link(from, None)?];
        self.renames.extend((dirs[0] != dirs[1]).then_some(dirs));
        Ok(())
    }

    /// Returns whether there was something to sync.
    pub(super) fn sync(&mut self, path: &Path) -> io::Result<bool> {
        let inode = self.find(path)?;
        let is_dirty = self.inodes[inode].live != self.inodes[inode].durable;
        self.persist(inode);
        Ok(is_dirty)
    }

    fn persist(&mut self, inode: usize) {
        self.inodes[inode].durable = self.inodes[inode].live.clone();
        let tied = Vec::from_iter(self.renames.extract_if(.., |dirs| dirs.contains(&inode)).flatten());
        tied.into_iter().for_each(|dir| self.persist(dir));
    }

    /// Drops what is not synced, but for the inodes that are `lucky`.
    pub(super) fn cut_power(&mut self, mut lucky: impl FnMut() -> bool) {
        (0..self.inodes.len()).filter(|_| lucky()).for_each(|inode| self.persist(inode));
        self.inodes.iter_mut().for_each(|inode| inode.live = inode.durable.clone());
        self.renames.clear();
    }

    /// Durably writes a file or makes a directory, as a server or an operator does.
    pub(super) fn put(&mut self, path: impl AsRef<Path>, text: Option<&str>, now: SystemTime) {
        let path = path.as_ref();
        let parent = path.parent().expect("not the root");
        if !self.exists(parent) {
            self.put(parent, None, now);
        }
        if text.is_some() {
            _ = self.remove(path);
        }
        _ = self.create(path, text, now);
        [path, parent].into_iter().for_each(|path| _ = self.sync(path).unwrap());
    }

    /// Durably removes a file or a whole directory, if it exists.
    pub(super) fn erase(&mut self, path: impl AsRef<Path>) {
        if let Ok(dir) = self.link(path.as_ref(), None) {
            self.persist(dir);
        }
    }

    /// Durably copies a tree of another disk.
    pub(super) fn copy(&mut self, source: &Disk, from: &str, to: &str) {
        for path in source.walk(Path::new(from)).into_iter().rev() {
            let target =
                Path::new(to).join(path.strip_prefix(from).unwrap()).components().collect::<PathBuf>();
            self.put(target, source.read(&path).ok(), source.modified(&path).unwrap());
        }
    }
}
