//! System calls on the [kernel model](super::kernel), with the locks and requests of Linux's VFS and `fs/fuse`.
//! On a machine without a mount each goes to the [library](super::library) instead.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use fs_client::fuse::abi::fopen;
use fs_client::fuse::operation::{FileLock, LockKind, LockRequest, SetAttr};
use fs_client::fuse::{Opened, Operation, Reply};
use protocol::Errno;

use super::invariant::Invariant;
use super::kernel::{Caller, Dentry, Found, Inode, Kernel, PAGE, Stat};
use super::listing::{self, Listed};

/// A name in a directory, whose path from the root has its components separated by slashes.
#[derive(Clone, Debug)]
pub(super) struct Path {
    pub(super) directory: String,
    pub(super) name: String,
}

impl Path {
    /// Splits off the last component.
    pub(super) fn new(path: &str) -> Self {
        let (directory, name) = path.rsplit_once('/').unwrap_or(("", path));
        Self { directory: directory.to_owned(), name: name.to_owned() }
    }
}

/// A dentry's inode, and which of their timeouts have not ended.
pub(super) struct Cached {
    pub(super) stat: Stat,
    pub(super) has_name: bool,
    pub(super) has_attributes: bool,
}

/// An open file.
pub(super) struct File {
    pub(super) dentry: Rc<Dentry>,
    pub(super) handle: u64,
    pub(super) flags: i32,
    /// FOPEN_DIRECT_IO: `read` bypasses the page cache.
    pub(super) is_direct: bool,
    has_flock: Cell<bool>,
}

impl File {
    /// A file of the library, with its attributes at the time it was opened.
    pub(super) fn without_dentry(handle: u64, stat: Stat) -> Self {
        let dentry = Rc::new(Dentry { inode: Rc::default(), expires: Cell::default() });
        dentry.inode.stat.set(stat);
        Self { dentry, handle, flags: 0, is_direct: true, has_flock: Cell::new(false) }
    }

    /// The attributes that the kernel saw last.
    pub(super) fn last_stat(&self) -> Stat {
        self.dentry.inode.stat.get()
    }
}

/// On an overloaded machine the creator of a file may wake so late, which is after other mounts have got at the file.
const CREATION_MS_MAX: u64 = 6_000;

/// A reply of the wrong kind.
pub(super) const EPROTO: Errno = Errno(libc::EPROTO);

/// Repeats a call once, without trusting cached names, if it meets a stale inode.
async fn retrying<T>(call: impl AsyncFn(bool) -> Result<T, Errno>) -> Result<T, Errno> {
    match call(false).await {
        Err(Errno::ESTALE) => call(true).await,
        result => result,
    }
}

pub(super) fn bytes_of(reply: Reply) -> Result<Vec<u8>, Errno> {
    match reply {
        Reply::Data(bytes) => Ok(bytes.into()),
        Reply::DataParts(parts) => Ok(parts.concat()),
        _ => Err(EPROTO),
    }
}

impl Kernel {
    // ---- paths ----------------------------------------------------------------------------------------------------

    async fn ask_for_entry(
        &self,
        caller: Caller,
        parent: &Inode,
        operation: Operation,
    ) -> Result<Found, Errno> {
        match self.request(caller, parent.node, operation).await? {
            Reply::Entry(entry) => Ok(entry.into()),
            _ => Err(EPROTO),
        }
    }

    fn add_dentry(&self, parent: &Inode, name: &str, found: &Found, asked_at: Option<u64>) -> Rc<Dentry> {
        let inode = self.instantiate(found, asked_at);
        let dentry = Rc::new(Dentry { inode, expires: Cell::new(self.expiry(found.entry_valid)) });
        parent.children.borrow_mut().insert(name.to_owned(), dentry.clone());
        dentry
    }

    /// `fuse_dentry_revalidate`, which needs no lock.
    async fn cached(&self, caller: Caller, parent: &Inode, name: &str, distrust: bool) -> Option<Rc<Dentry>> {
        let dentry = parent.children.borrow().get(name).cloned()?;
        if !distrust && self.is_valid(&dentry.expires) {
            return Some(dentry);
        }
        let version = self.version.get();
        match self.ask_for_entry(caller, parent, Operation::Lookup { name: name.into() }).await {
            Ok(found) if found.node == dentry.inode.node => {
                self.instantiate(&found, Some(version));
                dentry.expires.set(self.expiry(found.entry_valid));
                return Some(dentry);
            }
            Ok(found) => self.forget(found.node),
            Err(_) => {}
        }
        parent.children.borrow_mut().retain(|_, other| !Rc::ptr_eq(other, &dentry));
        None
    }

