//! A request's body on its way to `s3s`: bounded in time and size, and checked if it is an XML document.

use super::chunks::Chunks;
use super::{DOCUMENT_BYTES_MAX, Exchange, Front};
use crate::digest::{Verifier, hex};
use bytes::{Bytes, BytesMut};
use futures_util::stream;
use hyper::HeaderMap;
use hyper::body::{Body as _, Incoming};
use s3s::crypto::{Checksum as _, Sha256};
use s3s::dto::StreamingBlob;
use s3s::{S3Result, s3_error};
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// A body that brings nothing for so long has failed. So has a document that is not whole by then.
const SILENCE_MAX: Duration = Duration::from_secs(60);
const PAYLOAD_HASH: &str = "x-amz-content-sha256";

struct Guard {
    incoming: Incoming,
    front: Arc<Front>,
    exchange: Arc<Exchange>,
    /// Those that make claims about the body.
    claims: HeaderMap,
    chunks: Option<Chunks>,
    ready: VecDeque<Bytes>,
    has_ended: bool,
}

/// Nothing is read before `s3s` has verified the signature. An error is left in `exchange`, since `s3s` would disguise it.
pub(super) fn guard(
    incoming: Incoming,
    headers: &HeaderMap,
    front: Arc<Front>,
    exchange: Arc<Exchange>,
) -> s3s::Body {
    if incoming.is_end_stream() {
        // hyper sends no "100 Continue" for an empty body, after which botocore misreads the connection's next response.
        exchange.state().keeps_connection = !headers.contains_key(hyper::header::EXPECT);
        return s3s::Body::empty();
    }
    let is_chunked =
        headers.get(PAYLOAD_HASH).is_some_and(|value| value.as_bytes().starts_with(b"STREAMING-"));
    let is_claim =
        |name: &str| name == "content-md5" || name == PAYLOAD_HASH || name.starts_with("x-amz-checksum-");
    let claims = headers.iter().filter(|(name, _)| is_claim(name.as_str()));
    let claims = claims.map(|(name, value)| (name.clone(), value.clone())).collect();
    let chunks = is_chunked.then(Chunks::default);
    let guard = Guard { incoming, front, exchange, claims, chunks, ready: VecDeque::new(), has_ended: false };
    let frames = stream::try_unfold(guard, async |mut guard| match guard.next().await {
        Ok(next) => Ok(next.map(|bytes| (bytes, guard))),
        Err(error) => {
            guard.exchange.state().body_error = Some(error);
            Err(std::io::Error::other("the body was refused"))
        }
    });
    StreamingBlob::wrap(Box::pin(frames)).into()
}

impl Guard {
    async fn next(&mut self) -> S3Result<Option<Bytes>> {
        while self.ready.is_empty() && !self.has_ended {
            let has_document = self.exchange.state().has_document;
            let step =
                async { if has_document { self.read_document().await } else { self.read_data().await } };
            let silent =
                || s3_error!(RequestTimeout, "The body has stalled for {} s.", SILENCE_MAX.as_secs());
            timeout(SILENCE_MAX, step).await.map_err(|_| silent())??;
        }
        Ok(self.ready.pop_front())
    }

    async fn frame(&mut self) -> S3Result<Option<Bytes>> {
        let Some(frame) =
            std::future::poll_fn(|context| Pin::new(&mut self.incoming).poll_frame(context)).await
        else {
            (self.has_ended, self.exchange.state().keeps_connection) = (true, true);
            return Ok(None);
        };
        let frame =
            frame.map_err(|_| s3_error!(IncompleteBody, "The body is shorter than its Content-Length."))?;
        let data = frame.into_data().unwrap_or_default();
        self.front.stats.counts().received_bytes += data.len() as u64;
        Ok(Some(data))
    }

    async fn read_data(&mut self) -> S3Result {
        let (frame, ready) = (self.frame().await?, &mut self.ready);
        match (&mut self.chunks, frame) {
            (Some(chunks), Some(data)) => chunks.feed(data, |bytes| ready.push_back(bytes))?,
            (Some(chunks), None) => chunks.finish()?,
            (None, data) => ready.extend(data),
        }
        Ok(())
    }

    async fn read_document(&mut self) -> S3Result {
        let too_large =
            || s3_error!(MaxMessageLengthExceeded, "An XML document has at most {DOCUMENT_BYTES_MAX} bytes.");
        let declared = self.incoming.size_hint().exact().unwrap_or(DOCUMENT_BYTES_MAX as u64);
        let most = usize::try_from(declared)
            .ok()
            .filter(|most| *most <= DOCUMENT_BYTES_MAX)
            .ok_or_else(too_large)?;
        if self.chunks.is_some() {
            return Err(s3_error!(NotImplemented, "Only objects and parts can be sent as aws-chunked."));
        }
        let share = self.front.documents.take(most).await;
        let mut document = BytesMut::new();
        while let Some(data) = self.frame().await? {
            if document.len() + data.len() > most {
                return Err(too_large());
            }
            document.extend_from_slice(&data);
        }
        self.verify(&document)?;
        self.exchange.state().document_share = Some(share);
        self.ready.push_back(document.freeze());
        Ok(())
    }

    fn verify(&mut self, document: &[u8]) -> S3Result {
        let hash = self.claims.remove(PAYLOAD_HASH).filter(|hash| hash.len() == 64);
        if hash.is_some_and(|hash| {
            !hash.as_bytes().eq_ignore_ascii_case(hex(&Sha256::checksum(document)).as_bytes())
        }) {
            return Err(payload_mismatch());
        }
        if self.exchange.completes_upload {
            // There they describe the object.
            self.claims = self
                .claims
                .remove("content-md5")
                .map(|md5| (hyper::header::HeaderName::from_static("content-md5"), md5))
                .into_iter()
                .collect();
        }
        let mut verifier = Verifier::new(&self.claims, None)?;
        verifier.update(document);
        verifier.finish(None).map(drop)
    }
}

pub(crate) fn payload_mismatch() -> s3s::S3Error {
    let message = "The body does not have the hash in x-amz-content-sha256.";
    crate::error::custom("XAmzContentSHA256Mismatch", hyper::StatusCode::BAD_REQUEST, message)
}
