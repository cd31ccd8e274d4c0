//! Transactions over files. Paths are absolute, from the root of the file system, and follow no symbolic link.

use super::Permissions;
use crate::{EntryName, Errno, Timestamp};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Most steps of a transaction.
pub const STEPS_MAX: usize = 256;

/// A check or a change. Later steps see earlier ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Step {
    /// ESTALE unless the path has this version, which is its ctime. `None`: it must not exist.
    Version(Vec<u8>, Option<Timestamp>),
    /// ESTALE unless this token holds the named lock.
    Token(EntryName, u64),
    /// Replaces a file's contents, or creates it with these permissions. EFBIG above the inline limit.
    Write(Vec<u8>, Bytes, Permissions),
    /// As rename(2).
    Rename(Vec<u8>, Vec<u8>),
    /// Removes a file or an empty directory.
    Remove(Vec<u8>),
}

/// Why a transaction changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The first step that failed.
    pub index: u32,
    /// Its error.
    pub errno: Errno,
}
