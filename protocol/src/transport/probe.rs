//! Noticing within a fraction of a second that a server's process is gone.
//!
//! A killed process sends nothing, so QUIC learns of it by silence only, after the idle timeout. But its kernel
//! answers a datagram to the closed port with ICMP "port unreachable", which a *connected* UDP socket reports as
//! ECONNREFUSED. The probe is one byte that no QUIC endpoint answers. A stopped or overloaded process keeps its
//! port, so the probe never shortens the idle timeout for those.
//!
//! ICMP is not authenticated, but the kernel only reports one that quotes the probe's own address and random port,
//! and whoever sees those can also drop the packets of the connection.

use crate::backoff::Backoff;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

/// After a first refusal the second opinion comes this soon.
const RECHECK: Duration = Duration::from_millis(10);

/// The interval of an idle connection doubles up to this.
const IDLE_INTERVAL_MAX: Duration = Duration::from_secs(2);

/// When a connection's peer is probed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pace {
    /// At every interval: the metadata servers depend on each other.
    Steady,
    /// Less and less often while nothing is sent: there are too many connections to data servers.
    WhileBusy,
    /// After an interval in which it has answered nothing: every probe wakes a leader that has thousands of clients.
    WhenSilent,
}

/// What a connection has carried so far.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Carried {
    pub(super) stream_frames: u64,
    pub(super) sent: u64,
    pub(super) received: u64,
}

/// Returns once the kernel behind `remote` said twice in a row that nobody has the port open. Never returns if the
/// probe cannot be set up: silence then decides.
pub(super) async fn port_closed(
    remote: SocketAddr,
    (interval, pace): (Duration, Pace),
    carried: impl Fn() -> Carried,
) {
    let Ok(socket) = super::link::connected(remote) else {
        return std::future::pending().await;
    };
    let mut backoff = Backoff::new(interval, IDLE_INTERVAL_MAX);
    let (mut refusals, mut wait, mut seen) = (0, backoff.step(), Carried::default());
    loop {
        tokio::time::sleep(if refusals == 0 { wait } else { RECHECK }).await;
        let before = std::mem::replace(&mut seen, carried());
        let is_silent = seen.sent > before.sent && seen.received == before.received;
        let is_due = pace != Pace::WhenSilent || is_silent;
        if pace != Pace::WhileBusy || seen.stream_frames != before.stream_frames {
            backoff.reset();
        }
        wait = if pace == Pace::WhenSilent && is_silent { RECHECK } else { backoff.step() };
        // A pending refusal is reported in place of the next operation's own result.
        if was_refused(socket.take_error()) || (is_due && refused(&socket)) {
            refusals += 1;
            if refusals == 2 {
                return;
            }
            let _ = socket.send(&[0]);
        } else {
            refusals = 0;
        }
    }
}

fn refused(socket: &UdpSocket) -> bool {
    socket.send(&[0]).is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

fn was_refused(pending: io::Result<Option<io::Error>>) -> bool {
    pending.is_ok_and(|error| error.is_some_and(|error| error.kind() == io::ErrorKind::ConnectionRefused))
}
