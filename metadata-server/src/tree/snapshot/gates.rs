//! A `.snap` enters a snapshot in the middle, without the directories that were above it then.
//!
//! A *gate* is a directory that not every user may search. The gates of that time that are no longer on the way narrow the mode
//! of the directory where the snapshot is entered.

use super::Result;
use super::at::At;
use crate::state::key::{self, Key};
use crate::state::{Inode, View, load};
use crate::tree::files::{access_acl, without_acl};
use protocol::crc32c::crc32c;
use protocol::{Attr, InodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

const OWNER: u32 = 0o700;
const GROUP: u32 = 0o070;
const OTHERS: u32 = 0o007;
const SEARCH: u32 = 0o111;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Gate {
    uid: u32,
    gid: u32,
    /// The search bits of its mode that no entry of its ACL takes away.
    search: u32,
    /// The checksum of its ACL.
    acl: Option<u32>,
}

impl Gate {
    /// Whether every user who passes this gate would also pass `other`.
    fn implies(&self, other: &Self) -> bool {
        let has_same_group = self.gid == other.gid || (self.search & !OWNER == 0 && self.acl.is_none());
        (self.uid, self.acl) == (other.uid, other.acl) && has_same_group && self.search & !other.search == 0
    }

    /// The permission bits of a directory for classes of users that may not have passed this gate.
    fn withheld(&self, directory: &Attr, has_acl: bool) -> u32 {
        let group_passes = self.gid == directory.gid && self.search & GROUP != 0;
        let owner_passes = self.uid == directory.uid || group_passes;
        // With an ACL the group bits are its mask, and apply to other users too.
        OTHERS | if group_passes && !has_acl { 0 } else { GROUP } | if owner_passes { 0 } else { OWNER }
    }
}

pub(super) fn key(snapshot: u64) -> Key {
    key::prefix1(key::SNAPSHOT_GATES, snapshot)
}

/// The owner, group and mode for a directory that stands in for the lost ones above a snapshot.
pub(super) fn stand_in(state: &dyn View, snapshot: u64, below: InodeId) -> Result<Option<(u32, u32, u32)>> {
    let (mut lost, present) =
        (load::<Vec<Gate>>(state, &key(snapshot))?.unwrap_or_default(), above(state, below)?);
    lost.retain(|gate| !present.iter().any(|present| present.implies(gate)));
    let narrowest = lost.iter().min_by_key(|gate| gate.search);
    Ok(narrowest.map(|gate| {
        (gate.uid, gate.gid, if gate.search & GROUP == 0 || lost.len() > 1 { OWNER } else { 0o750 })
    }))
}

/// The gates above a directory, as far up as the state has directories.
pub(super) fn above(state: &dyn View, directory: InodeId) -> Result<BTreeSet<Gate>> {
    let (mut gates, mut seen, mut next) = (BTreeSet::new(), BTreeSet::new(), directory);
    while seen.insert(next)
        && let Some(Inode { attr, parent, .. }) = load(state, &key::inode(next))?
    {
        let search = without_acl(state, attr)?.mode & SEARCH;
        if next != directory && search != SEARCH {
            let acl = access_acl(state, &attr)?.map(|acl| crc32c(&acl.encode()));
            gates.insert(Gate { uid: attr.uid, gid: attr.gid, search, acl });
        }
        next = parent;
    }
    Ok(gates)
}

/// A snapshot's directory as the `.snap` of the live directory shows it.
pub(super) fn narrow(state: &dyn View, at: &At<'_>, mut directory: Attr) -> Result<Attr> {
    let mut gates = above(at, directory.inode)?;
    gates.extend(load::<Vec<Gate>>(state, &key(at.id))?.unwrap_or_default());
    if gates.is_empty() {
        return Ok(directory);
    }
    let (present, has_acl) = (above(state, directory.inode)?, access_acl(at, &directory)?.is_some());
    for gate in gates.iter().filter(|gate| !present.iter().any(|present| present.implies(gate))) {
        directory.mode &= !gate.withheld(&directory, has_acl);
    }
    Ok(directory)
}
