//! Connections, and each request's way to `s3s` and back.

mod body;
pub mod chunks;
mod late;
pub mod screen;

pub(crate) use body::payload_mismatch;

use crate::budget::{Budget, Share};
use crate::stats::Stats;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, CONTENT_LENGTH, CONTENT_RANGE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use s3s::service::S3Service;
use s3s::{HttpResponse, S3Error, s3_error};
use std::convert::Infallible;
use std::io::Write as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

/// Further connections get 503 at once.
const CONNECTIONS_MAX: usize = 1024;
/// Requests in progress, with those whose clients have gone. Further ones get 503.
const REQUESTS_MAX: u32 = 2048;
/// Largest XML document of a request, and the bytes of all of them.
pub(crate) const DOCUMENT_BYTES_MAX: usize = 4 << 20;
const DOCUMENTS_BYTES_MAX: usize = 32 << 20;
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
/// How long requests in progress may take after a stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// After a failed accept, such as for lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
const BUSY: &[u8] = b"HTTP/1.1 503 Slow Down\r\nconnection: close\r\ncontent-type: application/xml\r\n\r\n\
    <Error><Code>SlowDown</Code><Message>The gateway has too many connections.</Message></Error>";

/// What the layers around `s3s` know of one request.
#[derive(Default)]
pub(crate) struct Exchange {
    completes_upload: bool,
    state: Mutex<ExchangeState>,
}

#[derive(Default)]
pub(crate) struct ExchangeState {
    /// For the metrics.
    pub(crate) operation: Option<&'static str>,
    /// The body is XML, and no object.
    pub(crate) has_document: bool,
    /// The connection is closed.
    pub(crate) is_abandoned: bool,
    /// The body is read, so another request may follow.
    keeps_connection: bool,
    body_error: Option<S3Error>,
    document_share: Option<Share>,
}

impl Exchange {
    pub(crate) fn state(&self) -> MutexGuard<'_, ExchangeState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// hyper drops a request's future, or its response's body, when its connection closes.
struct Presence(Arc<Exchange>);

impl Drop for Presence {
    fn drop(&mut self) {
        self.0.state().is_abandoned = true;
    }
}

pub(crate) struct Front {
    service: S3Service,
    tls: Option<TlsAcceptor>,
    requests: Semaphore,
    documents: Budget,
    pub(crate) stats: Stats,
}

impl Front {
    pub(crate) fn new(service: S3Service, tls: Option<TlsAcceptor>) -> Self {
        let requests = Semaphore::new(REQUESTS_MAX as usize);
        Self { service, tls, requests, documents: Budget::new(DOCUMENTS_BYTES_MAX), stats: Stats::default() }
    }

    pub(crate) async fn serve(self: Arc<Self>, listener: TcpListener, stop: impl Future<Output = ()>) {
        tokio::select! {
            () = stop => {}
            () = self.accept(listener) => {}
        }
        if timeout(STOP_TIMEOUT, self.requests.acquire_many(REQUESTS_MAX)).await.is_err() {
            tracing::warn!("requests are still in progress, and fail now");
        }
        self.requests.close();
    }

    async fn accept(self: &Arc<Self>, listener: TcpListener) {
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let mut counts = self.stats.counts();
            if counts.connections >= CONNECTIONS_MAX as u64 {
                counts.refused_connections += 1;
                if let (None, Ok(mut stream)) = (&self.tls, stream.into_std()) {
                    let _ = stream.write(BUSY);
                }
                continue;
            }
            counts.connections += 1;
            let front = self.clone();
            tokio::spawn(async move {
                front.connection(stream).await;
                front.stats.counts().connections -= 1;
            });
        }
    }

    async fn connection(self: &Arc<Self>, stream: TcpStream) {
        let _ = stream.set_nodelay(true);
        let _ = rustix::net::sockopt::set_tcp_user_timeout(&stream, SEND_TIMEOUT_MS);
        let Some(tls) = &self.tls else { return self.converse(stream).await };
        match timeout(HEAD_TIMEOUT, tls.accept(stream)).await {
            Ok(Ok(stream)) => self.converse(stream).await,
            Ok(Err(error)) => tracing::debug!("a TLS handshake has failed: {error}"),
            Err(_) => {}
        }
    }

