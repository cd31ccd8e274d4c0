//! The change log of the tree. Paths are absolute, from the root of the file system.

use crate::text::escape;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Changes of a path are logged for this many seconds after it was last watched.
pub const RETENTION_S: i64 = 3600;
/// Most bytes of a path that can be watched.
pub const PATH_BYTES_MAX: usize = 4096;

/// What happened to a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ChangeKind {
    /// It was removed or renamed.
    Deleted,
    /// It was created, or is the new name of a rename.
    Created,
    /// Its contents, mtime, mode or owner changed, or another file replaced it.
    Changed,
}

impl ChangeKind {
    /// The word in a watch's output.
    pub fn name(self) -> &'static str {
        match self {
            Self::Deleted => "deleted",
            Self::Created => "created",
            Self::Changed => "changed",
        }
    }
}

/// What a watch yields. It displays as one line without its end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Event {
    /// Revision, kind and path. The changes of one transaction share their revision.
    Change(u64, ChangeKind, Vec<u8>),
    /// Changes up to this revision may be missing. Read the files again.
    Compacted(u64),
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Change(revision, kind, path) => write!(f, "{revision} {} {}", kind.name(), escape(path)),
            Self::Compacted(revision) => write!(f, "compacted {revision}"),
        }
    }
}

/// A user and their groups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names say it")]
pub struct User {
    pub uid: u32,
    pub gids: Vec<u32>,
}

/// A position in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// Selects changes at and below it, and the creation and deletion of its ancestors.
    pub path: Vec<u8>,
    /// The last revision that was read.
    pub after: u64,
    /// Names in directories that this user may not list are left out.
    pub user: User,
    /// Leaves out what the reader's own session has done through its mount.
    pub is_foreign_only: bool,
}

/// A part of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// Oldest first.
    pub events: Vec<Event>,
    /// The page covers every revision up to this one.
    pub through: u64,
    /// It reaches the end of the log, and [`Topic::Changes`](super::Topic::Changes) will announce more.
    pub is_last: bool,
}

/// Whether `path` is `ancestor` or lies below it.
pub fn is_within(path: &[u8], ancestor: &[u8]) -> bool {
    path.strip_prefix(ancestor).is_some_and(|rest| ancestor == b"/" || rest.is_empty() || rest[0] == b'/')
}

/// The path of a child.
pub fn join(parent: &[u8], name: &[u8]) -> Vec<u8> {
    [parent.strip_suffix(b"/").unwrap_or(parent), b"/", name].concat()
}

/// An absolute path without empty names and `.`. `None` if it is relative, too long, or has `..` or NUL.
pub fn normalize(path: &[u8]) -> Option<Vec<u8>> {
    let names = path.strip_prefix(b"/").filter(|_| path.len() <= PATH_BYTES_MAX && !path.contains(&0))?;
    let mut names = names.split(|byte| *byte == b'/').filter(|name| !matches!(*name, b"" | b"."));
    names.try_fold(b"/".to_vec(), |parent, name| (name != b"..").then(|| join(&parent, name)))
}

/// Splits `NAME@` and `NAME@NUMBER`. `None` for any other name.
pub fn split_suffix(name: &[u8]) -> Option<(&[u8], Option<u64>)> {
    let at = name.iter().rposition(|byte| *byte == b'@')?;
    let digits = Some(&name[at + 1..]).filter(|digits| digits.iter().all(u8::is_ascii_digit))?;
    let number = if digits.is_empty() { None } else { Some(std::str::from_utf8(digits).ok()?.parse().ok()?) };
    Some((&name[..at], number))
}
