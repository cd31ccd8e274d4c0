//! Changes of znodes: by their own operations, by mounts, and by the leader.
//!
//! | module | job |
//! |---|---|
//! | `create`, `delete`, `set` | the operations |
//! | `mounted` | the rules and events of file operations in the export |
//! | `former` | what a znode had that a mount removed, for the file that takes its place |
//! | `opening` | events for znodes that modes close no more |
//! | `restored` | the rows and events of znodes that a restore changes |
//! | `session` | sessions of ZooKeeper's clients |
//! | `ephemerals` | the limit on a session's ephemeral znodes, and their end |
//! | `sweep` | containers and znodes with a time to live |
//! | `log` | appending to the event log, and trimming it |
//! | `export` | choosing the directory |
//!
//! Invariants: in the export every inode has one name, and `parent` is the directory of that; a directory's
//! `children_version` counts creations and deletions of children, and not those of `.znode`.

mod create;
mod delete;
pub(super) mod ephemerals;
pub(super) mod export;
mod former;
pub(super) mod log;
pub(super) mod mounted;
mod opening;
pub(super) mod restored;
pub(super) mod session;
pub(super) mod set;
pub(super) mod sweep;

use super::Fault;
use super::record::{self, Access, ExportRow, Znode};
use super::tree::{Node, Tree};
use crate::state::parts::WHOLE_BYTES_MAX;
use crate::state::{self, PrepError, encode_row, key};
use crate::tree::files::Progress;
use crate::tree::{Prep, coordination, quota};
use create::{New, create_znode};
use delete::delete_znode;
use protocol::meta::MetaError;
use protocol::znode::{ANY_VERSION, Error, Failure, Id, Op, Outcome, Outcomes};
use protocol::{Errno, InodeId, SessionId};
use set::{advance, check_znode, restore_stat, restore_zxids, set_acl, set_data};

type Result<T> = std::result::Result<T, Fault>;

/// Most bytes of rows, events and outcomes in a transaction that is one entry of the log. The rest of its 4 MiB is for
/// bookkeeping.
const CHANGE_BYTES_MAX: usize = (4 << 20) - (256 << 10);
/// Likewise in one that takes several.
const LARGE_CHANGE_BYTES_MAX: usize = WHOLE_BYTES_MAX - (2 << 20);
/// An outcome without its path takes no more.
const OUTCOME_BYTES_MAX: usize = 96;

/// The client of a change.
#[derive(Clone, Copy)]
pub(crate) struct Caller<'a> {
    pub(crate) session: SessionId,
    pub(crate) ids: &'a [Id],
    /// Most bytes of outcomes that it can be sent.
    pub(crate) reply_bytes_max: usize,
}

/// Applies all of `ops`, or none. It must be the transaction's first change. `growth_max`: as in
/// [`Prep::check_room`].
pub(super) fn change_znodes(
    prep: &mut Prep<'_>,
    caller: Caller<'_>,
    ops: &[Op],
    growth_max: Option<i64>,
) -> state::Result<Outcomes> {
    let (mut outcomes, mut outcome_bytes) = match prep.slice.resumed.take() {
        Some(Progress::Operations(outcomes, bytes)) => (outcomes, bytes),
        _ => {
            assert!(prep.draft.writes().is_empty(), "a failure undoes the whole draft");
            (Vec::with_capacity(ops.len()), 0)
        }
    };
    for (index, op) in ops.iter().enumerate().skip(outcomes.len()) {
        let applied = match op {
            Op::Advance(_) if ops.len() > 1 => Err(Error::BadPath.into()),
            op => apply_op(prep, caller, op),
        };
        let outcome = applied.and_then(|outcome| {
            outcome_bytes += OUTCOME_BYTES_MAX;
            if let Outcome::Created(path, _) = &outcome {
                outcome_bytes += path.len();
            }
            let bytes = prep.draft.bytes() + prep.events.bytes + outcome_bytes;
            if outcome_bytes > caller.reply_bytes_max || bytes > LARGE_CHANGE_BYTES_MAX {
                return Err(Error::TooLarge.into());
            }
            growth_max.filter(|_| index + 1 == ops.len()).map_or(Ok(()), |most| prep.check_room(most))?;
            if index + 1 == ops.len() {
                quota::check_quotas(prep)?;
            }
            Ok(outcome)
        });
        let error = match outcome {
            Ok(outcome) => {
                outcomes.push(outcome);
                if prep.is_slice_over() && outcomes.len() < ops.len() {
                    return prep.pause(Progress::Operations(outcomes, outcome_bytes));
                }
                continue;
            }
            Err(Fault::Znode(error)) => error,
            Err(Fault::Prep(PrepError::Refused(MetaError::Errno(Errno::ENOSPC | Errno::EDQUOT)))) => {
                Error::NoSpace
            }
            Err(Fault::Prep(PrepError::Refused(MetaError::Errno(_)))) => Error::Damaged,
            Err(Fault::Prep(error)) => return Err(error),
        };
        prep.undo();
        return Ok(Err(Failure { index: index as u32, error }));
    }
    Ok(Ok(outcomes))
}

