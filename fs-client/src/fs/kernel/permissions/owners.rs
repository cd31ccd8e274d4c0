//! Repeats the checks for which the kernel compares owners without asking, if another mount has changed those.

use crate::core::permissions::{Permissions, SentPermissions};
use crate::engine::permissions::{Credentials, OwnersRight, Policy};
use crate::fs::ZabFs;
use crate::fuse::{Operation, RequestHeader};
use crate::{processes, special};
use protocol::meta::SetAttr;
use protocol::posix_acl::is_acl;
use protocol::{Attr, EntryName, Errno};
use std::rc::Rc;

impl ZabFs {
    /// Whether the operation has to pass [`check_owners`](Self::check_owners).
    pub(in crate::fs) fn needs_owner(&self, request: RequestHeader, operation: &Operation) -> bool {
        match operation {
            Operation::SetXattr { name, .. } | Operation::RemoveXattr { name } => is_acl(name),
            Operation::Link { source, .. } => !special::is_local(*source),
            _ => self.sticky_names(request, operation).next().is_some(),
        }
    }

    /// The names that the operation removes, and that only their owners may.
    fn sticky_names<'a>(
        &self,
        request: RequestHeader,
        operation: &'a Operation,
    ) -> impl Iterator<Item = (u64, &'a Vec<u8>)> {
        let names = match operation {
            Operation::Unlink { name } | Operation::RmDir { name } => [Some((request.node, name)), None],
            Operation::Rename { name, new_parent, new_name, .. } => {
                [Some((request.node, name)), Some((*new_parent, new_name))]
            }
            _ => [None; 2],
        };
        names.into_iter().flatten().filter(move |(parent, _)| {
            let node = self.node_for(request, self.inode(*parent));
            node.and_then(|node| self.with_permissions(node, |sent| sent.is_sticky_for(request.uid)))
                == Some(true)
        })
    }

    pub(in crate::fs) async fn check_owners(
        self: &Rc<Self>,
        request: RequestHeader,
        operation: &Operation,
    ) -> Result<(), Errno> {
        for (parent, name) in self.sticky_names(request, operation) {
            match self.engine.namespace.lookup(self.inode(parent), EntryName::new(name.as_slice())?).await {
                Err(Errno::ENOENT) => {}
                attr => _ = self.check_right(request, &attr?, OwnersRight::Exclusive).await?,
            }
        }
        let (node, right) = match operation {
            Operation::SetXattr { .. } | Operation::RemoveXattr { .. } => {
                (request.node, OwnersRight::Exclusive)
            }
            Operation::Link { source, .. } if !crate::engine::is_alias(self.inode(*source)) => {
                (*source, OwnersRight::Link)
            }
            _ => return Ok(()),
        };
        self.check_right(request, &self.meta.attr(self.inode(node)).await?, right).await.map(drop)
    }

    /// Checks a SETATTR, which may lose its setgid bit. Returns the attributes whose owners the result depends on.
    pub(in crate::fs) async fn check_change(
        self: &Rc<Self>,
        request: RequestHeader,
        change: &mut SetAttr,
    ) -> Result<Option<Attr>, Errno> {
        let attr = self.meta.attr(self.inode(request.node)).await?;
        let is_privileged = self.check_right(request, &attr, OwnersRight::Change(change)).await?;
        Ok((!is_privileged).then_some(attr))
    }

    /// True if the caller was found to have the right whoever the owners are.
    pub(crate) async fn check_right(
        self: &Rc<Self>,
        request: RequestHeader,
        attr: &Attr,
        right: OwnersRight<'_>,
    ) -> Result<bool, Errno> {
        let is_doubtful = |node: &u64| {
            self.with_permissions(*node, |sent| sent.has_only_owners_of(Permissions::of(attr))) == Some(false)
        };
        let Some(node) = self.node_for(request, attr.inode).filter(is_doubtful) else { return Ok(false) };
        let shown =
            self.kernel.device().and_then(|_| processes::rights_of(request.pid, request.uid, attr.uid));
        if shown.as_ref().map_or(request.uid == 0, |shown| shown.capabilities & right.capabilities() != 0) {
            return Ok(true);
        }
        let groups = shown.iter().flat_map(|shown| shown.groups.clone());
        let who = Credentials::unprivileged(request.uid, request.gid).groups(groups);
        let acl = if who.needs_acl(attr) && !special::is_local(attr.inode.0) {
            self.engine.namespace.access_acl(attr.inode).await?
        } else {
            None
        };
        let is_whole = right.check(&who, (attr, acl.as_ref()), Policy::of_machine);
        if shown.is_some() || is_whole == Ok(true) {
            return is_whole.map(|_| false);
        }
        // Only the kernel knows this caller's groups and capabilities. It repeats a call that has a path.
        self.settle_permissions(RequestHeader { node, ..request }, attr).await?;
        self.with_permissions(node, SentPermissions::forget_other_owners);
        Err(Errno::ESTALE)
    }
}
