//! Paths and names of znodes.

/// The entry of a directory that holds the data of its znode.
pub const DATA_NAME: &str = ".znode";
/// The name at the top of the export that ZooKeeper keeps for itself.
pub const SYSTEM_NAME: &str = "zookeeper";
/// Most bytes of a name.
pub const NAME_BYTES_MAX: usize = 255;
/// Most bytes of a path.
pub const PATH_BYTES_MAX: usize = 4096;

/// Whether ZooKeeper allows this name. It checks UTF-16 units, so it refuses everything above the basic plane.
pub fn is_legal_name(name: &str) -> bool {
    let is_illegal = |c: char| matches!(c, '/' | '\0'..='\u{1f}' | '\u{7f}'..='\u{9f}' | '\u{e000}'..='\u{f8ff}' | '\u{fff0}'..);
    !matches!(name, "" | "." | "..") && !name.contains(is_illegal)
}

/// Whether a znode can have this name: it is legal, fits a directory entry, and is not [`DATA_NAME`].
pub fn is_znode_name(name: &str) -> bool {
    is_legal_name(name) && name.len() <= NAME_BYTES_MAX && name != DATA_NAME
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
