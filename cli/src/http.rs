//! The small read-only HTTP server behind `--metrics-listen` and `zabfs dashboard`.

use crate::address;
use anyhow::Context as _;
use hyper::body::Incoming;
use hyper::header::{ALLOW, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, StatusCode, header};
use hyper_util::rt::TokioIo;
use protocol::text::escape;
use protocol::transport::HostPort;
use std::convert::Infallible;
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Further connections get 503 at once.
const CONNECTIONS_MAX: usize = 64;
/// Longest head of a request; a longer one gets 431.
const HEAD_BYTES_MAX: usize = 32 << 10;
/// A connection carries one request, and is closed after this time at the latest.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// After a failed accept, such as for lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
const BUSY: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
/// A page loads nothing from elsewhere, and runs no inline script.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'";

pub(crate) const PLAIN_TEXT: &str = "text/plain; charset=utf-8";

pub(crate) type Request = hyper::Request<Incoming>;
pub(crate) type Response = hyper::Response<String>;

/// Parses `PORT` (on loopback), `:PORT` (on every IPv4 address) or `HOST:PORT`. Blocks to resolve a name.
pub(crate) fn listen_address(text: &str) -> Result<SocketAddr, String> {
    let text = text.trim();
    let (ip, port) =
        text.strip_prefix(':').map_or((Ipv4Addr::LOCALHOST, text), |port| (Ipv4Addr::UNSPECIFIED, port));
    if port.bytes().all(|byte| byte.is_ascii_digit()) {
        let port: u16 =
            port.parse().map_err(|_| format!("'{}' has no port from 0 to 65535", escape(text)))?;
        return Ok((ip, port).into());
    }
    text.parse().or_else(|_| {
        let address = text.parse::<HostPort>().map_err(|error| error.to_string())?;
        address::to_listen_on(&address).map_err(|error| error.to_string())
    })
}

pub(crate) fn bind(address: SocketAddr, purpose: &str) -> anyhow::Result<TcpListener> {
    let listener =
        TcpListener::bind(address).and_then(|listener| listener.set_nonblocking(true).map(|()| listener));
    listener.with_context(|| format!("cannot serve {purpose} on TCP address {address}"))
}

pub(crate) fn respond(status: StatusCode, content_type: &'static str, body: impl Into<String>) -> Response {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    for (name, value) in [
        (CONTENT_TYPE, content_type),
        (CACHE_CONTROL, "no-store"),
        (CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Answers GET and HEAD requests with `handler`, on local tasks. Returns only if it cannot begin.
pub(crate) async fn serve(
    listener: TcpListener,
    handler: impl AsyncFn(Request) -> Response + 'static,
) -> anyhow::Result<()> {
    let listener = tokio::net::TcpListener::from_std(listener)?;
    let (handler, permits) = (Rc::new(handler), Arc::new(Semaphore::new(CONNECTIONS_MAX)));
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let Ok(permit) = permits.clone().try_acquire_owned() else {
            // The socket does not block, and the connection is closed either way.
            let _ = stream.into_std().and_then(|mut stream| stream.write(BUSY));
            continue;
        };
        let handler = handler.clone();
        let service = service_fn(move |request: Request| {
            let handler = handler.clone();
            async move {
                let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
                Ok::<_, Infallible>(if is_read { handler(request).await } else { read_only() })
            }
        });
        let mut options = http1::Builder::new();
        options.keep_alive(false).half_close(true).max_buf_size(HEAD_BYTES_MAX);
        let connection = options.serve_connection(TokioIo::new(stream), service);
        tokio::task::spawn_local(async move {
            if let Ok(Err(error)) = tokio::time::timeout(CONNECTION_TIMEOUT, connection).await {
                tracing::debug!(%error, "an HTTP connection failed");
            }
            drop(permit);
        });
    }
}

fn read_only() -> Response {
    let mut response = respond(StatusCode::METHOD_NOT_ALLOWED, PLAIN_TEXT, "this server is read-only\n");
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_port_is_on_loopback() {
        for (text, address) in [
            ("9100", "127.0.0.1:9100"),
            (":9100\r", "0.0.0.0:9100"),
            ("[::1]:0", "[::1]:0"),
            ("127.0.0.2:1", "127.0.0.2:1"),
        ] {
            assert_eq!(listen_address(text).map(|found| found.to_string()).as_deref(), Ok(address));
        }
        for text in ["", ":", "65536", "localhost", "127.0.0.1:x"] {
            assert!(listen_address(text).is_err(), "{text}");
        }
    }
}
