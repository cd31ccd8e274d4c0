//! `.snap`, and the read-only trees below it. Their inodes have [aliases], which the other parts of the engine pass on to here.

mod aliases;
mod job;

pub(crate) use aliases::is_alias;

use crate::core::cache::Listed;
use crate::data::DataClient;
use crate::meta::MetaClient;
use crate::os;
use crate::snapshot::{JobSnapshot, SnapshotReader, UNEXPECTED};
use aliases::{Aliases, Place};
use bytes::Bytes;
use job::JobXattrs;
use protocol::data_call::Question;
use protocol::meta::{MetaReply, ReadOp};
use protocol::snapshot::{Reply, Request};
use protocol::{Attr, EntryName, Errno, FileView, InodeId};
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

/// Views that are kept of the files read last. Each may have 64 KiB of inline bytes.
const VIEWS_MAX: usize = 32;
/// Most attributes that are kept.
const ATTRS_MAX: usize = 2048;

/// EROFS for what lies in a snapshot.
pub(crate) fn check_live(inode: InodeId) -> Result<(), Errno> {
    if is_alias(inode) { Err(Errno::EROFS) } else { Ok(()) }
}

/// Reads snapshots by alias.
pub(crate) struct Snapshots {
    meta: Rc<MetaClient>,
    pub(crate) reader: SnapshotReader,
    /// Live directories have no `.snap`.
    pub(super) is_hidden: Cell<bool>,
    aliases: RefCell<Aliases>,
    views: RefCell<VecDeque<(InodeId, Rc<FileView>)>>,
    /// Each until the horizon at which it came: for so long a deleted snapshot may still show them.
    attrs: RefCell<BTreeMap<InodeId, (Attr, Duration)>>,
    /// Set if the mount shows the snapshot of a job.
    job: OnceCell<JobXattrs>,
}

impl Snapshots {
    pub(super) fn new(data: Rc<DataClient>) -> Self {
        Self {
            meta: data.meta().clone(),
            reader: SnapshotReader::new(data),
            is_hidden: Cell::default(),
            aliases: RefCell::default(),
            views: RefCell::default(),
            attrs: RefCell::default(),
            job: OnceCell::new(),
        }
    }

    pub(crate) fn alias(&self, within: Option<(u64, InodeId)>, inode: InodeId) -> InodeId {
        let seed = self.meta.session().map_or(0, |session| session.id.0);
        self.aliases.borrow_mut().alias(Place { within, inode }, seed)
    }

    fn shown(&self, within: (u64, InodeId), attr: Attr) -> Attr {
        let (attr, mut attrs) =
            (Attr { inode: self.alias(Some(within), attr.inode), ..attr }, self.attrs.borrow_mut());
        if attrs.len() >= ATTRS_MAX {
            attrs.clear();
        }
        attrs.insert(attr.inode, (attr, os::boottime() + self.meta.until_horizon()));
        attr
    }

    fn place(&self, alias: InodeId) -> Result<Place, Errno> {
        self.aliases.borrow().place(alias).ok_or(Errno::ESTALE)
    }

    /// The number that the inode had when the snapshot was taken.
    pub(crate) fn original(&self, alias: InodeId) -> InodeId {
        self.place(alias).map_or(alias, |place| place.inode)
    }

    /// The directory at `path` in the `.snap` of a live one. The path begins with the name of a snapshot.
    pub(crate) async fn resolve(&self, directory: InodeId, path: &str) -> Result<InodeId, Errno> {
        let mut found = self.of(directory).await?;
        for name in path.split('/').filter(|name| !name.is_empty()) {
            found = self.lookup(found.inode, EntryName::new(name)?).await?;
        }
        if found.kind == protocol::FileKind::Directory { Ok(found.inode) } else { Err(Errno::ENOTDIR) }
    }

    /// Shows the portable attributes from now on. Returns the top of the snapshot.
    pub(crate) async fn enter_job(&self, job: &JobSnapshot) -> Result<InodeId, Errno> {
        self.job.get_or_init(|| JobXattrs::new(job.clone(), self.reader.clone()));
        Ok(self.attr(self.alias(Some((job.id, job.directory)), job.directory)).await?.inode)
    }

    /// Whether the mount shows the snapshot of a job.
    pub(crate) fn is_job(&self) -> bool {
        self.job.get().is_some()
    }

    /// The extended attributes of a job's snapshot, and the number by which they know this alias.
    pub(crate) fn job_xattrs(&self, alias: InodeId) -> Option<(&JobXattrs, InodeId)> {
        self.job.get().filter(|_| is_alias(alias)).map(|job| (job, self.original(alias)))
    }

    /// Tells the job, if there is one, that a request has failed.
    pub(crate) fn note_error(&self, alias: InodeId, errno: Errno) {
        if let Some((job, inode)) = self.job_xattrs(alias) {
            job.snapshot.note_error(inode, errno);
        }
    }

    async fn find(&self, directory: InodeId, name: Option<EntryName>) -> Result<(u64, Attr), Errno> {
        match self.reader.ask(Request::Find { directory, name }).await {
            Ok(Reply::Found(snapshot, attr)) => Ok((snapshot, attr)),
            Ok(_) => Err(UNEXPECTED.into()),
            Err(failure) => Err(failure.into()),
        }
    }

    /// The `.snap` of a live directory. ENOENT while that is in no snapshot.
    pub(super) async fn of(&self, directory: InodeId) -> Result<Attr, Errno> {
        let (_, newest) = self.find(directory, None).await?;
        // With one link, programs do not count on the number of its subdirectories.
        Ok(Attr { inode: self.alias(None, directory), mode: 0o555, nlink: 1, size: 0, ..newest })
    }

