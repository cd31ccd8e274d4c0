//! The restored path in the snapshot and in the live tree, as a transaction finds them.

use super::Result;
use crate::state::{Dentry, Inode, View, key, load};
use crate::tree::quota::{Ancestors, LINKS_MAX, oldest_link};
use crate::tree::snapshot::at::At;
use crate::tree::snapshot::rows::Scheduled;
use crate::tree::snapshot::{read, rows_below};
use crate::tree::znode::{self, Tree, export};
use protocol::snapshot::SCHEDULES_MAX;
use protocol::snapshot::restore::{DEPTH_MAX, Job};
use protocol::{EntryName, Errno, FileKind, InodeId, SessionId};
use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;

/// One name that is restored.
#[derive(Clone, Debug)]
pub(crate) struct Slot {
    /// The live directory, unless it is missing.
    pub(crate) directory: Option<InodeId>,
    pub(crate) name: EntryName,
    /// Its directory is outside the restored path.
    pub(crate) is_top: bool,
    pub(crate) is_exported: bool,
}

/// See the module.
pub(crate) struct Scope<'a> {
    base: &'a dyn View,
    pub(crate) job: &'a Job,
    pub(crate) session: SessionId,
    pub(crate) at: At<'a>,
    pub(super) safety: Option<At<'a>>,
    /// From the snapshot's directory down to what is restored.
    pub(crate) sources: Vec<InodeId>,
    /// From the root down the job's place, as far as that exists.
    pub(crate) way: Vec<InodeId>,
    pub(crate) export: Option<InodeId>,
    /// What [`Self::contains`] has found.
    inside: RefCell<BTreeMap<InodeId, bool>>,
    orphans: OnceCell<BTreeMap<Vec<u8>, InodeId>>,
}

/// The inodes from `start` down a path, as far as they exist. No symbolic link is followed.
fn descend(state: &dyn View, start: InodeId, path: &[EntryName]) -> Result<Vec<InodeId>> {
    if path.len() > DEPTH_MAX {
        return Err(Errno::ENAMETOOLONG.into());
    }
    let mut way = vec![start];
    for name in path {
        let Some(entry) = load::<Dentry>(state, &key::dentry(way[way.len() - 1], name))? else { break };
        if entry.kind != FileKind::Directory && way.len() < path.len() {
            return Err(Errno::ENOTDIR.into());
        }
        way.push(entry.inode);
    }
    Ok(way)
}

/// The first names of an inode.
pub(super) fn links(state: &dyn View, id: InodeId, limit: usize) -> Result<Vec<(InodeId, EntryName)>> {
    let rows = rows_below(state, &key::prefix1(key::LINK, id.0), limit)?;
    Ok(rows.iter().filter_map(|(row, _)| key::parse_link(row)).collect())
}

impl<'a> Scope<'a> {
    pub(crate) fn new(base: &'a dyn View, session: SessionId, job: &'a Job) -> Result<Self> {
        let at = At::new(base, job.snapshot)?.ok_or(Errno::ESTALE)?;
        let (sources, way) = (descend(&at, at.root, &job.source)?, descend(base, InodeId::ROOT, &job.place)?);
        if sources.len() <= job.source.len() {
            return Err(Errno::ENOENT.into());
        }
        if job.place.is_empty() && (job.is_copy || sources != [InodeId::ROOT]) {
            return Err(Errno::EEXIST.into());
        }
        let safety = job.safety.map(|id| At::new(base, id)).transpose()?.flatten();
        let export = export(base)?.map(|export| export.directory);
        Ok(Self {
            base,
            job,
            session,
            at,
            safety,
            sources,
            way,
            export,
            inside: RefCell::default(),
            orphans: OnceCell::new(),
        })
    }

    /// The inode in the snapshot that is restored.
    pub(crate) fn source(&self) -> InodeId {
        self.sources[self.job.source.len()]
    }

    /// The live inode at the job's place.
    pub(crate) fn top(&self) -> Option<InodeId> {
        self.way.get(self.job.place.len()).copied()
    }

    /// The deepest directory above the job's place that exists.
    pub(crate) fn anchor(&self) -> InodeId {
        self.way[self.way.len().min(self.job.place.len()).saturating_sub(1)]
    }

    /// The job's place as a name. The root has no directory, and needs none.
    pub(crate) fn top_slot(&self) -> Result<Slot> {
        let name = self.job.place.last().cloned().unwrap_or_else(|| znode::constant_name("root"));
        let directory = self.job.place.len().checked_sub(1).and_then(|depth| self.way.get(depth)).copied();
        Ok(Slot { directory, name, is_top: true, is_exported: self.is_exported(self.anchor())? })
    }

    /// Whether a directory's entries are znodes, or were when it was removed.
    pub(crate) fn is_exported(&self, directory: InodeId) -> Result<bool> {
        Ok(self.export.map_or(Ok(false), |top| Tree { state: self.base, top }.contains(directory))?)
    }

    /// Whether a live directory is the job's place, or lies below it.
    pub(crate) fn contains(&self, directory: InodeId) -> Result<bool> {
        if let Some(known) = self.inside.borrow().get(&directory) {
            return Ok(*known);
        }
        let is_inside =
            Ancestors::new(self.base, |above| Ok(Some(above) == self.top())).nearest(directory)?.is_some();
        self.inside.borrow_mut().insert(directory, is_inside);
        Ok(is_inside)
    }

    /// The first names that the snapshot gives an inode below the restored path.
    pub(crate) fn wanted_names(&self, id: InodeId) -> Result<Vec<(InodeId, EntryName)>> {
        let (mut below, mut wanted) =
            (Ancestors::new(&self.at, |directory| Ok(directory == self.source())), Vec::new());
        for link in links(&self.at, id, LINKS_MAX)? {
            wanted.extend(below.nearest(link.0)?.map(|_| link));
        }
        Ok(wanted)
    }

    /// The oldest of them, under which a quota counts the inode.
    pub(crate) fn counted_name(&self, inode: &Inode) -> Result<Option<(InodeId, EntryName)>> {
        let home = oldest_link(&self.at, inode)?;
        Ok(self
            .wanted_names(inode.attr.inode)?
            .into_iter()
            .min_by_key(|(directory, _)| Some(*directory) != home))
    }

    /// The removed directories that still have a schedule, by their last paths.
    pub(crate) fn orphaned_schedules(&self) -> Result<&BTreeMap<Vec<u8>, InodeId>> {
        if let Some(known) = self.orphans.get() {
            return Ok(known);
        }
        let mut all = BTreeMap::new();
        for (id, _) in Scheduled::list(self.base, InodeId(0), SCHEDULES_MAX as usize)? {
            if load::<Inode>(self.base, &key::inode(id))?.is_none_or(|directory| directory.attr.nlink == 0) {
                all.extend(read::last_path(self.base, id).ok().map(|path| (path, id)));
            }
        }
        Ok(self.orphans.get_or_init(|| all))
    }

    /// Whether the restore needs this very inode under some name.
    pub(crate) fn is_wanted(&self, id: InodeId) -> Result<bool> {
        Ok(!self.job.is_copy && self.at.has(id)? && !self.wanted_names(id)?.is_empty())
    }

    /// An inode of the snapshot.
    pub(crate) fn inode(&self, id: InodeId) -> Result<Inode> {
        Ok(load(&self.at, &key::inode(id))?.ok_or(Errno::EIO)?)
    }
}
