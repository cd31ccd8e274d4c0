//! Opening, creating and closing.

use super::handles::{DirectoryHandle, FileHandle, Handle};
use super::kernel::pages::{ClosedFiles, FilePages, WHOLE_FILE, WriteThrough};
use super::kernel::permissions::{Need, Right};
use super::{Answer, WriteThroughScope, ZabFs};
use crate::engine::{Change, NewInode, OpenFile, OpenMode, Release};
use crate::fuse::abi::fopen;
use crate::fuse::{Interrupt, Opened, Reply, RequestHeader};
use protocol::handle::Purpose;
use protocol::{Attr, EntryName, Errno, FileKind, InodeId};
use std::rc::Rc;
use std::time::Duration;
use tokio::task::JoinHandle;

/// Regular files bypass the page cache: another mount may change it at any time.
pub(super) const FILE_FLAGS: u32 = fopen::DIRECT_IO | fopen::PARALLEL_DIRECT_WRITES;
/// The kernel's `__FMODE_EXEC` among the flags of an OPEN: it is for execve(2).
pub(super) const OPEN_TO_EXECUTE: u32 = 0x20;
/// How often in a row others may make and remove the name that a call creates.
const RACES_MAX: u32 = 100;
/// close(2) waits this long for its locks to be released; then that goes on by itself.
const FLUSH_PATIENCE: Duration = Duration::from_secs(1);

/// An open(2) on its way.
#[derive(Clone, Copy)]
pub(super) struct Opening<'a> {
    pub(super) request: RequestHeader,
    pub(super) flags: u32,
    /// A truncation takes setuid and setgid.
    pub(super) kill_suid_gid: bool,
    pub(super) caller: &'a Interrupt,
}

impl Opening<'_> {
    pub(super) fn has(&self, flag: i32) -> bool {
        self.flags as i32 & flag != 0
    }

    pub(super) fn may_map(&self) -> bool {
        self.flags as i32 & libc::O_ACCMODE == libc::O_RDWR
    }

    fn mode(&self) -> OpenMode {
        OpenMode {
            writes: self.has(libc::O_ACCMODE),
            appends: self.has(libc::O_APPEND) && !self.has(libc::O_TRUNC),
            purpose: if self.flags & OPEN_TO_EXECUTE != 0 { Purpose::Execution } else { Purpose::Access },
        }
    }

    fn new_file(&self, mode: (u32, u32)) -> NewInode {
        NewInode::new(FileKind::File, mode, (self.request.uid, self.request.gid))
    }
}

impl ZabFs {
    pub(super) async fn open(self: &Rc<Self>, node: u64, opening: Opening<'_>) -> Result<Opened, Errno> {
        let change = opening.has(libc::O_TRUNC).then(|| self.engine.begin(opening.caller)).transpose()?;
        let opened = self.open_inode(node, opening, change).await?;
        self.admit_opener(node, opening, opened).await
    }

    /// Returns when no earlier caller can zero what is stored through the new descriptor.
    pub(super) async fn admit_opener(
        self: &Rc<Self>,
        node: u64,
        opening: Opening<'_>,
        opened: Opened,
    ) -> Result<Opened, Errno> {
        if opening.flags as i32 & libc::O_ACCMODE != libc::O_WRONLY {
            let waiting = async {
                if opening.may_map() {
                    self.outwait_extenders(node).await;
                }
                self.outwait_overtaken(node).await
            };
            let is_safe = tokio::select! {
                biased;
                is_safe = waiting => is_safe,
                () = opening.caller.abandoned() => true,
            };
            if !is_safe && opening.may_map() {
                self.release(opened.handle, None);
                return Err(self.refuse_stores(node));
            }
        }
        Ok(opened)
    }

