//! Named locks as ZooKeeper's clients read them: `/.zabfs/locks/NAME` always exists, and has a child for each holder and
//! waiter. Neither is an inode, and `/` does not list them.

use super::named::{self, NamedLock, Place};
use super::read::names;
use crate::state::View;
use crate::tree::znode::{Fault, milliseconds};
use bytes::Bytes;
use protocol::EntryName;
use protocol::coordination::Kind;
use protocol::coordination::private::PrivateNames;
use protocol::locks::owner_of;
use protocol::znode::{Acl, Error, Read, Reading, Stat, path};

const TOP: &str = "/.zabfs";
const LOCKS: &str = "/.zabfs/locks";

/// A path at or below [`LOCKS`].
pub(crate) enum LockPath<'a> {
    Directory,
    Lock(EntryName),
    Child(EntryName, &'a str),
    Illegal,
}

impl<'a> LockPath<'a> {
    /// `None` for any other path. A child's name is not checked, because it may be a prefix.
    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        let rest = text.strip_prefix(LOCKS).filter(|_| path::is_within(text, LOCKS))?;
        let Some(rest) = rest.strip_prefix('/') else { return Some(Self::Directory) };
        let (name, child) = rest.split_once('/').map_or((rest, None), |(name, child)| (name, Some(child)));
        Some(match (EntryName::new(name).ok().filter(|name| legal_name(name).is_some()), child) {
            (Some(name), None) => Self::Lock(name),
            (Some(name), Some(child)) if !child.contains('/') => Self::Child(name, child),
            _ => Self::Illegal,
        })
    }
}

/// The lock's name, if ZooKeeper allows it and it is not private.
fn legal_name(name: &EntryName) -> Option<&str> {
    let text = std::str::from_utf8(name.as_bytes()).ok();
    text.filter(|text| path::is_legal_name(text) && PrivateNames::split(name).is_none())
}

pub(super) fn child_path(name: &EntryName, place: &Place) -> Option<String> {
    legal_name(name).map(|name| format!("{LOCKS}/{name}/{}", place.znode_name()))
}

/// A holder's czxid is its token.
pub(super) fn child_stat(lock: &NamedLock, place: &Place) -> Stat {
    let mut entries = lock.table.holders.iter().chain(&lock.table.waiters);
    let entry = entries.find(|entry| owner_of(entry) == place.owner && place.left_at.is_none());
    let (token, time) =
        entry.map_or((lock.roster.last_token, 0), |entry| (entry.token, milliseconds(entry.since)));
    Stat {
        czxid: token,
        mzxid: token,
        pzxid: token,
        ctime: time,
        mtime: time,
        ephemeral_owner: place.owner.0.0,
        data_length: place.value.len() as i32,
        ..Stat::default()
    }
}

/// `None` if `path` has nothing to do with locks.
pub(crate) fn read(state: &dyn View, path: &str, read: &Read) -> Result<Option<Reading>, Fault> {
    let (mut stat, mut data) = (Stat::default(), Bytes::new());
    let mut children: Vec<String> = match LockPath::parse(path) {
        None if path == TOP => vec!["locks".into()],
        None => return Ok(None),
        Some(LockPath::Illegal) => return Err(Error::NoNode.into()),
        Some(LockPath::Directory) => {
            names(state, Kind::Lock)?.iter().filter_map(legal_name).map(Into::into).collect()
        }
        Some(LockPath::Lock(name)) => {
            let roster = named::roster(state, &name)?;
            stat.pzxid = roster.revision;
            stat.cversion = (roster.next_sequence.wrapping_mul(2).wrapping_sub(roster.places.len() as u32)
                & 0x7fff_ffff) as i32;
            roster.places.iter().map(Place::znode_name).collect()
        }
        Some(LockPath::Child(name, child)) => {
            let lock = NamedLock::load(state, &name)?;
            let place = lock.roster.places.iter().find(|place| place.znode_name() == child);
            let place = place.ok_or(Error::NoNode)?;
            (stat, data) = (child_stat(&lock, place), place.value.clone());
            Vec::new()
        }
    };
    children.sort();
    stat.num_children = children.len() as i32;
    Ok(Some(match read {
        Read::Data(_) => Reading::Data(Some(data), stat),
        Read::Children(_) => Reading::Children(children, stat),
        Read::Descendants(_) => Reading::Descendants(children.len() as u32),
        Read::Acl(_) => Reading::Acl(Acl::open(), stat),
        _ => Reading::Stat(stat),
    }))
}
