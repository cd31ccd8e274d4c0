//! Several checks and file operations as one transaction.

use crate::state::coordination::named::NamedLock;
use crate::state::guard::{Denial, Guard, READ, Verdict, WRITE};
use crate::state::prep::{Prep, PrepError, Result};
use crate::state::record::{Inode, encode};
use bytes::Bytes;
use protocol::coordination::Permissions;
use protocol::coordination::transaction::{Failure, STEPS_MAX, Step};
use protocol::coordination::watch::normalize;
use protocol::meta::{MetaError, MetaReply, NewNode, RenameMode, WriteOp};
use protocol::{EntryName, Errno, FileKind, InodeId, SessionId};

impl Prep<'_> {
    pub(super) fn transact(&mut self, session: SessionId, steps: &[Step]) -> Result<MetaReply> {
        assert!(self.draft.writes().is_empty(), "a failure undoes the whole draft");
        if steps.len() > STEPS_MAX {
            return Err(Errno::E2BIG.into());
        }
        for (index, step) in steps.iter().enumerate() {
            // Quotas limit the net effect.
            let check = |prep: &mut Self| if index + 1 == steps.len() { prep.check_quotas() } else { Ok(()) };
            match self.apply_step(session, step).and_then(|()| check(self)) {
                Err(PrepError::Refused(MetaError::Errno(errno))) => {
                    self.undo();
                    return Ok(MetaReply::Bytes(encode(&Failure { index: index as u32, errno }).into()));
                }
                result => result?,
            }
        }
        Ok(MetaReply::Done)
    }

    fn apply_step(&mut self, session: SessionId, step: &Step) -> Result<()> {
        let check = |holds: bool| if holds { Ok(()) } else { Err(Errno::ESTALE.into()) };
        let op = match step {
            Step::Token(name, token) => {
                return check(NamedLock::load(&self.draft, name)?.holder(*token).is_some());
            }
            Step::Version(path, version) => {
                let found = match self.resolve(session, path) {
                    Err(PrepError::Refused(MetaError::Errno(Errno::ENOENT))) => None,
                    resolved => resolved?.2,
                };
                if let Some(inode) = &found {
                    self.check_deferral(session, inode)?;
                }
                return check(found.map(|inode| inode.attr.ctime) == *version);
            }
            Step::Write(path, contents, permissions) => {
                return self.write_file(session, path, contents, permissions);
            }
            Step::Rename(from, to) => {
                let ((parent, name, _), (new_parent, new_name, _)) =
                    (self.resolve(session, from)?, self.resolve(session, to)?);
                WriteOp::Rename { parent, name, new_parent, new_name, mode: RenameMode::Replace }
            }
            Step::Remove(path) => match self.resolve(session, path)? {
                (parent, name, Some(inode)) if inode.is_directory() => WriteOp::Rmdir { parent, name },
                (parent, name, _) => WriteOp::Unlink { parent, name },
            },
            _ => return Err(Errno::EINVAL.into()),
        };
        self.execute_step(session, &op)
    }

    fn execute_step(&mut self, session: SessionId, op: &WriteOp) -> Result<()> {
        self.check_scope(session, |guard| guard.change(op))?;
        self.execute_mounted(session, op).map(drop)
    }

    fn check_scope(&self, session: SessionId, check: impl FnOnce(&Guard<'_>) -> Verdict) -> Result<()> {
        let Some(scope) = &self.scope else { return Ok(()) };
        check(&Guard::new(&self.draft, scope, session)?).map_err(|denial| match denial {
            Denial::Outside => Errno::EACCES.into(),
            Denial::Squashed(errno) => errno.into(),
            Denial::Gone => Errno::ENOENT.into(),
            Denial::Store(error) => error.into(),
        })
    }

    fn write_file(
        &mut self,
        session: SessionId,
        path: &[u8],
        contents: &Bytes,
        new: &Permissions,
    ) -> Result<()> {
        let (parent, name, found) = self.resolve(session, path)?;
        match found {
            None => {
                let &Permissions { uid, gid, mode } = new;
                let [uid, gid] =
                    [uid, gid].map(|id| self.scope.as_ref().map_or(id, |scope| scope.map_id(id)));
                let node =
                    NewNode { kind: FileKind::File, mode, uid, gid, rdev: 0, target: contents.to_vec() };
                self.execute_step(session, &WriteOp::Create { parent, name, node, handle: None })
            }
            Some(inode) if inode.is_directory() => Err(Errno::EISDIR.into()),
            Some(inode) if inode.attr.kind != FileKind::File => Err(Errno::EINVAL.into()),
            Some(inode) if contents.len() > self.inline_limit(&inode)? as usize => Err(Errno::EFBIG.into()),
            Some(mut inode) => {
                self.check_scope(session, |guard| guard.check(inode.attr.inode, READ | WRITE))?;
                self.check_write(session, inode.attr.inode, false)?;
                self.replace_contents(&mut inode, contents.clone())
            }
        }
    }

    /// The directory and last name of a path, and the inode there.
    fn resolve(&self, session: SessionId, path: &[u8]) -> Result<(InodeId, EntryName, Option<Inode>)> {
        let path = normalize(path).ok_or(Errno::EINVAL)?;
        let mut names =
            path[1..].split(|byte| *byte == b'/').map(|name| EntryName::new(name).map_err(Errno::from));
        let last = names.next_back().ok_or(Errno::EINVAL)??;
        let mut parent = InodeId::ROOT;
        for name in names {
            let entry = self.dentry(parent, &name?)?.ok_or(Errno::ENOENT)?;
            parent = Some(entry.inode).filter(|_| entry.kind == FileKind::Directory).ok_or(Errno::ENOTDIR)?;
        }
        self.check_scope(session, |guard| guard.lookup(parent, &last))?;
        let found = self.dentry(parent, &last)?.map(|entry| self.inode(entry.inode)).transpose()?;
        Ok((parent, last, found))
    }
}
