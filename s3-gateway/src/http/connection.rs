//! Connections. Anyone can open them, so those that have made a signed request have a limit of their own.

use super::Front;
use crate::stats::Stats;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use std::io::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

/// Further connections get 503, at once if so many are trusted or twice as many are not. Otherwise they are on probation.
const CONNECTIONS_MAX: u64 = 1024;
/// The time that those have for a signed request.
const PROBATION: Duration = Duration::from_secs(2);
/// A connection's buffer in each direction.
const BUFFER_BYTES_MAX: usize = 256 << 10;
const HEADERS_MAX: usize = 256;
/// For the TLS handshake and each request's head, and so for an idle connection.
const HEAD_TIMEOUT: Duration = Duration::from_secs(60);
/// A client that takes no bytes for so long is disconnected.
const SEND_TIMEOUT_MS: u32 = 300_000;
/// How long the rest of a refused request is read, and the longest pause in it.
const LINGER_MAX: Duration = Duration::from_secs(30);
const LINGER_PAUSE_MAX: Duration = Duration::from_secs(2);
/// After a failed accept, such as for lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
const BUSY: &[u8] = b"HTTP/1.1 503 Slow Down\r\nconnection: close\r\ncontent-type: application/xml\r\n\r\n\
    <Error><Code>SlowDown</Code><Message>The gateway has too many connections.</Message></Error>";

pub(super) struct Connection {
    pub(super) peer: SocketAddr,
    stats: Arc<Stats>,
    is_surplus: bool,
    /// It has made a signed request.
    is_trusted: AtomicBool,
}

impl Connection {
    fn open(peer: SocketAddr, stats: &Arc<Stats>) -> Option<Self> {
        let mut counts = stats.counts();
        if counts.trusted_connections >= CONNECTIONS_MAX
            || counts.connections - counts.trusted_connections >= 2 * CONNECTIONS_MAX
        {
            return None;
        }
        counts.connections += 1;
        Some(Self {
            peer,
            stats: stats.clone(),
            is_surplus: counts.connections > CONNECTIONS_MAX,
            is_trusted: false.into(),
        })
    }

    pub(super) fn trust(&self) {
        if !self.is_trusted.swap(true, Relaxed) {
            self.stats.counts().trusted_connections += 1;
        }
    }

    pub(super) fn is_on_probation(&self) -> bool {
        self.is_surplus && !self.is_trusted.load(Relaxed)
    }

    async fn fails_probation(&self) {
        tokio::time::sleep(PROBATION).await;
        if !self.is_on_probation() {
            std::future::pending().await
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let mut counts = self.stats.counts();
        counts.connections -= 1;
        counts.trusted_connections -= u64::from(self.is_trusted.load(Relaxed));
    }
}

pub(super) async fn accept(front: &Arc<Front>, listener: TcpListener) {
    loop {
        let Ok((mut stream, peer)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let Some(connection) = Connection::open(peer, &front.stats) else {
            refuse(front, stream);
            continue;
        };
        let front = front.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = serve(&front, &mut stream, &connection) => {}
                () = connection.fails_probation() => refuse(&front, stream),
            }
        });
    }
}

fn refuse(front: &Front, stream: TcpStream) {
    front.stats.counts().refused_connections += 1;
    if let (None, Ok(mut stream)) = (&front.options.tls, stream.into_std()) {
        let _ = stream.write(BUSY);
    }
}

async fn serve(front: &Arc<Front>, stream: &mut TcpStream, connection: &Connection) {
    let _ = stream.set_nodelay(true);
    let _ = rustix::net::sockopt::set_tcp_user_timeout(&*stream, SEND_TIMEOUT_MS);
    let Some(tls) = &front.options.tls else { return converse(front, stream, connection).await };
    match timeout(HEAD_TIMEOUT, tls.accept(stream)).await {
        Ok(Ok(stream)) => converse(front, stream, connection).await,
        Ok(Err(error)) => tracing::debug!("a TLS handshake has failed: {error}"),
        Err(_) => {}
    }
}

async fn converse(
    front: &Arc<Front>,
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    connection: &Connection,
) {
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT);
    builder.max_buf_size(BUFFER_BYTES_MAX).max_headers(HEADERS_MAX);
    let service = service_fn(|request| front.clone().answer(request, connection));
    if let Err(error) = builder.serve_connection(TokioIo::new(&mut stream), service).await {
        tracing::debug!("a connection has ended: {error}");
    }
    // Closing a socket with unread bytes resets it, and a client that is still sending would not see the response.
    let linger = async {
        let (_, mut rest) = (stream.shutdown().await, vec![0; 32 << 10]);
        while matches!(timeout(LINGER_PAUSE_MAX, stream.read(&mut rest)).await, Ok(Ok(1..))) {}
    };
    let _ = timeout(LINGER_MAX, linger).await;
}