    /// Under the directory's lock, shared or exclusive.
    async fn lookup_locked(
        &self,
        caller: Caller,
        parent: &Inode,
        name: &str,
        distrust: bool,
    ) -> Result<Rc<Dentry>, Errno> {
        let in_lookup = parent.in_lookup.borrow_mut().entry(name.to_owned()).or_default().clone();
        let _turn = in_lookup.lock().await;
        if let Some(dentry) = self.cached(caller, parent, name, distrust).await {
            return Ok(dentry);
        }
        let version = self.version.get();
        let found = self.ask_for_entry(caller, parent, Operation::Lookup { name: name.into() }).await?;
        Ok(self.add_dentry(parent, name, &found, Some(version)))
    }

    /// As above, for the target of a creation or a rename, which the kernel always looks up again.
    async fn lookup_target(
        &self,
        caller: Caller,
        parent: &Inode,
        name: &str,
    ) -> Result<Option<Rc<Dentry>>, Errno> {
        match self.lookup_locked(caller, parent, name, true).await {
            Err(Errno::ENOENT) => Ok(None),
            found => found.map(Some),
        }
    }

    async fn lookup(
        &self,
        caller: Caller,
        parent: &Inode,
        name: &str,
        distrust: bool,
    ) -> Result<Rc<Dentry>, Errno> {
        if let Some(dentry) = self.cached(caller, parent, name, distrust).await {
            return Ok(dentry);
        }
        let _lock = parent.lock.read().await;
        self.lookup_locked(caller, parent, name, distrust).await
    }

    /// Each step checks permissions, for which it needs attributes.
    pub(super) async fn directory(
        &self,
        caller: Caller,
        path: &str,
        distrust: bool,
    ) -> Result<Rc<Dentry>, Errno> {
        let mut directory = Rc::new(Dentry { inode: self.root.clone(), expires: Cell::default() });
        self.attributes(caller, &self.root, None).await?;
        for name in path.split_terminator('/') {
            directory = self.lookup(caller, &directory.inode, name, distrust).await?;
            self.attributes(caller, &directory.inode, None).await?;
        }
        Ok(directory)
    }

    pub(super) async fn resolve(
        &self,
        caller: Caller,
        path: &Path,
        distrust: bool,
    ) -> Result<Rc<Dentry>, Errno> {
        let directory = self.directory(caller, &path.directory, distrust).await?;
        self.lookup(caller, &directory.inode, &path.name, distrust).await
    }

    /// What the kernel has of a name in a directory of the root, or of that directory, without asking the daemon.
    pub(super) fn peek(&self, directory: &str, name: Option<&str>) -> Option<Cached> {
        let mut dentry = self.root.children.borrow().get(directory).cloned()?;
        if let Some(name) = name {
            let child = dentry.inode.children.borrow().get(name).cloned()?;
            dentry = child;
        }
        let now = self.clock.monotonic();
        Some(Cached {
            stat: dentry.inode.stat.get(),
            has_name: now < dentry.expires.get(),
            has_attributes: now < dentry.inode.expires.get(),
        })
    }

    // ---- attributes -----------------------------------------------------------------------------------------------

    pub(super) async fn attributes(
        &self,
        caller: Caller,
        inode: &Rc<Inode>,
        handle: Option<u64>,
    ) -> Result<Stat, Errno> {
        if self.is_valid(&inode.expires) {
            return Ok(inode.stat.get());
        }
        self.ask_attributes(caller, inode, handle).await
    }

    pub(super) async fn ask_attributes(
        &self,
        caller: Caller,
        inode: &Rc<Inode>,
        handle: Option<u64>,
    ) -> Result<Stat, Errno> {
        let version = self.version.get();
        let Reply::Attributes(attr, valid) =
            self.request(caller, inode.node, Operation::GetAttr { handle }).await?
        else {
            return Err(EPROTO);
        };
        self.preempt(caller).await;
        let shown = inode.shown(attr.into());
        self.take_attributes(caller, inode, (attr.into(), valid), Some(version)).await;
        Ok(shown)
    }

    pub(super) async fn stat(&self, caller: Caller, path: &Path) -> Result<Stat, Errno> {
        if let Some(library) = self.library(caller) {
            return library.stat(path).await;
        }
        retrying(async |distrust| {
            let dentry = self.resolve(caller, path, distrust).await?;
            self.attributes(caller, &dentry.inode, None).await
        })
        .await
    }

