//! Files as [objects](protocol::object): their records, and the way from a key to an inode.
//!
//! `prep` has the changes, and `leader` serves the requests.

mod downloads;
mod leader;
mod list;
mod prep;
mod public;
mod read;
mod snapshots;

pub(crate) use downloads::Downloads;
pub(crate) use leader::{ChangeObjects, access_keys};
pub(crate) use prep::settings::{note_arrival, store_settings};

use crate::state::{Dentry, Inode, StoreError, View, key, load};
use crate::tree::description;
use bytes::Bytes;
use protocol::object::key::{Path, UPLOADS_NAME, is_bucket_name};
use protocol::object::settings::{SETTINGS_XATTR, Settings};
use protocol::object::{
    AccessKey, Context, Digest, KeyTerms, Labels, Object, PartState, RECORD_XATTR, Refusal, UploadState,
    Version,
};
use protocol::snapshot::{DIRECTORY_NAME, PROPERTIES_XATTR, Property};
use protocol::{EntryName, FileKind, InodeId, Timestamp};
use serde::{Deserialize, Serialize};

/// The names of an upload's entries for its parts begin with this, and end with five digits.
const PART_PREFIX: &str = "part-";

/// The value of [`RECORD_XATTR`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Record {
    /// A file. The digest describes its bytes as of the revision `modified`.
    Object { modified: u64, digest: Digest, labels: Labels },
    /// A directory that was made for a key, and is removed with its last one.
    Implicit,
    /// A directory that is an object itself.
    Marker { time: Timestamp, digest: Digest, labels: Labels },
    /// The directory of a multipart upload.
    Upload(UploadState),
    /// A file in such a directory. It is empty if its part is in a data file.
    Part(PartState),
}

/// Why a call has no result.
#[derive(Debug)]
pub(crate) enum Fault<E> {
    Refused(Refusal),
    Failed(E),
}

impl<E> From<Refusal> for Fault<E> {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl<E: From<StoreError>> From<StoreError> for Fault<E> {
    fn from(error: StoreError) -> Self {
        Self::Failed(error.into())
    }
}

/// A refusal is an answer, and anything else an error.
fn split<T, E>(result: Result<T, Fault<E>>) -> Result<Result<T, Refusal>, E> {
    match result {
        Ok(value) => Ok(Ok(value)),
        Err(Fault::Refused(refusal)) => Ok(Err(refusal)),
        Err(Fault::Failed(error)) => Err(error),
    }
}

/// What is on the way to a key.
pub(crate) struct Found {
    /// The bucket, and then the key's parents as far as they exist.
    pub(crate) directories: Vec<InodeId>,
    /// The inode that has the last name, and its entry.
    pub(crate) last: Option<(Dentry, Inode)>,
    /// Something is where the key needs another kind of inode.
    pub(crate) is_obstructed: bool,
}

impl Found {
    pub(crate) fn deepest(&self) -> InodeId {
        *self.directories.last().expect("the bucket is the first")
    }

    /// Checks that a new object can have this path. A new entry named `.snap` would hide the snapshots.
    pub(crate) fn check_usable(&self, path: &Path) -> Result<(), Refusal> {
        if self.is_obstructed {
            return Err(Refusal::Obstructed);
        }
        let mut new = path.parents[self.directories.len() - 1..]
            .iter()
            .chain(self.last.is_none().then_some(&path.name));
        if new.any(|name| name.as_bytes() == DIRECTORY_NAME) { Err(Refusal::Protected) } else { Ok(()) }
    }
}

/// The state, seen as buckets and objects.
#[derive(Clone, Copy)]
pub(crate) struct Tree<'a>(pub(crate) &'a dyn View);

