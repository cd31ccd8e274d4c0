//! Names: looking up, making, removing, moving.

use super::kernel::cache::place_digest;
use super::kernel::names::Named;
use super::kernel::permissions::{Need, Right};
use super::{Answer, ZabFs};
use crate::core::cache::Name;
use crate::core::unleased::Timeout;
use crate::engine::{NewInode, Rename};
use crate::fuse::{Interrupt, Reply, RequestHeader};
use crate::{callers, os};
use protocol::meta::RenameMode;
use protocol::{Attr, EntryName, Errno, FileKind};
use std::rc::Rc;

impl ZabFs {
    pub(super) async fn lookup(
        self: &Rc<Self>,
        request: RequestHeader,
        name: Vec<u8>,
        caller: &Interrupt,
    ) -> Answer {
        if self.is_special(request.node, &name) {
            return Ok(Reply::Entry(self.special_root()));
        }
        let found = self.look_again(request.pid, async || self.look(request.node, &name).await).await;
        let attr = found
            .inspect_err(|_| self.kernel.permissions.note_entry((self.inode(request.node), &name), None))?;
        if crate::engine::is_alias(attr.inode) {
            return Ok(Reply::Entry(self.snapshot_entry(self.inode(request.node), attr)));
        }
        let (name, known_parent) = (EntryName::new(name).ok(), self.names.moves.parent(attr.inode));
        if let Some(name) = &name {
            self.meta.notice_lapses();
            let known_as = (self.waiting.node_of(request), name.clone());
            self.names.unleased.borrow_mut().refresh(&known_as);
            if let Some(twin) = self.twin(request, &known_as, attr).await {
                return twin.map(Reply::Entry);
            }
            // No recall reaches the names of a view.
            if known_as.0 != request.node
                || !self.meta.rely_on_name(self.inode(request.node), name, attr.inode)
            {
                self.expire(known_as, attr.inode, Timeout::None);
            }
        }
        let entry = self.entry(attr, name.as_ref().map(|name| (self.inode(request.node), name)));
        self.offer_entry(request.pid, request.node, &entry);
        if let Some(name) = name {
            self.note_lookup((request, caller), (name, &attr), known_parent);
        }
        Ok(Reply::Entry(entry))
    }

    async fn look(&self, parent: u64, name: &[u8]) -> Result<Attr, Errno> {
        let (namespace, directory) = (&self.engine.namespace, self.inode(parent));
        match name {
            b".." if parent != super::ROOT_NODE => namespace.attr(namespace.parent(directory).await?).await,
            // Nobody leaves the mount upwards.
            b"." | b".." => namespace.attr(directory).await,
            _ => namespace.lookup(directory, EntryName::new(name)?).await,
        }
    }

    pub(super) async fn symlink(
        self: &Rc<Self>,
        request: RequestHeader,
        name: Vec<u8>,
        target: Vec<u8>,
        caller: &Interrupt,
    ) -> Answer {
        let new =
            NewInode { target, ..NewInode::new(FileKind::Symlink, (0o777, 0), (request.uid, request.gid)) };
        self.make(request, name, new, caller).await
    }

    pub(super) async fn mknod(
        self: &Rc<Self>,
        request: RequestHeader,
        name: Vec<u8>,
        mode: (u32, u32),
        rdev: u32,
        caller: &Interrupt,
    ) -> Answer {
        let kind = match FileKind::from_mode(mode.0) {
            None if mode.0 & libc::S_IFMT == 0 => FileKind::File,
            None | Some(FileKind::Directory | FileKind::Symlink) => return Err(Errno::EINVAL),
            Some(kind) => kind,
        };
        let new = NewInode { rdev, ..NewInode::new(kind, mode, (request.uid, request.gid)) };
        self.make(request, name, new, caller).await
    }

    pub(super) async fn mkdir(
        self: &Rc<Self>,
        request: RequestHeader,
        name: Vec<u8>,
        mode: (u32, u32),
        caller: &Interrupt,
    ) -> Answer {
        self.make(request, name, NewInode::new(FileKind::Directory, mode, (request.uid, request.gid)), caller)
            .await
    }

    async fn make(
        self: &Rc<Self>,
        request: RequestHeader,
        name: Vec<u8>,
        new: NewInode,
        caller: &Interrupt,
    ) -> Answer {
        let (change, place) = (self.engine.begin(caller)?, self.new_name(request.node, name)?);
        let make = async |approval| {
            self.engine.namespace.make(change.approved(&approval), place.clone(), new.clone()).await
        };
        let attr = self.checked(request, &[Need::Right(place.0, Right::Entries(new.mode))], make).await?;
        self.note_creation(request, &attr);
        Ok(Reply::Entry(self.made(attr, Some((place.0, &place.1)))))
    }

