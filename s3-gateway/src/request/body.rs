//! A request's body: bounded in time, decoded, and checked against its signature.

use super::Head;
use crate::auth::Payload;
use crate::budget::{Budget, Share};
use crate::digest::hex;
use crate::http::Exchange;
use crate::stats::Stats;
use bytes::{Bytes, BytesMut};
use futures_util::stream;
use hyper::body::{Body as _, Incoming};
use hyper::{HeaderMap, StatusCode};
use s3s::dto::StreamingBlob;
use s3s::{S3Error, S3Result, s3_error};
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::timeout;

/// A body that brings nothing for so long has failed. So has a document that is not whole by then.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Largest XML document of a request.
const DOCUMENT_BYTES_MAX: usize = 4 << 20;

/// The headers behind an `aws-chunked` body, once that is read.
pub(crate) type Trailers = Arc<OnceLock<HeaderMap>>;

/// Its bytes are proven only at its end, so nothing may be published before that.
pub(crate) struct Body {
    incoming: Incoming,
    payload: Payload,
    stats: Arc<Stats>,
    exchange: Arc<Exchange>,
    ready: VecDeque<Bytes>,
    has_ended: bool,
    /// As it was declared, after decoding.
    pub(crate) length: Option<u64>,
    pub(crate) trailers: Trailers,
}

pub(crate) async fn in_time<T>(work: impl Future<Output = S3Result<T>>) -> S3Result<T> {
    let silent = |_| s3_error!(RequestTimeout, "The body has stalled for {} s.", SILENCE_MAX.as_secs());
    timeout(SILENCE_MAX, work).await.map_err(silent)?
}

impl Body {
    pub(crate) fn new(
        head: &Head,
        incoming: Incoming,
        mut payload: Payload,
        (stats, exchange): (Arc<Stats>, Arc<Exchange>),
    ) -> Self {
        let is_chunked = matches!(payload, Payload::Chunks(_));
        let length = head.header(if is_chunked { "x-amz-decoded-content-length" } else { "content-length" });
        if is_chunked && incoming.is_end_stream() {
            payload = Payload::Unsigned;
        }
        let (ready, has_ended, trailers) = Default::default();
        Self {
            incoming,
            payload,
            stats,
            exchange,
            ready,
            has_ended,
            length: length.and_then(|text| text.parse().ok()),
            trailers,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.incoming.is_end_stream()
    }

    pub(crate) async fn next(&mut self) -> S3Result<Option<Bytes>> {
        while self.ready.is_empty() && !self.has_ended {
            let frame = in_time(self.frame()).await?;
            self.decode(frame)?;
        }
        Ok(self.ready.pop_front())
    }

    async fn frame(&mut self) -> S3Result<Option<Bytes>> {
        let Some(frame) =
            std::future::poll_fn(|context| Pin::new(&mut self.incoming).poll_frame(context)).await
        else {
            (self.has_ended, self.exchange.state().has_unread_body) = (true, false);
            return Ok(None);
        };
        let frame =
            frame.map_err(|_| s3_error!(IncompleteBody, "The body is shorter than its Content-Length."))?;
        let data = frame.into_data().unwrap_or_default();
        self.stats.counts().received_bytes += data.len() as u64;
        Ok(Some(data))
    }

    fn decode(&mut self, frame: Option<Bytes>) -> S3Result {
        match (&mut self.payload, frame) {
            (Payload::Unsigned, data) => self.ready.extend(data),
            (Payload::Chunks(chunks), Some(data)) => {
                chunks.feed(data, |bytes| self.ready.push_back(bytes))?
            }
            (Payload::Chunks(chunks), None) => drop(self.trailers.set(chunks.trailers()?)),
            (Payload::Hashed(hasher, _), Some(data)) => {
                hasher.update(&data);
                self.ready.push_back(data);
            }
            (Payload::Hashed(hasher, claimed), None) => {
                if !hex(hasher.clone().finish().as_ref()).eq_ignore_ascii_case(claimed) {
                    let message = "The body does not have the hash in x-amz-content-sha256.";
                    return Err(crate::error::custom(
                        "XAmzContentSHA256Mismatch",
                        StatusCode::BAD_REQUEST,
                        message,
                    ));
                }
            }
        }
        Ok(())
    }

    pub(crate) fn into_stream(self) -> StreamingBlob {
        let next = async |mut body: Self| Ok::<_, S3Error>(body.next().await?.map(|bytes| (bytes, body)));
        StreamingBlob::wrap(Box::pin(stream::try_unfold(self, next)))
    }

    /// All of its bytes, which are charged as they arrive.
    pub(crate) async fn document(&mut self, budget: &Budget) -> S3Result<(Bytes, Share)> {
        let too_large =
            || s3_error!(MaxMessageLengthExceeded, "An XML document has at most {DOCUMENT_BYTES_MAX} bytes.");
        let most = self.length.map_or(DOCUMENT_BYTES_MAX, |length| length as usize);
        if most > DOCUMENT_BYTES_MAX {
            return Err(too_large());
        }
        let (mut document, mut share) = (BytesMut::new(), Share::default());
        while let Some(data) = self.next().await? {
            if document.len() + data.len() > most {
                return Err(too_large());
            }
            if !budget.try_raise(&mut share, document.len() + data.len()) {
                // Requests that waited with a part of it could wait for each other.
                drop(share);
                share = budget.take(most).await;
            }
            document.extend_from_slice(&data);
        }
        Ok((document.freeze(), share))
    }
}
