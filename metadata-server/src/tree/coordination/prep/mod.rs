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

pub(super) mod changes;
pub(super) mod claims;
pub(super) mod named;
pub(super) mod queue;
mod transaction;
pub(super) mod watch;
pub(super) mod znodes;

use super::coordination_rows;
use super::rows::{self, Usage};
use crate::state::{Result, View, encode};
use crate::tree::{Prep, locks};
use changes::log_changes;
use claims::{claim, release_claim, update_instance};
use named::{Arrival, publish};
use protocol::access::Scope;
use protocol::coordination::{Op, Permissions, Subject, VALUE_BYTES_MAX};
use protocol::meta::{LockResource, MetaReply};
use protocol::{Errno, Revision, SessionId};
use queue::enqueue_record;
use transaction::{Author, transact};

/// Most names with an owner or mode of their own. Every mount caches all of them.
const PERMISSIONS_MAX: u64 = 2048;

/// Executes `op`. It must be the transaction's first change.
pub(super) fn coordinate(
    prep: &mut Prep<'_>,
    session: SessionId,
    scope: Option<&Scope>,
    op: &Op,
) -> Result<MetaReply> {
    prep.check_open(session)?;
    match op {
        Op::Lock { name, request, wait, holder, uid } => {
            prep.arrival = Some(Arrival { uid: Some(*uid), ..Arrival::default() });
            return locks::lock(prep, session, &LockResource::Named(name.clone()), request, *wait, holder);
        }
        Op::Claim { number, target, wait } => return claim(prep, (session, *number), target, *wait),
        Op::Release { number, consume } => return release_claim(prep, (session, *number), *consume),
        Op::Transact(steps) => return transact(prep, Author { session, scope }, steps),
        Op::Watch(path) => {
            return watch::watch(prep, path).map(|()| MetaReply::Revision(Revision(prep.revision)));
        }
        Op::Publish(name, owner, value) => publish(prep, name, (session, *owner), value)?,
        Op::Update(number, value) => update_instance(prep, (session, *number), value)?,
        Op::RetiredSetPermissions(never) => match *never {},
        Op::ReplacePermissions { subject, old, new } => {
            if prep.load(&rows::permissions(subject).ok_or(Errno::EINVAL)?)? != *old {
                return Err(Errno::EAGAIN.into());
            }
            set_permissions(prep, subject, *new)?;
        }
        Op::Enqueue(name, record) => enqueue_record(prep, name, record)?,
    }
    Ok(MetaReply::Done)
}

/// The last step of every transaction.
pub(crate) fn finish_coordination(prep: &mut Prep<'_>) -> Result<()> {
    log_changes(prep)?;
    if coordination_rows(prep.draft.writes()).next().is_some() {
        prep.raise_format();
    }
    Ok(())
}

pub(super) fn set_permissions(
    prep: &mut Prep<'_>,
    subject: &Subject,
    permissions: Option<Permissions>,
) -> Result<()> {
    let row = rows::permissions(subject).ok_or(Errno::EINVAL)?;
    let before = u64::from(prep.draft.get(&row)?.is_some());
    let usage = change_usage(prep, |usage| {
        usage.permissions = (usage.permissions + u64::from(permissions.is_some())).saturating_sub(before);
    })?;
    match permissions {
        Some(_) if usage.permissions > PERMISSIONS_MAX => return Err(Errno::ENOSPC.into()),
        Some(given) => prep.draft.put(row, encode(&Permissions { mode: given.mode & 0o777, ..given })),
        None => prep.draft.delete(row),
    }
    Ok(())
}

/// Returns the usage after the change.
fn change_usage(prep: &mut Prep<'_>, change: impl FnOnce(&mut Usage)) -> Result<Usage> {
    let mut usage = prep.load(&rows::usage())?.unwrap_or_default();
    change(&mut usage);
    prep.draft.put(rows::usage(), encode(&usage));
    Ok(usage)
}

fn check_value(value: &[u8]) -> Result<()> {
    if value.len() > VALUE_BYTES_MAX { Err(Errno::EMSGSIZE.into()) } else { Ok(()) }
}
