//! Choosing the inode for one name of the snapshot, and what becomes of the inode that has the name now: its *occupant*.

use super::Result;
use super::origin::Origin;
use super::scope::{Scope, Slot, links};
use crate::state::open::OpenTable;
use crate::state::{DEFAULT_POOL, Dentry, Inode, View, key, load};
use crate::tree::description::Description;
use crate::tree::leases::writers;
use crate::tree::quota::Ancestors;
use crate::tree::snapshot::{history, rows_below};
use crate::tree::znode::{Access, constant_name};
use protocol::handle::Purpose;
use protocol::znode::path::DATA_NAME;
use protocol::{EntryName, Errno, InodeId};

/// What the names begin with under which inodes wait during a restore.
const SPARE_PREFIX: &str = ".zabfs-restore-";
/// So many of them are tried for one inode.
const SPARE_NAMES_MAX: u32 = 16;

/// How the chosen inode gets the name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Naming {
    InPlace,
    /// As a further name, or as its first.
    Link,
    /// Instead of this one.
    Move(InodeId, EntryName),
}

/// What becomes of an occupant that is not the chosen inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Displacement {
    Remove,
    /// It waits under a spare name until it gets its own, or is pruned.
    Park,
    /// It is a directory that has to be emptied where it is.
    Await,
}

/// The decision about one name.
pub(crate) struct Plan {
    pub(crate) source: Inode,
    pub(crate) wanted: Description,
    /// `None` if it takes a new inode.
    pub(crate) target: Option<(Inode, Description)>,
    pub(crate) naming: Naming,
    pub(crate) has_contents: bool,
    pub(crate) displaced: Option<(Inode, Displacement)>,
}

impl Plan {
    pub(crate) fn target(&self) -> Option<&Inode> {
        self.target.as_ref().map(|(inode, _)| inode)
    }

    pub(crate) fn is_copy(&self) -> bool {
        self.target().is_none_or(|target| target.attr.inode != self.source.attr.inode)
    }

    /// Whether the target's contents or settings change.
    pub(crate) fn alters(&self) -> bool {
        !self.has_contents
            || self.target.as_ref().is_none_or(|(_, present)| present.settings != self.wanted.settings)
    }
}

/// Reads the live state, with the changes of this transaction so far.
#[derive(Clone, Copy)]
pub(crate) struct Planner<'a> {
    pub(crate) scope: &'a Scope<'a>,
    pub(crate) live: &'a dyn View,
    pub(crate) open: &'a OpenTable,
}

type Choice = Option<(Inode, Naming)>;

