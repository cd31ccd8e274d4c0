//! A body of a declared length, which is hashed as it is read.

use super::PIECE_BYTES;
use crate::budget::Budget;
use crate::digest::Verifier;
use crate::http::payload_mismatch;
use bytes::{Bytes, BytesMut};
use futures_util::StreamExt as _;
use protocol::object::Part;
use s3s::dto::StreamingBlob;
use s3s::{S3Error, S3Result, StdError, TrailingHeaders, s3_error};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// A piece is written after this long although it is not full, so that slow clients do not hold the budget.
const FILL_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct Intake {
    body: Option<StreamingBlob>,
    trailers: Option<TrailingHeaders>,
    verifier: Verifier,
    pub(super) length: u64,
    /// Bytes that have not been handed out, and the first of them.
    left: u64,
    pending: Bytes,
}

impl Intake {
    pub(crate) fn new(
        body: Option<StreamingBlob>,
        length: u64,
        verifier: Verifier,
        trailers: Option<TrailingHeaders>,
    ) -> Self {
        Self { body, trailers, verifier, length, left: length, pending: Bytes::new() }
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

    async fn expect_more(&mut self) -> S3Result {
        if self.fill().await? {
            Ok(())
        } else {
            Err(s3_error!(IncompleteBody, "The body is shorter than it was declared."))
        }
    }

    fn take_into(&mut self, buffer: &mut BytesMut, size: usize) {
        let bytes = self.pending.split_to(self.pending.len().min(size - buffer.len()));
        self.verifier.update(&bytes);
        self.left -= bytes.len() as u64;
        buffer.extend_from_slice(&bytes);
    }

    /// The next bytes, which are to be written at `offset`. They never exceed the declared length.
    pub(super) async fn piece(&mut self, offset: u64, budget: &Budget) -> S3Result<Option<Bytes>> {
        let size = self.left.min(PIECE_BYTES - offset % PIECE_BYTES) as usize;
        if size == 0 {
            return Ok(None);
        }
        self.expect_more().await?;
        let share = budget.take(size).await;
        let (mut buffer, deadline) = (BytesMut::with_capacity(size), Instant::now() + FILL_TIMEOUT);
        self.take_into(&mut buffer, size);
        while buffer.len() < size
            && let Ok(filled) = timeout_at(deadline, self.expect_more()).await
        {
            filled?;
            self.take_into(&mut buffer, size);
        }
        Ok(Some(share.attach(buffer.freeze())))
    }

    /// All bytes of a small body.
    pub(super) async fn whole(&mut self) -> S3Result<Bytes> {
        let size = self.left as usize;
        let mut buffer = BytesMut::with_capacity(size);
        while buffer.len() < size {
            self.expect_more().await?;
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
        self.verifier.finish(self.trailers.and_then(|trailers| trailers.take()).as_ref())
    }
}

/// `s3s` does not export the types of its errors.
fn of_body(error: StdError) -> S3Error {
    let text = error.to_string();
    match error.downcast::<S3Error>() {
        Ok(error) => *error,
        Err(_) if text.contains("Sha256Mismatch") => payload_mismatch(),
        Err(_) if text.contains("SignatureMismatch") => {
            s3_error!(SignatureDoesNotMatch, "A chunk has a wrong signature.")
        }
        Err(_) => s3_error!(IncompleteBody, "The body is cut or malformed."),
    }
}
