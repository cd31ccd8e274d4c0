//! Files as objects: the calls that an S3 gateway makes of the metadata leader (`docs/use/S3.md`).
//!
//! A bucket is a directory below the gateway's root, and an object is a regular file whose key is its path in the bucket.
//! Each change is one transaction, which also checks its condition. No call follows a symbolic link or grants a lease, and only
//! anonymous reads heed a mode.

mod access_key;
pub mod key;
pub mod lifecycle;
pub mod settings;
mod upload;

pub use access_key::{ACCESS_KEYS_MAX, AccessKey, KeyRequest, KeyTerms};
pub use upload::{
    Attempt, DataFile, PART_BYTES_MIN, PARTS_MAX, Part, PartPlace, PartState, UPLOADS_MAX, Upload,
    UploadPage, UploadState,
};

use crate::attr::Timestamp;
use crate::id::InodeId;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The extended attribute in which the leader keeps what it knows of an object. It is not listed, and cannot be set.
pub const RECORD_XATTR: &[u8] = b"system.zabfs.object";
/// Most bytes of that attribute.
pub const RECORD_BYTES_MAX: usize = 256 << 10;
/// Most entries in one page of any listing.
pub const PAGE_MAX: u32 = 1024;
/// Most names, summed over its keys, in one [`Op::Delete`].
pub const DELETED_NAMES_MAX: usize = 512;

/// Where and for whom a call is made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Context {
    /// The directory of the buckets.
    pub root: InodeId,
    /// Empty for [`Read::Buckets`].
    pub bucket: String,
    /// The call is refused unless this access key exists. So gateways can cache keys, and a deletion takes effect at once.
    /// It is the key's [credential](AccessKey::credential).
    pub access_key: Option<String>,
    /// The user and group of new files.
    pub owner: (u32, u32),
}

/// A checksum that a client asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checksum {
    /// As S3 names it, such as `CRC32`.
    pub algorithm: String,
    /// As S3 shows it.
    pub value: String,
}

/// What describes an object's bytes. It ends when they change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest {
    /// Without quotes.
    pub etag: String,
    /// The checksum, if there is one.
    pub checksum: Option<Checksum>,
    /// The multipart upload that made the object.
    pub upload: Option<String>,
    /// Its parts: how many in a row have which size.
    pub parts: Vec<(u32, u64)>,
}

/// What a client has attached to an object. It stays when a mount changes the bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Labels {
    /// Content headers and user metadata, by the header's name in lower case.
    pub headers: Vec<(String, String)>,
    /// Tags.
    pub tags: Vec<(String, String)>,
}

/// One state of a file's bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// The file.
    pub inode: InodeId,
    /// The revision of their last change.
    pub modified: u64,
}

/// An object as it is now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Object {
    /// Which file, and which bytes.
    pub version: Version,
    /// In bytes.
    pub size: u64,
    /// The file's mtime.
    pub mtime: Timestamp,
    /// For bytes that a mount wrote it has only an ETag, which is no MD5.
    pub digest: Digest,
    /// Headers and tags.
    pub labels: Labels,
}

/// What must hold of a key for a change to be made.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// Nothing.
    #[default]
    Always,
    /// There is no object.
    Absent,
    /// There is one.
    Present,
    /// There is one with this ETag.
    Matches(String),
}

impl Condition {
    /// Checks it against the ETag of the present object.
    pub fn check(&self, etag: Option<&str>) -> Result<(), Refusal> {
        match (self, etag) {
            (Self::Present | Self::Matches(_), None) => Err(Refusal::NoSuchKey),
            (Self::Absent, Some(_)) => Err(Refusal::ConditionFailed),
            (Self::Matches(wanted), Some(etag)) if wanted != etag => Err(Refusal::ConditionFailed),
            _ => Ok(()),
        }
    }
}

/// The bytes of a new object or part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Contents {
    /// These. `EFBIG` if they exceed the pool's inline limit.
    Inline(Bytes),
    /// A synced file without a name that the session has open, or the [`DataFile`] that it has [claimed](Op::Claim).
    File(InodeId),
}

/// A new object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Put {
    /// With a slash at its end, it names a directory, which becomes a marker.
    pub key: String,
    /// Empty for a marker.
    pub contents: Contents,
    /// Of the contents.
    pub digest: Digest,
    /// Headers and tags.
    pub labels: Labels,
    /// Of the object that is replaced.
    pub condition: Condition,
}

