//! Telling systemd how a service is.

use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

pub(crate) const SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";

/// Ends the start of a unit of `Type=notify`. It does nothing elsewhere.
pub(crate) fn notify_ready() {
    notify("READY=1");
}

/// Whether this process is a unit of `Type=notify`.
pub(crate) fn is_watching() -> bool {
    std::env::var_os(SOCKET_VARIABLE).is_some()
}

/// As sd_notify(3).
pub(crate) fn notify(message: &str) {
    let Some(socket) = std::env::var_os(SOCKET_VARIABLE) else { return };
    let address = socket
        .as_bytes()
        .strip_prefix(b"@")
        .map_or_else(|| SocketAddr::from_pathname(&socket), SocketAddr::from_abstract_name);
    if let Err(error) =
        address.and_then(|address| UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address))
    {
        tracing::warn!("cannot tell systemd that this service is ready: {error}");
    }
}