    pub(super) async fn stat_directory(&self, caller: Caller, name: &str) -> Result<Stat, Errno> {
        if let Some(library) = self.library(caller) {
            return library.stat(&Path::new(name)).await;
        }
        let directory = self.lookup(caller, &self.root, name, false).await?;
        self.attributes(caller, &directory.inode, None).await
    }

    pub(super) async fn fstat(&self, caller: Caller, file: &File) -> Result<Stat, Errno> {
        if let Some(library) = self.library(caller) {
            return library.fstat(file).await;
        }
        self.attributes(caller, &file.dentry.inode, None).await
    }

    pub(super) async fn setattr(
        &self,
        caller: Caller,
        inode: &Rc<Inode>,
        change: SetAttr,
    ) -> Result<(), Errno> {
        let _lock = inode.lock.write().await;
        if caller.uid != 0 && caller.uid != inode.stat.get().uid {
            return Err(Errno::EPERM);
        }
        inode.truncation.set(change.size);
        if change.size.is_some() {
            self.preempt(caller).await;
        }
        let reply = self.request(caller, inode.node, Operation::SetAttr(change)).await;
        inode.truncation.set(None);
        let Reply::Attributes(attr, valid) = reply? else { return Err(EPROTO) };
        // Only a new size drops pages here.
        inode.stat.update(|stat| Stat { mtime: attr.mtime, ..stat });
        self.take_attributes(caller, inode, (attr.into(), valid), None).await;
        Ok(())
    }

    pub(super) async fn chmod(&self, caller: Caller, path: &Path, mode: u32) -> Result<(), Errno> {
        if let Some(library) = self.library(caller) {
            return library.chmod(path, mode).await;
        }
        retrying(async |distrust| {
            let dentry = self.resolve(caller, path, distrust).await?;
            self.setattr(caller, &dentry.inode, SetAttr { mode: Some(mode), ..SetAttr::default() }).await
        })
        .await
    }

    pub(super) async fn ftruncate(&self, caller: Caller, file: &File, size: u64) -> Result<(), Errno> {
        if let Some(library) = self.library(caller) {
            return library.ftruncate(file, size).await;
        }
        let change = SetAttr { handle: Some(file.handle), size: Some(size), ..SetAttr::default() };
        self.setattr(caller, &file.dentry.inode, change).await
    }

    /// `fallocate` with `FALLOC_FL_PUNCH_HOLE`.
    pub(super) async fn punch(
        &self,
        caller: Caller,
        file: &File,
        offset: u64,
        length: u64,
    ) -> Result<(), Errno> {
        if let Some(library) = self.library(caller) {
            return library.punch(file, offset, length).await;
        }
        let (inode, mode) =
            (&file.dentry.inode, (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE) as u32);
        let _lock = inode.lock.write().await;
        let punched = self
            .request(caller, inode.node, Operation::Fallocate { handle: file.handle, offset, length, mode })
            .await;
        inode.drop_pages(0..u64::MAX).await;
        inode.expire();
        punched.map(drop)
    }

    pub(super) async fn fsetxattr(
        &self,
        caller: Caller,
        file: &File,
        name: &str,
        value: Bytes,
    ) -> Result<(), Errno> {
        if let Some(library) = self.library(caller) {
            return library.fsetxattr(file, name, value).await;
        }
        let inode = &file.dentry.inode;
        let _lock = inode.lock.write().await;
        let operation = Operation::SetXattr { name: name.into(), value, flags: 0, kill_sgid: false };
        self.request(caller, inode.node, operation).await.map(|_| inode.expire())
    }

    pub(super) async fn fgetxattr(&self, caller: Caller, file: &File, name: &str) -> Result<Vec<u8>, Errno> {
        if let Some(library) = self.library(caller) {
            return library.fgetxattr(file, name).await;
        }
        let operation = Operation::GetXattr { name: name.into(), size: 256 };
        bytes_of(self.request(caller, file.dentry.inode.node, operation).await?)
    }

    // ---- names ----------------------------------------------------------------------------------------------------

    pub(super) async fn mkdir(&self, caller: Caller, path: &str) -> Result<(), Errno> {
        if let Some(library) = self.library(caller) {
            return library.mkdir(path).await;
        }
        let Path { directory, name } = Path::new(path);
        let parent = &self.directory(caller, &directory, false).await?.inode;
        let _lock = parent.lock.write().await;
        let operation = Operation::MkDir { name: name.clone().into(), mode: 0o755, umask: 0 };
        self.add_name(caller, parent, &name, operation).await
    }

