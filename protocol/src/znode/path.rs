//! Paths and names of znodes.

use aws_lc_rs::digest::{SHA256, digest};
use std::borrow::Cow;

/// The entry of a directory that holds the data of its znode.
pub const DATA_NAME: &str = ".znode";
/// The name at the top of the export that ZooKeeper keeps for itself.
pub const SYSTEM_NAME: &str = "zookeeper";
/// Most bytes of a name that is its own directory entry. A longer one has an [alias](entry_name).
pub const NAME_BYTES_MAX: usize = 255;
/// Most bytes of a path as mounts show it.
pub const PATH_BYTES_MAX: usize = 4096;
/// Most bytes of a path with its long names.
pub const LONG_PATH_BYTES_MAX: usize = 32 << 10;
/// An alias has so many bytes of its name at most, then `~` and so many hexadecimal digits of the name's SHA-256.
const ALIAS_PREFIX_BYTES: usize = 190;
const ALIAS_DIGITS: usize = 32;

/// Whether ZooKeeper allows this name. It checks UTF-16 units, so it refuses everything above the basic plane.
pub fn is_legal_name(name: &str) -> bool {
    let is_illegal = |c: char| matches!(c, '/' | '\0'..='\u{1f}' | '\u{7f}'..='\u{9f}' | '\u{e000}'..='\u{f8ff}' | '\u{fff0}'..);
    let is_plain = name.bytes().all(|byte| byte != b'/' && (b' '..=b'~').contains(&byte));
    !matches!(name, "" | "." | "..") && (is_plain || !name.contains(is_illegal))
}

/// Whether a znode can have this name: it is legal, fits a directory entry, and is not [`DATA_NAME`].
pub fn is_znode_name(name: &str) -> bool {
    is_legal_name(name) && name.len() <= NAME_BYTES_MAX && name != DATA_NAME
}

/// The directory entry of a znode: its name, or an alias if that is too long. An alias leaves room for an editor's suffixes.
pub fn entry_name(name: &str) -> Cow<'_, str> {
    if name.len() <= NAME_BYTES_MAX {
        return name.into();
    }
    let hash = digest(&SHA256, name.as_bytes());
    let digits = u128::from_be_bytes(*hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes"));
    format!("{}~{digits:0ALIAS_DIGITS$x}", &name[..name.floor_char_boundary(ALIAS_PREFIX_BYTES)]).into()
}

/// Whether a directory entry has the form of an alias.
pub fn may_be_alias(entry: &[u8]) -> bool {
    let prefix = entry.len().saturating_sub(ALIAS_DIGITS + 1);
    (ALIAS_PREFIX_BYTES - 3..=ALIAS_PREFIX_BYTES).contains(&prefix) && entry[prefix] == b'~'
}

/// A path as mounts show it.
pub fn entry_path(path: &str) -> Cow<'_, str> {
    match path.len() <= NAME_BYTES_MAX {
        true => path.into(),
        false => path.split('/').map(entry_name).collect::<Vec<_>>().join("/").into(),
    }
}

/// Whether a path is within both limits.
pub fn fits(path: &str) -> bool {
    path.len() <= PATH_BYTES_MAX
        || path.len() <= LONG_PATH_BYTES_MAX && entry_path(path).len() <= PATH_BYTES_MAX
}

/// Whether ZooKeeper allows this path.
pub fn is_legal(path: &str) -> bool {
    path == "/" || path.strip_prefix('/').is_some_and(|names| names.split('/').all(is_legal_name))
}

/// The parent's path and the last name, which may be empty. `None` without a slash.
pub fn split(path: &str) -> Option<(&str, &str)> {
    path.rsplit_once('/').map(|(parent, name)| (if parent.is_empty() { "/" } else { parent }, name))
}

/// The path of a child.
pub fn join(parent: &str, name: &str) -> String {
    [parent.trim_end_matches('/'), name].join("/")
}

/// Whether `path` is `ancestor` or lies below it.
pub fn is_within(path: &str, ancestor: &str) -> bool {
    path.strip_prefix(ancestor)
        .is_some_and(|rest| ancestor == "/" || rest.is_empty() || rest.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn legal_paths_are_those_of_zookeeper() {
        for path in ["/", "/a", "/a/.b/..c", "/größe/名", "/a b"] {
            assert!(is_legal(path), "{path}");
        }
        for path in ["", "a", "/a/", "//a", "/a/../b", "/.", "/a\n", "/\u{85}", "/\u{e000}", "/🦀"] {
            assert!(!is_legal(path), "{path:?}");
        }
    }

    #[test]
    fn paths_split_and_join() {
        assert_eq!((split("/a"), split("/a/"), split("a")), (Some(("/", "a")), Some(("/a", "")), None));
        assert_eq!((join("/", "a"), join("/a", "b")), ("/a".into(), "/a/b".into()));
        assert!(is_within("/a/b", "/a") && is_within("/a", "/a") && is_within("/a", "/"));
        assert!(!is_within("/ab", "/a"));
    }
}
