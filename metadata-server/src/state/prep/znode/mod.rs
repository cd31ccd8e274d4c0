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
mod ephemerals;
mod export;
mod former;
mod log;
mod mounted;
mod opening;
mod restored;
mod session;
mod set;
mod sweep;

pub(super) use log::Events;
pub(crate) use mounted::inline_limit;

use super::{Prep, PrepError};
use crate::state::key;
use crate::state::record::encode_row;
use crate::state::znode::{Access, ExportRow, Fault, Node, PAGE_BYTES_MAX, Tree, Znode};
use protocol::meta::MetaError;
use protocol::version::FULL_ZOOKEEPER;
use protocol::znode::{ANY_VERSION, Error, Failure, Id, Op, Outcome, Outcomes};
use protocol::{Errno, InodeId, SessionId};

use super::slice::Progress;

type Result<T> = std::result::Result<T, Fault>;

/// Most bytes of rows, events and outcomes in a transaction that is one entry of the log. The rest of its 4 MiB is for
/// bookkeeping.
const CHANGE_BYTES_MAX: usize = (4 << 20) - (256 << 10);
/// Likewise in one that takes several.
const LARGE_CHANGE_BYTES_MAX: usize = crate::state::parts::WHOLE_BYTES_MAX - (2 << 20);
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

impl Prep<'_> {
    /// Applies all of `ops`, or none. It must be the transaction's first change. `growth_max`: as in
    /// [`Self::check_room`].
    pub(crate) fn change_znodes(
        &mut self,
        caller: Caller<'_>,
        ops: &[Op],
        growth_max: Option<i64>,
    ) -> super::Result<Outcomes> {
        let (mut outcomes, mut outcome_bytes) = match self.slice.resumed.take() {
            Some(Progress::Operations(outcomes, bytes)) => (outcomes, bytes),
            _ => {
                assert!(self.draft.writes().is_empty(), "a failure undoes the whole draft");
                (Vec::with_capacity(ops.len()), 0)
            }
        };
        for (index, op) in ops.iter().enumerate().skip(outcomes.len()) {
            let applied = match op {
                Op::Advance(_) if ops.len() > 1 => Err(Error::BadPath.into()),
                op => self.apply_op(caller, op),
            };
            let outcome = applied.and_then(|outcome| {
                outcome_bytes += OUTCOME_BYTES_MAX;
                if let Outcome::Created(path, _) = &outcome {
                    outcome_bytes += path.len();
                }
                let bytes = self.draft.bytes() + self.events.bytes + outcome_bytes;
                let is_large = bytes > CHANGE_BYTES_MAX || self.events.page_bytes > PAGE_BYTES_MAX;
                if outcome_bytes > caller.reply_bytes_max
                    || bytes > LARGE_CHANGE_BYTES_MAX
                    || (is_large && !self.is_full_zookeeper()?)
                {
                    return Err(Error::TooLarge.into());
                }
                growth_max.filter(|_| index + 1 == ops.len()).map_or(Ok(()), |most| self.check_room(most))?;
                if index + 1 == ops.len() {
                    self.check_quotas()?;
                }
                Ok(outcome)
            });
            let error = match outcome {
                Ok(outcome) => {
                    outcomes.push(outcome);
                    if self.is_slice_over() && outcomes.len() < ops.len() {
                        return self.pause(Progress::Operations(outcomes, outcome_bytes));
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
            self.undo();
            return Ok(Err(Failure { index: index as u32, error }));
        }
        Ok(Ok(outcomes))
    }

    fn apply_op(&mut self, caller: Caller<'_>, op: &Op) -> Result<Outcome> {
        if let Some(outcome) = self.change_lock_znode(caller, op)? {
            return Ok(outcome);
        }
        match op {
            Op::Create { path, data, acl, lifetime, is_sequential } => {
                let new = create::New { path, data, acl, lifetime: *lifetime, is_sequential: *is_sequential };
                self.create_znode(caller, &new)
            }
            Op::Delete { path, version } => self.delete_znode(caller, path, *version),
            Op::SetData { path, data, version } => self.set_data(caller, path, data.as_ref(), *version),
            Op::SetAcl { path, acl, version } => self.set_acl(caller, path, acl, *version),
            Op::Check { path, version } => self.check_znode(caller, path, *version),
            Op::Restore { path, stat } => self.restore_stat(caller, path, stat),
            Op::Advance(zxid) => self.advance(caller, *zxid),
            Op::RestoreZxids { path, stat } => self.restore_zxids(caller, path, stat),
            _ => Err(Error::BadPath.into()),
        }
    }

    /// Whether the cluster may have the rows and events of [`FULL_ZOOKEEPER`].
    fn is_full_zookeeper(&self) -> super::Result<bool> {
        let version =
            self.version.get().map_or_else(|| super::version::cluster_version(self.draft.base()), Ok)?;
        self.version.set(Some(version));
        Ok(version >= FULL_ZOOKEEPER)
    }

    /// The export as this transaction found it or has set it.
    fn export(&self) -> super::Result<Option<ExportRow>> {
        if self.export.get().is_none() {
            self.export.set(Some(crate::state::znode::export(&self.draft)?));
        }
        Ok(self.export.get().flatten())
    }

    pub(super) fn is_export_served(&self) -> super::Result<bool> {
        Ok(self.export()?.is_some_and(|export| export.is_served))
    }

    fn put_export(&mut self, export: Option<ExportRow>) {
        self.export.set(Some(export));
        match export {
            Some(export) => self.draft.put(key::export(), encode_row(&export)),
            None => self.draft.delete(key::export()),
        }
    }

    fn tree_at(&self, top: InodeId) -> Tree<'_> {
        Tree { state: &self.draft, top }
    }

    /// The tree that is served.
    fn tree(&self) -> Result<Tree<'_>> {
        let export = self.export()?.filter(|export| export.is_served).ok_or(Error::NotExported)?;
        Ok(self.tree_at(export.directory))
    }

    fn put_znode(&mut self, node: &Node) {
        match node.znode == Znode::default() {
            true => self.draft.delete(key::znode(node.id())),
            false => self.draft.put(key::znode(node.id()), encode_row(&node.znode)),
        }
    }

    /// Deletes the rows of a znode whose inode is about to lose its name, or to become a `.znode`.
    fn forget_znode(&mut self, node: &Node) {
        if node.znode != Znode::default() {
            self.draft.delete(key::znode(node.id()));
        }
        if let Some(owner) = node.inode.ephemeral_owner {
            self.draft.delete(key::ephemeral(owner, node.id()));
        }
        if let Some(at) = node.znode.sweep_at {
            self.draft.delete(key::sweep(at, node.id()));
        }
    }

    /// Runs a change of a directory's entries that is no change of its children.
    fn uncounted<T>(&mut self, id: InodeId, change: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let before = self.inode(id)?;
        let result = change(self)?;
        let mut after = self.inode(id)?;
        (after.children, after.children_version) = (before.children, before.children_version);
        self.put_inode(&after);
        Ok(result)
    }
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
