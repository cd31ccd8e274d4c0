//! Reads of coordination, from committed state.

use super::changes;
use super::named::NamedLock;
use super::rows::{self, Claim, ClaimId, Queue};
use crate::state::{StoreError, View, key, load};
use crate::tree::files::ReadError;
use bytes::Bytes;
use protocol::coordination::private::PrivateNames;
use protocol::coordination::watch::PATH_BYTES_MAX;
use protocol::coordination::{ClaimState, Contender, Kind, LockReport, Permissions, Read, Reading, Subject};
use protocol::locks::{LockTable, owner_of};
use protocol::meta::{LockEntry, LockResource};
use protocol::{EntryName, Errno, SessionId};

/// Most names of a listing. With the longest names it still fits a frame.
pub(super) const NAMES_MAX: usize = 4096;
/// Most locks of one [`Read::Locks`].
const LOCKS_MAX: usize = 1024;

/// Answers `read` for `session`, in a state that is at `revision`.
pub(crate) fn read(
    state: &dyn View,
    revision: u64,
    session: SessionId,
    read: &Read,
) -> Result<Reading, ReadError> {
    Ok(match read {
        Read::Claim(number) => Reading::Claim(claim(state, (session, *number))?),
        Read::Lock(resource) => Reading::Lock(lock(state, resource)?),
        Read::Locks(after) => {
            let from = after.as_ref().map_or(vec![key::LOCK], |after| [key::lock(after), vec![0]].concat());
            let found = state.scan(&from, &[key::LOCK + 1], LOCKS_MAX)?;
            Reading::Locks(found.iter().filter_map(|(row, _)| key::parse_lock(&row[1..])).collect())
        }
        Read::Names(kind) => Reading::Names(names(state, *kind)?),
        Read::PrivateNames(directory, kind) => {
            Reading::Names(names_with(state, *kind, &PrivateNames::of(*directory).prefix())?)
        }
        Read::Instances(service) => Reading::Names(names_after(state, &rows::service(service), b"")?),
        Read::Instance(service, id) => Reading::Instance(load(state, &rows::instance(service, id))?),
        Read::Backlog(name) => Reading::Backlog(
            load::<Queue>(state, &rows::named(key::QUEUE, name))?.unwrap_or_default().records(),
        ),
        Read::Permissions => Reading::Permissions(permissions(state, &[key::PERMISSION])?),
        Read::PrivatePermissions(directory) => {
            let mut all = Vec::new();
            for kind in rows::KINDS {
                let first = rows::permissions(&PrivateNames::of(*directory).parent(kind));
                all.extend(permissions(state, &first.expect("it is a known kind"))?);
            }
            Reading::Permissions(all)
        }
        Read::Changes(cursor) if cursor.path.len() <= PATH_BYTES_MAX => {
            Reading::Changes(changes::page(state, revision, session, cursor)?)
        }
        _ => return Err(Errno::EINVAL.into()),
    })
}

fn claim(state: &dyn View, id: ClaimId) -> Result<ClaimState, StoreError> {
    Ok(match load(state, &rows::claim(id))? {
        None | Some(Claim::Token { is_revoked: true, .. }) => ClaimState::Ended,
        Some(Claim::Consumer { record: None, .. } | Claim::Party { has_passed: false, .. }) => {
            ClaimState::Waiting
        }
        Some(Claim::Consumer { queue, record: Some(record) }) => {
            ClaimState::Granted(state.get(&rows::record(&queue, record))?.unwrap_or_default())
        }
        Some(_) => ClaimState::Granted(Bytes::new()),
    })
}

fn lock(state: &dyn View, resource: &LockResource) -> Result<LockReport, StoreError> {
    let mut report = LockReport::default();
    let lock = match resource {
        LockResource::Named(name) => NamedLock::load(state, name)?,
        _ => {
            let table: LockTable = load(state, &key::lock(resource))?.unwrap_or_default();
            report.delegate = table.kept_by;
            NamedLock { table, ..NamedLock::default() }
        }
    };
    let places = lock.places();
    let contender = |entry: &LockEntry| Contender {
        entry: entry.clone(),
        uid: places.get(&owner_of(entry)).and_then(|place| place.uid),
    };
    report.holders = lock.holders().iter().map(contender).collect();
    report.waiters = lock.table.waiters.iter().map(contender).collect();
    let leader = lock.holders().iter().find(|held| held.request.exclusive);
    report.value =
        leader.and_then(|held| Some(places.get(&owner_of(held))?.value.clone())).unwrap_or_default();
    Ok(report)
}

fn permissions(state: &dyn View, prefix: &[u8]) -> Result<Vec<(Subject, Permissions)>, StoreError> {
    let mut all = Vec::new();
    for (row, _) in state.scan(prefix, &key::prefix_end(prefix), usize::MAX)? {
        all.extend(rows::parse_permissions(&row).zip(load(state, &row)?));
    }
    Ok(all)
}

pub(super) fn names(state: &dyn View, kind: Kind) -> Result<Vec<EntryName>, StoreError> {
    names_with(state, kind, b"")
}

/// The names in use that begin with `start`.
fn names_with(state: &dyn View, kind: Kind, start: &[u8]) -> Result<Vec<EntryName>, StoreError> {
    match kind {
        Kind::Lock => names_after(state, &[key::LOCK, key::LOCK_NAMED], start),
        Kind::Queue => names_after(state, &[key::QUEUE], start),
        Kind::Barrier => names_after(state, &[key::BARRIER], start),
        _ => services(state, start),
    }
}

/// The names that follow `prefix` in keys, and begin with `start`.
fn names_after(state: &dyn View, prefix: &[u8], start: &[u8]) -> Result<Vec<EntryName>, StoreError> {
    let from = [prefix, start].concat();
    let found = state.scan(&from, &key::prefix_end(&from), NAMES_MAX)?;
    Ok(found.iter().filter_map(|(row, _)| EntryName::new(&row[prefix.len()..]).ok()).collect())
}

fn services(state: &dyn View, start: &[u8]) -> Result<Vec<EntryName>, StoreError> {
    let (mut from, mut names) = ([&[key::INSTANCE], start].concat(), Vec::new());
    let end = key::prefix_end(&from);
    while names.len() < NAMES_MAX
        && let Some((row, _)) = state.scan(&from, &end, 1)?.first()
        && let Some(Ok(name)) = row[1..].split(|byte| *byte == 0).next().map(EntryName::new)
    {
        from = key::prefix_end(&rows::service(&name));
        names.push(name);
    }
    Ok(names)
}
