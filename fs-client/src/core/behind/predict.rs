//! Whether a change can be deferred, and what it does to the copies.
//!
//! Only success is predicted. A change that would fail is sent synchronously, so every error comes from the leader.

use super::allowances::Shortage;
use super::policy::{COLD_ENTRIES, DIRECTORY_STREAK, FILE_STREAK};
use super::xattrs::{Knowledge, Xattrs};
use super::{Behind, Extents, Lease, State};
use crate::core::cache::Name;
use protocol::attr::FILE_SIZE_MAX;
use protocol::attr_rules::{self, LINKS_MAX};
use protocol::batch::{Deferred, Grant};
use protocol::lease::Parts;
use protocol::meta::{NewNode, RenameMode, SetAttr, WriteOp};
use protocol::posix_acl::ACCESS_XATTR;
use protocol::precondition::{Precondition, Subject};
use protocol::qualifier::Qualifier;
use protocol::terms::Amount;
use protocol::{Attr, EntryName, FileKind, InodeId, Timestamp};
use std::time::Duration;

/// What a change counts for in a batch, beside the contents that it writes.
pub(super) const CHANGE_BYTES: usize = 640;
/// Attributes of entries without a lease are asked for from this many changes in a row on.
const SETATTR_STREAK: u32 = 4;

/// Why a change is not deferred now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Send it to the leader.
    Synchronous,
    /// A synchronous change of one of its inodes is in flight.
    Changing,
    /// This batch may bring what is missing.
    Asked(u64),
    /// It is not known what a directory has under this name.
    Unknown(Name),
}

/// What a deferred change has done.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Prediction {
    /// Of the inode that was created, linked or changed.
    pub(crate) attr: Option<Attr>,
    /// The parts of read leases that are outdated until the commit.
    pub(crate) inodes: Vec<(InodeId, Parts)>,
    /// Names, and the inode that each has now if the kernel may cache that.
    pub(crate) names: Vec<(Name, Option<InodeId>)>,
    pub(crate) removed: Option<InodeId>,
    /// The caller has to wait for this batch.
    pub(crate) barrier: u64,
}

type Checked<T> = Result<T, Verdict>;

fn require(condition: bool) -> Checked<()> {
    if condition { Ok(()) } else { Err(Verdict::Synchronous) }
}

fn is_directory(lease: &Lease) -> bool {
    lease.attr.kind == FileKind::Directory
}

/// What a change of an extended attribute leads to, if that can be predicted.
fn changed_xattrs(lease: &Lease, op: &WriteOp, qualifier: Option<Qualifier>) -> Option<(Xattrs, Attr)> {
    let change = match op {
        WriteOp::Setxattr { name, value, mode, .. } => (&name[..], Some((&value[..], *mode))),
        WriteOp::Removexattr { name, .. } => (&name[..], None),
        _ => return None,
    };
    lease.xattrs.all()?.changed(lease.attr, change, qualifier == Some(Qualifier::ClearSetgid))
}

/// A change that is being applied.
pub(super) struct Applying {
    now: Duration,
    time: Timestamp,
    qualifier: Option<Qualifier>,
    pub(super) prediction: Prediction,
}

impl Applying {
    pub(super) fn new(now: Duration, time: Timestamp) -> Self {
        Self { now, time, qualifier: None, prediction: Prediction::default() }
    }
}

impl Behind {
    /// Defers a change if it can. `may_ask`: leases that it lacks may be asked for. `is_open`: whether a file has a handle.
    pub(crate) fn defer(
        &mut self,
        now: Duration,
        (op, qualifier, preconditions): (&WriteOp, Option<Qualifier>, &[Precondition]),
        may_ask: bool,
        is_open: impl Fn(InodeId) -> bool,
    ) -> Checked<Prediction> {
        require(self.is_enabled && self.has_room(now))?;
        self.ask_for_missing(now, op, may_ask)?;
        let moved = self.check(op, is_open)?;
        preconditions.iter().try_for_each(|precondition| self.check_precondition(precondition))?;
        let (quota, growth) = self.growth(op);
        self.spend(quota, growth, may_ask)?;
        let bytes = CHANGE_BYTES + self.payload(op, moved);
        self.make_room(bytes);
        self.note_growth(quota, growth);
        let mut change = Applying { qualifier, ..Applying::new(now, self.clock.next(now)) };
        let created = self.apply(&mut change, op);
        let mut op = op.clone();
        if let WriteOp::Create { handle, .. } = &mut op {
            *handle = None;
        }
        let open = &mut self.stream.open;
        open.extras.qualifiers.extend(change.qualifier.map(|qualifier| (open.changes as u32, qualifier)));
        self.append(now, bytes, Deferred { op, time: change.time, created });
        if moved.into_iter().flatten().any(|inode| self.policy.was_synced(now, inode)) {
            change.prediction.barrier = self.stream.changed_in;
        }
        Ok(change.prediction)
    }

