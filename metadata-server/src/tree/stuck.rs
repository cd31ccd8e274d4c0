//! Files whose list of truncations is full, and whose sweep data servers refuse for lack of space or of bytes.
//!
//! That can last until a snapshot is deleted. So whatever would wait for the sweep gets the cause as an error.

use crate::replica::TrimFailed;
use crate::state::{Inode, Purge, key, load};
use crate::tree::Context;
use protocol::attr::TRUNCATIONS_MAX;
use protocol::data::DataError;
use protocol::meta::{MetaError, SetAttr, WriteOp};
use protocol::{Errno, InodeId};
use std::collections::BTreeMap;

/// A file that is forgotten for others is entered again by the next pass.
const FILES_MAX: usize = 65_536;

#[derive(Default)]
pub(crate) struct StuckSweeps(BTreeMap<InodeId, Errno>);

impl StuckSweeps {
    /// Takes the outcome of a sweep. A failure that passes by itself says nothing about an earlier cause.
    pub(super) fn note(&mut self, inode: InodeId, purge: &Purge, failure: Option<&TrimFailed>) {
        let Some(failure) = failure.filter(|_| purge.truncations.len() >= TRUNCATIONS_MAX) else {
            self.0.remove(&inode);
            return;
        };
        if let Some(errno) = lasting_cause(failure) {
            if self.0.len() >= FILES_MAX {
                self.0.pop_first();
            }
            self.0.insert(inode, errno);
        }
    }

    /// Refuses a change that needs a place in the list of such a file.
    pub(crate) fn check(&self, cx: &mut Context<'_>, op: &WriteOp) -> Result<(), MetaError> {
        let (id, size) = match op {
            WriteOp::Setattr { inode, change: SetAttr { size: Some(size), .. } } => (*inode, Some(*size)),
            WriteOp::Hold(inode) => (*inode, None),
            _ => return Ok(()),
        };
        let Some(&errno) = self.0.get(&id) else { return Ok(()) };
        let found = load::<Inode>(&cx.replica.machine.committed(), &key::inode(id));
        let would_wait = cx.replica.stored(found)?.is_some_and(|mut inode| match size {
            Some(size) => inode.chunked && !inode.truncate(0, size),
            None => inode.truncations.len() > TRUNCATIONS_MAX,
        });
        if would_wait { Err(errno.into()) } else { Ok(()) }
    }
}

fn lasting_cause(failure: &TrimFailed) -> Option<Errno> {
    match failure {
        TrimFailed::Refused(_, DataError::Full) => Some(Errno::ENOSPC),
        TrimFailed::Refused(_, DataError::Corrupt(_)) => Some(Errno::EIO),
        _ => None,
    }
}