    async fn attr_by(
        &self,
        within @ (snapshot, directory): (u64, InodeId),
        op: ReadOp,
    ) -> Result<Attr, Errno> {
        let mut attr = super::expect_attr(self.reader.metadata(snapshot, op).await?, "a read of a snapshot")?;
        // The entry of a `.snap` may have a narrower mode than its inode.
        if attr.inode == directory
            && let Reply::Found(_, entered) = self.reader.ask(Request::Enter { snapshot, directory }).await?
        {
            attr = entered;
        }
        Ok(self.shown(within, attr))
    }

    pub(crate) async fn lookup(&self, parent: InodeId, name: EntryName) -> Result<Attr, Errno> {
        let Place { within, inode } = self.place(parent)?;
        match within {
            Some(within) => self.attr_by(within, ReadOp::Lookup { parent: inode, name }).await,
            None => {
                self.find(inode, Some(name)).await.map(|(snapshot, attr)| self.shown((snapshot, inode), attr))
            }
        }
    }

    pub(crate) async fn attr(&self, alias: InodeId) -> Result<Attr, Errno> {
        if let Some((attr, _)) = self.attrs.borrow().get(&alias).filter(|(_, until)| os::boottime() < *until)
        {
            return Ok(*attr);
        }
        match self.place(alias)? {
            Place { within: Some(within), inode } => self.attr_by(within, ReadOp::Getattr(inode)).await,
            Place { inode, .. } => self
                .of(inode)
                .await
                .map_err(|errno| if errno == Errno::ENOENT { Errno::ESTALE } else { errno }),
        }
    }

    pub(crate) async fn parent(&self, directory: InodeId) -> Result<InodeId, Errno> {
        match self.place(directory)? {
            Place { within: None, inode } => Ok(inode),
            Place { within: Some((_, entry)), inode } if inode == entry => Ok(self.alias(None, entry)),
            Place { within: Some(within), inode } => {
                Ok(self.attr_by(within, ReadOp::Parent(inode)).await?.inode)
            }
        }
    }

    /// A read that only the inodes of snapshots have an answer to. A `.snap` gives `otherwise`.
    pub(super) async fn metadata(
        &self,
        alias: InodeId,
        op: impl FnOnce(InodeId) -> ReadOp,
        otherwise: Result<MetaReply, Errno>,
    ) -> Result<MetaReply, Errno> {
        match self.place(alias)? {
            Place { within: Some((snapshot, _)), inode } => {
                Ok(self.reader.metadata(snapshot, op(inode)).await?)
            }
            Place { .. } => otherwise,
        }
    }

    /// The next entries; none at the end.
    pub(crate) async fn entries(&self, alias: InodeId, mut after: u64) -> Result<VecDeque<Listed>, Errno> {
        let Place { within, inode: directory } = self.place(alias)?;
        loop {
            let request = within.map_or(Request::Covering { directory, after }, |(snapshot, _)| {
                Request::Entries { snapshot, directory, after }
            });
            let Reply::Entries(page) = self.reader.ask(request).await? else { return Err(UNEXPECTED.into()) };
            if let Some(next) = page.next.filter(|_| page.items.is_empty()) {
                after = next;
                continue;
            }
            if let Some(job) = self.job.get() {
                job.prefetch(&Vec::from_iter(page.items.iter().map(|entry| entry.attr.inode))).await?;
            }
            let listed = page.items.into_iter().map(|entry| {
                let attr = self.shown(within.unwrap_or((entry.cookie, directory)), entry.attr);
                Listed { name: entry.name, target: (attr.inode, attr.kind, entry.cookie), attr: Some(attr) }
            });
            return Ok(listed.collect());
        }
    }

    /// Whether the names in a directory stay as they are. Those of a `.snap` do not.
    pub(crate) fn is_frozen(&self, directory: InodeId) -> bool {
        self.place(directory).is_ok_and(|place| place.within.is_some())
    }

    async fn view(&self, file: InodeId) -> Result<(u64, Rc<FileView>), Errno> {
        let Place { within: Some((snapshot, _)), inode } = self.place(file)? else {
            return Err(Errno::EISDIR);
        };
        if let Some((_, view)) = self.views.borrow().iter().find(|(known, _)| *known == file) {
            return Ok((snapshot, view.clone()));
        }
        let view = self.reader.view(snapshot, inode).await?;
        let mut views = self.views.borrow_mut();
        views.truncate(VIEWS_MAX - 1);
        views.push_front((file, view.clone()));
        Ok((snapshot, view))
    }

    pub(crate) async fn read(&self, file: InodeId, offset: u64, size: u32) -> Result<Vec<Bytes>, Errno> {
        let (snapshot, view) = self.view(file).await?;
        let read = self.reader.read(snapshot, &view, offset..offset.saturating_add(size.into())).await;
        Ok(read.inspect_err(|_| self.views.borrow_mut().retain(|(known, _)| *known != file))?)
    }

    /// The first byte from `offset` on that is data, or that is in a hole. ENXIO if there is none.
    pub(crate) async fn seek(&self, file: InodeId, mut offset: u64, wants_data: bool) -> Result<u64, Errno> {
        let (snapshot, view) = self.view(file).await?;
        let (size, mut reach) = (view.attr.size, u64::from(view.chunk_size.max(1)));
        let at_end = if wants_data || offset >= size { Err(Errno::ENXIO) } else { Ok(size) };
        while offset < size {
            let bytes = offset..size.min(offset.saturating_add(reach));
            let stored = self.reader.survey(snapshot, &view, bytes, &Question::Data).await?.stored;
            if let Some(found) = super::contents::first_in(&stored, offset, wants_data) {
                return Ok(found);
            }
            (offset, reach) = (stored.until, reach.saturating_mul(super::contents::GROWTH));
        }
        at_end
    }
}
