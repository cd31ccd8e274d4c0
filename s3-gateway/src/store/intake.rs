//! A body of a declared length, which is hashed as it is read.

use super::{PIECE_BYTES, Store};
use crate::budget::Share;
use crate::digest::Verifier;
use crate::request::body::Trailers;
use bytes::{Bytes, BytesMut};
use futures_util::StreamExt as _;
use protocol::object::Part;
use s3s::dto::StreamingBlob;
use s3s::{S3Error, S3Result, StdError, s3_error};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// A piece is written after this long although it is not full, so that slow clients do not hold the budget.
const FILL_TIMEOUT: Duration = Duration::from_secs(1);
const GROWTH: usize = 4;

pub(crate) struct Intake {
    body: Option<StreamingBlob>,
    trailers: Option<Trailers>,
    verifier: Verifier,
    pub(crate) length: u64,
    /// The length is only an upper bound.
    may_be_shorter: bool,
    /// Bytes that have not been handed out, and the first of them.
    left: u64,
    pending: Bytes,
}

impl Intake {
    pub(crate) fn new(
        body: Option<StreamingBlob>,
        length: u64,
        verifier: Verifier,
        trailers: Option<Trailers>,
    ) -> Self {
        Self { body, trailers, verifier, length, may_be_shorter: false, left: length, pending: Bytes::new() }
    }

    pub(crate) fn at_most(body: StreamingBlob, length: u64, verifier: Verifier) -> Self {
        Self { may_be_shorter: true, ..Self::new(Some(body), length, verifier, None) }
    }

    /// Waits until some bytes are pending. `false` at the end of the body.
    async fn fill(&mut self) -> S3Result<bool> {
        while self.pending.is_empty() {
            let Some(body) = &mut self.body else { return Ok(false) };
            match body.next().await {
                Some(frame) => self.pending = frame.map_err(of_body)?,
                None => self.body = None,
            }
        }
        Ok(true)
    }

    /// Likewise, but the body must not end early.
    async fn has_more(&mut self) -> S3Result<bool> {
        if self.left > 0 && !self.fill().await? {
            if !self.may_be_shorter {
                return Err(s3_error!(IncompleteBody, "The body is shorter than it was declared."));
            }
            self.left = 0;
        }
        Ok(self.left > 0)
    }

    fn take_into(&mut self, buffer: &mut BytesMut, size: usize) {
        let bytes = self.pending.split_to(self.pending.len().min(size - buffer.len()));
        self.verifier.update(&bytes);
        self.left -= bytes.len() as u64;
        buffer.extend_from_slice(&bytes);
    }

    /// The next bytes, which are to be written at `offset`. They never exceed the declared length.
    pub(super) async fn piece(&mut self, offset: u64, store: &Store) -> S3Result<Option<Bytes>> {
        if !self.has_more().await? {
            return Ok(None);
        }
        let size = self.left.min(PIECE_BYTES - offset % PIECE_BYTES) as usize;
        let (mut buffer, mut share, deadline) =
            (BytesMut::new(), Share::default(), Instant::now() + FILL_TIMEOUT);
        loop {
            let needed = size.min(buffer.len() + self.pending.len());
            if needed > buffer.capacity() {
                // Room is charged in proportion to what has come. Without any, the piece ends with these bytes.
                let room = size.min(GROWTH * needed);
                if !store.arrivals.try_raise(&mut share, room) {
                    self.take_into(&mut buffer, size);
                    break;
                }
                buffer.reserve(room - buffer.len());
            }
            self.take_into(&mut buffer, size);
            if buffer.len() == size || !timeout_at(deadline, self.has_more()).await.unwrap_or(Ok(false))? {
                break;
            }
        }
        Ok(Some(store.uploads.take(buffer.capacity().min(size)).await.attach(buffer.freeze())))
    }

    /// All bytes of a small body.
    pub(super) async fn whole(&mut self) -> S3Result<Bytes> {
        let size = self.left as usize;
        let mut buffer = BytesMut::with_capacity(size);
        while self.has_more().await? {
            self.take_into(&mut buffer, size);
        }
        Ok(buffer.freeze())
    }

    /// Checks that the body ends here, and is what the request has claimed.
    pub(super) async fn finish(mut self) -> S3Result<Part> {
        assert_eq!(self.left, 0, "a body is read to its declared length first");
        if self.fill().await? {
            return Err(s3_error!(IncompleteBody, "The body is longer than it was declared."));
        }
        self.verifier.finish(self.trailers.as_ref().and_then(|trailers| trailers.get()))
    }
}

pub(crate) fn of_body(error: StdError) -> S3Error {
    error
        .downcast()
        .map_or_else(|_| s3_error!(IncompleteBody, "The body is cut or malformed."), |error| *error)
}
