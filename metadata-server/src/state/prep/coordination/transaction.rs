//! Several checks and file operations as one transaction.

use crate::state::coordination::named::NamedLock;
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
            match self.apply_step(session, step) {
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
                let found = match self.resolve(path) {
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
                let ((parent, name, _), (new_parent, new_name, _)) = (self.resolve(from)?, self.resolve(to)?);
                WriteOp::Rename { parent, name, new_parent, new_name, mode: RenameMode::Replace }
            }
            Step::Remove(path) => match self.resolve(path)? {
                (parent, name, Some(inode)) if inode.is_directory() => WriteOp::Rmdir { parent, name },
                (parent, name, _) => WriteOp::Unlink { parent, name },
            },
            _ => return Err(Errno::EINVAL.into()),
        };
        self.execute_mounted(session, &op).map(drop)
    }

    fn write_file(
        &mut self,
        session: SessionId,
        path: &[u8],
        contents: &Bytes,
        new: &Permissions,
    ) -> Result<()> {
        let (parent, name, found) = self.resolve(path)?;
        match found {
            None => {
                let &Permissions { uid, gid, mode } = new;
                let node =
                    NewNode { kind: FileKind::File, mode, uid, gid, rdev: 0, target: contents.to_vec() };
                self.execute_mounted(session, &WriteOp::Create { parent, name, node, handle: None }).map(drop)
            }
            Some(inode) if inode.is_directory() => Err(Errno::EISDIR.into()),
            Some(inode) if inode.attr.kind != FileKind::File => Err(Errno::EINVAL.into()),
            Some(inode) if contents.len() > self.inline_limit(&inode)? as usize => Err(Errno::EFBIG.into()),
            Some(mut inode) => self.replace_contents(&mut inode, contents.clone()),
        }
    }

    /// The directory and last name of a path, and the inode there.
    fn resolve(&self, path: &[u8]) -> Result<(InodeId, EntryName, Option<Inode>)> {
        let path = normalize(path).ok_or(Errno::EINVAL)?;
        let mut names =
            path[1..].split(|byte| *byte == b'/').map(|name| EntryName::new(name).map_err(Errno::from));
        let last = names.next_back().ok_or(Errno::EINVAL)??;
        let mut parent = InodeId::ROOT;
        for name in names {
            let entry = self.dentry(parent, &name?)?.ok_or(Errno::ENOENT)?;
            parent = Some(entry.inode).filter(|_| entry.kind == FileKind::Directory).ok_or(Errno::ENOTDIR)?;
        }
        let found = self.dentry(parent, &last)?.map(|entry| self.inode(entry.inode)).transpose()?;
        Ok((parent, last, found))
    }
}