    /// Opens an existing file, and empties it with a `truncation`.
    async fn open_inode(
        self: &Rc<Self>,
        node: u64,
        opening: Opening<'_>,
        truncation: Option<Change<'_>>,
    ) -> Result<Opened, Errno> {
        if opening.may_map() && self.has_loose_size(node) {
            return Err(self.refuse_stores(node));
        }
        // Who begins again where a killed program was reads nothing that still changes.
        self.outlast_changes(node).await;
        let truncates = truncation.is_some();
        if truncates {
            self.pages.note_truncation(self.inode(node), 0);
        }
        let truncation = truncation.map(|change| (change, opening.kill_suid_gid));
        let file = self.engine.open(self.inode(node), opening.mode(), truncation).await?;
        if truncates {
            self.sizes().note_cut(node, 0);
        }
        let keeps_mapped = !truncates && self.may_be_mapped(file.inode());
        let (mut opened, was_closed) = self.register(opening, file.clone());
        if was_closed {
            ClosedFiles::admit_stores(self, &self.pages.get(file.inode())).await;
        }
        if let Some(pages) =
            self.pages.find(file.inode()).filter(|pages| truncates && pages.readers.get() > 0)
        {
            // The kernel cuts the file without its lock, so nothing else shows that earlier writers have woken.
            self.outwait_forced(&pages).await;
        }
        if opened.flags & fopen::KEEP_CACHE == 0 && !opening.has(libc::O_DIRECT) {
            self.engine.contents.expect_read(&file);
        }
        if opened.flags & fopen::KEEP_CACHE != 0
            && self.must_see_read(&*self.handles.file(opened.handle)?).await
        {
            opened.flags &= !fopen::KEEP_CACHE;
        }
        if (keeps_mapped || was_closed && !truncates) && self.may_be_mapped(file.inode()) {
            opened.flags |= fopen::KEEP_CACHE;
            // The kernel drops them when a direct descriptor is mapped.
            if opened.flags & fopen::DIRECT_IO == 0 {
                self.handles.file(opened.handle)?.opened_at_fill.set(0);
            }
        }
        if opened.flags & fopen::DIRECT_IO == 0 {
            let (pages, keeps_pages) = (self.pages.get(file.inode()), opened.flags & fopen::KEEP_CACHE != 0);
            self.note_cached_open(&pages, keeps_pages).await;
        }
        Ok(opened)
    }

    /// Whether a program may be storing into pages of the file, by the time the kernel has the reply. An `open` has to leave them,
    /// unless it is what makes them current.
    fn may_be_mapped(&self, inode: InodeId) -> bool {
        self.pages.find(inode).is_some_and(|node| node.mappers.get() > 0 && node.cached_pages.are_leased())
            && !self.handles.has_lost_locks(inode)
    }

    pub(super) async fn create(
        self: &Rc<Self>,
        name: Vec<u8>,
        mode: (u32, u32),
        opening: Opening<'_>,
    ) -> Answer {
        let change = self.engine.begin(opening.caller)?;
        let (parent, name) = self.new_name(opening.request.node, name)?;
        let create = async |approval| {
            let (place, writes) = ((parent, name.clone()), opening.mode().writes);
            self.engine
                .namespace
                .create(change.approved(&approval), place, opening.new_file(mode), writes)
                .await
        };
        for _ in 0..RACES_MAX {
            match self.checked(opening.request, &[Need::Right(parent, Right::Entries(mode.0))], &create).await
            {
                Ok((attr, file)) => {
                    self.note_creation(opening.request, &attr);
                    return Ok(Reply::Created(
                        self.made(attr, Some((parent, &name))),
                        self.register(opening, file).0,
                    ));
                }
                Err(Errno::EEXIST) if !opening.has(libc::O_EXCL) => {}
                Err(errno) => return Err(errno),
            }
            match self.open_raced(name.clone(), opening, change).await {
                // It was removed again.
                Err(Errno::ENOENT) => {}
                opened => return opened,
            }
        }
        Err(Errno::ESTALE)
    }

    /// Another mount made the name between the kernel's lookup and this creation.
    async fn open_raced(
        self: &Rc<Self>,
        name: EntryName,
        opening: Opening<'_>,
        change: Change<'_>,
    ) -> Answer {
        let Opening { request, flags, .. } = opening;
        let attr = self.meta.lookup(self.inode(request.node), name.clone()).await?;
        self.pages.usages.note_name(attr.inode, name.as_bytes());
        // The kernel checked nothing about this file. What is not plainly allowed it is to look at again.
        if attr.kind != FileKind::File || !is_plainly_allowed(&attr, request, flags) {
            return Err(Errno::ESTALE);
        }
        if ![0, attr.uid].contains(&request.uid) && self.meta.access_acl(attr.inode).await?.is_some() {
            return Err(Errno::ESTALE);
        }
        // And to truncate better in an OPEN of the file: of that others wait for the end, if its program is killed. But it looks
        // again only once.
        let truncate = flags as i32 & libc::O_TRUNC != 0;
        if truncate && self.names.vanished.comes_first(request.pid) {
            return Err(Errno::ESTALE);
        }
        // It takes the size in this reply in any case, and without the file's lock.
        let (node, is_unseen) = (self.node_id(attr.inode), self.is_unseen_user(request.pid, attr.inode));
        if self.views.has_passed(request) && self.is_in_some_view(attr.inode)
            || is_unseen && self.pages.find(attr.inode).is_some_and(|pages| pages.opened.get() > 0)
            || !self.rivals(&attr).is_empty()
        {
            return Err(Errno::ESTALE);
        }
        let opened = Box::pin(self.open_inode(node, opening, truncate.then_some(change))).await?;
        let attr = if truncate { Attr { size: 0, ..attr } } else { attr };
        let attr = Box::pin(self.impose_size(request.pid, attr, false, opening.caller)).await;
        self.note_creation(request, &attr);
        if is_unseen {
            self.sizes().creations.note_found(node);
        }
        Ok(Reply::Created(self.made(attr, None), opened))
    }

