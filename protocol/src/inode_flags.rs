//! The flags of chattr(1) that zabfs has, and what they forbid.

use crate::errno::Errno;
use crate::meta::{SetAttr, SetTime};
use serde::{Deserialize, Serialize};

/// The extended attribute that stores an inode's flags, if it has any. It is not listed, and mounts do not offer it.
pub const FLAGS_XATTR: &[u8] = b"system.zabfs.flags";

/// A set of flags, with the bits of `FS_IOC_GETFLAGS`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flags(u32);

impl Flags {
    /// No flag.
    pub const NONE: Self = Self(0);
    /// Nothing changes but the flags and the access time.
    pub const IMMUTABLE: Self = Self(0x10);
    /// A file is only appended to, and a directory only gains entries.
    pub const APPEND_ONLY: Self = Self(0x20);

    /// # Errors
    /// EOPNOTSUPP for any other flag.
    pub fn from_bits(bits: u32) -> Result<Self, Errno> {
        let others = bits & !(Self::IMMUTABLE.0 | Self::APPEND_ONLY.0);
        if others == 0 { Ok(Self(bits)) } else { Err(Errno::EOPNOTSUPP) }
    }

    /// The bits of `FS_IOC_GETFLAGS`.
    pub fn bits(self) -> u32 {
        self.0
    }

    /// Reads the value of [`FLAGS_XATTR`].
    ///
    /// # Errors
    /// EINVAL unless it has four bytes, or as [`Self::from_bits`].
    pub fn decode(value: &[u8]) -> Result<Self, Errno> {
        Self::from_bits(u32::from_le_bytes(value.try_into().map_err(|_| Errno::EINVAL)?))
    }

    /// The value of [`FLAGS_XATTR`].
    pub fn encode(self) -> Vec<u8> {
        self.0.to_le_bytes().to_vec()
    }

    /// Whether it has any of `flags`.
    pub fn has(self, flags: Self) -> bool {
        self.0 & flags.0 != 0
    }

    /// Checks a change of an inode with these flags. `appends`: it only adds to a file's end or a directory's entries.
    ///
    /// # Errors
    /// EPERM.
    pub fn check(self, appends: bool) -> Result<(), Errno> {
        let is_refused = self.has(Self::IMMUTABLE) || (self.has(Self::APPEND_ONLY) && !appends);
        if is_refused { Err(Errno::EPERM) } else { Ok(()) }
    }

    /// Checks a change of attributes. An append-only inode can be touched, and can lose its privileges.
    ///
    /// # Errors
    /// EPERM.
    pub fn check_setattr(self, change: &SetAttr) -> Result<(), Errno> {
        let sets_time = [change.atime, change.mtime].iter().any(|time| matches!(time, Some(SetTime::At(_))));
        let sets_access = [change.mode, change.uid, change.gid].iter().any(Option::is_some);
        self.check(!sets_time && !sets_access && change.size.is_none())
    }
}
