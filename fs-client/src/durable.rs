//! Making a mount's writes durable from another process, before it is unmounted or becomes read-only.

use rustix::fs::getxattr;
use rustix::io::Errno;
use std::io;
use std::path::Path;

/// An extended attribute of every node, for bind mounts that have no `.zabfs`. Asking for its size is like reading
/// `.zabfs/sync`.
pub(crate) const SYNC_XATTR: &str = "system.zabfs.sync";
/// Another one. It names the files whose losses only the last failed sync of the mount has reported, with a line for each.
pub(crate) const LOSSES_XATTR: &str = "system.zabfs.losses";
/// The longest value of an extended attribute.
pub(crate) const LOSSES_BYTES_MAX: usize = 64 << 10;

/// Returns when everything that still exists is durable, of what was written through the mount whose root is at `path`.
/// `is_part` says that it is a bind mount of a part of the tree. The result describes losses of which no program has heard.
///
/// # Errors
/// The mount is dead or stopped, or its servers fail.
pub fn make_durable(path: &Path, is_part: bool) -> io::Result<Option<String>> {
    let sync = || match is_part {
        true => Ok(getxattr(path, SYNC_XATTR, &mut [0_u8; 0]).map(drop)?),
        false => std::fs::read(path.join(".zabfs/sync")).map(drop),
    };
    match sync() {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => {}
        synced => return synced.map(|()| None),
    }
    // An earlier loss fails one sync only.
    let mut text = vec![0; LOSSES_BYTES_MAX];
    let losses = match getxattr(path, LOSSES_XATTR, &mut text[..]) {
        Ok(length) => String::from_utf8_lossy(&text[..length]).trim_end().to_owned(),
        Err(_) => "the mount's log names the files".to_owned(),
    };
    sync().map(|()| Some(losses).filter(|losses| !losses.is_empty()))
}