    pub(super) async fn tmpfile(self: &Rc<Self>, mode: (u32, u32), opening: Opening<'_>) -> Answer {
        let (change, parent) = (self.engine.begin(opening.caller)?, self.inode(opening.request.node));
        let (new, writes) = (opening.new_file(mode), opening.mode().writes);
        let (attr, file) = self.engine.namespace.create_unnamed(change, parent, new, writes).await?;
        Ok(Reply::Created(self.made(attr, None), self.register(opening, file).0))
    }

    /// Lists an open file, and chooses how the kernel caches it. The flag says that it may keep the pages of a
    /// [closed file](ClosedFiles).
    fn register(
        self: &Rc<Self>,
        Opening { request, flags, .. }: Opening,
        open: Rc<OpenFile>,
    ) -> (Opened, bool) {
        let (number, node) = (open.number(), self.pages.get(open.inode()));
        let usage = self.pages.usages.of(node.inode);
        if !node.sharing.is_shared_memory() {
            node.sharing.usage.set(usage);
        }
        // Such a kernel maps only what goes through the page cache, where a write is not atomic and a read may be stale.
        let is_cached = self.kernel.limitations().no_shared_mappings && usage.is_on_one_machine();
        let file = FileHandle::new(open, node, flags);
        file.users.set([request.pid; 2]);
        file.is_seen.set(self.note_opener(&file.pages, request));
        let saves_position = !is_cached && WriteThrough::saves_position(self, &file, request.pid);
        file.saves_position.set(saves_position);
        file.writes_through.set(saves_position && file.open.may_write() || WriteThrough::suits(self, &file));
        let is_cached = is_cached || file.writes_through.get();
        file.is_cached.set(is_cached);
        file.opened_at_fill.set(self.fill_clock());
        let flags = if is_cached { 0 } else { self.page_cache_flags(&file).unwrap_or(FILE_FLAGS) };
        file.reads_pages.set(flags & fopen::DIRECT_IO == 0 && file.flags & libc::O_ACCMODE != libc::O_WRONLY);
        file.count_reader();
        let was_closed = ClosedFiles(self).note_open(&file);
        self.handles.insert(number, Handle::File(file));
        (Opened { handle: number, flags }, was_closed)
    }

    /// The flags of a read-only descriptor, if it uses the page cache.
    fn page_cache_flags(&self, file: &FileHandle) -> Option<u32> {
        let node = &file.pages;
        if file.open.may_write() || file.flags & libc::O_TRUNC != 0 {
            return None;
        }
        // No other descriptor can be mapped there.
        let is_for_mapping = self.kernel.limitations().no_shared_mappings
            && (!self.names.lending.is_off() || self.pages.writes_through.get() == WriteThroughScope::All);
        let is_forced = is_for_mapping || file.saves_position.get();
        if !is_forced && !self.suits_page_cache(file) {
            return None;
        }
        let keeps = self.meta.keep_pages(node.inode).or(is_forced.then_some(false))?;
        let keeps = keeps && !node.cached_pages.are_stale();
        if keeps {
            self.note_fill(node);
        }
        Some(if keeps { fopen::KEEP_CACHE } else { 0 })
    }

    /// With `cache=full`, the page cache suits a read-only descriptor of a file that nobody is changing.
    fn suits_page_cache(&self, file: &FileHandle) -> bool {
        let node = &file.pages;
        if !self.meta.writes_behind()
            || self.names.lending.is_off()
            || file.flags & libc::O_DIRECT != 0
            || !file.is_seen.get()
        {
            return false;
        }
        let given = self.bounds(self.node_id(node.inode)).unwrap_or_default();
        // A small file that was resized is likely to be again, and then every cached read would need a correction. Beside a
        // writer it would wait for its turn.
        let is_slow = self.engine.files.was_inline(node.inode) && given.was_resized || node.writers.get() > 0;
        !given.has_unseen_user && !is_slow
    }

    pub(super) fn opendir(&self, node: u64, flags: u32) -> Reply {
        let (handle, listing) =
            (self.engine.files.next_number(), self.engine.namespace.open_directory(self.inode(node)));
        let directory = DirectoryHandle { listing, keeps_atime: flags as i32 & libc::O_NOATIME != 0 };
        self.handles.insert(handle, Handle::Directory(Rc::new(directory)));
        Reply::Opened(Opened { handle, flags: 0 })
    }