    async fn converse(self: &Arc<Self>, mut stream: impl AsyncRead + AsyncWrite + Unpin) {
        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT);
        builder.max_buf_size(BUFFER_BYTES_MAX).max_headers(HEADERS_MAX);
        let service = service_fn(|request| {
            let front = self.clone();
            async move { Ok::<_, Infallible>(front.answer(request).await) }
        });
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

    async fn answer(self: Arc<Self>, request: Request<Incoming>) -> HttpResponse {
        let query = request.uri().query().unwrap_or_default();
        let completes_upload = request.method() == Method::POST && query.contains("uploadId=");
        let exchange = Arc::new(Exchange { completes_upload, ..Exchange::default() });
        // A task of its own goes on to clean up when the client has gone.
        let (presence, task) =
            (Presence(exchange.clone()), tokio::spawn(self.respond(request, exchange.clone())));
        let mut result = Box::pin(async move {
            let _presence = presence;
            task.await.unwrap_or_else(|_| failure(no_response()))
        });
        loop {
            if let Ok(response) = timeout(late::QUIET_MAX, &mut result).await {
                return response;
            }
            if exchange.state().operation.is_some_and(late::may_be_late) {
                return late::response(result);
            }
        }
    }

    async fn respond(self: Arc<Self>, request: Request<Incoming>, exchange: Arc<Exchange>) -> HttpResponse {
        let (began, (mut head, incoming)) = (Instant::now(), request.into_parts());
        let (query, is_get) = (head.uri.query().unwrap_or_default(), head.method == Method::GET);
        let screened = screen::screen(&head.method, query, &head.headers, SystemTime::now());
        let body = body::guard(incoming, &head.headers, self.clone(), exchange.clone());
        head.extensions.insert(exchange.clone());
        let result = match screened {
            Ok(()) => self.execute(Request::from_parts(head, body)).await,
            Err(error) => Err(error),
        };
        let mut state = exchange.state();
        let mut response = state.body_error.take().map_or(result, Err).unwrap_or_else(failure);
        if !state.keeps_connection {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        if response.status() == StatusCode::OK && response.headers().contains_key(CONTENT_RANGE) {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        let document = response.body().bytes();
        if let Some(escaped) = document.as_deref().and_then(escape_controls) {
            *response.body_mut() = escaped.into();
        }
        let length = response
            .headers()
            .get(CONTENT_LENGTH)
            .filter(|_| is_get)
            .and_then(|value| value.to_str().ok()?.parse().ok());
        let mut counts = self.stats.counts();
        counts.requests.record(state.operation.unwrap_or("other"), began.elapsed(), 0);
        *counts.responses.entry(response.status().as_u16()).or_default() += 1;
        counts.sent_bytes += length.or(document.map(|bytes| bytes.len() as u64)).unwrap_or(0);
        response
    }

    async fn execute(&self, request: s3s::HttpRequest) -> Result<HttpResponse, S3Error> {
        let busy = |_| s3_error!(SlowDown, "The gateway has too many requests, or is stopping.");
        let _permit = self.requests.try_acquire().map_err(busy)?;
        self.service.call(request).await.map_err(|_| no_response())
    }
}

fn no_response() -> S3Error {
    s3_error!(InternalError, "The gateway could not make a response.")
}

fn failure(error: S3Error) -> HttpResponse {
    let mut bare = HttpResponse::default();
    *bare.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
    error.to_http_response().unwrap_or(bare)
}

/// The XML with its control characters as references, as S3 sends them; `None` if it has none. A parser would otherwise read a
/// key with a carriage return as another one.
fn escape_controls(document: &[u8]) -> Option<Vec<u8>> {
    let is_control = |byte: u8| byte < b' ' && byte != b'\n' && byte != b'\t';
    if !document.iter().any(|byte| is_control(*byte)) {
        return None;
    }
    let escaped =
        |byte: &u8| if is_control(*byte) { format!("&#x{byte:x};").into_bytes() } else { vec![*byte] };
    Some(document.iter().flat_map(escaped).collect())
}
