//! HTTP: connections, and the way of each request from its head to its response.
//!
//! | module | job |
//! |---|---|
//! | `connection` | accepting connections, and their limits |
//! | `admission` | finding a request's bucket, call and caller |
//! | `late`, `record` | responses that begin early; metrics and the access log |

mod admission;
mod connection;
mod late;
mod record;

use crate::Options;
use crate::api::Api;
use crate::request::Head;
use crate::stats::Stats;
use crate::store::Store;
use admission::{Admitted, Work};
use connection::Connection;
use hyper::body::{Body as _, Incoming};
use hyper::header::{CONNECTION, CONTENT_RANGE, EXPECT, HeaderValue, VARY};
use hyper::{Request, StatusCode};
use record::Record;
use s3s::{HttpResponse, S3Error, s3_error};
use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Signed requests in progress, with those whose clients have gone. Further ones get 503.
const REQUESTS_MAX: u32 = 2048;
/// Likewise anonymous ones.
const ANONYMOUS_MAX: u32 = 512;
/// How long requests in progress may take after a stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// What a request's task and its connection know of each other.
#[derive(Default)]
pub(crate) struct Exchange(Mutex<ExchangeState>);

#[derive(Default)]
pub(crate) struct ExchangeState {
    /// The connection is closed.
    pub(crate) is_abandoned: bool,
    /// No other request can follow.
    pub(crate) has_unread_body: bool,
}

impl Exchange {
    pub(crate) fn state(&self) -> MutexGuard<'_, ExchangeState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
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
    api: Api,
    store: Arc<Store>,
    options: Options,
    signed: Arc<Semaphore>,
    anonymous: Arc<Semaphore>,
    is_stopping: AtomicBool,
    next_id: AtomicU64,
    /// First labels of foreign hosts, and when each was found to be no bucket. `None` after a warning.
    labels: Mutex<HashMap<String, Option<Instant>>>,
    pub(crate) stats: Arc<Stats>,
}

impl Front {
    pub(crate) fn new(store: Arc<Store>, options: Options) -> Self {
        let [signed, anonymous] =
            [REQUESTS_MAX, ANONYMOUS_MAX].map(|most| Arc::new(Semaphore::new(most as usize)));
        let next_id = std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), ()).into();
        let (is_stopping, labels, stats) = Default::default();
        Self { api: Api::new(), store, options, signed, anonymous, is_stopping, next_id, labels, stats }
    }

    pub(crate) async fn serve(self: Arc<Self>, listener: TcpListener, stop: impl Future<Output = ()>) {
        let drained = async {
            stop.await;
            self.is_stopping.store(true, Ordering::Relaxed);
            let all = async {
                tokio::join!(
                    self.signed.acquire_many(REQUESTS_MAX),
                    self.anonymous.acquire_many(ANONYMOUS_MAX)
                )
            };
            if timeout(STOP_TIMEOUT, all).await.is_err() {
                tracing::warn!("requests are still in progress, and fail now");
            }
        };
        // Health checks are answered until the end.
        tokio::select! {
            () = drained => {}
            () = connection::accept(&self, listener) => {}
        }
        self.signed.close();
        self.anonymous.close();
    }

    async fn answer(
        self: Arc<Self>,
        request: Request<Incoming>,
        connection: &Connection,
    ) -> Result<HttpResponse, Infallible> {
        let ((parts, incoming), exchange) = (request.into_parts(), Arc::new(Exchange::default()));
        // hyper sends no "100 Continue" for an empty body, after which botocore misreads the connection's next response.
        let must_close = incoming.is_end_stream() && parts.headers.contains_key(EXPECT);
        exchange.state().has_unread_body = !incoming.is_end_stream();
        let head = Head::new(parts.method, parts.uri, parts.headers);
        let mut record = Record::new(self.next_id.fetch_add(1, Ordering::Relaxed), connection.peer, &head);
        let admitted = admission::admit(&self, (head, incoming), (connection, &exchange), &mut record).await;
        let (headers, id) = (std::mem::take(&mut record.cors), record.id());
        let mut response = match admitted.unwrap_or_else(|fault| Admitted::Answer(failure(fault.into()))) {
            Admitted::Answer(response) => record.finish(&self, response),
            Admitted::Work(work) => self.execute(work, record, Presence(exchange.clone())).await,
        };
        let own = response.headers_mut();
        own.extend(headers);
        own.entry(VARY).or_insert(HeaderValue::from_static("Origin"));
        own.insert("x-amz-request-id", id.try_into().expect("digits are a header's value"));
        if must_close || exchange.state().has_unread_body || connection.is_on_probation() {
            own.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        Ok(response)
    }

    async fn execute(self: Arc<Self>, work: Work, record: Record, presence: Presence) -> HttpResponse {
        let may_be_late = late::may_be_late(record.operation);
        // A task of its own goes on to clean up when the client has gone.
        let task = tokio::spawn(async move {
            let response = work.await.unwrap_or_else(|fault| failure(fault.into()));
            record.finish(&self, polish(response))
        });
        let mut result = Box::pin(async move {
            let _presence = presence;
            task.await.unwrap_or_else(|_| failure(no_response()))
        });
        if !may_be_late {
            return result.await;
        }
        timeout(late::QUIET_MAX, &mut result).await.unwrap_or_else(|_| late::response(result))
    }
}

/// Corrects a response of `s3s`.
fn polish(mut response: HttpResponse) -> HttpResponse {
    if response.status() == StatusCode::OK && response.headers().contains_key(CONTENT_RANGE) {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    }
    if let Some(escaped) = response.body().bytes().as_deref().and_then(escape_controls) {
        *response.body_mut() = escaped.into();
    }
    response
}

pub(crate) fn no_response() -> S3Error {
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
