//! Reading objects. A body ends only when the leader has confirmed that no mount has written to the file meanwhile.

use super::{Bucket, PIECE_BYTES, changed_if_gone};
use crate::error::{Fault, Result};
use bytes::Bytes;
use fs_client::client::File;
use futures_util::{StreamExt as _, stream};
use protocol::object::{Object, Read, Reading, Refusal};
use s3s::S3Error;
use s3s::dto::StreamingBlob;
use std::ops::Range;
use std::sync::Arc;

/// The size of pieces while the budget of downloads is used up, as by slow clients.
const SMALL_PIECE_BYTES: u64 = 64 << 10;

/// One version of an object.
pub(crate) struct Source {
    bucket: Bucket,
    pub(crate) object: Object,
    pub(super) inline: Option<Bytes>,
}

impl Bucket {
    /// With `wants_bytes`, it waits for writes that are under way.
    pub(crate) async fn find(&self, key: &str, wants_bytes: bool) -> Result<Source> {
        match self
            .read(if wants_bytes { Read::Get(key.to_owned()) } else { Read::Head(key.to_owned()) })
            .await?
        {
            Reading::Object(object, inline) => Ok(Source { bucket: self.clone(), object: *object, inline }),
            _ => Err(Fault::unexpected()),
        }
    }
}

impl Source {
    pub(super) async fn open(&self) -> Result<File> {
        self.bucket.store.objects.open(self.object.version.inode, false).await.map_err(changed_if_gone)
    }

    pub(super) async fn confirm(&self) -> Result<()> {
        self.bucket.read(Read::Confirm(self.object.version)).await.map(drop)
    }

    /// The first piece of `range`, which is not empty.
    async fn piece(&self, file: &File, range: Range<u64>) -> Result<Bytes> {
        let reach = |most: u64| (range.end - range.start).min(most - range.start % most) as usize;
        let share = self.bucket.store.downloads.try_take(reach(PIECE_BYTES));
        let length = reach(if share.is_some() { PIECE_BYTES } else { SMALL_PIECE_BYTES });
        let bytes = file.read_at(range.start, length).await.map_err(changed_if_gone)?;
        if bytes.len() < length {
            return Err(Refusal::Changed.into());
        }
        if range.start + length as u64 == range.end {
            self.confirm().await?;
        }
        Ok(match share {
            Some(share) => share.attach(bytes),
            None => bytes,
        })
    }

    /// The bytes in `range`. Its first piece is read before this returns, so a small object is never cut.
    pub(crate) async fn body(self, range: Range<u64>) -> Result<StreamingBlob> {
        let whole = |bytes| StreamingBlob::wrap(stream::iter([Ok::<_, S3Error>(bytes)]));
        if let Some(bytes) = &self.inline {
            return Ok(whole(bytes.slice(range.start as usize..range.end as usize)));
        }
        if range.is_empty() {
            return Ok(whole(Bytes::new()));
        }
        let file = self.open().await?;
        let first = self.piece(&file, range.clone()).await?;
        let (reader, end) = (Arc::new((self, file)), range.end);
        // The next piece is read while this one is sent.
        let read_from = move |start: u64| {
            let reader = reader.clone();
            (start < end)
                .then(|| (start, tokio::spawn(async move { reader.0.piece(&reader.1, start..end).await })))
        };
        let rest = stream::try_unfold(read_from(range.start + first.len() as u64), move |next| {
            let read_from = read_from.clone();
            async move {
                let Some((start, task)) = next else { return Ok::<_, S3Error>(None) };
                let bytes = task.await.unwrap_or_else(|_| Err(Fault::unexpected()))?;
                let next = read_from(start + bytes.len() as u64);
                Ok(Some((bytes, next)))
            }
        });
        Ok(StreamingBlob::wrap(Box::pin(stream::iter([Ok(first)]).chain(rest))))
    }
}
