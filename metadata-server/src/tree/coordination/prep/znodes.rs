//! ZooKeeper's clients join a named lock by creating an ephemeral sequential child of it, and leave by deleting that.

use super::named::{Arrival, roster_of};
use crate::state::PrepError;
use crate::tree::coordination::named::NamedLock;
use crate::tree::coordination::rows;
use crate::tree::coordination::znodes::{LockPath, child_path, child_stat};
use crate::tree::znode::{self, Caller, Fault};
use crate::tree::{Prep, locks};
use bytes::Bytes;
use protocol::coordination::{Kind, Permissions, VALUE_BYTES_MAX};
use protocol::meta::{LockHolderInfo, LockRequest, LockResource, MetaError};
use protocol::znode::{ANY_VERSION, Error, Lifetime, Op, Outcome, acl, path};
use protocol::{EntryName, Errno};

type Result<T> = std::result::Result<T, Fault>;

/// Set in the owner of every such contender, which keeps it apart from the session's other ones.
const ZNODE_OWNER: u64 = 1 << 63;
/// What Curator and kazoo put into the name of a reader.
const SHARED_MARKERS: [&str; 2] = ["__READ__", "__rlock__"];

/// `None` if `op` has nothing to do with locks.
pub(crate) fn change_lock_znode(prep: &mut Prep<'_>, caller: Caller<'_>, op: &Op) -> Result<Option<Outcome>> {
    let (Op::Create { path, .. }
    | Op::Delete { path, .. }
    | Op::SetData { path, .. }
    | Op::SetAcl { path, .. }
    | Op::Check { path, .. }) = op
    else {
        return Ok(None);
    };
    let Some(found) = LockPath::parse(path) else { return Ok(None) };
    if !znode::is_export_served(prep)? {
        return Err(Error::NotExported.into());
    }
    Ok(Some(match (op, found) {
        (_, LockPath::Illegal) => return Err(Error::BadPath.into()),
        (
            Op::Create { data, lifetime: Lifetime::Ephemeral, is_sequential: true, .. },
            LockPath::Child(name, prefix),
        ) => join_lock(prep, caller, &name, prefix, data.clone().unwrap_or_default())?,
        (Op::Create { .. }, LockPath::Directory | LockPath::Lock(_)) => {
            return Err(Error::NodeExists.into());
        }
        (Op::Delete { version, .. } | Op::Check { version, .. }, LockPath::Child(name, child)) => {
            let lock = NamedLock::load(&prep.draft, &name)?;
            let place = lock.roster.places.iter().find(|place| place.znode_name() == child);
            let place = place.ok_or(Error::NoNode)?;
            let (session, owner) = place.owner;
            if ![ANY_VERSION, 0].contains(version) {
                return Err(Error::BadVersion.into());
            }
            if matches!(op, Op::Check { .. }) {
                return Ok(Some(Outcome::Checked));
            }
            // A mount would go on writing: its locks are broken with `rm`.
            if place.prefix.is_none() || (session != caller.session && !acl::is_superuser(caller.ids)) {
                return Err(Error::NoAuth.into());
            }
            locks::remove_contender(prep, &LockResource::Named(name), (session, owner))?;
            Outcome::Deleted
        }
        _ => return Err(Error::NoAuth.into()),
    }))
}

fn join_lock(
    prep: &mut Prep<'_>,
    caller: Caller<'_>,
    name: &EntryName,
    prefix: &str,
    value: Bytes,
) -> Result<Outcome> {
    if !path::is_znode_name(&format!("{prefix}{:010}", 0)) {
        return Err(Error::BadPath.into());
    }
    if value.len() > VALUE_BYTES_MAX {
        return Err(Error::TooLarge.into());
    }
    let exclusive = !SHARED_MARKERS.iter().any(|marker| prefix.contains(marker));
    let needed = if exclusive { libc::S_IWOTH } else { libc::S_IROTH };
    for (subject, needed) in [(None, libc::S_IXOTH), (Some(name.clone()), needed)] {
        let row = rows::permissions(&(Kind::Lock, subject)).expect("locks are a known kind");
        let is_closed = prep.load::<Permissions>(&row)?.is_some_and(|set| set.mode & needed == 0);
        if is_closed && !acl::is_superuser(caller.ids) {
            return Err(Error::NoAuth.into());
        }
    }
    let resource = LockResource::Named(name.clone());
    let owner = ZNODE_OWNER | u64::from(roster_of(prep, &resource)?.next_sequence);
    let request = LockRequest { owner, exclusive, start: 0, end: u64::MAX, pid: 0 };
    let holder = LockHolderInfo { host: String::new(), command: "zookeeper-client".into() };
    prep.arrival = Some(Arrival { uid: None, prefix: Some(prefix.to_owned()), value });
    match locks::lock(prep, caller.session, &resource, &request, true, &holder) {
        Err(PrepError::Refused(MetaError::Errno(Errno::ENOLCK))) => return Err(Error::TooLarge.into()),
        joined => joined?,
    };
    let lock = NamedLock::load(&prep.draft, name)?;
    let place = lock.roster.places.last().expect("it has just joined");
    Ok(Outcome::Created(child_path(name, place).ok_or(Error::BadPath)?, child_stat(&lock, place)))
}
