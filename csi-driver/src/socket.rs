//! Unix sockets that only root can reach.

use anyhow::Context as _;
use protocol::text::escape_path;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};

/// The pause after `accept` has failed, as it does without free descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Keeps a second process of this kind out for as long as the file is open. The file keeps its mtime.
pub(crate) fn lock(path: &Path) -> anyhow::Result<File> {
    let file = File::options()
        .append(true)
        .create(true)
        .open(path)
        .with_context(|| format!("cannot create {}", escape_path(path)))?;
    file.try_lock().with_context(|| format!("another process has locked {}", escape_path(path)))?;
    Ok(file)
}

/// Listens in place of an earlier process.
pub(crate) fn listen(path: &Path) -> anyhow::Result<UnixListener> {
    _ = fs::remove_file(path);
    let bound = UnixListener::bind(path)
        .and_then(|listener| fs::set_permissions(path, Permissions::from_mode(0o600)).map(|()| listener));
    bound.with_context(|| format!("cannot listen on {}", escape_path(path)))
}

pub(crate) async fn accept(listener: &UnixListener) -> UnixStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return stream,
            Err(error) => tracing::warn!("cannot accept a connection: {error}"),
        }
        tokio::time::sleep(ACCEPT_PAUSE).await;
    }
}
