//! Keys as paths.

use super::Refusal;
use crate::name::EntryName;

/// Longest key, as in S3.
pub const KEY_BYTES_MAX: usize = 1024;
/// The directory of a bucket that holds its multipart uploads. No key begins with it.
pub const UPLOADS_NAME: &str = ".zabfs-uploads";

/// A key that is a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Path {
    /// The directories on the way.
    pub parents: Vec<EntryName>,
    /// The last name.
    pub name: EntryName,
    /// The key ends with a slash.
    pub is_marker: bool,
}

impl Path {
    /// Splits a key at its slashes. Nothing is normalised.
    pub fn parse(key: &str) -> Result<Self, Refusal> {
        let (path, is_marker) = key.strip_suffix('/').map_or((key, false), |path| (path, true));
        if key.len() > KEY_BYTES_MAX || path.split('/').next() == Some(UPLOADS_NAME) {
            return Err(Refusal::InvalidKey);
        }
        let names: Result<Vec<_>, _> = path.split('/').map(EntryName::new).collect();
        let mut parents = names.map_err(|_| Refusal::InvalidKey)?;
        let name = parents.pop().ok_or(Refusal::InvalidKey)?;
        Ok(Self { parents, name, is_marker })
    }
}

/// Whether a directory of this name is served as a bucket.
pub fn is_bucket_name(name: &str) -> bool {
    !name.starts_with('.') && EntryName::new(name).is_ok()
}

/// The common prefix that a listing shows in place of `key`, if any.
pub fn common_prefix<'a>(key: &'a str, prefix: &str, delimiter: &str) -> Option<&'a str> {
    let at = key.strip_prefix(prefix).filter(|_| !delimiter.is_empty())?.find(delimiter)?;
    Some(&key[..prefix.len() + at + delimiter.len()])
}

/// Where a listing goes on after `key`. A common prefix is shown once, so the rest of its keys are skipped.
pub fn successor(key: &str, prefix: &str, delimiter: &str) -> Vec<u8> {
    match common_prefix(key, prefix, delimiter) {
        // No UTF-8 text has this byte.
        Some(common) => [common.as_bytes(), &[0xff]].concat(),
        None => [key.as_bytes(), &[0]].concat(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_is_no_plain_path_is_refused() {
        let (long_name, long_key) = ("n".repeat(256), "a/".repeat(512) + "b");
        for key in [
            "",
            "/",
            "/a",
            "a//b",
            "a//",
            "./a",
            "a/..",
            "a/../b",
            "a\0",
            UPLOADS_NAME,
            &long_name,
            &long_key,
        ] {
            assert_eq!(Path::parse(key), Err(Refusal::InvalidKey), "{key:?}");
        }
        let path = Path::parse("a/.zabfs-uploads/.../").expect("legal");
        assert_eq!((path.parents.len(), path.name.as_bytes(), path.is_marker), (2, &b"..."[..], true));
    }

    #[test]
    fn a_listing_resumes_behind_a_whole_common_prefix() {
        assert_eq!(successor("a/b/c", "a/", "/"), b"a/b/\xff");
        assert_eq!(successor("a/b", "a/", "/"), b"a/b\0");
        assert_eq!(successor("x/b/c", "a/", "/"), b"x/b/c\0");
        assert_eq!(successor("a/b", "", ""), b"a/b\0");
    }
}