    /// Returns at once; the rest happens behind it and is repeated until it is acknowledged. Of the locks of an open file
    /// description the kernel says nothing at its end.
    pub(super) fn release(self: &Rc<Self>, number: u64, flock_owner: Option<u64>) {
        let Some(Handle::File(file)) = self.handles.remove(number) else { return };
        for release in self.engine.locks.release_all(&file.open, flock_owner) {
            self.unlock_behind(&file.pages, release, &file.users.get());
        }
        self.send_gathered(&file.pages);
        WriteThrough::advise(self, &file);
        for pages in [&file.pages].into_iter().chain(file.view_pages.get()) {
            file.count(pages, -1);
            if file.open.may_write() && pages.writers.get() == 0 {
                self.note_writers_gone(pages);
            }
            self.sizes().creations.note_used(pages.inode.0);
        }
        if file.is_seen.get() {
            file.pages.openers.note_closed();
        }
        file.reads_pages.set(false);
        file.count_reader();
        ClosedFiles(self).note_release(&file);
        self.release_pages(&file.pages);
        file.view_pages
            .get()
            .into_iter()
            .for_each(|pages| super::kernel::pages::ViewMappings(self).release(pages));
        self.names.references.check_soon(file.inode());
        self.lift_fence(number);
        self.engine.close(&file.open);
    }

    /// Ends a release in a task of its own.
    pub(super) fn unlock_behind(
        self: &Rc<Self>,
        pages: &Rc<FilePages>,
        release: Release,
        users: &[u32],
    ) -> JoinHandle<()> {
        let (fs, pages, unlocking) = (self.clone(), pages.clone(), self.unlocking(users, None));
        tokio::task::spawn_local(async move {
            if let Err(errno) = fs.unlock(&pages, release, unlocking).await {
                tracing::warn!(%errno, "a lock of a closed file was not released");
            }
        })
    }

    /// One descriptor was closed: POSIX locks of its owner go, and other mounts see what was written through mappings.
    pub(super) async fn flush(self: &Rc<Self>, node: u64, handle: u64, owner: u64) -> Answer {
        let (pages, file) = (self.pages.get(self.inode(node)), self.handles.file(handle));
        // First, or the owner's number may be that of another process when its locks are released.
        if let Some((release, handles)) = self.engine.locks.release_owner(pages.inode, owner) {
            let lockers = handles.into_iter().filter_map(|handle| self.handles.file(handle).ok());
            let users: Vec<u32> = lockers.flat_map(|file| file.users.get()).collect();
            // Bounded: when no server is there, the request stays in order before whatever this mount locks next.
            let _ = tokio::time::timeout(FLUSH_PATIENCE, self.unlock_behind(&pages, release, &users)).await;
        }
        pages.write_backs.settle(WHOLE_FILE).await;
        if let Ok(file) = file {
            self.engine.files.flush(&file.open).await.inspect_err(|_| pages.retention.note_failure())?;
        }
        Ok(Reply::Done)
    }
}

/// Whether the permission bits alone allow it, whatever other groups the caller is in.
fn is_plainly_allowed(attr: &Attr, request: RequestHeader, flags: u32) -> bool {
    let wanted = match flags as i32 & libc::O_ACCMODE {
        libc::O_RDONLY => 4,
        libc::O_WRONLY => 2,
        _ => 6,
    };
    let wanted = if flags as i32 & libc::O_TRUNC != 0 { wanted | 2 } else { wanted };
    let granted = if request.uid == attr.uid {
        attr.mode >> 6
    } else if request.gid == attr.gid {
        attr.mode >> 3
    } else {
        (attr.mode >> 3) & attr.mode
    };
    request.uid == 0 || granted & wanted == wanted
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::testing::attr;

    #[test]
    fn permission_bits_of_the_right_class_count() {
        let owned = Attr { mode: 0o640, uid: 5, gid: 6, ..attr(1, 0) };
        let caller = |uid, gid| RequestHeader { unique: 1, node: 1, uid, gid, pid: 1 };
        assert!(is_plainly_allowed(&owned, caller(5, 1), libc::O_RDWR as u32));
        assert!(is_plainly_allowed(&owned, caller(7, 6), libc::O_RDONLY as u32));
        assert!(!is_plainly_allowed(&owned, caller(7, 6), libc::O_WRONLY as u32));
        assert!(!is_plainly_allowed(&owned, caller(7, 7), libc::O_RDONLY as u32));
        let but_for_the_group = Attr { mode: 0o604, ..owned };
        assert!(
            !is_plainly_allowed(&but_for_the_group, caller(7, 7), libc::O_RDONLY as u32),
            "who knows his groups"
        );
        assert!(!is_plainly_allowed(&owned, caller(7, 6), (libc::O_RDONLY | libc::O_TRUNC) as u32));
        assert!(is_plainly_allowed(&owned, caller(0, 7), libc::O_RDWR as u32));
    }
}
