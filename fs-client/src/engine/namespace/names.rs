//! Creating, linking, removing and renaming.

use super::Namespace;
use crate::core::cache::Name;
use crate::engine::{Change, OpenFile, expect_attr};
use crate::meta::Qualified;
use protocol::handle::Purpose;
use protocol::meta::{NewNode, RenameMode, SYMLINK_MAX, WriteOp};
use protocol::qualifier::Qualifier;
use protocol::trash::Removal;
use protocol::{Attr, Errno, FileKind, InodeId};
use std::rc::Rc;

/// An inode that is to be created.
#[derive(Clone)]
pub(crate) struct NewInode {
    pub(crate) kind: FileKind,
    pub(crate) mode: u32,
    /// It does not apply below a default ACL.
    pub(crate) umask: u32,
    /// The creator's user and group.
    pub(crate) owner: (u32, u32),
    pub(crate) rdev: u32,
    /// Of a symbolic link.
    pub(crate) target: Vec<u8>,
}

impl NewInode {
    pub(crate) fn new(kind: FileKind, (mode, umask): (u32, u32), owner: (u32, u32)) -> Self {
        Self { kind, mode, umask, owner, rdev: 0, target: Vec::new() }
    }
}

/// A rename as it is asked for.
pub(crate) struct Rename {
    pub(crate) from: Name,
    pub(crate) to: Name,
    pub(crate) mode: RenameMode,
    /// The caller has just found an inode under the new name.
    pub(crate) expects_target: bool,
    /// The owner of the whiteout that takes the old name, if one does.
    pub(crate) whiteout: Option<(u32, u32)>,
    /// What the trash records of a replaced name.
    pub(crate) removal: Removal,
}

impl Namespace {
    /// The creation that `op` makes of the inode, with what the leader needs below a default ACL.
    fn creation(&self, change: Change<'_>, new: NewInode, op: impl FnOnce(NewNode) -> WriteOp) -> Qualified {
        let NewInode { kind, mode, umask, owner, rdev, target } = new;
        let (uid, gid) = self.map_owner(owner);
        let node =
            NewNode { kind, mode: change.allowed_mode(mode) & !umask & 0o7777, uid, gid, rdev, target };
        change.request(op(node), (mode & umask != 0).then_some(Qualifier::Unmasked(mode & 0o777)))
    }

    fn map_owner(&self, (uid, gid): (u32, u32)) -> (u32, u32) {
        (self.meta.map_id(uid), self.meta.map_id(gid))
    }

    /// Creates an inode of any kind without opening it.
    pub(crate) async fn make(
        &self,
        change: Change<'_>,
        (parent, name): Name,
        new: NewInode,
    ) -> Result<Attr, Errno> {
        if new.target.len() > SYMLINK_MAX {
            return Err(Errno::ENAMETOOLONG);
        }
        let creation =
            self.creation(change, new, |node| WriteOp::Create { parent, name, node, handle: None });
        expect_attr(self.meta.write_qualified(change.binding, creation).await?, "a creation")
    }

    /// Creates a regular file and opens it. EEXIST if the name is taken.
    pub(crate) async fn create(
        &self,
        change: Change<'_>,
        (parent, name): Name,
        new: NewInode,
        writes: bool,
    ) -> Result<(Attr, Rc<OpenFile>), Errno> {
        let number = self.files.next_handle(Purpose::Access, writes);
        let creation =
            self.creation(change, new, |node| WriteOp::Create { parent, name, node, handle: Some(number) });
        let (attr, view) = match self.meta.defer(Some(change.generation), &creation).await? {
            Some(reply) => (expect_attr(reply, "a creation")?, None),
            None => {
                let view = self.meta.create_open(change.generation, number, creation).await?;
                (view.attr, Some(view))
            }
        };
        Ok((attr, self.files.register(number, attr.inode, writes, view)))
    }

