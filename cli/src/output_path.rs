//! Paths that a command writes to, and must not replace by a renaming.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// Whether it leads to where standard output goes, as `/dev/stdout` does.
pub(crate) fn is_stdout(path: &Path) -> bool {
    let both = path.metadata().ok().zip(rustix::fs::fstat(std::io::stdout()).ok());
    both.is_some_and(|(named, open)| (named.dev(), named.ino()) == (open.st_dev, open.st_ino))
}

/// Whether it is standard output, a device or a pipe.
pub(crate) fn is_stream(path: &Path) -> bool {
    is_stdout(path) || path.metadata().is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir())
}
