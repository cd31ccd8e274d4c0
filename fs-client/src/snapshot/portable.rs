//! The extended attributes with which a tree leaves the cluster through a backup program. Pure.
//!
//! A file may have an attribute of one of the [`RESERVED`] names itself, as in a backup of a restored tree. Its name gets one more
//! `+`.

use protocol::snapshot::PROPERTIES_XATTR;

/// The name of the attribute that holds a [`Manifest`].
pub const MANIFEST_XATTR: &[u8] = b"user.zabfs.manifest";
/// Marks the top of a mirror. A restored tree must not pass for one.
pub const MIRROR_XATTR: &[u8] = b"user.zabfs.received";
/// The names that have a meaning in such a tree.
pub const RESERVED: [&[u8]; 3] = [PROPERTIES_XATTR, MANIFEST_XATTR, MIRROR_XATTR];
/// In place of properties that were too large. It does not decode.
pub const LOST: &[u8] = b"lost";

const ESCAPE: u8 = b'+';

fn is_ambiguous(name: &[u8], reserved: &[&[u8]]) -> bool {
    let mut rests = reserved.iter().filter_map(|prefix| name.strip_prefix(*prefix));
    rests.any(|rest| rest.iter().all(|byte| *byte == ESCAPE))
}

/// The name under which a file's own attribute travels.
pub fn escape(name: &[u8], reserved: &[&[u8]]) -> Vec<u8> {
    [name, if is_ambiguous(name, reserved) { &[ESCAPE] } else { &[] }].concat()
}

/// Undoes [`escape`].
pub fn unescape<'a>(name: &'a [u8], reserved: &[&[u8]]) -> &'a [u8] {
    name.strip_suffix(&[ESCAPE]).filter(|shorter| is_ambiguous(shorter, reserved)).unwrap_or(name)
}

/// Counts by which an import finds what a backup program has dropped, which some do silently.
///
/// Every directory has one, and every file with other attributes. It is listed first, so it is restored before space runs out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    /// The number of the inode's other extended attributes.
    pub xattrs: u64,
    /// The number of a directory's entries.
    pub entries: u64,
    /// How many of them are symbolic links or special files, and have extended attributes or several names.
    pub unusual: u64,
    /// The sizes of the regular files among them, summed modulo 2⁶⁴.
    pub bytes: u64,
    /// The [`owner`] of each entry, summed modulo 2⁶⁴.
    pub owners: u64,
    /// At the top of the tree: the ids of the cluster and the snapshot.
    pub origin: Option<String>,
}

/// An entry's share of [`Manifest::owners`].
pub fn owner(uid: u32, gid: u32) -> u64 {
    (u64::from(uid) << 32) | u64::from(gid)
}

impl Manifest {
    /// `1 XATTRS ENTRIES UNUSUAL BYTES OWNERS [ORIGIN]`, where 1 is the format.
    pub fn encode(&self) -> Vec<u8> {
        let origin = self.origin.as_ref().map(|origin| format!(" {origin}")).unwrap_or_default();
        format!("1 {} {} {} {} {}{origin}", self.xattrs, self.entries, self.unusual, self.bytes, self.owners)
            .into_bytes()
    }

    /// `None` if the value is damaged, or of a newer release.
    pub fn decode(value: &[u8]) -> Option<Self> {
        let mut words = str::from_utf8(value).ok()?.strip_prefix("1 ")?.splitn(6, ' ');
        let mut count = || words.next()?.parse().ok();
        let (xattrs, entries, unusual, bytes, owners) = (count()?, count()?, count()?, count()?, count()?);
        Some(Self { xattrs, entries, unusual, bytes, owners, origin: words.next().map(str::to_owned) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_escaped_name_is_never_reserved_and_comes_back() {
        for suffix in ["", "+", "++", "x", "x+", "+x"] {
            for name in RESERVED.map(|name| [name, suffix.as_bytes()].concat()) {
                let escaped = escape(&name, &RESERVED);
                assert!(!RESERVED.contains(&&escaped[..]));
                assert_eq!(escaped == name, suffix.contains('x'));
                assert_eq!(unescape(&escaped, &RESERVED), name);
            }
        }
    }

    #[test]
    fn a_manifest_has_a_fixed_form() {
        let top = Manifest {
            xattrs: 2,
            entries: 30,
            unusual: 4,
            bytes: 500,
            owners: owner(1, 2),
            origin: Some("c0ffee 7".into()),
        };
        for (manifest, text) in [
            (top.clone(), "1 2 30 4 500 4294967298 c0ffee 7"),
            (Manifest { origin: None, ..top }, "1 2 30 4 500 4294967298"),
        ] {
            assert_eq!(manifest.encode(), text.as_bytes());
            assert_eq!(Manifest::decode(text.as_bytes()), Some(manifest));
        }
        for wrong in ["", "1 2 30 4 5", "2 2 30 4 5 6", "1 -2 30 4 5 6", "1 2 x 4 5 6"] {
            assert_eq!(Manifest::decode(wrong.as_bytes()), None, "{wrong}");
        }
    }
}