/// A change, which is executed exactly once. Uploads are named by their id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Makes the bucket's directory.
    CreateBucket,
    /// Removes it, with its empty directories and its uploads. Repeat it after [`Outcome::Unfinished`].
    DeleteBucket,
    /// Puts a new file in place of the key, and makes missing directories → [`Outcome::Stored`]
    Put(Box<Put>),
    /// Removes these keys, and the directories that were made for them → [`Outcome::Deleted`]
    Delete(Vec<(String, Condition)>),
    /// Replaces the labels of the object that has this version → [`Outcome::Stored`]
    Label {
        /// The object.
        key: String,
        /// [`Refusal::Changed`] if it has another one.
        version: Version,
        /// New headers, which also set the mtime.
        headers: Option<Vec<(String, String)>>,
        /// New tags.
        tags: Option<Vec<(String, String)>>,
    },
    /// Begins a multipart upload.
    StartUpload(String, Upload),
    /// Asks where a part of this number and size is to be written → [`Outcome::Place`]
    BeginPart(String, u32, u64),
    /// Ends an attempt at the part of this number.
    EndPart(String, u32, Attempt),
    /// Takes the right to change the data files of an upload that has this [version](UploadState::version). It is given once.
    Claim(String, u64),
    /// Ends an upload that has this version with a [`Put`](Self::Put) → [`Outcome::Stored`]
    Complete(String, u64, Box<Put>),
    /// Ends an upload, and removes its files. Repeat it after [`Outcome::Unfinished`].
    Abort(String),
    /// Replaces one of the bucket's settings.
    Configure(settings::Setting),
    /// Makes the bucket's directory, with this setting.
    CreateBucketWith(settings::Setting),
    /// Deletes those of these keys that the bucket's rules have expired, with days of so many seconds → [`Outcome::Deleted`]
    ///
    /// `EAGAIN` if that would end the session of a silent mount.
    Expire(Vec<String>, u32),
    /// [`Abort`](Self::Abort), with the same `EAGAIN`.
    ExpireUpload(String),
}

impl Op {
    /// Whether it only removes, and so needs no room.
    pub fn only_removes(&self) -> bool {
        use settings::Setting;
        match self {
            Self::Configure(Setting::Policy(policy)) => policy.is_none(),
            Self::Configure(Setting::Lifecycle(rules)) => rules.is_empty(),
            _ => matches!(
                self,
                Self::Delete(_)
                    | Self::DeleteBucket
                    | Self::Abort(_)
                    | Self::Expire(..)
                    | Self::ExpireUpload(_)
            ),
        }
    }

    /// The keys that it reads or changes.
    pub fn keys(&self) -> Vec<&str> {
        match self {
            Self::Put(put) | Self::Complete(.., put) => vec![&put.key],
            Self::Delete(keys) => keys.iter().map(|(key, _)| key.as_str()).collect(),
            Self::Expire(keys, _) => keys.iter().map(String::as_str).collect(),
            Self::Label { key, .. } => vec![key],
            _ => Vec::new(),
        }
    }

    /// The upload that it changes.
    pub fn upload(&self) -> Option<&str> {
        match self {
            Self::StartUpload(id, _)
            | Self::BeginPart(id, ..)
            | Self::EndPart(id, ..)
            | Self::Claim(id, _)
            | Self::Complete(id, ..)
            | Self::ExpireUpload(id)
            | Self::Abort(id) => Some(id),
            _ => None,
        }
    }
}

/// What a change did.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// All of it.
    Done,
    /// As much as fits into a transaction.
    Unfinished,
    /// An object has this mtime. If an upload made it, the flag says that an [`Op::Abort`] has files left to remove.
    Stored(Timestamp, bool),
    /// For each key, why it was not deleted.
    Deleted(Vec<Option<Refusal>>),
    /// The data file and the offset in it. `None`: the part needs a file of its own, and nothing has begun.
    Place(Option<(InodeId, u64)>),
}

/// Why a call was refused. Nothing has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The context's access key was deleted.
    NoSuchAccessKey,
    /// The context's root was removed.
    NoRoot,
    /// No directory has the bucket's name.
    NoSuchBucket,
    /// Something has the name of the new bucket.
    BucketExists,
    /// The bucket holds an object, or an entry that is none, such as a symbolic link.
    BucketNotEmpty,
    /// No object has the key.
    NoSuchKey,
    /// The key is no path.
    InvalidKey,
    /// A directory is where the file would be, or something else than a directory is on the way.
    Obstructed,
    /// The [`Condition`] does not hold.
    ConditionFailed,
    /// The file or the upload has another version.
    Changed,
    /// The file or its directory is immutable or append-only, or the key is in a `.snap`.
    Protected,
    /// The upload has ended, or never began.
    NoSuchUpload,
    /// The bucket has [`UPLOADS_MAX`] uploads.
    TooManyUploads,
    /// The access key is [append-only](KeyTerms::append_only).
    AppendOnly,
    /// Anonymous callers may not read this.
    NotPublic,
    /// The settings would exceed [`SETTINGS_BYTES_MAX`](settings::SETTINGS_BYTES_MAX).
    SettingsTooLarge,
    /// The leader or the cluster has too old a protocol version.
    NeedsUpgrade,
}