    /// Creates a regular file without a name, which inherits from `parent`, and opens it.
    pub(crate) async fn create_unnamed(
        &self,
        change: Change<'_>,
        parent: InodeId,
        new: NewInode,
        writes: bool,
    ) -> Result<(Attr, Rc<OpenFile>), Errno> {
        let handle = self.files.next_handle(Purpose::Access, writes);
        let creation = self.creation(change, new, |node| WriteOp::Tmpfile { parent, node, handle });
        let view = self.meta.create_open(change.generation, handle, creation).await?;
        Ok((view.attr, self.files.register(handle, view.attr.inode, writes, Some(view))))
    }

    pub(crate) async fn link(
        &self,
        change: Change<'_>,
        inode: InodeId,
        (parent, name): Name,
    ) -> Result<Attr, Errno> {
        self.files.drain_before_naming(inode).await?;
        let link = change.request(WriteOp::Link { inode, parent, name }, None);
        expect_attr(self.meta.write_qualified(change.binding, link).await?, "a link")
    }

    /// Removes a name. `false` if `give_up` said so while the change waited, unexecuted, for another session's lease.
    pub(crate) async fn remove(
        &self,
        change: Change<'_>,
        (parent, name): Name,
        (is_directory, removal): (bool, Removal),
        give_up: impl Fn() -> bool,
    ) -> Result<bool, Errno> {
        let op =
            if is_directory { WriteOp::Rmdir { parent, name } } else { WriteOp::Unlink { parent, name } };
        let removal = change.request(op, Some(Qualifier::Removal(removal)));
        Ok(self.meta.write_unless(change.binding, removal, give_up).await?.is_some())
    }

    /// Moves a name, once its file has its bytes. `false` as for [`remove`](Self::remove).
    pub(crate) async fn rename(
        &self,
        change: Change<'_>,
        rename: &Rename,
        give_up: impl Fn() -> bool,
    ) -> Result<bool, Errno> {
        let Rename { from, to, mode, .. } = rename;
        let moved = &[from, to][..if *mode == RenameMode::Exchange { 2 } else { 1 }];
        for (parent, name) in moved.iter().filter(|_| self.files.may_lack_bytes()) {
            let found = self.meta.lookup(*parent, name.clone()).await;
            self.check_binding(change)?;
            // Otherwise the rename meets the same error.
            if let Ok(attr) = found {
                self.files.drain_before_naming(attr.inode).await?;
            }
        }
        let whiteout = rename.whiteout.map(|owner| self.map_owner(owner));
        let qualifier = whiteout
            .map_or(Qualifier::Removal(rename.removal), |(uid, gid)| Qualifier::Whiteout { uid, gid });
        let send = async |mode, binding| {
            self.check_binding(change)?;
            let ((parent, name), (new_parent, new_name)) = (from.clone(), to.clone());
            let op = WriteOp::Rename { parent, name, new_parent, new_name, mode };
            let rename = change.request(op, Some(qualifier));
            Ok(self.meta.write_unless(binding, rename, &give_up).await?.is_some())
        };
        // Only a rename that replaces has to wait for disks, and another client may have made the target just now.
        match mode {
            RenameMode::NoReplace => return send(*mode, change.binding).await,
            RenameMode::Replace if !rename.expects_target => {
                match send(RenameMode::NoReplace, change.binding).await {
                    Err(Errno::EEXIST) => {}
                    sent => return sent,
                }
            }
            RenameMode::Replace | RenameMode::Exchange => {}
        }
        let mut binding = change.binding;
        for (parent, name) in moved {
            let generation = self.meta.generation();
            match self.meta.lookup(*parent, name.clone()).await.map_err(Errno::from) {
                // The rename meets the same error. After another one it might succeed, without the sync.
                Err(Errno::ENOENT) => {}
                found => {
                    let is_deferred = self.files.sync_before_replacing(&found?, generation).await?;
                    binding = binding.or(is_deferred.then_some(generation));
                }
            }
        }
        send(*mode, binding).await
    }

    /// A caller that may have held a lock must not go on in the next session.
    fn check_binding(&self, change: Change<'_>) -> Result<(), Errno> {
        if change.binding.is_some_and(|generation| generation != self.meta.generation()) {
            Err(Errno::EIO)
        } else {
            Ok(())
        }
    }
}
