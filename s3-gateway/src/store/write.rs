//! Making objects. Large bytes go into a file without a name, which ends with the request unless it is published.

use super::{Bucket, Intake, PIECE_BYTES, Source, changed_if_gone, persistently};
use crate::digest::hex;
use crate::error::{Fault, Result, quota_exceeded};
use bytes::Bytes;
use fs_client::client::File;
use protocol::Timestamp;
use protocol::map::INLINE_LIMIT_DEFAULT;
use protocol::object::{
    Condition, Contents, Digest, Labels, Op, Outcome, Part, Put, Read, Reading, Refusal, Target,
};
use std::sync::Arc;
use tokio::task::JoinSet;

/// Writes of one body that are in flight at once.
const WRITES_MAX: usize = 8;

/// Bytes that are ready to be published.
pub(super) enum Staged {
    Inline(Bytes),
    File(Arc<File>),
}

impl Bucket {
    /// Checks the condition early, and finds where the key's file is written.
    pub(super) async fn target(&self, key: &str, condition: &Condition) -> Result<Target> {
        match self.read(Read::Target(key.to_owned(), condition.clone())).await? {
            Reading::Target(target) => Ok(target),
            _ => Err(Fault::unexpected()),
        }
    }

    /// Quotas do not count a file before it has a name, so its size is checked here.
    pub(super) async fn create_unnamed(&self, target: Target, size: u64) -> Result<Arc<File>> {
        if target.available.is_some_and(|available| size > available) {
            return Err(quota_exceeded().into());
        }
        let created = self.store.objects.create_unnamed(target.directory, self.context.owner).await;
        Ok(Arc::new(created.map_err(changed_if_gone)?))
    }

    /// Writes a body from `offset` on. No write is in flight when this returns, whatever the result.
    pub(super) async fn write_body(
        &self,
        file: &Arc<File>,
        mut offset: u64,
        mut intake: Intake,
    ) -> Result<Part> {
        if offset + intake.length > PIECE_BYTES {
            // Writes below the size go in parallel.
            file.grow(offset + intake.length).await?;
        }
        let mut writes = JoinSet::new();
        let ended =
            |write: std::result::Result<Result<()>, _>| write.unwrap_or_else(|_| Err(Fault::unexpected()));
        let sent = async {
            while let Some(piece) = intake.piece(offset, &self.store).await? {
                let (file, at) = (file.clone(), offset);
                offset += piece.len() as u64;
                writes.spawn(async move { Ok(file.write_at(at, piece).await?) });
                while let Some(write) =
                    if writes.len() >= WRITES_MAX { writes.join_next().await } else { writes.try_join_next() }
                {
                    ended(write)?;
                }
            }
            Ok(intake.finish().await?)
        };
        let mut result = sent.await;
        while let Some(write) = writes.join_next().await {
            result = result.and_then(|part| ended(write).map(|()| part));
        }
        result
    }

    /// Receives a body. `create` makes the file for one that is too large to be inline.
    pub(super) async fn stage(
        &self,
        mut intake: Intake,
        create: impl Future<Output = Result<Arc<File>>>,
    ) -> Result<(Staged, Part)> {
        if intake.length <= INLINE_LIMIT_DEFAULT.into() {
            return Ok((Staged::Inline(intake.whole().await?), intake.finish().await?));
        }
        let (file, most) = (create.await?, intake.length);
        let part = self.write_body(&file, 0, intake).await?;
        if part.size < most && most > PIECE_BYTES {
            file.set_len(part.size).await?;
        }
        Ok((Staged::File(file), part))
    }

    /// Makes the change that `op` builds of the bytes. `create` is for inline bytes that their pool does not take.
    pub(super) async fn publish(
        &self,
        staged: Staged,
        create: impl Future<Output = Result<Arc<File>>>,
        op: impl Fn(Contents) -> Op,
    ) -> Result<Outcome> {
        let file = match staged {
            Staged::File(file) => file,
            Staged::Inline(bytes) => {
                self.check_present()?;
                match self.change(op(Contents::Inline(bytes.clone()))).await {
                    Err(fault) if fault.has_errno(libc::EFBIG) => {}
                    result => return result,
                }
                let file = create.await?;
                file.write_at(0, bytes).await?;
                file
            }
        };
        let inode = file.settle().await?;
        self.check_present()?;
        self.change(op(Contents::File(inode))).await
    }

    async fn create_for(&self, key: &str, condition: &Condition, size: u64) -> Result<Arc<File>> {
        if key.ends_with('/') {
            return Err(Refusal::InvalidKey.into());
        }
        persistently(|| async { self.create_unnamed(self.target(key, condition).await?, size).await }).await
    }

    async fn publish_object(&self, staged: Staged, size: u64, put: Put) -> Result<Timestamp> {
        let op = |contents| Op::Put(Box::new(Put { contents, ..put.clone() }));
        match self.publish(staged, self.create_for(&put.key, &put.condition, size), op).await? {
            Outcome::Stored(time, _) => Ok(time),
            _ => Err(Fault::unexpected()),
        }
    }

    /// Stores a body as an object. Returns its digest and mtime.
    pub(crate) async fn put(
        &self,
        key: String,
        intake: Intake,
        labels: Labels,
        condition: Condition,
    ) -> Result<(Digest, Timestamp)> {
        let size = intake.length;
        let (staged, part) = self.stage(intake, self.create_for(&key, &condition, size)).await?;
        let digest = Digest { etag: hex(&part.md5), checksum: part.checksum, ..Digest::default() };
        let put =
            Put { key, contents: Contents::Inline(Bytes::new()), digest: digest.clone(), labels, condition };
        Ok((digest, self.publish_object(staged, size, put).await?))
    }

    /// Stores a copy, which the data servers make, with the digest of its source.
    pub(crate) async fn copy(
        &self,
        key: String,
        source: &Source,
        labels: Labels,
        condition: Condition,
    ) -> Result<(Digest, Timestamp)> {
        let size = source.object.size;
        let staged = match &source.inline {
            Some(bytes) => Staged::Inline(bytes.clone()),
            None => {
                let (from, file) = (source.open().await?, self.create_for(&key, &condition, size).await?);
                copy_range((&from, 0), (&file, 0), size).await?;
                source.confirm().await?;
                Staged::File(file)
            }
        };
        let digest = Digest { upload: None, ..source.object.digest.clone() };
        let put =
            Put { key, contents: Contents::Inline(Bytes::new()), digest: digest.clone(), labels, condition };
        Ok((digest, self.publish_object(staged, size, put).await?))
    }
}

/// [`Refusal::Changed`] if the source is too short.
pub(super) async fn copy_range(
    (from, start): (&File, u64),
    (to, offset): (&File, u64),
    length: u64,
) -> Result<()> {
    let mut done = 0;
    while done < length {
        match to.copy_from(offset + done, from, start + done, length - done).await? {
            0 => return Err(Refusal::Changed.into()),
            copied => done += copied,
        }
    }
    Ok(())
}
