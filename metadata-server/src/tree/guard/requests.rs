//! What each request needs of a [`Guard`]. Requests that only give up what the session holds need nothing.
//!
//! A match on a `#[non_exhaustive]` enum needs a wildcard, which must deny.

use super::{Denial, Guard, READ, SEARCH, SETGID, STICKY, Verdict, WRITE, descend, is_allowed};
use crate::state::{Dentry, Inode, StoreError, key, load};
use crate::tree::coordination::rows;
use crate::tree::leases::write_mode;
use protocol::batch::Batch;
use protocol::coordination::private::PrivateNames;
use protocol::coordination::transaction::Step;
use protocol::coordination::watch::normalize;
use protocol::coordination::{Kind, Op, Permissions, Read, Target};
use protocol::lease::{Fetch, LeaseChange, WriteMode};
use protocol::meta::{LockRequest, LockResource, NewNode, ReadOp, SetAttr, SetTime, WriteOp};
use protocol::posix_acl::is_acl;
use protocol::qualifier::Qualifier;
use protocol::{EntryName, Errno, FileKind, InodeId};

const NEEDS_ROOT: Verdict = Err(Denial::Squashed(Errno::EPERM));

impl Guard<'_> {
    pub(crate) fn check(&self, id: InodeId, wanted: u32) -> Verdict {
        self.inode(id, wanted).map(drop)
    }

    /// For what belongs to the whole cluster, such as named locks and queues.
    pub(crate) fn global(&self) -> Verdict {
        if self.scope.subtree.is_some() { Err(Denial::Outside) } else { Ok(()) }
    }

    /// For what acts as the superuser of the whole cluster, such as calls for znodes.
    pub(crate) fn superuser(&self) -> Verdict {
        self.global()?;
        if self.scope.root_squash { NEEDS_ROOT } else { Ok(()) }
    }

    /// For a directory's quota and snapshots. Those of the subtree's own directory bind its manager.
    pub(crate) fn manage(&self, directory: InodeId) -> Verdict {
        if !self.scope.manages || self.top == Some(directory) {
            return Err(Denial::Outside);
        }
        self.check(directory, 0)
    }

    /// For any use of a name: a private one goes with its directory, and any other with the whole cluster.
    fn name(&self, name: &EntryName) -> Verdict {
        match PrivateNames::split(name) {
            Some((names, _)) => self.check(names.directory(), SEARCH),
            None => self.global(),
        }
    }

    /// For a named lock, queue, barrier or service. Their default modes allow everything to every user.
    fn named(&self, kind: Kind, name: &EntryName, wanted: u32) -> Verdict {
        self.name(name)?;
        let subjects = [(PrivateNames::parent_of(kind, name), SEARCH), ((kind, Some(name.clone())), wanted)];
        for (subject, wanted) in subjects {
            let Some(row) = rows::permissions(&subject).filter(|_| self.scope.root_squash) else {
                continue;
            };
            let granted = match load(self.state, &row)? {
                Some(Permissions { uid: 0, gid: 0, mode }) => mode,
                Some(Permissions { uid: 0, mode, .. }) => mode | mode >> 3,
                _ => wanted,
            };
            if granted & wanted != wanted {
                return Err(Denial::Squashed(Errno::EACCES));
            }
        }
        Ok(())
    }

    fn named_lock(&self, name: &EntryName, request: &LockRequest) -> Verdict {
        self.named(Kind::Lock, name, if request.exclusive { WRITE } else { READ })
    }

    pub(crate) fn lookup(&self, parent: InodeId, name: &EntryName) -> Verdict {
        let leads_to_subtree =
            self.approach.iter().any(|(directory, next)| (*directory, next) == (parent, name));
        if leads_to_subtree { Ok(()) } else { self.check(parent, SEARCH) }
    }

    fn resource(&self, resource: &LockResource) -> Verdict {
        match resource {
            LockResource::Flock(inode) | LockResource::Posix(inode) => self.check(*inode, READ),
            LockResource::Named(name) => self.name(name),
        }
    }

    #[deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
    pub(crate) fn read(&self, op: &ReadOp) -> Verdict {
        match op {
            ReadOp::Lookup { parent, name } => self.lookup(*parent, name),
            ReadOp::Getxattr { name, .. } if self.scope.root_squash && name.starts_with(b"trusted.") => {
                NEEDS_ROOT
            }
            ReadOp::Getxattr { inode, name } if name.starts_with(b"user.") => self.check(*inode, READ),
            ReadOp::Getattr(inode)
            | ReadOp::Readlink(inode)
            | ReadOp::Listxattr(inode)
            | ReadOp::Path(inode)
            | ReadOp::Getxattr { inode, .. } => self.check(*inode, 0),
            ReadOp::View { inode, .. } | ReadOp::Confirm { inode, .. } => self.check(*inode, READ),
            ReadOp::Readdir { inode, .. } => self.check(*inode, READ | SEARCH),
            ReadOp::Parent(inode) => self.check(self.inode(*inode, 0)?.parent, 0),
            ReadOp::TestLock { resource, .. } | ReadOp::LockState(resource) => self.resource(resource),
            ReadOp::NamedLocks => self.global(),
            ReadOp::StatfsAt(_) | ReadOp::WaitState { .. } => Ok(()),
            ReadOp::RetiredStatfs(never) => match *never {},
        }
    }

    pub(crate) fn fetch(&self, fetch: &Fetch) -> Verdict {
        match fetch {
            Fetch::Attributes(inode) => self.check(*inode, 0),
            Fetch::Entry { parent, name } => self.check(*parent, SEARCH).or_else(|denial| {
                // The answer for a missing name would lease the directory.
                let exists = self.state.get(&key::dentry(*parent, name))?.is_some();
                if exists { self.lookup(*parent, name) } else { Err(denial) }
            }),
            Fetch::Entries { parent, .. } => self.check(*parent, READ | SEARCH),
            Fetch::View { inode, .. } | Fetch::Open { inode, .. } => self.check(*inode, READ),
        }
    }

    #[deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
    pub(crate) fn change(&self, op: &WriteOp) -> Verdict {
        self.scope.check_privilege(op).map_err(Denial::Squashed)?;
        match op {
            WriteOp::Create { parent, node, .. } | WriteOp::Tmpfile { parent, node, .. } => {
                self.create(*parent, node)
            }
            WriteOp::Link { inode, parent, .. } => {
                self.check(*parent, WRITE | SEARCH).and_then(|()| self.check(*inode, READ | WRITE))
            }
            WriteOp::Unlink { parent, name } | WriteOp::Rmdir { parent, name } => self.remove(*parent, name),
            WriteOp::Rename { parent, name, new_parent, new_name, .. } => {
                self.remove(*parent, name).and_then(|()| self.remove(*new_parent, new_name))
            }
            WriteOp::Setattr { inode, change } => self.setattr(*inode, change),
            WriteOp::Setxattr { inode, name, .. } | WriteOp::Removexattr { inode, name } if is_acl(name) => {
                let mode = self.inode(*inode, 0)?.attr.mode;
                self.setattr(*inode, &SetAttr { mode: Some(mode), ..SetAttr::default() })
            }
            // A writer can finish what it began while the file was inside.
            WriteOp::CommitWrite { inode, .. }
                if self.held(*inode)? != WriteMode::None && !self.scope.root_squash =>
            {
                Ok(())
            }
            WriteOp::Setxattr { inode, .. }
            | WriteOp::Removexattr { inode, .. }
            | WriteOp::WriteInline { inode, .. }
            | WriteOp::CommitWrite { inode, .. } => self.check(*inode, READ | WRITE),
            WriteOp::Hold(inode) => self.check(*inode, READ),
            WriteOp::Lock { resource: LockResource::Named(name), request, .. } => {
                self.named_lock(name, request)
            }
            WriteOp::Lock { resource, .. } | WriteOp::KeepLocks(resource) => self.resource(resource),
            WriteOp::BreakLock { name } => self.name(name),
            WriteOp::Unlock { .. }
            | WriteOp::CancelWait { .. }
            | WriteOp::StopWaiting { .. }
            | WriteOp::ReturnLocks { .. } => Ok(()),
            protocol::retired_write!(never) => match *never {},
        }
    }

    pub(crate) fn qualified_change(&self, op: &WriteOp, qualifier: Qualifier) -> Verdict {
        match op {
            WriteOp::Setattr { inode, .. } if qualifier == Qualifier::Access => self.check(*inode, READ),
            _ => [op].into_iter().chain(&qualifier.whiteout(op)).try_for_each(|op| self.change(op)),
        }
    }

    fn create(&self, parent: InodeId, node: &NewNode) -> Verdict {
        let directory = self.inode(parent, WRITE | SEARCH)?.attr;
        let inherits_root = directory.gid == 0 && directory.mode & SETGID != 0;
        let runs_as_root = inherits_root && node.kind != FileKind::Directory && node.mode & SETGID != 0;
        if self.scope.root_squash && runs_as_root { NEEDS_ROOT } else { Ok(()) }
    }

    fn remove(&self, parent: InodeId, name: &EntryName) -> Verdict {
        let directory = self.inode(parent, WRITE | SEARCH)?.attr;
        if self.scope.root_squash
            && directory.uid == 0
            && directory.mode & STICKY != 0
            && let Some(entry) = load::<Dentry>(self.state, &key::dentry(parent, name))?
            && self.inode(entry.inode, 0)?.attr.uid == 0
        {
            return NEEDS_ROOT;
        }
        Ok(())
    }

    fn setattr(&self, id: InodeId, change: &SetAttr) -> Verdict {
        let attr = self.inode(id, 0)?.attr;
        let needs_owner = [change.mode, change.uid, change.gid].iter().any(Option::is_some)
            || [change.atime, change.mtime].iter().any(|time| matches!(time, Some(SetTime::At(_))));
        let runs_as_root = attr.kind != FileKind::Directory
            && change.gid.unwrap_or(attr.gid) == 0
            && change.mode.is_some_and(|mode| mode & SETGID != 0);
        if self.scope.root_squash && (runs_as_root || (attr.uid == 0 && needs_owner)) {
            return NEEDS_ROOT;
        }
        let needs_write = attr.uid == 0 || change.size.is_some();
        if needs_write && !self.permits(&attr, WRITE)? {
            Err(Denial::Squashed(Errno::EACCES))
        } else {
            Ok(())
        }
    }

    fn held(&self, id: InodeId) -> Result<WriteMode, StoreError> {
        let inode = load::<Inode>(self.state, &key::inode(id))?;
        inode.map_or(Ok(WriteMode::None), |inode| write_mode(self.state, &inode, self.session))
    }

    /// Returns whether the lease may be one for writing. Keeping or lowering one is always allowed.
    pub(crate) fn lease(&self, change: &LeaseChange) -> Verdict<bool> {
        if is_allowed(self.inode(change.inode, READ | WRITE))? {
            return Ok(true);
        }
        match change.mode {
            mode if mode <= self.held(change.inode)? && mode != WriteMode::Shared => {}
            WriteMode::Shared if self.held(change.inode)? != WriteMode::None => {}
            WriteMode::Extending => self.check(change.inode, READ)?,
            _ => self.check(change.inode, READ | WRITE)?,
        }
        Ok(false)
    }

    /// Each deferred change needs a write-behind lease, which was checked when it was granted.
    pub(crate) fn batch(&self, batch: &Batch) -> Verdict {
        batch
            .changes
            .iter()
            .try_for_each(|change| self.scope.check_privilege(&change.op).map_err(Denial::Squashed))
    }

    /// Whether the session may get the write-behind lease, with which it can change the inode unchecked.
    pub(crate) fn may_defer(&self, id: InodeId) -> Result<bool, StoreError> {
        let verdict = self.inode(id, 0).and_then(|Inode { attr, .. }| {
            // A grant shows one of the names, and a file with several may have one outside.
            let has_other_names = attr.kind != FileKind::Directory && attr.nlink > 1;
            let is_roots = self.scope.root_squash && (attr.uid == 0 || attr.gid == 0);
            if has_other_names || is_roots { Err(Denial::Outside) } else { Ok(()) }
        });
        is_allowed(verdict)
    }

    pub(crate) fn coordinate(&self, op: &Op) -> Verdict {
        match op {
            Op::Watch(path) => self.watch(path),
            Op::Transact(steps) => steps.iter().try_for_each(|step| self.step(step)),
            Op::Release { .. } | Op::Update(..) => Ok(()),
            Op::ReplacePermissions { subject: (_, name), .. } => {
                name.as_ref().map_or_else(|| self.global(), |name| self.name(name))?;
                if self.scope.root_squash { NEEDS_ROOT } else { Ok(()) }
            }
            Op::Lock { name, request, .. } => self.named_lock(name, request),
            Op::Enqueue(name, _) => self.named(Kind::Queue, name, WRITE),
            Op::Claim { target: Target::Record(name), .. } => self.named(Kind::Queue, name, READ),
            Op::Claim { target: Target::Barrier(name), .. } => self.named(Kind::Barrier, name, READ),
            Op::Claim { target: Target::Instance(name, ..), .. } => self.named(Kind::Service, name, WRITE),
            Op::Publish(name, ..) | Op::Claim { target: Target::Token(name, _), .. } => self.name(name),
            _ => Err(Denial::Outside),
        }
    }

    pub(crate) fn read_coordination(&self, read: &Read) -> Verdict {
        match read {
            Read::Claim(_) => Ok(()),
            Read::Lock(resource) => self.resource(resource),
            Read::Changes(cursor) => self.watch(&cursor.path),
            Read::Instances(name) | Read::Instance(name, _) | Read::Backlog(name) => self.name(name),
            Read::PrivateNames(directory, _) | Read::PrivatePermissions(directory) => {
                self.check(*directory, SEARCH)
            }
            Read::Locks(_) | Read::Names(_) | Read::Permissions => self.global(),
        }
    }

    fn watch(&self, path: &[u8]) -> Verdict {
        if let Some(names) = PrivateNames::of_watched(path) {
            return self.check(names.directory(), SEARCH);
        }
        let path = normalize(path).filter(|path| self.scope.covers(path)).ok_or(Denial::Outside)?;
        if !self.scope.root_squash {
            return Ok(());
        }
        match descend(self.state, &path)? {
            (_, Some(directory)) => self.check(directory, READ | SEARCH),
            (steps, None) => steps.last().map_or(Ok(()), |(parent, name)| self.lookup(*parent, name)),
        }
    }

    /// Paths follow no symbolic link, so their text tells where they are. Prep checks each change again, as earlier steps
    /// leave the tree.
    fn step(&self, step: &Step) -> Verdict {
        let below = |path: &[u8], may_be_top: bool| {
            let is_top = |path: &[u8]| self.scope.subtree.as_ref().is_some_and(|top| top.as_bytes() == path);
            match normalize(path) {
                Some(path) if !self.scope.covers(&path) || (is_top(&path) && !may_be_top) => {
                    Err(Denial::Outside)
                }
                _ => Ok(()),
            }
        };
        match step {
            Step::Version(path, _) => below(path, true),
            Step::Write(path, ..) | Step::Remove(path) => below(path, false),
            Step::Rename(from, to) => below(from, false).and_then(|()| below(to, false)),
            Step::Token(name, _) => self.name(name),
            _ => Err(Denial::Outside),
        }
    }
}
