//! Multipart uploads. Each is a directory with an entry for every part, and its data files.

use super::bucket::Clearing;
use super::{Changer, REMOVALS_MAX, Result, Source, UMASK};
use crate::state::{Inode, key};
use crate::tree::object::{Record, part_name};
use protocol::map::CHUNK_SIZE_DEFAULT;
use protocol::meta::NewNode;
use protocol::object::key::{Path, UPLOADS_NAME};
use protocol::object::{
    Attempt, Contents, DataFile, Outcome, PARTS_MAX, PartPlace, PartState, Put, Refusal, UPLOADS_MAX, Upload,
    UploadState,
};
use protocol::posix_acl::ACCESS_XATTR;
use protocol::qualifier::Qualifier;
use protocol::{EntryName, Errno, FileKind, InodeId, attr_rules};

/// Other users do not see unfinished uploads.
const DIRECTORY_MODE: u32 = 0o700;

fn data_name(part_bytes: u64) -> EntryName {
    EntryName::new(format!("data-{part_bytes}")).expect("a legal name")
}

fn check_number(number: u32) -> Result<EntryName> {
    if (1..=PARTS_MAX).contains(&number) { Ok(part_name(number)) } else { Err(Errno::EINVAL.into()) }
}

impl Changer<'_, '_> {
    pub(super) fn start_upload(&mut self, bucket: InodeId, id: &str, upload: &Upload) -> Result<Outcome> {
        let path =
            Some(Path::parse(&upload.key)?).filter(|path| !path.is_marker).ok_or(Refusal::InvalidKey)?;
        self.tree().find(bucket, &path)?.check_usable(&path)?;
        let [reserved, name] = [UPLOADS_NAME, id].map(|name| EntryName::new(name).map_err(Errno::from));
        let uploads = match self.tree().subdirectory(bucket, UPLOADS_NAME.as_bytes())? {
            Some(uploads) => uploads,
            None => self.create((bucket, &reserved?), FileKind::Directory, 0o777, b"")?,
        };
        if self.prep.inode(uploads)?.attr.size >= UPLOADS_MAX {
            return Err(Refusal::TooManyUploads.into());
        }
        let directory = self.create((uploads, &name?), FileKind::Directory, DIRECTORY_MODE, b"")?;
        let state = UploadState { upload: upload.clone(), started: self.prep.time, ..UploadState::default() };
        self.set_record(directory, &Record::Upload(state)).map(|()| Outcome::Done)
    }

    pub(super) fn begin_part(
        &mut self,
        bucket: InodeId,
        id: &str,
        number: u32,
        bytes: u64,
    ) -> Result<Outcome> {
        let ((directory, mut state), name) = (self.tree().open_upload(bucket, id)?, check_number(number)?);
        let earlier = self.prep.dentry(directory, &name)?;
        if !state.takes_in_place(number, bytes) || earlier.is_some() {
            return Ok(Outcome::Place(None));
        }
        if state.data_files.last().is_none_or(|file| file.part_bytes != bytes) {
            let inode = self.create((directory, &data_name(bytes)), FileKind::File, 0o666, b"")?;
            self.adopt_pool(self.tree().find(bucket, &Path::parse(&state.upload.key)?)?.deepest(), inode)?;
            state.data_files.push(DataFile { inode, part_bytes: bytes, attempts: 0 });
        }
        let file = state.data_files.last_mut().expect("it is there now");
        file.attempts += 1;
        let place = PartPlace {
            inode: file.inode,
            offset: bytes.checked_mul((number - 1).into()).ok_or(Errno::EFBIG)?,
        };
        let entry = match earlier {
            Some(entry) => entry.inode,
            None => self.create((directory, &name), FileKind::File, 0o666, b"")?,
        };
        let part = PartState { writing: Some(place), ..self.tree().part(entry)? };
        self.note_attempt((directory, state), (entry, part))?;
        Ok(Outcome::Place(Some((place.inode, place.offset))))
    }

    /// Puts a new data file into the pool of the directory that its object will be in.
    fn adopt_pool(&mut self, directory: InodeId, file: InodeId) -> Result<()> {
        let (pool, mut file) = (self.prep.inode(directory)?.pool, self.prep.inode(file)?);
        if file.pool != pool {
            self.prep.count_in_pool(&file, false)?;
            file.pool = pool;
            file.chunk_size = self.prep.pool(&file)?.map_or(CHUNK_SIZE_DEFAULT, |pool| pool.chunk_size);
            self.prep.count_in_pool(&file, true)?;
            self.prep.put_inode(&file);
        }
        Ok(())
    }