    pub(super) async fn link(
        self: &Rc<Self>,
        request: RequestHeader,
        source: u64,
        name: Vec<u8>,
        caller: &Interrupt,
    ) -> Answer {
        let source = self.special.in_tree(source)?;
        let (change, place) = (self.engine.begin(caller)?, self.new_name(request.node, name)?);
        let source = self.inode(source);
        let needs = [Need::Right(source, Right::Link), Need::Right(place.0, Right::Entries(0))];
        let link = async |approval| {
            self.engine.namespace.link(change.approved(&approval), source, place.clone()).await
        };
        let attr = self.checked(request, &needs, link).await?;
        self.announce_permissions(request, &attr);
        let attr = self.impose_size(request.pid, attr, false, caller).await;
        Ok(Reply::Entry(self.made(attr, Some((place.0, &place.1)))))
    }

    pub(super) async fn remove(
        self: &Rc<Self>,
        request: RequestHeader,
        name: Vec<u8>,
        is_directory: bool,
        caller: &Interrupt,
    ) -> Answer {
        let (change, place) = (self.engine.begin(caller)?, self.new_name(request.node, name)?);
        if !is_directory {
            self.keep_target(place.0, &place.1);
        }
        let removal = self.names.removers.borrow_mut().remove(
            os::boottime(),
            (request.pid, place.0),
            callers::process_of,
        );
        let directory = is_directory.then(|| self.kernel_target(place.0, &place.1)).flatten();
        let names = [place.clone()];
        let must_yield = self.must_yield(request.pid, &names);
        let remove = async |approval| {
            let change = change.approved(&approval);
            self.engine.namespace.remove(change, place.clone(), (is_directory, removal), &must_yield).await
        };
        let removed = self.checked(request, &[Need::Take(&place)], remove).await;
        self.end_name_change((request.pid, caller), &names, removed).inspect(|_| self.note_removed(directory))
    }

    pub(super) async fn rename(
        self: &Rc<Self>,
        request: RequestHeader,
        name: Vec<u8>,
        (new_parent, new_name): (u64, Vec<u8>),
        flags: u32,
        caller: &Interrupt,
    ) -> Answer {
        let mode = match flags & !libc::RENAME_WHITEOUT {
            0 => RenameMode::Replace,
            libc::RENAME_NOREPLACE => RenameMode::NoReplace,
            libc::RENAME_EXCHANGE => RenameMode::Exchange,
            _ => return Err(Errno::EINVAL),
        };
        let new_parent = self.special.in_tree(new_parent)?;
        let change = self.engine.begin(caller)?;
        let (from, to) = (self.new_name(request.node, name)?, self.new_name(new_parent, new_name)?);
        let moved = [self.kernel_target(from.0, &from.1), self.kernel_target(to.0, &to.1)];
        let places = [to.clone(), from.clone()];
        let known_as = [(request.node, from.1.clone()), (new_parent, to.1.clone())];
        self.meta.notice_lapses();
        if self.views.has_passed(request) {
            // To the names outside the view, this is another mount's rename.
            moved[0].into_iter().for_each(|inode| self.expire(known_as[0].clone(), inode, Timeout::Ended));
        } else if self.names.unleased.borrow_mut().refresh(&known_as[0]) {
            // The kernel would move a stale entry to the new name. It looks the source up before it comes again.
            self.names.vanished.note(request.pid, Named::Inode);
            return Err(Errno::ESTALE);
        }
        if mode == RenameMode::Replace {
            self.keep_target(to.0, &to.1);
        }
        let whiteout = (flags & libc::RENAME_WHITEOUT != 0).then_some((request.uid, request.gid));
        let removal = self.names.removers.borrow_mut().replace();
        let rename = Rename { from, to, mode, expects_target: moved[1].is_some(), whiteout, removal };
        let target = match mode {
            RenameMode::NoReplace => Need::Right(rename.to.0, Right::Entries(0)),
            RenameMode::Replace | RenameMode::Exchange => Need::Take(&rename.to),
        };
        let renamed = {
            let must_yield = self.must_yield(request.pid, &places);
            let send = async |approval| {
                self.engine.namespace.rename(change.approved(&approval), &rename, &must_yield).await
            };
            self.checked(request, &[Need::Take(&rename.from), target], send).await
        };
        self.end_name_change((request.pid, caller), &places, renamed)?;
        self.note_removed(moved[1].filter(|_| mode == RenameMode::Replace));
        let count = if mode == RenameMode::Exchange { 2 } else { 1 };
        for side in 0..count {
            // The kernel moves an entry with its timeout.
            let cached = self.names.unleased.borrow().cached_at(&known_as[side]);
            cached
                .into_iter()
                .for_each(|inode| self.expire(known_as[1 - side].clone(), inode, Timeout::Ended));
        }
        for (inode, place) in moved.into_iter().zip(places).take(count) {
            let digest = place_digest(place.0, &place.1);
            inode.into_iter().for_each(|inode| {
                self.names.lending.amend(self.node_id(inode), |given| given.place = digest)
            });
            self.names.moves.rename(inode, place);
        }
        Ok(Reply::Done)
    }

    /// A name that is to be made, removed or moved.
    pub(super) fn new_name(&self, parent: u64, name: Vec<u8>) -> Result<Name, Errno> {
        if self.is_special(parent, &name) {
            return Err(Errno::EPERM);
        }
        Ok((self.inode(parent), EntryName::new(name)?))
    }
}