fn apply_op(prep: &mut Prep<'_>, caller: Caller<'_>, op: &Op) -> Result<Outcome> {
    if let Some(outcome) = coordination::change_lock_znode(prep, caller, op)? {
        return Ok(outcome);
    }
    match op {
        Op::Create { path, data, acl, lifetime, is_sequential } => {
            let new = New { path, data, acl, lifetime: *lifetime, is_sequential: *is_sequential };
            create_znode(prep, caller, &new)
        }
        Op::Delete { path, version } => delete_znode(prep, caller, path, *version),
        Op::SetData { path, data, version } => set_data(prep, caller, path, data.as_ref(), *version),
        Op::SetAcl { path, acl, version } => set_acl(prep, caller, path, acl, *version),
        Op::Check { path, version } => check_znode(prep, caller, path, *version),
        Op::Restore { path, stat } => restore_stat(prep, caller, path, stat),
        Op::Advance(zxid) => advance(prep, caller, *zxid),
        Op::RestoreZxids { path, stat } => restore_zxids(prep, caller, path, stat),
        _ => Err(Error::BadPath.into()),
    }
}

/// The export as this transaction found it or has set it.
fn current_export(prep: &Prep<'_>) -> state::Result<Option<ExportRow>> {
    if prep.export.get().is_none() {
        prep.export.set(Some(record::export(&prep.draft)?));
    }
    Ok(prep.export.get().flatten())
}

pub(crate) fn is_export_served(prep: &Prep<'_>) -> state::Result<bool> {
    Ok(current_export(prep)?.is_some_and(|export| export.is_served))
}

fn put_export(prep: &mut Prep<'_>, export: Option<ExportRow>) {
    prep.export.set(Some(export));
    match export {
        Some(export) => prep.draft.put(key::export(), encode_row(&export)),
        None => prep.draft.delete(key::export()),
    }
}

fn tree_at<'a>(prep: &'a Prep<'_>, top: InodeId) -> Tree<'a> {
    Tree { state: &prep.draft, top }
}

/// The tree that is served.
fn served_tree<'a>(prep: &'a Prep<'_>) -> Result<Tree<'a>> {
    let export = current_export(prep)?.filter(|export| export.is_served).ok_or(Error::NotExported)?;
    Ok(tree_at(prep, export.directory))
}

fn put_znode(prep: &mut Prep<'_>, node: &Node) {
    match node.znode == Znode::default() {
        true => prep.draft.delete(key::znode(node.id())),
        false => prep.draft.put(key::znode(node.id()), encode_row(&node.znode)),
    }
}

/// Deletes the rows of a znode whose inode is about to lose its name, or to become a `.znode`.
fn forget_znode(prep: &mut Prep<'_>, node: &Node) {
    if node.znode != Znode::default() {
        prep.draft.delete(key::znode(node.id()));
    }
    if let Some(owner) = node.inode.ephemeral_owner {
        prep.draft.delete(key::ephemeral(owner, node.id()));
    }
    if let Some(at) = node.znode.sweep_at {
        prep.draft.delete(key::sweep(at, node.id()));
    }
}

/// Runs a change of a directory's entries that is no change of its children.
fn uncounted<T>(
    prep: &mut Prep<'_>,
    id: InodeId,
    change: impl FnOnce(&mut Prep<'_>) -> Result<T>,
) -> Result<T> {
    let before = prep.inode(id)?;
    let result = change(prep)?;
    let mut after = prep.inode(id)?;
    (after.children, after.children_version) = (before.children, before.children_version);
    prep.put_inode(&after);
    Ok(result)
}

fn check_version(expected: i32, found: i32) -> Result<()> {
    if expected == ANY_VERSION || expected == found { Ok(()) } else { Err(Error::BadVersion.into()) }
}

/// The permission bits that go with an ACL.
fn mode_for(access: &Access, is_directory: bool) -> u32 {
    match (access.is_world_readable(), is_directory) {
        (true, true) => 0o755,
        (true, false) => 0o644,
        (false, true) => 0o700,
        (false, false) => 0o600,
    }
}