    /// The bytes that a change makes the leader write or remove, beside names and attributes.
    fn payload(&self, op: &WriteOp, moved: [Option<InodeId>; 2]) -> usize {
        let xattr_bytes = |inode: &InodeId| self.leases[inode].xattr_bytes();
        match op {
            // A directory inherits two ACLs.
            WriteOp::Create { parent, node, .. } => node.target.len() + 2 * xattr_bytes(parent),
            // A truncation writes what is left of the contents.
            WriteOp::Setattr { inode, change: SetAttr { size: Some(_), .. } } => self.leases[inode].bytes(),
            WriteOp::Setxattr { name, value, .. } => name.len() + value.len(),
            WriteOp::Rmdir { parent, name } => {
                self.leases[parent].entry(name).flatten().iter().map(xattr_bytes).sum()
            }
            _ => moved.iter().flatten().map(xattr_bytes).sum(),
        }
    }

    /// The quota that a change counts against, and what it adds.
    fn growth(&self, op: &WriteOp) -> (Option<InodeId>, Amount) {
        match op {
            WriteOp::Create { parent, .. } => (self.leases[parent].quota, Amount { bytes: 0, inodes: 1 }),
            WriteOp::Setattr { inode, change: SetAttr { size: Some(size), .. } } => {
                let lease = &self.leases[inode];
                (lease.quota, Amount { bytes: size.saturating_sub(lease.attr.size), inodes: 0 })
            }
            _ => (None, Amount::ZERO),
        }
    }

    /// Takes room from the allowance below a quota.
    fn spend(&mut self, quota: Option<InodeId>, amount: Amount, may_ask: bool) -> Checked<()> {
        match quota.map_or(Ok(false), |quota| self.allowances.spend(quota, amount)) {
            Ok(false) => {}
            Ok(true) => _ = self.ask_for_terms(),
            Err(Shortage::UntilRenewed) if may_ask => return Err(Verdict::Asked(self.ask_for_terms())),
            Err(_) => return Err(Verdict::Synchronous),
        }
        Ok(())
    }

    /// The open batch adds this, which has been spent.
    pub(super) fn note_growth(&mut self, quota: Option<InodeId>, amount: Amount) {
        if let Some(quota) = quota {
            let growth = self.stream.open.growth.entry(quota).or_default();
            *growth = growth.plus(amount);
        }
    }

    pub(super) fn append(&mut self, since: Duration, bytes: usize, change: Deferred) {
        self.stream.changed_in = self.stream.open_number();
        self.stream.open.count(since, bytes);
        self.stream.open.batch.changes.push(change);
    }