    /// `create_new_entry`, under the directory's lock.
    async fn add_name(
        &self,
        caller: Caller,
        parent: &Inode,
        name: &str,
        operation: Operation,
    ) -> Result<(), Errno> {
        if self.lookup_target(caller, parent, name).await?.is_some() {
            return Err(Errno::EEXIST);
        }
        let found = self.ask_for_entry(caller, parent, operation).await?;
        self.add_dentry(parent, name, &found, None);
        parent.expire();
        Ok(())
    }

    /// `open` with `O_CREAT | O_EXCL | O_RDWR`.
    pub(super) async fn create(&self, caller: Caller, path: &Path, mode: u32) -> Result<File, Errno> {
        if let Some(library) = self.library(caller) {
            return library.create(path, mode).await;
        }
        let parent = &self.directory(caller, &path.directory, false).await?.inode;
        let _lock = parent.lock.write().await;
        if self.lookup_target(caller, parent, &path.name).await?.is_some() {
            return Err(Errno::EEXIST);
        }
        let (name, flags) = (path.name.clone().into(), (libc::O_CREAT | libc::O_EXCL | libc::O_RDWR) as u32);
        let operation =
            Operation::Create { name, flags, mode: libc::S_IFREG | mode, umask: 0, kill_suid_gid: false };
        let Reply::Created(entry, opened) = self.request(caller, parent.node, operation).await? else {
            return Err(EPROTO);
        };
        if self.scheduler.is_overloaded.get() && self.env.chance(500) {
            let delay = self.env.below(CREATION_MS_MAX);
            self.wait_for_processor(caller, delay).await;
            // It may have been found under another name.
            if let Some(inode) = self.inode(entry.node) {
                self.take_attributes(caller, &inode, (entry.attr.into(), Duration::ZERO), None).await;
            }
        }
        parent.expire();
        Ok(self.opened(self.add_dentry(parent, &path.name, &entry.into(), None), opened, libc::O_RDWR))
    }

    /// Tells `resolved` which file is about to get the name.
    pub(super) async fn link(
        &self,
        caller: Caller,
        from: &Path,
        to: &Path,
        resolved: impl Fn(Option<Stat>),
    ) -> Result<(), Errno> {
        if let Some(library) = self.library(caller) {
            return library.link(from, to, resolved).await;
        }
        retrying(async |distrust| {
            resolved(None);
            let source = self.resolve(caller, from, distrust).await?;
            resolved(Some(source.inode.stat.get()));
            let parent = &self.directory(caller, &to.directory, distrust).await?.inode;
            let _locks = (parent.lock.write().await, source.inode.lock.write().await);
            let operation = Operation::Link { source: source.inode.node, name: to.name.clone().into() };
            self.add_name(caller, parent, &to.name, operation).await
        })
        .await
    }

    pub(super) async fn unlink(&self, caller: Caller, path: &Path) -> Result<(), Errno> {
        if let Some(library) = self.library(caller) {
            return library.unlink(path).await;
        }
        let operation = Operation::Unlink { name: path.name.clone().into() };
        retrying(async |distrust| self.try_remove(caller, path, &operation, distrust).await).await
    }

    pub(super) async fn rmdir(&self, caller: Caller, path: &Path) -> Result<(), Errno> {
        if let Some(library) = self.library(caller) {
            return library.rmdir(path).await;
        }
        let operation = Operation::RmDir { name: path.name.clone().into() };
        retrying(async |distrust| self.try_remove(caller, path, &operation, distrust).await).await
    }

    async fn try_remove(
        &self,
        caller: Caller,
        path: &Path,
        operation: &Operation,
        distrust: bool,
    ) -> Result<(), Errno> {
        let parent = &self.directory(caller, &path.directory, distrust).await?.inode;
        let _lock = parent.lock.write().await;
        let dentry = self.lookup_locked(caller, parent, &path.name, distrust).await?;
        let _victim = dentry.inode.lock.write().await;
        self.request(caller, parent.node, operation.clone()).await?;
        parent.children.borrow_mut().remove(&path.name);
        parent.expire();
        self.unlinked(&dentry);
        Ok(())
    }

