//! Several checks and file operations as one transaction.

use crate::state::{Inode, PrepError, Result, encode};
use crate::tree::coordination::named::NamedLock;
use crate::tree::guard::{Denial, Guard, READ, Verdict, WRITE};
use crate::tree::{Prep, quota, znode};
use bytes::Bytes;
use protocol::access::Scope;
use protocol::coordination::Permissions;
use protocol::coordination::transaction::{Failure, STEPS_MAX, Step};
use protocol::coordination::watch::normalize;
use protocol::meta::{MetaError, MetaReply, NewNode, RenameMode, WriteOp};
use protocol::{EntryName, Errno, FileKind, InodeId, SessionId};

/// The client whose steps are executed.
#[derive(Clone, Copy)]
pub(super) struct Author<'a> {
    pub(super) session: SessionId,
    /// `None` for a client without limits.
    pub(super) scope: Option<&'a Scope>,
}

pub(super) fn transact(prep: &mut Prep<'_>, author: Author<'_>, steps: &[Step]) -> Result<MetaReply> {
    assert!(prep.draft.writes().is_empty(), "a failure undoes the whole draft");
    if steps.len() > STEPS_MAX {
        return Err(Errno::E2BIG.into());
    }
    for (index, step) in steps.iter().enumerate() {
        // Quotas limit the net effect.
        let check =
            |prep: &mut Prep<'_>| if index + 1 == steps.len() { quota::check_quotas(prep) } else { Ok(()) };
        match apply_step(prep, author, step).and_then(|()| check(prep)) {
            Err(PrepError::Refused(MetaError::Errno(errno))) => {
                prep.undo();
                return Ok(MetaReply::Bytes(encode(&Failure { index: index as u32, errno }).into()));
            }
            result => result?,
        }
    }
    Ok(MetaReply::Done)
}

fn apply_step(prep: &mut Prep<'_>, author: Author<'_>, step: &Step) -> Result<()> {
    let check = |holds: bool| if holds { Ok(()) } else { Err(Errno::ESTALE.into()) };
    let op = match step {
        Step::Token(name, token) => {
            return check(NamedLock::load(&prep.draft, name)?.holder(*token).is_some());
        }
        Step::Version(path, version) => {
            let found = match resolve(prep, author, path) {
                Err(PrepError::Refused(MetaError::Errno(Errno::ENOENT))) => None,
                resolved => resolved?.2,
            };
            if let Some(inode) = &found {
                prep.check_deferral(author.session, inode)?;
            }
            return check(found.map(|inode| inode.attr.ctime) == *version);
        }
        Step::Write(path, contents, permissions) => {
            return write_file(prep, author, path, contents, permissions);
        }
        Step::Rename(from, to) => {
            let ((parent, name, _), (new_parent, new_name, _)) =
                (resolve(prep, author, from)?, resolve(prep, author, to)?);
            WriteOp::Rename { parent, name, new_parent, new_name, mode: RenameMode::Replace }
        }
        Step::Remove(path) => match resolve(prep, author, path)? {
            (parent, name, Some(inode)) if inode.is_directory() => WriteOp::Rmdir { parent, name },
            (parent, name, _) => WriteOp::Unlink { parent, name },
        },
        _ => return Err(Errno::EINVAL.into()),
    };
    execute_step(prep, author, &op)
}

fn execute_step(prep: &mut Prep<'_>, author: Author<'_>, op: &WriteOp) -> Result<()> {
    check_scope(prep, author, |guard| guard.change(op))?;
    znode::execute_mounted(prep, author.session, op).map(drop)
}

fn check_scope(prep: &Prep<'_>, author: Author<'_>, check: impl FnOnce(&Guard<'_>) -> Verdict) -> Result<()> {
    let Some(scope) = author.scope else { return Ok(()) };
    check(&Guard::new(&prep.draft, scope, author.session)?).map_err(|denial| match denial {
        Denial::Outside => Errno::EACCES.into(),
        Denial::Squashed(errno) => errno.into(),
        Denial::Gone => Errno::ENOENT.into(),
        Denial::Store(error) => error.into(),
    })
}

fn write_file(
    prep: &mut Prep<'_>,
    author: Author<'_>,
    path: &[u8],
    contents: &Bytes,
    new: &Permissions,
) -> Result<()> {
    let (parent, name, found) = resolve(prep, author, path)?;
    match found {
        None => {
            let &Permissions { uid, gid, mode } = new;
            let [uid, gid] = [uid, gid].map(|id| author.scope.map_or(id, |scope| scope.map_id(id)));
            let node = NewNode { kind: FileKind::File, mode, uid, gid, rdev: 0, target: contents.to_vec() };
            execute_step(prep, author, &WriteOp::Create { parent, name, node, handle: None })
        }
        Some(inode) if inode.is_directory() => Err(Errno::EISDIR.into()),
        Some(inode) if inode.attr.kind != FileKind::File => Err(Errno::EINVAL.into()),
        Some(inode) if contents.len() > prep.inline_limit(&inode)? as usize => Err(Errno::EFBIG.into()),
        Some(mut inode) => {
            check_scope(prep, author, |guard| guard.check(inode.attr.inode, READ | WRITE))?;
            prep.check_write(author.session, inode.attr.inode, false)?;
            znode::replace_contents(prep, &mut inode, contents.clone())
        }
    }
}

/// The directory and last name of a path, and the inode there.
fn resolve(prep: &Prep<'_>, author: Author<'_>, path: &[u8]) -> Result<(InodeId, EntryName, Option<Inode>)> {
    let path = normalize(path).ok_or(Errno::EINVAL)?;
    let mut names =
        path[1..].split(|byte| *byte == b'/').map(|name| EntryName::new(name).map_err(Errno::from));
    let last = names.next_back().ok_or(Errno::EINVAL)??;
    let mut parent = InodeId::ROOT;
    for name in names {
        let entry = prep.dentry(parent, &name?)?.ok_or(Errno::ENOENT)?;
        parent = (entry.kind == FileKind::Directory).then_some(entry.inode).ok_or(Errno::ENOTDIR)?;
    }
    check_scope(prep, author, |guard| guard.lookup(parent, &last))?;
    let found = prep.dentry(parent, &last)?.map(|entry| prep.inode(entry.inode)).transpose()?;
    Ok((parent, last, found))
}