    /// Asks for the leases that are missing, if they are worth it.
    fn ask_for_missing(&mut self, now: Duration, op: &WriteOp, may_ask: bool) -> Checked<()> {
        let (directories, names, inode, streak) = match op {
            WriteOp::Create { parent, .. } => ([*parent; 2], [None; 2], None, 1),
            WriteOp::Link { inode, parent, .. } => ([*parent; 2], [None; 2], Some(*inode), 1),
            WriteOp::Unlink { parent, name } | WriteOp::Rmdir { parent, name } => {
                ([*parent; 2], [Some((*parent, name)), None], None, 1)
            }
            WriteOp::Rename { parent, name, new_parent, new_name, .. } => {
                ([*parent, *new_parent], [Some((*parent, name)), Some((*new_parent, new_name))], None, 1)
            }
            WriteOp::Setattr { inode, change } if change.size.is_none() || self.has_lease(*inode) => {
                ([COLD_ENTRIES; 2], [None; 2], Some(*inode), SETATTR_STREAK)
            }
            WriteOp::Setxattr { inode, .. } | WriteOp::Removexattr { inode, .. }
                if self.has_lease(*inode) =>
            {
                return Ok(());
            }
            _ => return Err(Verdict::Synchronous),
        };
        let mut missing: Vec<_> =
            directories.into_iter().filter(|id| *id != COLD_ENTRIES && !self.has_lease(*id)).collect();
        missing.dedup();
        if !missing.is_empty() {
            let wanted =
                missing.iter().filter(|id| may_ask && self.policy.wants(now, **id, DIRECTORY_STREAK));
            require(wanted.count() == missing.len())?;
            return Err(Verdict::Asked(self.ask(&missing.iter().map(|id| (*id, 0)).collect::<Vec<_>>())));
        }
        missing.extend(inode);
        for (parent, name) in names.into_iter().flatten() {
            missing.extend(self.entry(parent, name)?);
        }
        missing.retain(|id| !self.has_lease(*id));
        if !missing.is_empty() {
            require(may_ask && self.policy.wants(now, COLD_ENTRIES, streak))?;
            let siblings = self.policy.miss();
            return Err(Verdict::Asked(
                self.ask(&missing.iter().map(|id| (*id, siblings)).collect::<Vec<_>>()),
            ));
        }
        Ok(())
    }

    /// A lease under which changes may be deferred now.
    fn usable(&self, inode: InodeId) -> Checked<&Lease> {
        let lease = self.served(inode).filter(|lease| lease.state == State::Held && lease.attr.nlink > 0);
        let lease = lease.filter(|lease| lease.xattrs != Knowledge::Nothing).ok_or(Verdict::Synchronous)?;
        if self.is_changing(lease) { Err(Verdict::Changing) } else { Ok(lease) }
    }

    fn entry(&self, parent: InodeId, name: &EntryName) -> Checked<Option<InodeId>> {
        let directory = self.usable(parent)?;
        // The leader reserves it in the cluster's root.
        require(is_directory(directory) && name.as_bytes() != b".zabfs")?;
        directory.entry(name).ok_or_else(|| Verdict::Unknown((parent, name.clone())))
    }

    /// An entry whose name may be taken away.
    fn movable(&self, parent: InodeId, name: &EntryName) -> Checked<&Lease> {
        let lease = self.usable(self.entry(parent, name)?.ok_or(Verdict::Synchronous)?)?;
        require(lease.covers_names).map(|()| lease)
    }

    /// The leases keep it met until the change is committed, so the batch need not carry it.
    fn check_precondition(&self, precondition: &Precondition) -> Checked<()> {
        let inode = match &precondition.subject {
            Subject::Inode(inode) => Some(*inode),
            Subject::Entry(parent, name) => self.entry(*parent, name)?,
        };
        let Some(lease) = inode.map(|inode| self.usable(inode)).transpose()? else { return Ok(()) };
        let acl = precondition.acl.and_then(|_| lease.xattrs.all()?.acl(ACCESS_XATTR));
        require(precondition.is_met_by(&lease.attr, acl.as_ref()))
    }