    /// `fuse_entry_unlinked`
    fn unlinked(&self, dentry: &Dentry) {
        self.bump_version(&dentry.inode);
        dentry.inode.expire();
        dentry.expires.set(Duration::ZERO);
    }

    /// If the kernel finds one file under both names, it does nothing and returns that.
    pub(super) async fn rename(&self, caller: Caller, from: &Path, to: &Path) -> Result<Option<Stat>, Errno> {
        if let Some(library) = self.library(caller) {
            return library.rename(from, to).await.map(|()| None);
        }
        retrying(async |distrust| self.try_rename(caller, from, to, distrust).await).await
    }

    async fn try_rename(
        &self,
        caller: Caller,
        from: &Path,
        to: &Path,
        distrust: bool,
    ) -> Result<Option<Stat>, Errno> {
        let old = &self.directory(caller, &from.directory, distrust).await?.inode;
        let new = &self.directory(caller, &to.directory, distrust).await?.inode;
        let (first, second) = if old.node <= new.node { (old, new) } else { (new, old) };
        let _first = first.lock.write().await;
        let _second = if Rc::ptr_eq(old, new) { None } else { Some(second.lock.write().await) };
        let source = self.lookup_locked(caller, old, &from.name, distrust).await?;
        let target = self.lookup_target(caller, new, &to.name).await?;
        if target.as_ref().is_some_and(|target| Rc::ptr_eq(&target.inode, &source.inode)) {
            return Ok(Some(source.inode.stat.get()));
        }
        let (name, new_name) = (from.name.clone().into(), to.name.clone().into());
        self.request(caller, old.node, Operation::Rename { name, new_parent: new.node, new_name, flags: 0 })
            .await?;
        [old, new, &source.inode].into_iter().for_each(|inode| inode.expire());
        target.iter().for_each(|target| self.unlinked(target));
        // `d_move`: the name keeps its timeout.
        old.children.borrow_mut().remove(&from.name);
        new.children.borrow_mut().insert(to.name.clone(), source);
        Ok(None)
    }

    /// Names and inode numbers.
    pub(super) async fn list(
        &self,
        caller: Caller,
        name: &str,
        plus: bool,
    ) -> Result<Vec<(String, u64)>, Errno> {
        if let Some(library) = self.library(caller) {
            return library.list(name).await;
        }
        let directory = &self.directory(caller, name, false).await?.inode;
        let Reply::Opened(Opened { handle, .. }) =
            self.request(caller, directory.node, Operation::OpenDir { flags: 0 }).await?
        else {
            return Err(EPROTO);
        };
        let (mut names, mut offset) = (Vec::new(), 0);
        let result = loop {
            let (_lock, version) = (directory.lock.read().await, self.version.get());
            let operation = Operation::ReadDir { handle, offset, size: PAGE as u32, plus };
            let entries = match self.request(caller, directory.node, operation).await {
                Ok(reply) => listing::parse(reply, plus),
                Err(errno) => break Err(errno),
            };
            let Some(last) = entries.last() else { break Ok(names) };
            offset = last.offset;
            for Listed { name, inode, found, .. } in
                entries.into_iter().filter(|entry| !entry.name.starts_with('.'))
            {
                found.iter().for_each(|found| self.link_listed(directory, &name, found, version));
                names.push((name, inode));
            }
        };
        self.send(caller, directory.node, Operation::ReleaseDir { handle, flags: 0 });
        result
    }

    /// Opens a directory, calls `fsync` on it and closes it.
    pub(super) async fn fsync_directory(&self, caller: Caller, path: &str) -> Result<(), Errno> {
        if let Some(library) = self.library(caller) {
            return library.fsync_directory(path).await;
        }
        let directory = &self.directory(caller, path, false).await?.inode;
        let Reply::Opened(Opened { handle, .. }) =
            self.request(caller, directory.node, Operation::OpenDir { flags: 0 }).await?
        else {
            return Err(EPROTO);
        };
        let _lock = directory.lock.write().await;
        let synced =
            self.request(caller, directory.node, Operation::FsyncDir { handle, data_only: false }).await;
        self.send(caller, directory.node, Operation::ReleaseDir { handle, flags: 0 });
        synced.map(drop)
    }

    /// Reads `.zabfs/sync`.
    pub(super) async fn sync(&self, caller: Caller) -> Result<(), Errno> {
        if let Some(library) = self.library(caller) {
            return library.sync().await;
        }
        let file = self.open(caller, &Path::new(".zabfs/sync"), libc::O_RDONLY).await?;
        let read = self.pread(caller, &file, 0, PAGE).await;
        self.close(caller, file).await;
        read.map(drop)
    }

