//! Paths, ACLs, times to live and data as the command line gives them.

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use fs_client::meta::znodes::ZnodeFailure;
use protocol::text::escape;
use protocol::units;
use protocol::znode::{Acl, BUFFER_BYTES_MAX, DATA_BYTES_MAX, Id, TTL_MS_MAX, acl, path};
use std::ffi::OsString;
use std::io::{IsTerminal as _, Read as _};
use std::os::unix::ffi::OsStringExt as _;
use std::time::Duration;

/// zkCli's letters, in its order.
const RIGHTS: [(char, u32); 5] =
    [('c', acl::CREATE), ('d', acl::DELETE), ('r', acl::READ), ('w', acl::WRITE), ('a', acl::ADMIN)];

/// A znode's path. Trailing slashes are dropped.
pub(crate) fn znode_path(text: &str) -> Result<String, String> {
    let trimmed = text.trim_end_matches('/');
    match trimmed {
        _ if !text.starts_with('/') => Err("a znode's path starts with '/', which is the export".into()),
        "" => Ok("/".into()),
        _ if path::is_legal(trimmed) => Ok(trimmed.into()),
        _ => {
            Err("ZooKeeper forbids empty names, '.', '..', control and private-use characters, and emoji"
                .into())
        }
    }
}

/// A path to which a sequence number may be appended: it keeps a trailing slash.
pub(super) fn path_prefix(text: &str) -> Result<String, String> {
    znode_path(text).map(|path| if text.ends_with('/') { path::join(&path, "") } else { path })
}

/// A time to live in milliseconds.
pub(super) fn ttl(text: &str) -> Result<u64, String> {
    match units::duration_in(text, Duration::from_millis(1)) {
        Ok(milliseconds @ 1..=TTL_MS_MAX) => Ok(milliseconds),
        Ok(_) => Err(protocol::znode::Error::BadTtl.to_string()),
        Err(error) => Err(error.to_string()),
    }
}

/// An ACL as a single argument.
#[derive(Clone, Debug)]
pub(super) struct AclArgument(pub(super) Vec<Acl>);

/// Entries `SCHEME:ID:RIGHTS`, separated by commas. An id may contain colons and commas.
pub(super) fn parse_acl(text: &str) -> Result<AclArgument, String> {
    let (mut entries, mut start) = (Vec::new(), 0);
    for end in text.match_indices(',').map(|(at, _)| at).chain([text.len()]) {
        if let Some(entry) = parse_entry(text[start..end].trim()) {
            if acl::normalize(std::slice::from_ref(&entry), &[]).is_err() {
                return Err(format!(
                    "'{}' is none of world:anyone, digest:USER:HASH, ip:ADDRESS[/BITS], x509:SUBJECT and sasl:USER",
                    escape(&format!("{}:{}", entry.id.scheme, entry.id.id))
                ));
            }
            entries.push(entry);
            start = end + 1;
        }
    }
    if start <= text.len() {
        return Err(
            "write SCHEME:ID:RIGHTS with rights from 'cdrwa', as in world:anyone:r,ip:10.0.0.0/8:rw".into()
        );
    }
    Ok(AclArgument(entries))
}

fn parse_entry(text: &str) -> Option<Acl> {
    let (scheme, rest) = text.split_once(':')?;
    let (id, letters) = rest.rsplit_once(':')?;
    let right = |letter| RIGHTS.iter().find(|known| known.0 == letter).map(|known| known.1);
    let rights = letters.chars().try_fold(0, |rights, letter| Some(rights | right(letter)?))?;
    Some(Acl { rights, id: Id::new(scheme, id) })
}

/// The letters of some rights.
pub(super) fn letters(rights: u32) -> String {
    RIGHTS.iter().filter(|(_, right)| rights & right != 0).map(|(letter, _)| letter).collect()
}

/// An ACL as [`parse_acl`] reads it.
pub(crate) fn format_acl(acl: &[Acl]) -> String {
    let entry = |Acl { rights, id }: &Acl| format!("{}:{}:{}", id.scheme, id.id, letters(*rights));
    acl.iter().map(entry).collect::<Vec<_>>().join(",")
}

/// The bytes of the argument, or of standard input if it is `-`.
pub(super) fn read_data(argument: OsString) -> anyhow::Result<Bytes> {
    let mut data = argument.into_vec();
    if data == b"-" {
        if std::io::stdin().is_terminal() {
            eprintln!("Reading the data from standard input; Ctrl-D ends it.");
        }
        data.clear();
        let mut input = std::io::stdin().lock().take(BUFFER_BYTES_MAX as u64 + 1);
        input.read_to_end(&mut data).context("cannot read standard input")?;
    }
    ensure!(data.len() <= BUFFER_BYTES_MAX, too_large());
    Ok(data.into())
}

fn too_large() -> String {
    format!(
        "the data is larger than a znode's limit of {DATA_BYTES_MAX} bytes, which zookeeper_max_buffer raises up to 4M"
    )
}

/// Names the cause if a change with so many bytes of data was refused for them.
pub(super) fn explain(error: anyhow::Error, bytes: usize) -> anyhow::Error {
    let refusal = error.downcast_ref::<ZnodeFailure>().and_then(ZnodeFailure::refusal);
    if refusal == Some(protocol::znode::Error::TooLarge) && bytes > DATA_BYTES_MAX {
        anyhow::anyhow!(too_large())
    } else {
        error
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acls_are_read_as_they_are_printed() {
        let text = "world:anyone:r,digest:bob:aGFzaA==:cdrwa,x509:CN=a,O=b:rw,ip:fd00::/8:,sasl:eve:a";
        let acl = parse_acl(text).unwrap().0;
        assert_eq!(acl[2], Acl { rights: acl::READ | acl::WRITE, id: Id::new("x509", "CN=a,O=b") });
        assert_eq!((acl.len(), format_acl(&acl).as_str()), (5, text));
        for wrong in ["", "world:anyone", "world:anyone:x", "world:me:r", "world:anyone:r,", "auth::r"] {
            assert!(parse_acl(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn only_a_prefix_keeps_its_trailing_slash() {
        assert_eq!((znode_path("/a/"), znode_path("//")), (Ok("/a".into()), Ok("/".into())));
        assert_eq!((path_prefix("/a/"), path_prefix("/")), (Ok("/a/".into()), Ok("/".into())));
        assert!(["", "a", "/a//b", "/a/.."].iter().all(|path| znode_path(path).is_err()));
    }
}