impl Planner<'_> {
    fn inode(&self, id: InodeId) -> Result<Option<Inode>> {
        Ok(load(self.live, &key::inode(id))?)
    }

    pub(crate) fn child(&self, directory: InodeId, name: &EntryName) -> Result<Option<Inode>> {
        let Some(entry) = load::<Dentry>(self.live, &key::dentry(directory, name))? else { return Ok(None) };
        Ok(Some(self.inode(entry.inode)?.ok_or(Errno::EIO)?))
    }

    /// `copy` is the inode that the file's other names have been given.
    pub(crate) fn plan(
        &self,
        slot: &Slot,
        source: Inode,
        occupant: Option<Inode>,
        copy: Option<InodeId>,
    ) -> Result<Plan> {
        let own = if self.scope.job.is_copy { None } else { self.inode(source.attr.inode)? };
        let choice = match source.is_directory() {
            true => self.choose_directory(slot, own, occupant.as_ref())?,
            false => self.choose_file(slot, (&source, own), occupant.as_ref(), copy)?,
        };
        let (target, naming) = choice.map_or((None, Naming::Link), |(target, naming)| (Some(target), naming));
        let displaced = occupant.filter(|_| naming != Naming::InPlace);
        let displacement =
            displaced.as_ref().map(|occupant| self.displacement(slot, occupant)).transpose()?;
        let has_contents = target.as_ref().map_or(Ok(false), |target| self.has_contents(&source, target))?;
        let present = target.as_ref().map(|target| Description::of(self.live, target)).transpose()?;
        let target = target.zip(present);
        let mut wanted = self.wanted(slot, &source, target.as_ref())?;
        if let Some(present) = displaced.as_ref().or(target.as_ref().map(|(inode, _)| inode))
            && slot.is_exported
            && wanted.settings.znode.access == Access::Inherited
            && !self.knows_acl(source.attr.inode)?
        {
            wanted.settings.znode.access = Description::of(self.live, present)?.settings.znode.access;
        }
        Ok(Plan { source, wanted, target, naming, has_contents, displaced: displaced.zip(displacement) })
    }

    /// A leader of protocol 24 saves no history of a znode's ACL.
    pub(crate) fn knows_acl(&self, id: InodeId) -> Result<bool> {
        Ok(self.scope.at.has_all_tables()?
            || !history::from(self.live, &key::znode(id), self.scope.at.id, 1)?.is_empty())
    }

    /// The snapshot's description, as far as it applies to this name.
    pub(crate) fn wanted(
        &self,
        slot: &Slot,
        source: &Inode,
        target: Option<&(Inode, Description)>,
    ) -> Result<Description> {
        let mut wanted = Description::of(&self.scope.at, source)?;
        match target.filter(|(inode, _)| Some(inode.attr.inode) == self.scope.export) {
            // The export may be younger than the snapshot, and its top must have an ACL.
            Some((_, present)) if wanted.settings.znode.access == Access::Inherited => {
                wanted.settings.znode = present.settings.znode.clone()
            }
            None if !slot.is_exported || slot.name.as_bytes() == DATA_NAME.as_bytes() => {
                (wanted.settings.znode, wanted.counters, wanted.data_time) = Default::default();
            }
            _ => {}
        }
        if wanted.settings.pool != DEFAULT_POOL
            && self.live.get(&key::map_pool(wanted.settings.pool))?.is_none()
        {
            wanted.settings.pool = target.map_or(DEFAULT_POOL, |(inode, _)| inode.pool);
        }
        if self.scope.job.is_copy {
            wanted.settings.bucket = wanted.settings.bucket.for_copy();
        }
        // A quota that is in force is the administrator's latest word.
        wanted.quota.take_if(|_| {
            self.scope.job.is_copy || target.is_some_and(|(_, present)| present.quota.is_some())
        });
        Ok(wanted)
    }

    /// A directory that was made in the place of a removed one is kept, because programs and mounts may be using it.
    fn choose_directory(&self, slot: &Slot, own: Option<Inode>, occupant: Option<&Inode>) -> Result<Choice> {
        if let Some(own) = own.as_ref().filter(|own| own.attr.nlink > 0) {
            if occupant == Some(own) {
                return Ok(Some((own.clone(), Naming::InPlace)));
            }
            if self.can_move(own, slot)? {
                return Ok(links(self.live, own.attr.inode, 1)?
                    .pop()
                    .map(|(from, name)| (own.clone(), Naming::Move(from, name))));
            }
        }
        if let Some(occupant) = occupant.filter(|occupant| occupant.is_directory())
            && !self.will_move(slot, occupant)?
        {
            return Ok(Some((occupant.clone(), Naming::InPlace)));
        }
        let Some(own) = own.filter(|own| own.attr.nlink == 0) else { return Ok(None) };
        Ok((self.scope.is_exported(own.parent)? == slot.is_exported).then_some((own, Naming::Link)))
    }

    /// No directory moves in the export, or from one quota to another. Its entries move instead.
    fn can_move(&self, directory: &Inode, to: &Slot) -> Result<bool> {
        let (from, mut quotas) = (directory.parent, Ancestors::with_quota(self.live));
        if to.is_top || to.is_exported || !self.scope.contains(from)? || self.scope.is_exported(from)? {
            return Ok(false);
        }
        to.directory.map_or(Ok(true), |to| Ok(quotas.nearest(from)? == quotas.nearest(to)?))
    }

    /// Whether an inode is to leave this name for one that the snapshot gives it.
    pub(crate) fn will_move(&self, from: &Slot, inode: &Inode) -> Result<bool> {
        let has_one_name = inode.is_directory() || inode.attr.nlink == 1;
        Ok(!from.is_top && !from.is_exported && has_one_name && self.scope.is_wanted(inode.attr.inode)?)
    }

    fn choose_file(
        &self,
        slot: &Slot,
        (source, own): (&Inode, Option<Inode>),
        occupant: Option<&Inode>,
        copy: Option<InodeId>,
    ) -> Result<Choice> {
        let copy = copy.filter(|_| !slot.is_exported).map(|copy| self.inode(copy)).transpose()?.flatten();
        // An earlier restore of one name has left a copy there. It joins the other names again.
        let named =
            own.as_ref().filter(|own| own.attr.nlink > 0 && source.attr.nlink > 1 && occupant != Some(own));
        let rejoins =
            named.map(|own| self.naming_of_own(slot, source, own, false)).transpose()?.flatten().is_some();
        for candidate in copy.iter().chain(occupant).filter(|candidate| candidate.attr.nlink > 0 && !rejoins)
        {
            if self.is_copy_of(source, candidate)?
                && self.has_contents(source, candidate)?
                && self.is_only_inside(slot, candidate)?
            {
                return Ok(Some((
                    candidate.clone(),
                    if occupant == Some(candidate) { Naming::InPlace } else { Naming::Link },
                )));
            }
        }
        if let Some(own) = own
            && let Some(naming) = self.naming_of_own(slot, source, &own, occupant == Some(&own))?
        {
            return Ok(Some((own, naming)));
        }
        let Some(directory) = slot.directory.filter(|_| source.chunked) else { return Ok(None) };
        for name in spare_names(source.attr.inode) {
            if let Some(begun) = self.child(directory, &name)?
                && begun.attr.nlink == 1
                && name != slot.name
                && self.is_copy_of(source, &begun)?
                && (!begun.chunked || self.has_contents(source, &begun)?)
            {
                return Ok(Some((begun, Naming::Move(directory, name))));
            }
        }
        Ok(None)
    }

    fn is_copy_of(&self, source: &Inode, file: &Inode) -> Result<bool> {
        let id = source.attr.inode;
        Ok(file.attr.inode != id
            && Origin::source_of(self.live, file)? == Some(id)
            && !self.scope.is_wanted(file.attr.inode)?)
    }

    /// `None` if using the snapshot's own inode would change what somebody else has.
    fn naming_of_own(
        &self,
        slot: &Slot,
        source: &Inode,
        own: &Inode,
        is_in_place: bool,
    ) -> Result<Option<Naming>> {
        let id = own.attr.inode;
        if own.attr.nlink == 0 {
            // The trash may have the only copy of a newer version.
            let is_newer = self.live.get(&key::trashed(id))?.is_some() && !self.has_contents(source, own)?;
            let is_free =
                !is_newer && !self.is_pinned(own)? && self.scope.is_exported(own.parent)? == slot.is_exported;
            return Ok(is_free.then_some(Naming::Link));
        }
        // No lease is granted on a running program.
        if self.scope.job.force
            && self.open.user(id, Purpose::Execution).is_some()
            && !self.has_contents(source, own)?
        {
            return Ok(None);
        }
        if is_in_place {
            return Ok(
                (self.is_only_inside(slot, own)? || self.is_intact(source, own)?).then_some(Naming::InPlace)
            );
        }
        let (from, name) = links(self.live, id, 1)?.pop().ok_or(Errno::EIO)?;
        if !self.is_only_inside(slot, own)? || self.scope.is_exported(from)? != slot.is_exported {
            return Ok(None);
        }
        Ok(match (own.attr.nlink, source.attr.nlink) {
            (1, 1) => Some(Naming::Move(from, name)),
            _ => (!slot.is_exported).then_some(Naming::Link),
        })
    }

    /// Whether a session may still read or write a removed file.
    pub(crate) fn is_pinned(&self, file: &Inode) -> Result<bool> {
        let has_pin = !rows_below(self.live, &key::prefix1(key::PIN, file.attr.inode.0), 1)?.is_empty();
        Ok(file.attr.nlink == 0 && (has_pin || !writers(self.live, file)?.is_empty()))
    }

    fn is_only_inside(&self, slot: &Slot, file: &Inode) -> Result<bool> {
        for (directory, name) in links(self.live, file.attr.inode, file.attr.nlink as usize)? {
            if (Some(directory), &name) != (slot.directory, &slot.name) && !self.scope.contains(directory)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether a file needs no change at all, and no further name.
    fn is_intact(&self, source: &Inode, own: &Inode) -> Result<bool> {
        for (directory, name) in self.scope.wanted_names(own.attr.inode)? {
            if self.live.get(&key::link(own.attr.inode, directory, &name))?.is_none()
                || !self.scope.contains(directory)?
            {
                return Ok(false);
            }
        }
        let (old, new) = (Description::of(&self.scope.at, source)?, Description::of(self.live, own)?);
        Ok((old.settings, old.mtime, old.flags) == (new.settings, new.mtime, new.flags)
            && self.has_contents(source, own)?)
    }

    fn displacement(&self, slot: &Slot, occupant: &Inode) -> Result<Displacement> {
        if self.will_move(slot, occupant)? {
            return Ok(Displacement::Park);
        }
        let has_children = occupant.is_directory()
            && occupant.attr.size > u64::from(self.data_file(slot, occupant)?.is_some());
        Ok(match has_children {
            false => Displacement::Remove,
            true if slot.is_top || slot.is_exported => Displacement::Await,
            true => Displacement::Park,
        })
    }

    /// The file that holds the data of a znode with children.
    pub(crate) fn data_file(&self, slot: &Slot, znode: &Inode) -> Result<Option<Inode>> {
        if slot.is_exported { self.child(znode.attr.inode, &constant_name(DATA_NAME)) } else { Ok(None) }
    }

    /// A free name in a directory, under which an inode or its copy can wait.
    pub(crate) fn spare_name(&self, directory: InodeId, id: InodeId) -> Result<EntryName> {
        for name in spare_names(id) {
            let row = key::dentry(directory, &name);
            if self.live.get(&row)?.is_none() && self.scope.at.get(&row)?.is_none() {
                return Ok(name);
            }
        }
        Err(protocol::meta::MetaError::Refused(format!(
            "entries named {SPARE_PREFIX}{}-* are in the way",
            id.0
        ))
        .into())
    }
}

fn spare_names(id: InodeId) -> impl Iterator<Item = EntryName> {
    (0..SPARE_NAMES_MAX)
        .map(move |number| EntryName::new(format!("{SPARE_PREFIX}{}-{number}", id.0)).expect("a legal name"))
}