/// A linearizable read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Read {
    /// The buckets from this name on → [`Reading::Buckets`]
    Buckets(Vec<u8>),
    /// Whether the bucket exists → [`Reading::Done`]
    Bucket,
    /// → [`Reading::Object`]
    Head(String),
    /// Likewise, with the bytes of an inline file, and when no write to the file is under way.
    Get(String),
    /// Whether the file has had this version all the time → [`Reading::Done`]
    Confirm(Version),
    /// Whether a [`Put`] could succeed now → [`Reading::Target`]
    Target(String, Condition),
    /// → [`Reading::Listing`]
    List(List),
    /// The uploads from this id on, also those that have ended → [`Reading::Uploads`]
    Uploads(Vec<u8>),
    /// An upload, and at most so many of its parts from this number on → [`Reading::Upload`]
    Upload {
        /// The upload.
        id: String,
        /// The lowest number.
        first: u32,
        /// At most [`PAGE_MAX`].
        limit: u32,
    },
    /// → [`Reading::Settings`]
    Settings,
    /// For an anonymous caller: only what the bucket's policy allows, and the modes allow to others.
    Public(PublicRead),
    /// A key of the form `DIRECTORY/.snap/NAME/PATH` → [`Reading::InSnapshot`]
    InSnapshot(String),
    /// For a gateway's background work. It recalls no lease, and so lacks what mounts have deferred.
    Committed(CommittedRead),
}

/// The reads that anonymous callers can make.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PublicRead {
    /// [`Read::Bucket`], for those who may ask for its region.
    Location,
    /// [`Read::Bucket`], for those who may list it.
    Bucket,
    /// [`Read::Head`]
    Head(String),
    /// [`Read::Get`]
    Get(String),
    /// [`Read::List`]
    List(List),
    /// [`Read::Target`], if they could get an object that is put there.
    Target(String),
}

/// The reads of a gateway's background work.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommittedRead {
    /// The directory at this path from the root of the file system → [`Reading::Target`]
    Directory(Vec<u8>),
    /// [`Read::Buckets`]
    Buckets(Vec<u8>),
    /// [`Read::Settings`]
    Settings,
    /// [`Read::Uploads`]
    Uploads(Vec<u8>),
    /// [`Read::List`]
    List(List),
}

/// One page of keys, in the order of their bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct List {
    /// Every key begins with it.
    pub prefix: String,
    /// Keys that have it after the prefix are rolled up to there. It may be empty.
    pub delimiter: String,
    /// No key is less.
    pub from: Vec<u8>,
    /// At most [`PAGE_MAX`].
    pub limit: u32,
}

/// An entry of a listing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listed {
    /// A key, or a common prefix.
    pub key: String,
    /// The size, mtime and ETag; `None` for a common prefix.
    pub object: Option<(u64, Timestamp, String)>,
}

/// Where a new file is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// It inherits from this directory.
    pub directory: InodeId,
    /// The bytes that quotas allow it.
    pub available: Option<u64>,
}

/// A page may be short, or even empty, although more follows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page<T> {
    /// In order.
    pub entries: Vec<T>,
    /// Where the next page begins.
    pub next: Option<Vec<u8>>,
}

/// What was read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reading {
    /// It is so.
    Done,
    /// Names, and when they were created.
    Buckets(Page<(String, Timestamp)>),
    /// With all of its bytes, if they were asked for and are inline.
    Object(Box<Object>, Option<Bytes>),
    /// Where to write.
    Target(Target),
    /// Keys and common prefixes.
    Listing(Page<Listed>),
    /// Ids and uploads, without their labels.
    Uploads(Page<(String, UploadState)>),
    /// An upload and some parts.
    Upload(Box<UploadPage>),
    /// A bucket's settings.
    Settings(Box<settings::Settings>),
    /// An object, its snapshot, and the directory whose `.snap` shows it.
    InSnapshot(Box<Object>, (u64, InodeId)),
}