    /// Whether the change would succeed. Returns the files whose names it changes.
    fn check(&self, op: &WriteOp, is_open: impl Fn(InodeId) -> bool) -> Checked<[Option<InodeId>; 2]> {
        // Only the leader pins open files, and unknown extended attributes could make the transaction too large.
        let removable = |lease: &Lease| {
            let is_free = !is_open(lease.attr.inode) && lease.buffered_since.is_none();
            let is_small = lease.xattrs.all().is_some();
            require(is_small && if is_directory(lease) { lease.attr.size == 0 } else { is_free })
        };
        let file = |lease: &Lease| (!is_directory(lease)).then_some(lease.attr.inode);
        match op {
            WriteOp::Create { parent, name, node, .. } => {
                require(self.entry(*parent, name)?.is_none() && !self.numbers.is_empty())?;
                require(node.target.is_empty() != (node.kind == FileKind::Symlink))?;
                require(self.leases[parent].attr.nlink < u32::MAX).map(|()| [None; 2])
            }
            WriteOp::Link { inode, parent, name } => {
                let lease = self.usable(*inode)?;
                require(
                    self.entry(*parent, name)?.is_none()
                        && !is_directory(lease)
                        && lease.attr.nlink < LINKS_MAX
                        && lease.quota == self.leases[parent].quota,
                )?;
                Ok([Some(*inode), None])
            }
            WriteOp::Unlink { parent, name } | WriteOp::Rmdir { parent, name } => {
                let lease = self.movable(*parent, name)?;
                require(is_directory(lease) == matches!(op, WriteOp::Rmdir { .. }))?;
                removable(lease).map(|()| [file(lease), None])
            }
            WriteOp::Rename { parent, name, new_parent, new_name, mode } => {
                let source = self.movable(*parent, name)?;
                // Two mounts with disjoint leases could move directories into a cycle.
                require(*mode != RenameMode::Exchange && (!is_directory(source) || parent == new_parent))?;
                require(self.usable(*new_parent)?.quota == self.leases[parent].quota)?;
                if self.entry(*new_parent, new_name)?.is_none() {
                    return Ok([file(source), None]);
                }
                let target = self.movable(*new_parent, new_name)?;
                require(*mode == RenameMode::Replace && target.attr.inode != source.attr.inode)?;
                require(is_directory(source) == is_directory(target))?;
                removable(target).map(|()| [file(source), file(target)])
            }
            WriteOp::Setattr { inode, change } => {
                let lease = self.usable(*inode)?;
                let may_resize = |size| lease.inline.is_some() && size <= FILE_SIZE_MAX;
                require(
                    lease.xattrs.all().is_some()
                        && change.size.is_none_or(may_resize)
                        && attr_rules::has_legal_times(change),
                )?;
                Ok([None; 2])
            }
            WriteOp::Setxattr { inode, .. } | WriteOp::Removexattr { inode, .. } => {
                require(changed_xattrs(self.usable(*inode)?, op, None).is_some()).map(|()| [None; 2])
            }
            _ => Err(Verdict::Synchronous),
        }
    }

    /// Returns the inode that it creates.
    fn apply(&mut self, change: &mut Applying, op: &WriteOp) -> Option<InodeId> {
        match op {
            WriteOp::Create { parent, name, node, .. } => {
                return Some(self.create(change, (*parent, name), node));
            }
            WriteOp::Link { inode, parent, name } => {
                self.touch(change, *inode, false, |lease| lease.attr.nlink += 1);
                self.add_name(change, (*parent, name), *inode);
                change.prediction.attr = Some(self.leases[inode].attr);
            }
            WriteOp::Unlink { parent, name } | WriteOp::Rmdir { parent, name } => {
                self.unlink(change, (*parent, name))
            }
            WriteOp::Rename { parent, name, new_parent, new_name, .. } => {
                if self.leases[new_parent].entry(new_name) != Some(None) {
                    self.unlink(change, (*new_parent, new_name));
                }
                let inode = self.remove_name(change, (*parent, name));
                self.add_name(change, (*new_parent, new_name), inode);
            }
            WriteOp::Setattr { inode, change: set } => self.set(change, *inode, set),
            WriteOp::Setxattr { inode, .. } | WriteOp::Removexattr { inode, .. } => {
                let qualifier = change.qualifier;
                self.touch(change, *inode, false, |lease| {
                    let (xattrs, attr) = changed_xattrs(lease, op, qualifier).expect("it was checked");
                    (lease.xattrs, lease.attr) = (Knowledge::All(xattrs), attr);
                });
            }
            _ => unreachable!("it was checked"),
        }
        None
    }

    /// Changes a copy, and its ctime.
    pub(super) fn touch(
        &mut self,
        change: &mut Applying,
        inode: InodeId,
        names_change: bool,
        edit: impl FnOnce(&mut Lease),
    ) {
        let batch = self.stream.open_number();
        let was_unused = self.edit(inode, |lease| {
            let was_unused = lease.changed_in == 0;
            (lease.changed_in, lease.last_batch, lease.used_at, lease.attr.ctime) =
                (batch, batch, change.now, change.time);
            edit(lease);
            was_unused
        });
        if was_unused.expect("only leased inodes are changed") {
            self.policy.hit();
        }
        self.stream.open.touched.insert(inode);
        change.prediction.inodes.push((inode, Self::hidden_parts(names_change)));
    }

