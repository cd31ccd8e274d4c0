//! The changes of names and contents that carry out a [`Plan`].

use crate::state::{Dentry, Inode, Result, View, encode, key, load};
use crate::tree::claim::note_write;
use crate::tree::description::{self, Counters, Description};
use crate::tree::files::chunk_size;
use crate::tree::leases::writers;
use crate::tree::snapshot::prep::schedule_snapshots;
use crate::tree::snapshot::restore::origin::Origin;
use crate::tree::snapshot::restore::plan::{Displacement, Naming, Plan, Planner};
use crate::tree::snapshot::restore::scope::{Scope, Slot};
use crate::tree::snapshot::rows::Scheduled;
use crate::tree::snapshot::{gates, read};
use crate::tree::znode::{self, Tree, constant_name};
use crate::tree::{Prep, object, quota, trash};
use protocol::meta::{MetaError, MetaReply};
use protocol::snapshot::restore::Fill;
use protocol::znode::path::DATA_NAME;
use protocol::{Attr, EntryName, Errno, FileKind, InodeId};

/// See the module.
pub(super) struct Editor<'e, 'a> {
    pub(super) prep: &'e mut Prep<'a>,
    pub(super) scope: &'e Scope<'e>,
}

impl Editor<'_, '_> {
    pub(super) fn planner(&self) -> Planner<'_> {
        Planner { scope: self.scope, live: &self.prep.draft, open: self.prep.open }
    }

    /// Gives the name its inode, unless the caller has to write that first.
    pub(super) fn place(&mut self, slot: &Slot, plan: &Plan) -> Result<Option<Fill>> {
        let (source, directory) = (&plan.source, slot.directory.ok_or(Errno::EAGAIN));
        let target = plan.target().cloned().map_or_else(|| self.create(source, directory?), Ok)?;
        let id = target.attr.inode;
        if !plan.has_contents && (source.chunked || !writers(&self.prep.draft, &target)?.is_empty()) {
            if plan.target.is_none() {
                self.mark(id, Origin::Filling { source: source.attr.inode, data_version: 0 });
                self.attach(
                    (directory?, &self.planner().spare_name(directory?, source.attr.inode)?),
                    id,
                    None,
                    None,
                )?;
            }
            return self.planner().fill(source, Some(&target)).map(Some);
        }
        if let Naming::Move(from, name) = &plan.naming {
            self.detach(*from, name)?;
            if source.is_directory() {
                object::note_arrival(self.prep, id, directory?)?;
            }
        }
        // Flags would be in the way of the next steps. An old time would make an empty container expire.
        let flags = plan.target.as_ref().map(|(_, present)| present.flags).unwrap_or_default();
        let mtime = if source.is_directory() { self.prep.time } else { source.attr.mtime };
        let mut wanted = Description { flags, mtime, counters: Counters::default(), ..plan.wanted.clone() };
        let mut cookie = None;
        if let Some((occupant, displacement)) = &plan.displaced {
            if slot.is_exported {
                wanted.counters =
                    Description::of(&self.prep.draft, &self.prep.inode(occupant.attr.inode)?)?.counters;
                wanted.counters.version += 1;
                wanted.counters.aversion += 1;
            }
            cookie = self.prep.dentry(directory?, &slot.name)?.map(|entry| entry.cookie);
            self.displace(slot, occupant, *displacement)?;
        }
        if !plan.has_contents && !source.is_directory() {
            self.put_inline(source, id)?;
        }
        description::impose(self.prep, id, &wanted)?;
        if plan.naming != Naming::InPlace {
            let tree = Tree { state: &self.scope.at, top: source.parent };
            let long_name =
                if slot.is_exported { tree.long_name(source.parent, slot.name.as_bytes())? } else { None };
            self.attach((directory?, &slot.name), id, cookie, long_name)?;
        }
        match plan.target() {
            Some(kept) if kept.attr.nlink == 0 => trash::take_from_trash(self.prep, id)?,
            None if slot.is_top && self.scope.job.is_copy && source.is_directory() => {
                self.mark(id, Origin::Copying { source: source.attr.inode, snapshot: self.scope.at.id });
            }
            _ => {}
        }
        Ok(None)
    }

    /// A directory gets the schedule of a removed one in its place. If that is `source`, it also gets the birth time, by which
    /// mirrors know it.
    pub(super) fn succeed(&mut self, source: &Inode, id: InodeId) -> Result<()> {
        let orphans = self.scope.orphaned_schedules()?;
        if !orphans.is_empty()
            && let Some(old) = read::last_path(&self.prep.draft, id).ok().and_then(|path| orphans.get(&path))
        {
            self.take_schedule(*old, id)?;
        }
        if self.scope.job.is_copy || self.prep.inode(source.attr.inode)?.attr.nlink > 0 {
            return Ok(());
        }
        let mut successor = self.prep.inode(id)?;
        if std::mem::replace(&mut successor.attr.btime, source.attr.btime) != source.attr.btime {
            self.prep.put_inode(&successor);
        }
        self.take_schedule(source.attr.inode, id)
    }

    /// The schedule starts over: that of a removed directory lasts only as long as its snapshots, so it needs one soon.
    fn take_schedule(&mut self, old: InodeId, new: InodeId) -> Result<()> {
        if let Some(Scheduled { keep, .. }) = self.prep.load(&Scheduled::key(old))?
            && self.prep.draft.get(&Scheduled::key(new))?.is_none()
        {
            schedule_snapshots(self.prep, old, &Default::default())?;
            schedule_snapshots(self.prep, new, &keep)?;
        }
        Ok(())
    }

    /// Brings back the missing directories above the job's place, without their other entries. Returns the last.
    pub(super) fn make_parents(&mut self, is_exported: bool) -> Result<InodeId> {
        let (Scope { job, sources, way, at, .. }, mut parent) = (self.scope, self.scope.anchor());
        for depth in way.len()..job.place.len() {
            let (name, index) =
                (&job.place[depth - 1], (depth + job.source.len()).checked_sub(job.place.len()));
            self.prep.check_addition(parent, name)?;
            if let Some(index) = index.filter(|_| !job.is_copy) {
                let slot = Slot { directory: Some(parent), name: name.clone(), is_top: true, is_exported };
                let plan = self.planner().plan(&slot, self.scope.inode(sources[index])?, None, None)?;
                self.place(&slot, &plan)?;
                if is_exported {
                    self.place_data(sources[index], (parent, name))?;
                }
            } else {
                let mut made = self.create(&self.prep.directory(parent)?, parent)?;
                let is_last = !job.is_copy && depth + job.source.len() + 1 == job.place.len();
                let gate =
                    if is_last { gates::stand_in(&self.prep.draft, at.id, made.attr.inode)? } else { None };
                (made.attr.uid, made.attr.gid, made.attr.mode) = gate.unwrap_or((0, 0, 0o755));
                self.prep.put_inode(&made);
                self.attach((parent, name), made.attr.inode, None, None)?;
            }
            parent = self.prep.dentry(parent, name)?.ok_or(Errno::EIO)?.inode;
        }
        Ok(parent)
    }

    /// Gives a znode that has come back only as a parent its own data.
    fn place_data(&mut self, source: InodeId, (parent, name): (InodeId, &EntryName)) -> Result<()> {
        let directory = self.prep.dentry(parent, name)?.map(|entry| entry.inode);
        let slot = Slot { directory, name: constant_name(DATA_NAME), is_top: true, is_exported: true };
        let Some(entry) = load::<Dentry>(&self.scope.at, &key::dentry(source, &slot.name))? else {
            return Ok(());
        };
        let plan = self.planner().plan(&slot, self.scope.inode(entry.inode)?, None, None)?;
        if plan.source.chunked && !plan.has_contents { Ok(()) } else { self.place(&slot, &plan).map(drop) }
    }

    /// An empty inode of the same kind and pool, without a name and closed to users.
    fn create(&mut self, like: &Inode, parent: InodeId) -> Result<Inode> {
        let (mut counters, prep) = (self.prep.counters()?, &mut *self.prep);
        let (id, now) = (InodeId(counters.next_inode), prep.time);
        (counters.next_inode, counters.inodes) = (id.0 + 1, counters.inodes + 1);
        prep.put_counters(&counters);
        prep.created.insert(id);
        let attr = Attr {
            inode: id,
            mode: 0,
            uid: 0,
            gid: 0,
            nlink: 0,
            size: 0,
            blocks: 0,
            mtime: now,
            ctime: now,
            btime: now,
            ..like.attr
        };
        let mut inode = prep.inode_record(attr, parent);
        if prep.pool(like)?.is_some() {
            inode.pool = like.pool;
        }
        if attr.kind == FileKind::File {
            inode.chunk_size = chunk_size(&prep.draft, like)?;
        }
        prep.count_in_pool(&inode, true)?;
        prep.put_inode(&inode);
        Ok(inode)
    }

    fn mark(&mut self, id: InodeId, origin: Origin) {
        self.prep.draft.put(Origin::key(id), encode(&origin));
    }

    fn displace(&mut self, slot: &Slot, occupant: &Inode, displacement: Displacement) -> Result<()> {
        let (directory, id) = (slot.directory.expect("an occupant has a directory"), occupant.attr.inode);
        if displacement == Displacement::Park {
            self.detach(directory, &slot.name)?;
            return self.attach((directory, &self.planner().spare_name(directory, id)?), id, None, None);
        }
        if let Some(data) = self.planner().data_file(slot, occupant)? {
            self.remove(id, &constant_name(DATA_NAME), &data)?;
        }
        self.remove(directory, &slot.name, occupant)
    }

    pub(super) fn remove(&mut self, directory: InodeId, name: &EntryName, inode: &Inode) -> Result<()> {
        if Some(inode.attr.inode) == self.scope.export {
            return Err(Errno::EBUSY.into());
        }
        let remove = |prep: &mut Prep<'_>| {
            if inode.is_directory() { prep.rmdir(directory, name) } else { prep.unlink(directory, name) }
        };
        znode::with_departure(self.prep, (directory, name), remove)?;
        if let Some(left) = self.prep.find_inode(inode.attr.inode)?
            && self.planner().is_pinned(&left)?
        {
            self.mark(left.attr.inode, Origin::Removed { ctime: left.attr.ctime });
        }
        Ok(())
    }

    /// Returns whether the directory is gone.
    pub(super) fn remove_if_empty(&mut self, id: InodeId) -> Result<bool> {
        let Some((parent, name)) = Tree { state: &self.prep.draft, top: id }.link(id)? else {
            return Ok(true);
        };
        let directory = self.prep.directory(id)?;
        if directory.attr.size > 0 {
            Ok(false)
        } else {
            self.remove(parent, &name, &directory).map(|()| true)
        }
    }

    /// Takes a name away from an inode that gets another in this transaction.
    fn detach(&mut self, parent: InodeId, name: &EntryName) -> Result<()> {
        let detach = |prep: &mut Prep<'_>| {
            let (mut directory, entry) =
                (prep.directory(parent)?, prep.dentry(parent, name)?.ok_or(Errno::EIO)?);
            let mut inode = prep.inode(entry.inode)?;
            prep.remove_entry(&mut directory, name, entry);
            if inode.is_directory() { &mut directory } else { &mut inode }.attr.nlink -= 1;
            prep.put_inode(&directory);
            prep.put_inode(&inode);
            Ok(MetaReply::Done)
        };
        znode::with_departure(self.prep, (parent, name), detach).map(drop)
    }

    /// A name that is replaced keeps its `cookie`, so that a listing under way shows it once.
    fn attach(
        &mut self,
        (parent, name): (InodeId, &EntryName),
        id: InodeId,
        cookie: Option<u64>,
        long_name: Option<String>,
    ) -> Result<()> {
        znode::with_arrival(self.prep, (parent, name), long_name, |prep| {
            prep.check_name(parent, name)?;
            assert!(prep.dentry(parent, name)?.is_none(), "the occupant is displaced first");
            let (mut directory, mut inode) = (prep.directory(parent)?, prep.inode(id)?);
            if inode.is_directory() {
                prep.check_not_below(parent, id)?;
                directory.attr.nlink = directory.attr.nlink.checked_add(1).ok_or(Errno::EMLINK)?;
                (inode.parent, inode.attr.nlink) = (parent, inode.attr.nlink.max(2));
            } else {
                inode.parent = if inode.attr.nlink == 0 { parent } else { inode.parent };
                inode.attr.nlink += 1;
            }
            inode.attr.ctime = prep.time;
            let age = prep.next_cookie()?;
            prep.add_entry(&mut directory, name, &inode, cookie.unwrap_or(age));
            quota::set_link_age(prep, &inode, parent, name, age);
            prep.put_inode(&directory);
            prep.put_inode(&inode);
            Ok(id)
        })
    }

    /// Gives an inode the contents of one that has no chunks.
    fn put_inline(&mut self, source: &Inode, id: InodeId) -> Result<()> {
        let (mut target, bytes) = (self.prep.inode(id)?, self.scope.at.get(&key::inline(source.attr.inode))?);
        match bytes {
            _ if source.attr.kind == FileKind::File => {
                znode::replace_contents(self.prep, &mut target, bytes.unwrap_or_default())?
            }
            Some(link_target) => self.prep.draft.put(key::inline(id), link_target),
            None => {}
        }
        note_write(self.prep, id, protocol::SessionId::default())?;
        // It may end in a hole.
        (target.attr.size, target.attr.blocks, target.allocated) =
            (source.attr.size, source.attr.blocks, source.allocated);
        self.prep.put_inode(&target);
        if id == source.attr.inode {
            self.prep.draft.delete(Origin::key(id));
        } else {
            self.mark(id, Origin::filled(source, &target));
        }
        Ok(())
    }

    /// The file in the snapshot, and the live one. EAGAIN unless the caller has the exclusive write lease.
    fn leased(&self, source: InodeId, target: InodeId) -> Result<(Inode, Inode)> {
        let target =
            Some(self.prep.file(target)?).filter(|file| file.deferred_by == Some(self.scope.session));
        Ok((self.scope.inode(source)?, target.ok_or(Errno::EAGAIN)?))
    }

    pub(super) fn begin_fill(&mut self, source: InodeId, id: InodeId) -> Result<Fill> {
        let (old, mut target) = self.leased(source, id)?;
        if !self.scope.job.force && target.attr.nlink > 0 && !self.planner().is_saved(&target)? {
            return Err(Errno::EAGAIN.into());
        }
        // An interruption leaves bytes of both versions.
        target.attr.mode &= old.attr.mode & 0o777;
        self.prep.put_inode(&target);
        self.mark(id, Origin::Filling { source, data_version: target.data_version });
        self.planner().fill(&old, Some(&target))
    }

    pub(super) fn end_fill(&mut self, source: InodeId, id: InodeId, allocated: u64) -> Result<()> {
        let is_repeated = self.planner().has_contents(&self.scope.inode(source)?, &self.prep.file(id)?)?;
        if is_repeated {
            return Ok(());
        }
        let (source, _) = self.leased(source, id)?;
        self.prep.release_hold(self.scope.session, id)?;
        if !source.chunked {
            return self.put_inline(&source, id);
        }
        let mut target = self.prep.file(id)?;
        if !target.chunked {
            self.prep.draft.delete(key::inline(id));
            (target.chunked, target.attr.size) = (true, 0);
        }
        let is_shorter = source.attr.size < target.attr.size;
        if !target.truncate(self.prep.revision, source.attr.size) {
            return Err(MetaError::Busy.into());
        }
        target.set_allocated(allocated.min(source.allocated));
        self.prep.cover_size(&mut target)?;
        if is_shorter {
            self.prep.schedule_sweep(&target);
        }
        note_write(self.prep, target.attr.inode, protocol::SessionId::default())?;
        self.prep.touch(&mut target);
        self.prep.put_inode(&target);
        self.mark(id, Origin::filled(&source, &target));
        znode::note_if_exported(self.prep, &target)
    }
}