impl Tree<'_> {
    /// A record that does not decode counts as absent: the file is then served like one that a mount wrote.
    pub(crate) fn record(self, inode: InodeId) -> Result<Option<Record>, StoreError> {
        Ok(self.0.get(&key::xattr(inode, RECORD_XATTR))?.and_then(|row| postcard::from_bytes(&row).ok()))
    }

    /// A mirror that lies in this cluster has its records among its properties.
    fn own_or_mirrored_record(self, inode: &Inode) -> Result<Option<Record>, StoreError> {
        if let Some(own) = self.record(inode.attr.inode)? {
            return Ok(Some(own));
        }
        let stored = self.0.get(&key::xattr(inode.attr.inode, PROPERTIES_XATTR))?;
        let mut all = stored.and_then(|value| Property::decode(&value)).into_iter().flatten();
        Ok(all.find_map(|property| description::record(property, &inode.attr, inode.modified)))
    }

    pub(crate) fn inode(self, id: InodeId) -> Result<Option<Inode>, StoreError> {
        load(self.0, &key::inode(id))
    }

    pub(crate) fn entry(self, parent: InodeId, name: &[u8]) -> Result<Option<Dentry>, StoreError> {
        load(self.0, &entry_key(parent, name))
    }

    pub(crate) fn subdirectory(self, parent: InodeId, name: &[u8]) -> Result<Option<InodeId>, StoreError> {
        Ok(self
            .entry(parent, name)?
            .filter(|entry| entry.kind == FileKind::Directory)
            .map(|entry| entry.inode))
    }

    /// At most `limit` entries of a directory, by name, from the name `from` on.
    pub(crate) fn entries(
        self,
        parent: InodeId,
        from: &[u8],
        limit: usize,
    ) -> Result<Vec<(Vec<u8>, Dentry)>, StoreError> {
        let end = key::prefix_end(&entry_key(parent, b""));
        self.0.scan(&entry_key(parent, from), &end, limit)?.into_iter().map(decode_entry).collect()
    }

    /// Settings that do not decode count as absent: the bucket is then private, and nothing expires.
    pub(crate) fn settings(self, bucket: InodeId) -> Result<Settings, StoreError> {
        let row = self.0.get(&key::xattr(bucket, SETTINGS_XATTR))?;
        Ok(row.and_then(|row| postcard::from_bytes(&row).ok()).unwrap_or_default())
    }

    /// The settings that hold under the context's name for the bucket.
    pub(crate) fn settings_in(self, context: &Context, bucket: InodeId) -> Result<Settings, StoreError> {
        let mut settings = self.settings(bucket)?;
        settings.policy.take_if(|policy| policy.bucket != context.bucket);
        Ok(settings)
    }

    /// Whether an entry of the directory with this name is a multipart upload. With nested roots, those lie at any depth.
    fn is_upload(self, parent_name: &[u8], entry: Dentry) -> Result<bool, StoreError> {
        Ok(parent_name == UPLOADS_NAME.as_bytes()
            && matches!(self.record(entry.inode)?, Some(Record::Upload(_))))
    }

    /// In its row, a key is followed by its terms if it has any.
    pub(crate) fn access_key(self, id: &str) -> Result<Option<(AccessKey, Option<KeyTerms>)>, StoreError> {
        let decode = |row: Bytes| {
            let (key, rest) = postcard::take_from_bytes(&row).ok()?;
            Some((key, if rest.is_empty() { None } else { Some(postcard::from_bytes(rest).ok()?) }))
        };
        Ok(self.0.get(&key::access_key(id))?.and_then(decode))
    }

    /// Checks the context's access key, and returns its terms.
    pub(crate) fn terms<E: From<StoreError>>(self, context: &Context) -> Result<KeyTerms, Fault<E>> {
        let Some(credential) = &context.access_key else { return Ok(KeyTerms::default()) };
        for id in credential.split_once('/').map(|(id, _)| id).into_iter().chain([credential.as_str()]) {
            if let Some((key, terms)) = self.access_key(id)?
                && key.credential(terms.as_ref()) == *credential
            {
                return Ok(terms.unwrap_or_default());
            }
        }
        Err(Refusal::NoSuchAccessKey.into())
    }

    /// Checks the context's access key and root.
    pub(crate) fn root<E: From<StoreError>>(self, context: &Context) -> Result<InodeId, Fault<E>> {
        self.terms(context)?;
        let root = self.inode(context.root)?.filter(|root| root.is_directory() && root.attr.nlink > 0);
        Ok(root.ok_or(Refusal::NoRoot)?.attr.inode)
    }

    pub(crate) fn bucket<E: From<StoreError>>(self, context: &Context) -> Result<InodeId, Fault<E>> {
        let found = self.subdirectory(self.root(context)?, context.bucket.as_bytes())?;
        Ok(found.filter(|_| is_bucket_name(&context.bucket)).ok_or(Refusal::NoSuchBucket)?)
    }

    pub(crate) fn find(self, bucket: InodeId, path: &Path) -> Result<Found, StoreError> {
        let mut found = Found { directories: vec![bucket], last: None, is_obstructed: false };
        let mut above: &[u8] = b"";
        for name in &path.parents {
            match self.entry(found.deepest(), name.as_bytes())? {
                Some(entry) if entry.kind == FileKind::Directory && !self.is_upload(above, entry)? => {
                    found.directories.push(entry.inode)
                }
                other => return Ok(Found { is_obstructed: other.is_some(), ..found }),
            }
            above = name.as_bytes();
        }
        let wanted = if path.is_marker { FileKind::Directory } else { FileKind::File };
        match self.entry(found.deepest(), path.name.as_bytes())? {
            Some(entry) if entry.kind == wanted && !self.is_upload(above, entry)? => {
                found.last = self.inode(entry.inode)?.map(|inode| (entry, inode))
            }
            other => found.is_obstructed = other.is_some(),
        }
        Ok(found)
    }

    /// The object that a regular file or a marker is.
    pub(crate) fn object(self, inode: &Inode) -> Result<Option<Object>, StoreError> {
        let version = Version { inode: inode.attr.inode, modified: inode.modified };
        // Clients take an ETag without a dash for an MD5.
        let derived = || Digest {
            etag: format!("{:016x}{:016x}-1", version.inode.0, version.modified),
            ..Digest::default()
        };
        let (size, mtime) = (inode.attr.size, inode.attr.mtime);
        let (digest, labels) = match (inode.attr.kind, self.own_or_mirrored_record(inode)?) {
            (FileKind::Directory, Some(Record::Marker { time, digest, labels })) => {
                return Ok(Some(Object { version, size: 0, mtime: time, digest, labels }));
            }
            (FileKind::File, Some(Record::Object { modified, digest, labels })) => {
                let is_current = modified == version.modified;
                (if is_current { digest } else { derived() }, labels)
            }
            (FileKind::File, _) => (derived(), Labels::default()),
            _ => return Ok(None),
        };
        Ok(Some(Object { version, size, mtime, digest, labels }))
    }

    /// The directory of an upload, and its state. It may have ended.
    pub(crate) fn upload<E: From<StoreError>>(
        self,
        bucket: InodeId,
        id: &str,
    ) -> Result<(InodeId, UploadState), Fault<E>> {
        let uploads = self.subdirectory(bucket, UPLOADS_NAME.as_bytes())?.ok_or(Refusal::NoSuchUpload)?;
        let directory = self.subdirectory(uploads, id.as_bytes())?.ok_or(Refusal::NoSuchUpload)?;
        match self.record(directory)? {
            Some(Record::Upload(state)) => Ok((directory, state)),
            _ => Err(Refusal::NoSuchUpload.into()),
        }
    }

    /// Likewise, unless it has ended.
    pub(crate) fn open_upload<E: From<StoreError>>(
        self,
        bucket: InodeId,
        id: &str,
    ) -> Result<(InodeId, UploadState), Fault<E>> {
        Ok(Some(self.upload(bucket, id)?)
            .filter(|(_, state)| !state.has_ended)
            .ok_or(Refusal::NoSuchUpload)?)
    }

    pub(crate) fn part(self, inode: InodeId) -> Result<PartState, StoreError> {
        Ok(if let Some(Record::Part(state)) = self.record(inode)? { state } else { PartState::default() })
    }

    /// The inodes from the root down a path, as far as they exist.
    pub(crate) fn way<'n>(
        self,
        context: &'n Context,
        names: impl Iterator<Item = &'n str>,
    ) -> Result<Vec<InodeId>, StoreError> {
        let mut way = vec![context.root];
        for name in
            [context.bucket.as_str()].into_iter().chain(names).take(protocol::object::key::KEY_BYTES_MAX)
        {
            let Some(entry) = self.entry(way[way.len() - 1], name.as_bytes())? else { break };
            way.push(entry.inode);
        }
        Ok(way)
    }
}

fn entry_key(parent: InodeId, name: &[u8]) -> key::Key {
    let mut row = key::prefix1(key::DENTRY, parent.0);
    row.extend_from_slice(name);
    row
}

/// The name in the key of a directory entry's row, behind its table and directory.
fn entry_name(row: &[u8]) -> Vec<u8> {
    row[1 + size_of::<u64>()..].to_vec()
}

fn decode_entry((row, value): (key::Key, Bytes)) -> Result<(Vec<u8>, Dentry), StoreError> {
    let entry = postcard::from_bytes(&value)
        .map_err(|error| StoreError(format!("the record under key {row:02x?} does not decode: {error}")))?;
    Ok((entry_name(&row), entry))
}

fn part_name(number: u32) -> EntryName {
    EntryName::new(format!("{PART_PREFIX}{number:05}")).expect("a legal name")
}

fn part_number(name: &[u8]) -> Option<u32> {
    std::str::from_utf8(name).ok()?.strip_prefix(PART_PREFIX)?.parse().ok()
}