    /// Gives a data file the owner, mode and ACL of a file that is created in `directory` now. If that has another pool by
    /// now, the gateway's next attempt makes a copy.
    pub(super) fn inherit(&mut self, directory: InodeId, file: &mut Inode) -> Result<()> {
        let (parent, (uid, gid), id) = (self.prep.inode(directory)?, self.context.owner, file.attr.inode);
        if parent.pool != file.pool {
            return Err(Refusal::Changed.into());
        }
        let node =
            NewNode { kind: FileKind::File, mode: 0o666 & !UMASK, uid, gid, rdev: 0, target: Vec::new() };
        let new = attr_rules::created(&parent.attr, &node, id, self.prep.time);
        (file.attr.mode, file.attr.uid, file.attr.gid) = (new.mode, new.uid, new.gid);
        self.prep.draft.delete(key::xattr(id, ACCESS_XATTR));
        self.prep.qualifier = Some(Qualifier::Unmasked(0o666));
        let inherited = self.prep.inherit_acl(directory, &mut file.attr);
        self.prep.qualifier = None;
        Ok(inherited?)
    }

    pub(super) fn end_part(
        &mut self,
        bucket: InodeId,
        id: &str,
        number: u32,
        attempt: &Attempt,
    ) -> Result<Outcome> {
        let ((directory, state), name) = (self.tree().open_upload(bucket, id)?, check_number(number)?);
        let (old, time) = (self.prep.dentry(directory, &name)?, self.prep.time);
        let mut part = old.map_or(Ok(PartState::default()), |entry| self.tree().part(entry.inode))?;
        let entry = match (attempt, old) {
            (Attempt::Separate(stored, contents), _) => {
                let inode =
                    self.for_good(|this| this.install((directory, &name), old, Source::Given(contents)))?;
                part.stored = Some((stored.clone(), PartPlace { inode, offset: 0 }, time));
                inode
            }
            (Attempt::InPlace(stored), Some(entry)) => {
                part.stored = Some((stored.clone(), part.writing.take().ok_or(Errno::ESTALE)?, time));
                entry.inode
            }
            (Attempt::Failed, Some(entry)) => {
                part.writing = None;
                entry.inode
            }
            _ => return Err(Errno::ESTALE.into()),
        };
        self.note_attempt((directory, state), (entry, part)).map(|()| Outcome::Done)
    }

    fn note_attempt(
        &mut self,
        (directory, state): (InodeId, UploadState),
        (entry, part): (InodeId, PartState),
    ) -> Result<()> {
        self.set_record(entry, &Record::Part(part))?;
        self.set_record(directory, &Record::Upload(UploadState { version: state.version + 1, ..state }))
    }

    /// The gateway has seen, at `version`, that no attempt is writing to the data files.
    pub(super) fn claim(&mut self, bucket: InodeId, id: &str, version: u64) -> Result<Outcome> {
        let (directory, state) = self.tree().open_upload(bucket, id)?;
        if state.version != version || state.is_claimed {
            return Err(Refusal::Changed.into());
        }
        self.set_record(directory, &Record::Upload(UploadState { is_claimed: true, ..state }))
            .map(|()| Outcome::Done)
    }

    pub(super) fn complete(
        &mut self,
        bucket: InodeId,
        (id, version): (&str, u64),
        put: &Put,
    ) -> Result<Outcome> {
        let (directory, state) = self.tree().open_upload(bucket, id)?;
        if state.version != version {
            return Err(Refusal::Changed.into());
        }
        match state.data_files.iter().find(|file| put.contents == Contents::File(file.inode)) {
            Some(file) => {
                let name = data_name(file.part_bytes);
                if !state.is_claimed
                    || self.prep.dentry(directory, &name)?.is_none_or(|entry| entry.inode != file.inode)
                {
                    return Err(Errno::ESTALE.into());
                }
                self.put(bucket, put, Source::Named(directory, &name))?
            }
            None => self.put(bucket, put, Source::Given(&put.contents))?,
        };
        let has_leftovers = self.abort(bucket, id)? == Outcome::Unfinished;
        Ok(Outcome::Stored(self.prep.time, has_leftovers))
    }

    pub(super) fn abort(&mut self, bucket: InodeId, id: &str) -> Result<Outcome> {
        let (directory, state) = self.tree().upload(bucket, id)?;
        let uploads = self.prep.inode(directory)?.parent;
        let mut clearing = Clearing { left: REMOVALS_MAX, takes_files: true };
        self.for_good(|this| {
            if !this.remove_tree((uploads, id.as_bytes()), directory, 0, &mut clearing)? {
                this.set_record(directory, &Record::Upload(UploadState { has_ended: true, ..state }))?;
                return Ok(Outcome::Unfinished);
            }
            if this.prep.inode(uploads)?.attr.size == 0 {
                this.remove(bucket, UPLOADS_NAME.as_bytes(), FileKind::Directory)?;
            }
            Ok(Outcome::Done)
        })
    }
}