    fn create(
        &mut self,
        change: &mut Applying,
        (parent, name): (InodeId, &EntryName),
        node: &NewNode,
    ) -> InodeId {
        let inode = self.take_number();
        let directory = &self.leases[&parent];
        let mut attr = attr_rules::created(&directory.attr, node, inode, change.time);
        // Without a default ACL the umask applies.
        let rules = directory.xattrs.all().filter(|xattrs| xattrs.has_default_acl());
        change.qualifier = rules.and(change.qualifier);
        let unmasked = if let Some(Qualifier::Unmasked(mode)) = change.qualifier { Some(mode) } else { None };
        let xattrs = rules.map(|rules| rules.inherited(&mut attr, unmasked)).unwrap_or_default();
        let mut grant = Grant::new(attr, parent, directory.inline_limit);
        grant.covers_names = true;
        grant.inline = (node.kind == FileKind::File).then(Default::default);
        grant.entries = (node.kind == FileKind::Directory).then(Vec::new);
        let lease = Lease {
            changed_in: self.stream.open_number(),
            xattrs: Knowledge::All(xattrs),
            quota: directory.quota,
            pool: directory.pool,
            is_fresh: node.kind == FileKind::File,
            ticket: self.staging.take_ticket(inode),
            ..Lease::new(change.now, self.newest_update, grant, None)
        };
        self.insert(lease);
        self.touch(change, inode, true, |_| {});
        self.add_name(change, (parent, name), inode);
        change.prediction.attr = Some(attr);
        inode
    }

    fn add_name(&mut self, change: &mut Applying, (parent, name): (InodeId, &EntryName), inode: InodeId) {
        let (time, lease) = (change.time, self.leases.get_mut(&inode).expect("it was checked"));
        lease.names.retain(|_| lease.attr.kind != FileKind::Directory);
        lease.names.push((parent, name.clone()));
        let (links, covers_names) = (u32::from(is_directory(lease)), lease.covers_names);
        self.touch(change, parent, false, |directory| {
            directory.set_entry(name, Some(inode));
            directory.attr = Attr {
                size: directory.attr.size + 1,
                nlink: directory.attr.nlink + links,
                mtime: time,
                ..directory.attr
            };
        });
        change.prediction.names.push(((parent, name.clone()), covers_names.then_some(inode)));
    }

    fn remove_name(&mut self, change: &mut Applying, (parent, name): (InodeId, &EntryName)) -> InodeId {
        let (time, inode) =
            (change.time, self.leases[&parent].entry(name).flatten().expect("it was checked"));
        let links = u32::from(is_directory(&self.leases[&inode]));
        self.touch(change, inode, true, |lease| {
            lease.names.retain(|known| (known.0, &known.1) != (parent, name))
        });
        self.touch(change, parent, false, |directory| {
            directory.set_entry(name, None);
            let size = directory.attr.size.saturating_sub(1);
            directory.attr =
                Attr { size, nlink: directory.attr.nlink - links, mtime: time, ..directory.attr };
        });
        change.prediction.names.push(((parent, name.clone()), None));
        inode
    }

    fn unlink(&mut self, change: &mut Applying, (parent, name): (InodeId, &EntryName)) {
        let inode = self.remove_name(change, (parent, name));
        let lease = self.leases.get_mut(&inode).expect("it was checked");
        lease.attr.nlink = if is_directory(lease) { 0 } else { lease.attr.nlink - 1 };
        if lease.attr.nlink == 0 {
            // For the log, should the change be lost.
            lease.names.push((parent, name.clone()));
            self.append_return(inode);
            change.prediction.removed = Some(inode);
        }
    }

    fn set(&mut self, change: &mut Applying, inode: InodeId, set: &SetAttr) {
        let time = change.time;
        self.touch(change, inode, false, |lease| {
            if let (Some(size), Some(bytes)) = (set.size, &mut lease.inline) {
                bytes.truncate(usize::try_from(size).unwrap_or(usize::MAX));
                lease.is_fresh &= size == 0;
                lease.attr =
                    Attr { size, blocks: (bytes.len() as u64).div_ceil(512), mtime: time, ..lease.attr };
            }
            if set.kill_privileges {
                attr_rules::kill_privileges(&mut lease.attr);
            }
            attr_rules::set(&mut lease.attr, set, time);
        });
        change.prediction.attr = Some(self.leases[&inode].attr);
    }

