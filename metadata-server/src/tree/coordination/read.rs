//! Reads of coordination, from committed state.

use super::changes;
use super::named::NamedLock;
use super::rows::{self, Claim, ClaimId, Queue};
use crate::state::{StoreError, View, key, load};
use crate::tree::files::ReadError;
use bytes::Bytes;
use protocol::coordination::watch::PATH_BYTES_MAX;
use protocol::coordination::{ClaimState, Contender, Kind, LockReport, Read, Reading};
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
        Read::Instances(service) => Reading::Names(names_after(state, &rows::service(service))?),
        Read::Instance(service, id) => Reading::Instance(load(state, &rows::instance(service, id))?),
        Read::Backlog(name) => Reading::Backlog(
            load::<Queue>(state, &rows::named(key::QUEUE, name))?.unwrap_or_default().records(),
        ),
        Read::Permissions => {
            let mut all = Vec::new();
            for (row, _) in state.scan(&[key::PERMISSION], &[key::PERMISSION + 1], usize::MAX)? {
                all.extend(rows::parse_permissions(&row).zip(load(state, &row)?));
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

pub(super) fn names(state: &dyn View, kind: Kind) -> Result<Vec<EntryName>, StoreError> {
    match kind {
        Kind::Lock => names_after(state, &[key::LOCK, key::LOCK_NAMED]),
        Kind::Queue => names_after(state, &[key::QUEUE]),
        Kind::Barrier => names_after(state, &[key::BARRIER]),
        _ => services(state),
    }
}

/// The names that follow `prefix` in keys.
fn names_after(state: &dyn View, prefix: &[u8]) -> Result<Vec<EntryName>, StoreError> {
    let found = state.scan(prefix, &key::prefix_end(prefix), NAMES_MAX)?;
    Ok(found.iter().filter_map(|(row, _)| EntryName::new(&row[prefix.len()..]).ok()).collect())
}

fn services(state: &dyn View) -> Result<Vec<EntryName>, StoreError> {
    let (mut from, mut names) = (vec![key::INSTANCE], Vec::new());
    while names.len() < NAMES_MAX
        && let Some((row, _)) = state.scan(&from, &[key::INSTANCE + 1], 1)?.first()
        && let Some(Ok(name)) = row[1..].split(|byte| *byte == 0).next().map(EntryName::new)
    {
        from = key::prefix_end(&rows::service(&name));
        names.push(name);
    }
    Ok(names)
}
