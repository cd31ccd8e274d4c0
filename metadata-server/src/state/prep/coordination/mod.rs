//! Changes of coordination.
//!
//! | module | job |
//! |---|---|
//! | `named` | named locks beyond their tables: rosters, values, tokens in use |
//! | `znodes` | ZooKeeper's clients join and leave named locks |
//! | `claims` | what all claims share; barriers and services |
//! | `queue` | records and consumers |
//! | `watch` | watched paths, and the size of the change log |
//! | `changes` | a transaction's changes, derived from its keys |
//! | `transaction` | several file operations as one |

mod changes;
mod claims;
mod named;
mod queue;
mod transaction;
mod watch;
mod znodes;

pub(super) use changes::Noted;
pub(crate) use changes::has_watcher;
pub(super) use named::Arrival;
pub(crate) use watch::is_log_due;

use super::{Prep, Result};
use crate::state::coordination::coordination_rows;
use crate::state::coordination::rows::{self, Usage};
use crate::state::layers::View;
use crate::state::record::encode;
use protocol::coordination::{Op, Permissions, Subject, VALUE_BYTES_MAX};
use protocol::meta::{LockResource, MetaReply};
use protocol::{Errno, Revision, SessionId};

/// Most names with an owner or mode of their own. Every mount caches all of them.
const PERMISSIONS_MAX: u64 = 2048;

impl Prep<'_> {
    /// Executes `op`. It must be the transaction's first change.
    pub(crate) fn coordinate(&mut self, session: SessionId, op: &Op) -> Result<MetaReply> {
        self.check_open(session)?;
        match op {
            Op::Lock { name, request, wait, holder, uid } => {
                self.arrival = Some(Arrival { uid: Some(*uid), ..Arrival::default() });
                return self.lock(session, &LockResource::Named(name.clone()), request, *wait, holder);
            }
            Op::Claim { number, target, wait } => return self.claim((session, *number), target, *wait),
            Op::Release { number, consume } => return self.release_claim((session, *number), *consume),
            Op::Transact(steps) => return self.transact(session, steps),
            Op::Watch(path) => {
                return self.watch(path).map(|()| MetaReply::Revision(Revision(self.revision)));
            }
            Op::Publish(name, owner, value) => self.publish(name, (session, *owner), value)?,
            Op::Update(number, value) => self.update_instance((session, *number), value)?,
            Op::SetPermissions(subject, permissions) => self.set_permissions(subject, *permissions)?,
            Op::ReplacePermissions { subject, old, new } => {
                if self.load(&rows::permissions(subject).ok_or(Errno::EINVAL)?)? != *old {
                    return Err(Errno::EAGAIN.into());
                }
                self.set_permissions(subject, *new)?;
            }
            Op::Enqueue(name, record) => self.enqueue_record(name, record)?,
            _ => return Err(Errno::EINVAL.into()),
        }
        Ok(MetaReply::Done)
    }

    /// The last step of every transaction.
    pub(super) fn finish_coordination(&mut self) -> Result<()> {
        self.log_changes()?;
        if coordination_rows(self.draft.writes()).next().is_some() {
            self.raise_format();
        }
        Ok(())
    }

    fn set_permissions(&mut self, subject: &Subject, permissions: Option<Permissions>) -> Result<()> {
        let row = rows::permissions(subject).ok_or(Errno::EINVAL)?;
        let before = u64::from(self.draft.get(&row)?.is_some());
        let usage = self.change_usage(|usage| {
            usage.permissions = (usage.permissions + u64::from(permissions.is_some())).saturating_sub(before);
        })?;
        match permissions {
            Some(_) if usage.permissions > PERMISSIONS_MAX => return Err(Errno::ENOSPC.into()),
            Some(given) => self.draft.put(row, encode(&Permissions { mode: given.mode & 0o777, ..given })),
            None => self.draft.delete(row),
        }
        Ok(())
    }

    /// Returns the usage after the change.
    fn change_usage(&mut self, change: impl FnOnce(&mut Usage)) -> Result<Usage> {
        let mut usage = self.load(&rows::usage())?.unwrap_or_default();
        change(&mut usage);
        self.draft.put(rows::usage(), encode(&usage));
        Ok(usage)
    }
}

fn check_value(value: &[u8]) -> Result<()> {
    if value.len() > VALUE_BYTES_MAX { Err(Errno::EMSGSIZE.into()) } else { Ok(()) }
}