    /// Whether a write to a file may be buffered now. `place` is given the size that the file has without its buffer, and says
    /// what size it has with that, and where the write ends. Returns the former.
    pub(crate) fn may_buffer(
        &mut self,
        now: Duration,
        inode: InodeId,
        may_ask: bool,
        place: impl FnOnce(u64) -> (u64, u64),
    ) -> Checked<u64> {
        require(self.is_enabled && self.has_room(now))?;
        let Some(lease) = self.leases.get(&inode) else {
            require(may_ask && self.policy.wants(now, inode, FILE_STREAK))?;
            return Err(Verdict::Asked(self.ask(&[(inode, 0)])));
        };
        // A write has to remove privileges before it returns.
        let is_plain = lease.xattrs.all().is_some() && lease.attr.mode & (libc::S_ISUID | libc::S_ISGID) == 0;
        require(lease.state == State::Held && !lease.is_stale && is_plain)?;
        let (quota, committed) = (lease.quota, lease.attr.size);
        let (size, end) = quota.map_or((0, 0), |_| place(committed));
        self.spend(quota, Amount { bytes: end.saturating_sub(size), inodes: 0 }, may_ask)?;
        let lease = self.leases.get_mut(&inode).expect("it was there");
        (lease.used_at, lease.charged_end) = (now, lease.charged_end.max(end));
        Ok(committed)
    }

    /// Whether a file with bytes up to `end` is small enough to be inline.
    pub(crate) fn stays_inline(&self, inode: InodeId, end: u64) -> bool {
        self.leases.get(&inode).is_some_and(|lease| lease.attr.size.max(end) <= lease.inline_limit.into())
    }

    /// Whether a file's buffered writes can enter the stream now, because it stays inline.
    pub(crate) fn takes_inline(&self, inode: InodeId, extents: &Extents) -> bool {
        // A file without a name ends with its last handle, whose close does not wait for the stream.
        self.served(inode).filter(|lease| lease.attr.nlink > 0).is_some_and(|lease| {
            lease.inline.is_some() && extents.end() <= lease.inline_limit.into() && !self.is_changing(lease)
        })
    }

    /// Moves them there, as one write. They are acknowledged already, so no limit applies. The last was made at `written_at`.
    pub(crate) fn write_inline(
        &mut self,
        now: Duration,
        inode: InodeId,
        (extents, written_at): (Extents, Option<Timestamp>),
    ) -> Prediction {
        let end = extents.end() as usize;
        let lease = &self.leases[&inode];
        let since = lease.buffered_since.unwrap_or(now);
        let bytes = CHANGE_BYTES + end.max(lease.bytes());
        let time = written_at.filter(|at| *at > lease.attr.ctime).unwrap_or_else(|| self.clock.next(now));
        let (quota, growth) =
            (lease.quota, Amount { bytes: (end as u64).saturating_sub(lease.attr.size), inodes: 0 });
        self.make_room(bytes);
        self.note_growth(quota, growth);
        let mut change = Applying::new(now, time);
        let (time, mut start, mut data) = (change.time, end, Vec::new());
        self.touch(&mut change, inode, false, |lease| {
            lease.is_fresh = false;
            let contents = lease.inline.as_mut().expect("it takes them");
            contents.resize(contents.len().max(end), 0);
            for (offset, run) in extents.into_runs().map(|(offset, run)| (offset, Vec::from(run))) {
                start = start.min(offset as usize);
                contents[offset as usize..][..run.len()].copy_from_slice(&run);
            }
            data = contents[start..end].to_vec();
            let (size, blocks) = (lease.attr.size.max(end as u64), (contents.len() as u64).div_ceil(512));
            lease.attr = Attr { size, blocks, mtime: time, ..lease.attr };
        });
        let op = WriteOp::WriteInline { inode, offset: Some(start as u64), data, kill_privileges: false };
        self.append(since, bytes, Deferred { op, time, created: None });
        change.prediction
    }

    /// A program has synced a file.
    pub(crate) fn note_sync(&mut self, now: Duration, inode: InodeId) {
        self.policy.note_sync(now, inode);
    }
}
