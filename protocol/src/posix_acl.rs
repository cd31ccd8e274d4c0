//! POSIX access control lists, in the form that Linux gives them as extended attributes (acl(5)).
//!
//! | bytes, little endian | content |
//! |---|---|
//! | 4 | version, 2 |
//! | 8 per entry | tag u16, permissions u16, user or group u32 |
//!
//! The entries for the owner, the group class and others equal the inode's permission bits. The mode is the authority for
//! them: [`Acl::with_mode`] is applied whenever an access ACL is read, so `chmod` need not rewrite it.

use crate::errno::Errno;

/// The attribute with the ACL that decides access.
pub const ACCESS_XATTR: &[u8] = b"system.posix_acl_access";
/// The attribute with the ACL that a directory's new entries inherit.
pub const DEFAULT_XATTR: &[u8] = b"system.posix_acl_default";
/// Most entries of an ACL: the kernel reads it into one page of 4 KiB.
pub const ENTRIES_MAX: usize = 511;

const VERSION: u32 = 2;
const OWNER: u16 = 0x01;
const USER: u16 = 0x02;
const OWNING_GROUP: u16 = 0x04;
const GROUP: u16 = 0x08;
const MASK: u16 = 0x10;
const OTHERS: u16 = 0x20;

/// Whether an extended attribute is one of the two ACLs.
pub fn is_acl(name: &[u8]) -> bool {
    name == ACCESS_XATTR || name == DEFAULT_XATTR
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Entry {
    tag: u16,
    permissions: u16,
    id: u32,
}

/// A valid ACL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acl(Vec<Entry>);

impl Acl {
    /// Reads the value of the extended attribute.
    ///
    /// # Errors
    /// E2BIG beyond [`ENTRIES_MAX`], EINVAL if it is not a valid ACL.
    pub fn decode(value: &[u8]) -> Result<Self, Errno> {
        let (entries, rest) =
            value.strip_prefix(&VERSION.to_le_bytes()).ok_or(Errno::EINVAL)?.as_chunks::<8>();
        if entries.len() > ENTRIES_MAX {
            return Err(Errno::E2BIG);
        }
        let entry = |bytes: &[u8; 8]| Entry {
            tag: u16::from_le_bytes([bytes[0], bytes[1]]),
            permissions: u16::from_le_bytes([bytes[2], bytes[3]]),
            id: u32::from_le_bytes([bytes[4], bytes[5], bytes[6], bytes[7]]),
        };
        let acl = Self(entries.iter().map(entry).collect());
        if rest.is_empty() && acl.is_valid() { Ok(acl) } else { Err(Errno::EINVAL) }
    }

    /// The value of the extended attribute.
    pub fn encode(&self) -> Vec<u8> {
        let mut value = VERSION.to_le_bytes().to_vec();
        for entry in &self.0 {
            value.extend(entry.tag.to_le_bytes());
            value.extend(entry.permissions.to_le_bytes());
            value.extend(entry.id.to_le_bytes());
        }
        value
    }

    fn is_valid(&self) -> bool {
        let count = |tag| self.0.iter().filter(|entry| entry.tag == tag).count();
        let is_legal = |entry: &Entry| {
            entry.permissions <= 0o7
                && match entry.tag {
                    USER | GROUP => entry.id != u32::MAX,
                    tag => matches!(tag, OWNER | OWNING_GROUP | MASK | OTHERS),
                }
        };
        self.0.iter().all(is_legal)
            && self.0.is_sorted_by_key(|entry| entry.tag)
            && [OWNER, OWNING_GROUP, OTHERS].into_iter().all(|tag| count(tag) == 1)
            && (count(MASK) == 1 || self.is_minimal())
    }

    /// Whether permission bits express all of it.
    pub fn is_minimal(&self) -> bool {
        self.0.len() == 3
    }

    /// The position of an entry's bits in the mode, if it has some there.
    fn shift(&self, entry: &Entry) -> Option<u32> {
        match entry.tag {
            OWNER => Some(6),
            MASK => Some(3),
            OWNING_GROUP if self.is_minimal() => Some(3),
            OTHERS => Some(0),
            _ => None,
        }
    }

    /// The nine permission bits that correspond to it.
    pub fn mode(&self) -> u32 {
        self.0.iter().filter_map(|entry| Some(u32::from(entry.permissions) << self.shift(entry)?)).sum()
    }

    /// The ACL after a `chmod`.
    #[must_use]
    pub fn with_mode(&self, mode: u32) -> Self {
        let changed = |entry: &Entry| Entry {
            permissions: self.shift(entry).map_or(entry.permissions, |shift| (mode >> shift & 0o7) as u16),
            ..*entry
        };
        Self(self.0.iter().map(changed).collect())
    }

    /// What the named users and the groups are granted, after the mask.
    fn group_class(&self) -> impl Iterator<Item = (&Entry, u32)> {
        let mask = self.mode() >> 3 & 0o7;
        let entries = self.0.iter().filter(|entry| matches!(entry.tag, USER | OWNING_GROUP | GROUP));
        entries.map(move |entry| (entry, u32::from(entry.permissions) & mask))
    }

    /// The permissions (4 read, 2 write, 1 search) that every user but the owner has.
    pub fn common_permissions(&self) -> u32 {
        self.group_class().fold(self.mode() & 0o7, |common, (_, granted)| common & granted)
    }

    /// Whether it grants `wanted` to a user other than the owner, by the algorithm of acl(5). `gid` is the inode's group.
    pub fn grants(&self, user: u32, is_member: impl Fn(u32) -> bool, gid: u32, wanted: u32) -> bool {
        let allows = |granted: u32| granted & wanted == wanted;
        if let Some((_, granted)) =
            self.group_class().find(|(entry, _)| (entry.tag, entry.id) == (USER, user))
        {
            return allows(granted);
        }
        let applies = |entry: &Entry| {
            entry.tag != USER && is_member(if entry.tag == OWNING_GROUP { gid } else { entry.id })
        };
        let groups = self.group_class().filter(|(entry, _)| applies(entry));
        groups.map(|(_, granted)| allows(granted)).max().unwrap_or(allows(self.mode()))
    }

    /// Whether it grants `wanted` to others, or to a user or group other than 0. `gid` is the inode's group.
    pub fn grants_without_root(&self, gid: u32, wanted: u32) -> bool {
        let id = |entry: &Entry| if entry.tag == OWNING_GROUP { gid } else { entry.id };
        self.mode() & wanted == wanted
            || self.group_class().any(|(entry, granted)| id(entry) != 0 && granted & wanted == wanted)
    }
}
