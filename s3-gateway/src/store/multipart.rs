//! Multipart uploads, as [`protocol::object`] lays them out.

use super::assembly::{self, Assembly, Completion, Segment};
use super::write::{Staged, copy_range};
use super::{Bucket, Intake, changed_if_gone, persistently};
use crate::error::{Fault, Result};
use fs_client::client::File;
use protocol::InodeId;
use protocol::object::{
    Attempt, Digest, Op, Outcome, PAGE_MAX, PART_BYTES_MIN, PARTS_MAX, Part, Put, Read, Reading, Refusal,
    Target, Upload, UploadPage,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

impl Bucket {
    /// Returns the upload's id. Ids sort by the time at which they were made.
    pub(crate) async fn start_upload(&self, upload: Upload) -> Result<String> {
        let mut random = [0; 8];
        rustix::rand::getrandom(&mut random, rustix::rand::GetRandomFlags::empty())
            .map_err(|error| s3s::s3_error!(InternalError, "The gateway has no random numbers: {error}"))?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as u64;
        let id = format!("{now:016x}{:016x}", u64::from_be_bytes(random));
        self.change(Op::StartUpload(id.clone(), upload)).await.map(|_| id)
    }

    /// The upload of `key`, and at most `limit` of its parts from the number `first` on.
    pub(crate) async fn upload(&self, (key, id): (&str, &str), first: u32, limit: u32) -> Result<UploadPage> {
        match self.read(Read::Upload { id: id.to_owned(), first, limit }).await? {
            Reading::Upload(page) if page.state.upload.key == key => Ok(*page),
            Reading::Upload(_) => Err(Refusal::NoSuchUpload.into()),
            _ => Err(Fault::unexpected()),
        }
    }

    pub(crate) async fn put_part(
        &self,
        (id, upload): (&str, &UploadPage),
        number: u32,
        intake: Intake,
    ) -> Result<Part> {
        let (size, end) = (intake.length, |attempt| Op::EndPart(id.to_owned(), number, attempt));
        if size >= PART_BYTES_MIN
            && let Outcome::Place(Some((inode, offset))) =
                self.change(Op::BeginPart(id.to_owned(), number, size)).await?
        {
            match self.open_data_file(inode, offset + size).await {
                Ok(file) => {
                    let written = async {
                        let part = self.write_body(&file, offset, intake).await?;
                        file.sync().await?;
                        self.check_present().map(|()| part)
                    };
                    let written = written.await;
                    let attempt =
                        written.as_ref().map_or(Attempt::Failed, |part| Attempt::InPlace(part.clone()));
                    return self.change(end(attempt)).await.and(written);
                }
                // A quota may have room for the part, but not for the holes before it.
                Err(_) => drop(self.change(end(Attempt::Failed)).await?),
            }
        }
        let create = || async {
            let created = self.create_unnamed(upload.target, size).await;
            created.map_err(
                |fault| if fault.is(Refusal::Changed) { Refusal::NoSuchUpload.into() } else { fault },
            )
        };
        let (staged, part) = self.stage(intake, create()).await?;
        self.publish(staged, create(), |contents| end(Attempt::Separate(part.clone(), contents))).await?;
        Ok(part)
    }

    async fn open_data_file(&self, inode: InodeId, size: u64) -> Result<Arc<File>> {
        let file = self.store.objects.open(inode, true).await?;
        file.grow(size).await?;
        Ok(Arc::new(file))
    }

    /// Makes the object. It succeeds again for as long as the object is there.
    pub(crate) async fn complete(&self, asked: &Completion) -> Result<Digest> {
        let fault = match persistently(|| self.complete_once(asked)).await {
            Err(fault) if fault.is(Refusal::NoSuchUpload) || fault.is(Refusal::ConditionFailed) => fault,
            result => return result,
        };
        let found = self.find(&asked.key, false).await.ok().map(|source| source.object.digest);
        let is_it = |digest: &Digest| {
            digest.upload.as_ref() == Some(&asked.id) && asked.etag().as_ref() == Some(&digest.etag)
        };
        found.filter(is_it).ok_or(fault)
    }

    async fn complete_once(&self, asked: &Completion) -> Result<Digest> {
        let name = (asked.key.as_str(), asked.id.as_str());
        // Whatever changes after this page makes another version, which the leader then refuses.
        let UploadPage { state, mut parts, .. } = self.upload(name, 1, PAGE_MAX).await?;
        let mut stored = BTreeMap::new();
        while let Some(&(last, _)) = parts.last() {
            let is_last = parts.len() < PAGE_MAX as usize || last >= PARTS_MAX;
            stored.extend(parts);
            parts = if is_last { Vec::new() } else { self.upload(name, last + 1, PAGE_MAX).await?.parts };
        }
        let assembly = assembly::plan(&state, &stored, asked)?;
        // The parts count against the quota until the same transaction removes them.
        let target = Target { available: None, ..self.target(&asked.key, &asked.condition).await? };
        let file = match self.fill_in_place(&asked.id, state.version, &assembly).await? {
            Some(file) => file,
            None => {
                let file = self.create_unnamed(target, assembly.size).await?;
                self.copy_segments(assembly.segments.iter(), &file).await?;
                file
            }
        };
        let op = |contents| {
            let (digest, labels) = (assembly.digest.clone(), state.upload.labels.clone());
            let put =
                Put { key: asked.key.clone(), contents, digest, labels, condition: asked.condition.clone() };
            Op::Complete(asked.id.clone(), state.version, Box::new(put))
        };
        if let Outcome::Stored(_, true) = self.publish(Staged::File(file), std::future::pending(), op).await?
        {
            // The object is there. What stays of the parts is removed with the expired uploads.
            let _ = self.change_fully(Op::Abort(asked.id.clone())).await;
        }
        Ok(assembly.digest)
    }

    /// Makes the object of a data file. `None` if there is none to use, or a quota has no room for a second copy of a part.
    async fn fill_in_place(&self, id: &str, version: u64, assembly: &Assembly) -> Result<Option<Arc<File>>> {
        let Some(base) = assembly.base else { return Ok(None) };
        self.change(Op::Claim(id.to_owned(), version)).await?;
        let file = self.store.objects.open(base, true).await.map_err(changed_if_gone)?;
        let missing: Vec<_> = assembly.segments.iter().filter(|segment| !segment.is_in_place(base)).collect();
        match self.copy_segments(missing.into_iter(), &file).await {
            Err(fault) if fault.has_errno(libc::EDQUOT) => return Ok(None),
            copied => copied?,
        }
        match file.metadata().await?.size() {
            size if size > assembly.size => file.set_len(assembly.size).await?,
            size if size < assembly.size => return Err(Refusal::Changed.into()),
            _ => {}
        }
        Ok(Some(Arc::new(file)))
    }

    async fn copy_segments(&self, segments: impl Iterator<Item = &Segment>, file: &File) -> Result<()> {
        for Segment { from, offset, length } in segments {
            self.check_present()?;
            let source = self.store.objects.open(from.inode, false).await.map_err(changed_if_gone)?;
            copy_range((&source, from.offset), (file, *offset), *length).await?;
        }
        Ok(())
    }
}
