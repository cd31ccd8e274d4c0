//! Which connection watches which path, and which of them an event reaches.

use crate::ConnectionId;
use crate::codes::event;
use crate::limits::{ALL_WATCH_BYTES_MAX, ALL_WATCHES_MAX, WATCH_BYTES_MAX, WATCHES_MAX};
use protocol::znode::path;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

/// A set of kinds of watches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Kinds(u8);

impl Kinds {
    /// One-shot, set by exists and getData.
    pub(crate) const DATA: Self = Self(1);
    /// One-shot, set by getChildren.
    pub(crate) const CHILDREN: Self = Self(2);
    pub(crate) const PERSISTENT: Self = Self(4);
    pub(crate) const RECURSIVE: Self = Self(8);
    pub(crate) const ANY: Self = Self(15);
    const ONE_SHOT: Self = Self(Self::DATA.0 | Self::CHILDREN.0);

    /// The watches on a path that an event of that path fires.
    fn fired_by(kind: i32) -> Self {
        match kind {
            event::DELETED => Self::ANY,
            event::CHILDREN_CHANGED => Self(Self::CHILDREN.0 | Self::PERSISTENT.0),
            _ => Self(Self::DATA.0 | Self::PERSISTENT.0 | Self::RECURSIVE.0),
        }
    }

    fn overlaps(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

/// A limit on watches is reached.
#[derive(Debug)]
pub(crate) struct TooManyWatches;

/// Watched paths and their bytes. A path counts once per connection.
#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    paths: usize,
    bytes: usize,
}

type Watchers = BTreeMap<ConnectionId, Kinds>;

#[derive(Debug, Default)]
pub(crate) struct Watches {
    by_path: BTreeMap<Arc<str>, Watchers>,
    /// The same watches, and the bytes of the paths.
    by_connection: BTreeMap<ConnectionId, (BTreeSet<Arc<str>>, usize)>,
    total: Usage,
    /// While this is 0, an event need not look at its path's ancestors.
    recursive: usize,
}

impl Watches {
    /// The numbers of watching connections, of watched paths, and of pairs of them.
    pub(crate) fn counts(&self) -> (usize, usize, usize) {
        (self.by_connection.len(), self.by_path.len(), self.total.paths)
    }

    fn kinds(&self, connection: ConnectionId, path: &str) -> Kinds {
        self.by_path.get(path).and_then(|watchers| watchers.get(&connection)).copied().unwrap_or_default()
    }

    pub(crate) fn contains(&self, connection: ConnectionId, path: &str, kinds: Kinds) -> bool {
        self.kinds(connection, path).overlaps(kinds)
    }

    pub(crate) fn add(
        &mut self,
        connection: ConnectionId,
        path: &str,
        kinds: Kinds,
    ) -> Result<(), TooManyWatches> {
        let before = self.kinds(connection, path);
        let key = self.by_path.get_key_value(path).map_or_else(|| path.into(), |(key, _)| key.clone());
        if before == Kinds::default() {
            let (paths, bytes) =
                self.by_connection.get(&connection).map_or((0, 0), |own| (own.0.len(), own.1));
            if paths == WATCHES_MAX
                || bytes + path.len() > WATCH_BYTES_MAX
                || self.total.paths == ALL_WATCHES_MAX
                || self.total.bytes + path.len() > ALL_WATCH_BYTES_MAX
            {
                return Err(TooManyWatches);
            }
            let (paths, bytes) = self.by_connection.entry(connection).or_default();
            paths.insert(key.clone());
            *bytes += path.len();
            self.total = Usage { paths: self.total.paths + 1, bytes: self.total.bytes + path.len() };
        }
        self.recursive += usize::from(kinds.overlaps(Kinds::RECURSIVE) && !before.overlaps(Kinds::RECURSIVE));
        self.by_path.entry(key).or_default().insert(connection, Kinds(before.0 | kinds.0));
        Ok(())
    }

    /// Returns whether there was such a watch.
    pub(crate) fn remove(&mut self, connection: ConnectionId, path: &str, kinds: Kinds) -> bool {
        let Some(watchers) = self.by_path.get_mut(path) else { return false };
        let Some(own) = watchers.get_mut(&connection).filter(|own| own.overlaps(kinds)) else { return false };
        self.recursive -= usize::from(Kinds(own.0 & kinds.0).overlaps(Kinds::RECURSIVE));
        own.0 &= !kinds.0;
        if *own != Kinds::default() {
            return true;
        }
        watchers.remove(&connection);
        if watchers.is_empty() {
            self.by_path.remove(path);
        }
        let (paths, bytes) = self.by_connection.get_mut(&connection).expect("both indexes hold every watch");
        paths.remove(path);
        *bytes -= path.len();
        if paths.is_empty() {
            self.by_connection.remove(&connection);
        }
        self.total = Usage { paths: self.total.paths - 1, bytes: self.total.bytes - path.len() };
        true
    }

    pub(crate) fn remove_all(&mut self, connection: ConnectionId) {
        while let Some(path) =
            self.by_connection.get(&connection).and_then(|(paths, _)| paths.first().cloned())
        {
            assert!(self.remove(connection, &path, Kinds::ANY), "both indexes hold every watch");
        }
    }

    /// The connections that hear of an event, each once. Their one-shot watches are removed; those of
    /// connections that may not hear of it stay.
    pub(crate) fn fire(
        &mut self,
        kind: i32,
        path: &str,
        hears: impl Fn(ConnectionId) -> bool,
    ) -> Vec<ConnectionId> {
        let fired = Kinds::fired_by(kind);
        let mut reached: Vec<_> = self.watchers(path, fired).filter(|id| hears(*id)).collect();
        for &connection in &reached {
            self.remove(connection, path, Kinds(fired.0 & Kinds::ONE_SHOT.0));
        }
        if self.recursive > 0 && fired.overlaps(Kinds::RECURSIVE) {
            for ancestor in std::iter::successors(parent(path), |path| parent(path)) {
                reached.extend(self.watchers(ancestor, Kinds::RECURSIVE).filter(|id| hears(*id)));
            }
            reached.sort_unstable();
            reached.dedup();
        }
        reached
    }

    /// The connections with a watch that an event below `path` could fire.
    pub(crate) fn below(&self, path: &str) -> BTreeSet<ConnectionId> {
        let (from, to) = (format!("{path}/"), format!("{path}0"));
        let inside = self.by_path.range::<str, _>((Bound::Included(&*from), Bound::Excluded(&*to)));
        let above = std::iter::successors(Some(path), |path| parent(path));
        let recursive = above.flat_map(|ancestor| self.watchers(ancestor, Kinds::RECURSIVE));
        inside.flat_map(|(_, watchers)| watchers.keys().copied()).chain(recursive).collect()
    }

    fn watchers(&self, path: &str, kinds: Kinds) -> impl Iterator<Item = ConnectionId> {
        let watchers = self.by_path.get(path).into_iter().flatten();
        watchers.filter(move |(_, own)| own.overlaps(kinds)).map(|(connection, _)| *connection)
    }
}

pub(crate) fn parent(path: &str) -> Option<&str> {
    path::split(path).filter(|_| path != "/").map(|(parent, _)| parent)
}
