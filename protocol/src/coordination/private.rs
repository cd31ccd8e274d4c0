//! Private names: the locks, queues, barriers and services that belong to one directory.
//!
//! A private name is an ordinary one with a prefix that has the directory's inode number. So it is stored like any other, and
//! a client may use it if its certificate reaches that directory.

use super::watch::{is_within, join};
use super::{Kind, Subject};
use crate::name::NameError;
use crate::{EntryName, InodeId};

/// Every private name begins with this, followed by 16 hexadecimal digits and a hyphen.
pub const MARK: &[u8] = b".zabfs-";
/// The change log has the elections and services of each directory below this path.
const WATCHED: &[u8] = b"/.zabfs/private/";
const DIGITS: usize = 16;

/// The private names of one directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PrivateNames(InodeId);

impl PrivateNames {
    /// The private names of this directory.
    pub fn of(directory: InodeId) -> Self {
        Self(directory)
    }

    /// The directory that they belong to.
    pub fn directory(self) -> InodeId {
        self.0
    }

    /// The bytes that each of the names begins with.
    pub fn prefix(self) -> Vec<u8> {
        [MARK, self.digits().as_bytes(), b"-"].concat()
    }

    /// The name under which the cluster knows `name`.
    ///
    /// # Errors
    /// With the prefix it is too long.
    pub fn qualify(self, name: &[u8]) -> Result<EntryName, NameError> {
        EntryName::new([&self.prefix(), name].concat())
    }

    /// The directory of a private name, and the name without its prefix. `None` for a name of the whole cluster.
    pub fn split(name: &EntryName) -> Option<(Self, &[u8])> {
        let (names, rest) = Self::parse(name.as_bytes().strip_prefix(MARK)?)?;
        Some((names, rest.strip_prefix(b"-")?))
    }

    /// The subject that has the owner and mode of all these names of a kind.
    pub fn parent(self, kind: Kind) -> Subject {
        (kind, Some(self.qualify(b"").expect("the prefix is a legal name")))
    }

    /// The subject that has the owner and mode of the directory in `.zabfs` that lists `name`, private or not.
    pub fn parent_of(kind: Kind, name: &EntryName) -> Subject {
        Self::split(name).map_or((kind, None), |(names, _)| names.parent(kind))
    }

    /// The path that stands for `/.zabfs` in the change log.
    pub fn watched_path(self) -> Vec<u8> {
        join(WATCHED, self.digits().as_bytes())
    }

    /// The names that a path of the change log is about, if they are private.
    pub fn of_watched(path: &[u8]) -> Option<Self> {
        let (names, _) = Self::parse(path.strip_prefix(WATCHED)?)?;
        is_within(path, &names.watched_path()).then_some(names)
    }

    fn digits(self) -> String {
        format!("{:0DIGITS$x}", self.0.0)
    }

    /// Accepts only the digits that [`Self::digits`] writes, so that a directory has one prefix.
    fn parse(text: &[u8]) -> Option<(Self, &[u8])> {
        let (digits, rest) = text.split_at_checked(DIGITS)?;
        let names = Self(InodeId(u64::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()?));
        (names.digits().as_bytes() == digits).then_some((names, rest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_has_exactly_one_prefix() {
        let names = PrivateNames::of(InodeId(0xab));
        let name = names.qualify(b"db").unwrap();
        assert_eq!(name.as_bytes(), b".zabfs-00000000000000ab-db");
        assert_eq!(PrivateNames::split(&name), Some((names, &b"db"[..])));
        for other in [
            ".zabfs-00000000000000AB-db",
            ".zabfs-+0000000000000ab-db",
            ".zabfs-00000000000000abdb",
            ".zabfs-ab-db",
        ] {
            assert_eq!(PrivateNames::split(&EntryName::new(other).unwrap()), None, "{other}");
        }
        assert!(names.qualify(&[b'x'; 231]).is_ok());
        assert_eq!(names.qualify(&[b'x'; 232]), Err(NameError::TooLong));
    }

    #[test]
    fn a_watched_path_names_its_directory() {
        let names = PrivateNames::of(InodeId(7));
        assert_eq!(PrivateNames::of_watched(&join(&names.watched_path(), b"services")), Some(names));
        for other in ["/.zabfs/private", "/.zabfs/private/00000000000000070", "/.zabfs/services"] {
            assert_eq!(PrivateNames::of_watched(other.as_bytes()), None, "{other}");
        }
    }
}
