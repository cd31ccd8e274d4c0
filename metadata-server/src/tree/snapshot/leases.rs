//! The leases under which a tree may change without the leader. A snapshot is taken while there are none.

use super::coverage::parents;
use super::{Result, rows_below};
use crate::state::{Inode, View, key, row};
use crate::tree::leases::writers;
use crate::tree::quota::Ancestors;
use crate::tree::sessions::grace;
use protocol::{InodeId, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// Whether an inode is a marked directory, or has any name below one.
pub(super) fn is_below(state: &dyn View, marked: &mut Ancestors<'_>, inode: &Inode) -> Result<bool> {
    let places =
        if inode.is_directory() { BTreeSet::from([inode.attr.inode]) } else { parents(state, inode)? };
    for directory in places {
        if marked.nearest(directory)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The sessions with write-behind leases at or below `root`, and whether each is stale. What a stale one has deferred can be
/// saved when it arrives, like any change.
pub(super) fn deferring(state: &dyn View, root: InodeId) -> Result<BTreeMap<SessionId, bool>> {
    let (mut below, mut found) = (Ancestors::new(state, |directory| Ok(directory == root)), BTreeMap::new());
    for (leased, holder) in rows_below(state, &[key::WRITE_BEHIND], usize::MAX)? {
        if let Ok(holder) = postcard::from_bytes::<SessionId>(&holder)
            && !found.contains_key(&holder)
            && let Some(inode) = owner(state, &leased)?
            && is_below(state, &mut below, &inode)?
        {
            found.insert(holder, grace(state, holder)?.flatten().is_some());
        }
    }
    Ok(found)
}

/// The write leases below `root`, with those of ended sessions whose files are yet to be measured.
pub(super) fn writing(state: &dyn View, root: InodeId) -> Result<BTreeSet<(SessionId, InodeId)>> {
    let (mut below, mut found) = (Ancestors::new(state, |directory| Ok(directory == root)), BTreeSet::new());
    for table in [key::HOLD, key::WRITER, key::MEASURE] {
        for (leased, _) in rows_below(state, &[table], usize::MAX)? {
            if let Some(inode) = owner(state, &leased)?
                && is_below(state, &mut below, &inode)?
            {
                found.extend(writers(state, &inode)?.into_iter().map(|session| (session, inode.attr.inode)));
            }
        }
    }
    Ok(found)
}

fn owner(state: &dyn View, leased: &[u8]) -> Result<Option<Inode>> {
    row(state, &key::inode(InodeId(key::number_at(leased, 1).unwrap_or_default())))
}
