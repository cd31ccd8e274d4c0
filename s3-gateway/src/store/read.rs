//! Reading objects. A body ends only when the leader has confirmed that no mount has written to the file meanwhile.

use super::{Bucket, PIECE_BYTES, changed_if_gone};
use crate::error::{Fault, Result};
use bytes::Bytes;
use fs_client::client::File;
use futures_util::{StreamExt as _, stream};
use protocol::InodeId;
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
    /// The snapshot that it is in, and the directory whose `.snap` shows that.
    snapshot: Option<(u64, InodeId)>,
}

impl Bucket {
    /// With `wants_bytes`, it waits for writes that are under way.
    pub(crate) async fn find(&self, key: &str, wants_bytes: bool) -> Result<Source> {
        let mut found =
            self.read(if wants_bytes { Read::Get(key.to_owned()) } else { Read::Head(key.to_owned()) }).await;
        if found.as_ref().is_err_and(|fault| fault.is(Refusal::NoSuchKey))
            && key.contains(".snap/")
            && !self.is_anonymous()
        {
            found = self.read(Read::InSnapshot(key.to_owned())).await;
        }
        let (object, inline, snapshot) = match found {
            Ok(Reading::Object(object, inline)) => (*object, inline, None),
            Ok(Reading::InSnapshot(object, within)) => (*object, None, Some(within)),
            Ok(_) => return Err(Fault::unexpected()),
            Err(Fault::Refused(Refusal::InvalidKey)) => {
                return Err(Refusal::NoSuchKey.into());
            }
            Err(fault) => return Err(fault),
        };
        Ok(Source { bucket: self.clone(), object, inline, snapshot })
    }
}

impl Source {
    pub(crate) fn is_live(&self) -> bool {
        self.snapshot.is_none()
    }

    pub(super) async fn open(&self) -> Result<File> {
        let (objects, inode, _turn) =
            (&self.bucket.store.objects, self.object.version.inode, self.bucket.turn().await);
        let opened = match self.snapshot {
            Some(within) => objects.open_in_snapshot(inode, within).await,
            None => objects.open(inode, false).await,
        };
        opened.map_err(changed_if_gone)
    }

    pub(super) async fn confirm(&self) -> Result<()> {
        if self.is_live() {
            self.bucket.read(Read::Confirm(self.object.version)).await.map(drop)
        } else {
            Ok(())
        }
    }

    /// The first piece of `range`, which is not empty.
    async fn piece(&self, file: &File, range: Range<u64>) -> Result<Bytes> {
        let reach = |most: u64| (range.end - range.start).min(most - range.start % most) as usize;
        let (store, turn) = (&self.bucket.store, self.bucket.turn().await);
        let share = if turn.is_some() { &store.anonymous_downloads } else { &store.downloads }
            .try_take(reach(PIECE_BYTES));
        let length = reach(if share.is_some() { PIECE_BYTES } else { SMALL_PIECE_BYTES });
        let bytes = file.read_at(range.start, length).await.map_err(changed_if_gone)?;
        drop(turn);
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