    /// `fuse_direntplus_link`
    fn link_listed(&self, parent: &Inode, name: &str, found: &Found, version: u64) {
        self.check_timeout(found.entry_valid.max(found.attr_valid));
        let known = parent.children.borrow().get(name).cloned();
        match known.filter(|dentry| dentry.inode.node == found.node) {
            Some(dentry) => {
                self.instantiate(found, Some(version));
                dentry.expires.set(self.expiry(found.entry_valid));
            }
            None if parent.in_lookup.borrow().get(name).is_some_and(|turn| turn.try_lock().is_err()) => {
                self.forget(found.node)
            }
            None => drop(self.add_dentry(parent, name, found, Some(version))),
        }
    }

    // ---- open files -----------------------------------------------------------------------------------------------

    pub(super) async fn open(&self, caller: Caller, path: &Path, flags: i32) -> Result<File, Errno> {
        if let Some(library) = self.library(caller) {
            return library.open(path, flags).await;
        }
        retrying(async |distrust| {
            let dentry = self.resolve(caller, path, distrust).await?;
            self.attributes(caller, &dentry.inode, None).await?;
            let operation = Operation::Open { flags: flags as u32, kill_suid_gid: false };
            let Reply::Opened(opened) = self.request(caller, dentry.inode.node, operation).await? else {
                return Err(EPROTO);
            };
            if opened.flags & fopen::KEEP_CACHE == 0 {
                dentry.inode.drop_pages(0..u64::MAX).await;
            } else if flags == libc::O_RDWR
                && self.scheduler.descriptors.borrow().values().all(|(node, _)| *node != dentry.inode.node)
            {
                self.env.counts.borrow_mut().kept_closed_pages += 1;
            }
            self.scheduler.descriptors.borrow_mut().insert(opened.handle, (dentry.inode.node, caller.pid));
            Ok(self.opened(dentry, opened, flags))
        })
        .await
    }

    fn opened(&self, dentry: Rc<Dentry>, opened: Opened, flags: i32) -> File {
        let is_direct = opened.flags & fopen::DIRECT_IO != 0;
        self.env
            .exercise(Invariant::WritersAreDirect, self.is_full && flags & libc::O_ACCMODE != libc::O_RDONLY);
        let may_cache =
            flags & libc::O_ACCMODE == libc::O_RDONLY || self.writes_through.get() && flags == libc::O_RDWR;
        if !(is_direct || may_cache && self.is_full) {
            self.env.fail(Invariant::WritersAreDirect, &format!("mount {} gave {opened:?}", self.mount));
        }
        File { dentry, handle: opened.handle, flags, is_direct, has_flock: Cell::new(false) }
    }

    /// As a program that ignores the result.
    pub(super) async fn close(&self, caller: Caller, file: File) {
        let _ = self.checked_close(caller, file).await;
    }

    /// Returns the result of the FLUSH. Nobody waits for the RELEASE, but the inode stays until it is answered.
    pub(super) async fn checked_close(&self, caller: Caller, file: File) -> Result<(), Errno> {
        if let Some(library) = self.library(caller) {
            return library.close(&file).await;
        }
        let (node, handle) = (file.dentry.inode.node, file.handle);
        let flushed =
            self.request(caller, node, Operation::Flush { handle, lock_owner: caller.pid.into() }).await;
        self.scheduler.descriptors.borrow_mut().remove(&handle);
        let (flags, flock_unlock) = (file.flags as u32, file.has_flock.get());
        let released = self.send(
            caller,
            node,
            Operation::Release { handle, flags, lock_owner: handle, flush: false, flock_unlock },
        );
        self.executor.spawn(async move {
            let _ = released.await;
            drop(file);
        });
        flushed.map(drop)
    }

    pub(super) async fn flock(
        &self,
        caller: Caller,
        file: &File,
        kind: LockKind,
        wait: bool,
    ) -> Result<(), Errno> {
        if let Some(library) = self.library(caller) {
            return library.flock(file, kind, wait).await;
        }
        file.has_flock.set(true);
        let lock = FileLock { start: 0, end: i64::MAX as u64, kind, pid: caller.pid };
        let lock = LockRequest { handle: file.handle, owner: file.handle, lock, flock: true };
        self.request(caller, file.dentry.inode.node, Operation::SetLock { lock, wait }).await.map(drop)
    }
}
