//! Decides what a client with a [`Scope`] may reach, whichever way it names an inode.
//!
//! An inode is *inside* if it is the subtree's directory, has a name in a directory that is inside, or has no name and is
//! pinned by the session. With root squashed, the directories on the way must also be searchable without being root.
//! Nothing is remembered between requests, so a rename takes effect at once.

mod leader;
mod requests;
mod snapshot;
mod tickets;
mod trash;

pub(crate) use leader::{Basis, enforce, is_in_scope, retain_in_scope};
pub(crate) use tickets::with_tickets;

use crate::state::{Dentry, Inode, StoreError, View, key, load};
use crate::tree::files::access_acl;
use protocol::access::Scope;
use protocol::{Attr, EntryName, Errno, FileKind, InodeId, SessionId};
use std::cell::RefCell;
use std::collections::BTreeMap;

/// A directory further below the subtree counts as outside.
const DEPTH_MAX: usize = 4096;
/// Further names of a file are not examined.
const LINKS_MAX: usize = 1024;

pub(super) const READ: u32 = 4;
pub(super) const WRITE: u32 = 2;
pub(super) const SEARCH: u32 = 1;
const SETGID: u32 = 0o2000;
const STICKY: u32 = 0o1000;

/// Why a request is not served.
#[derive(Debug)]
pub(crate) enum Denial {
    /// It concerns something outside the subtree.
    Outside,
    /// It needs root.
    Squashed(Errno),
    /// The inode does not exist, at least for this session.
    Gone,
    Store(StoreError),
}

impl From<StoreError> for Denial {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

pub(crate) type Verdict<T = ()> = Result<T, Denial>;

/// Turns a denial into `false`.
pub(super) fn is_allowed<T>(verdict: Verdict<T>) -> Result<bool, StoreError> {
    match verdict {
        Err(Denial::Store(error)) => Err(error),
        verdict => Ok(verdict.is_ok()),
    }
}

/// Where the entries of a directory are, from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    Outside,
    /// Behind a directory that only root may search.
    Hidden,
    Inside,
}

impl Place {
    fn verdict(self) -> Verdict {
        match self {
            Self::Outside => Err(Denial::Outside),
            Self::Hidden => Err(Denial::Squashed(Errno::EACCES)),
            Self::Inside => Ok(()),
        }
    }
}

/// Each directory on a path that exists, with the next name.
type Steps = Vec<(InodeId, EntryName)>;

/// See the module. It serves one request.
pub(crate) struct Guard<'a> {
    state: &'a dyn View,
    scope: &'a Scope,
    session: SessionId,
    /// From the root towards the subtree.
    approach: Steps,
    /// The subtree's directory, if it exists.
    top: Option<InodeId>,
    places: RefCell<BTreeMap<InodeId, Place>>,
}

/// Follows a normalized path through directories. Returns the steps, and the directory at the end if there is one.
fn descend(state: &dyn View, path: &[u8]) -> Result<(Steps, Option<InodeId>), StoreError> {
    let (mut steps, mut directory) = (Vec::new(), InodeId::ROOT);
    for name in path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
        let Ok(name) = EntryName::new(name) else { return Ok((steps, None)) };
        let entry = load::<Dentry>(state, &key::dentry(directory, &name))?;
        steps.push((directory, name));
        match entry {
            Some(entry) if entry.kind == FileKind::Directory => directory = entry.inode,
            _ => return Ok((steps, None)),
        }
    }
    Ok((steps, Some(directory)))
}

/// The directory at a normalized path, or else the last one on the way there.
pub(super) fn nearest_directory(state: &dyn View, path: &[u8]) -> Result<InodeId, StoreError> {
    let (steps, found) = descend(state, path)?;
    Ok(found.or(steps.last().map(|(directory, _)| *directory)).unwrap_or(InodeId::ROOT))
}

impl<'a> Guard<'a> {
    pub(crate) fn new(state: &'a dyn View, scope: &'a Scope, session: SessionId) -> Result<Self, StoreError> {
        let (approach, top) = descend(state, scope.subtree.as_deref().unwrap_or("/").as_bytes())?;
        Ok(Self { state, scope, session, approach, top, places: RefCell::default() })
    }

    /// Whether the entries of a directory are inside.
    pub(crate) fn reaches_into(&self, directory: InodeId) -> Result<bool, StoreError> {
        Ok(self.place(directory)? == Place::Inside)
    }

    /// The inode, if it is inside and has the `wanted` permissions.
    pub(crate) fn inode(&self, id: InodeId, wanted: u32) -> Verdict<Inode> {
        let inode: Inode = load(self.state, &key::inode(id))?.ok_or(Denial::Gone)?;
        if inode.attr.nlink == 0 {
            self.state.get(&key::pin(id, self.session))?.ok_or(Denial::Gone)?;
        } else if self.top != Some(id) {
            self.best_place(&inode)?.verdict()?;
        }
        if self.permits(&inode.attr, wanted)? { Ok(inode) } else { Err(Denial::Squashed(Errno::EACCES)) }
    }

    fn permits(&self, attr: &Attr, wanted: u32) -> Result<bool, StoreError> {
        let acl = if self.scope.needs_acl(attr) { access_acl(self.state, attr)? } else { None };
        Ok(self.scope.permits_with(attr, acl.as_ref(), wanted))
    }

    /// The best place among those of the inode's names.
    fn best_place(&self, inode: &Inode) -> Result<Place, StoreError> {
        if inode.is_directory() {
            return self.place(inode.parent);
        }
        let (prefix, mut best) = (key::prefix1(key::LINK, inode.attr.inode.0), Place::Outside);
        for (row, _) in self.state.scan(&prefix, &key::prefix_end(&prefix), LINKS_MAX)? {
            if let Some(parent) = key::number_at(&row, 9).filter(|_| best != Place::Inside) {
                best = best.max(self.place(InodeId(parent))?);
            }
        }
        Ok(best)
    }

    fn place(&self, mut directory: InodeId) -> Result<Place, StoreError> {
        let (mut places, mut below) = (self.places.borrow_mut(), Vec::new());
        let mut place = loop {
            if let Some(known) = places.get(&directory) {
                break *known;
            }
            let found = load::<Inode>(self.state, &key::inode(directory))?;
            let Some(inode) = found.filter(|_| below.len() < DEPTH_MAX) else { return Ok(Place::Outside) };
            below.push((directory, self.permits(&inode.attr, SEARCH)?));
            match directory {
                _ if self.top == Some(directory) => break Place::Inside,
                InodeId::ROOT => break Place::Outside,
                _ => directory = inode.parent,
            }
        };
        for (directory, is_searchable) in below.into_iter().rev() {
            place = place.min(if is_searchable { Place::Inside } else { Place::Hidden });
            places.insert(directory, place);
        }
        Ok(place)
    }
}
