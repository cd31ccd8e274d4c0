//! Reads of objects, from committed state.

use super::{Fault, Record, Tree, list, part_name, part_number, snapshots};
use crate::state::{Inode, StoreError, key};
use crate::tree::files::ReadError;
use crate::tree::files::read::check_settled;
use crate::tree::leases::writers;
use crate::tree::quota::read::allowances;
use bytes::Bytes;
use protocol::object::key::{Path, UPLOADS_NAME, is_bucket_name};
use protocol::object::{
    CommittedRead, Condition, Context, Labels, PAGE_MAX, Page, Read, Reading, Refusal, Target, UploadPage,
    Version,
};
use protocol::{Errno, InodeId, SessionId};

type Result<T> = std::result::Result<T, Fault<ReadError>>;

/// Uploads in one page. Each record may have some kilobytes.
const UPLOADS_PAGE_MAX: usize = 256;

/// Reads for one session. Listings are in [`list`].
pub(crate) struct Reader<'a> {
    pub(crate) tree: Tree<'a>,
    pub(crate) session: SessionId,
    pub(crate) context: &'a Context,
}

impl Reader<'_> {
    pub(crate) fn read(&self, read: &Read) -> Result<Reading> {
        let bucket = || self.tree.bucket(self.context);
        match read {
            Read::Buckets(from) | Read::Committed(CommittedRead::Buckets(from)) => self.buckets(from),
            Read::Confirm(version) => self.confirm(*version),
            Read::Bucket => bucket().map(|_| Reading::Done),
            Read::Head(key) => self.object(bucket()?, key, false),
            Read::Get(key) => self.object(bucket()?, key, true),
            Read::Target(key, condition) => self.target(bucket()?, key, condition),
            Read::Uploads(from) | Read::Committed(CommittedRead::Uploads(from)) => {
                self.uploads(bucket()?, from)
            }
            Read::Upload { id, first, limit } => self.upload(bucket()?, id, *first, *limit),
            Read::Committed(CommittedRead::List(asked)) => {
                Ok(Reading::Listing(list::list(self.tree, bucket()?, asked, false)?.page))
            }
            Read::Committed(CommittedRead::Directory(path)) => self.directory(path),
            Read::Settings | Read::Committed(CommittedRead::Settings) => {
                Ok(Reading::Settings(Box::new(self.tree.settings_in(self.context, bucket()?)?)))
            }
            Read::InSnapshot(key) => snapshots::object(self.tree, bucket()?, key),
            _ => Err(Fault::Failed(Errno::EINVAL.into())),
        }
    }

    fn directory(&self, path: &[u8]) -> Result<Reading> {
        let mut directory = InodeId::ROOT;
        for name in path.split(|byte| *byte == b'/').filter(|name| !matches!(*name, b"" | b".")) {
            directory = self.tree.subdirectory(directory, name)?.ok_or(Refusal::NoRoot)?;
        }
        Ok(Reading::Target(Target { directory, available: None }))
    }

    /// A page of the subdirectories for which `describe` has something.
    fn subdirectories<T>(
        &self,
        parent: InodeId,
        (from, limit): (&[u8], usize),
        describe: impl Fn(&str, InodeId) -> std::result::Result<Option<T>, StoreError>,
    ) -> Result<Page<(String, T)>> {
        let mut found = self.tree.entries(parent, from, limit + 1)?;
        let next = found.split_off(limit.min(found.len())).pop().map(|(name, _)| name);
        let mut entries = Vec::new();
        for (name, entry) in
            found.into_iter().filter(|(_, entry)| entry.kind == protocol::FileKind::Directory)
        {
            if let Ok(name) = String::from_utf8(name) {
                entries.extend(describe(&name, entry.inode)?.map(|description| (name, description)));
            }
        }
        Ok(Page { entries, next })
    }

    fn buckets(&self, from: &[u8]) -> Result<Reading> {
        let created = |name: &str, id| {
            Ok(self.tree.inode(id)?.filter(|_| is_bucket_name(name)).map(|bucket| bucket.attr.btime))
        };
        self.subdirectories(self.tree.root(self.context)?, (from, PAGE_MAX as usize), created)
            .map(Reading::Buckets)
    }

    fn object(&self, bucket: InodeId, key: &str, wants_bytes: bool) -> Result<Reading> {
        let (_, inode) = self.tree.find(bucket, &Path::parse(key)?)?.last.ok_or(Refusal::NoSuchKey)?;
        if wants_bytes {
            self.check_unwritten(&inode)?
        } else {
            check_settled(&inode, self.session).map_err(Fault::Failed)?
        }
        let object = self.tree.object(&inode)?.ok_or(Refusal::NoSuchKey)?;
        let inline = match wants_bytes && !inode.chunked {
            true => Some(self.tree.0.get(&key::inline(inode.attr.inode))?.unwrap_or_default()),
            false => None,
        };
        // An inline file may end with a hole of any length.
        let bytes: Option<Bytes> = inline.filter(|bytes| bytes.len() as u64 == object.size);
        Ok(Reading::Object(Box::new(object), bytes))
    }

    /// An overwrite's bytes and its commit travel apart, so only a file without write leases has the bytes of its version.
    fn check_unwritten(&self, inode: &Inode) -> Result<()> {
        match writers(self.tree.0, inode)?.first() {
            Some(&writer) => Err(Fault::Failed(ReadError::Sealed { writer, inode: inode.attr.inode })),
            None => Ok(()),
        }
    }

    fn confirm(&self, version: Version) -> Result<Reading> {
        let inode = self.tree.inode(version.inode)?.filter(|inode| inode.modified == version.modified);
        self.check_unwritten(&inode.ok_or(Refusal::Changed)?).map(|()| Reading::Done)
    }

    fn target(&self, bucket: InodeId, key: &str, condition: &Condition) -> Result<Reading> {
        let path = Path::parse(key)?;
        let found = self.tree.find(bucket, &path)?;
        found.check_usable(&path)?;
        let mut old = None;
        if let Some((_, inode)) = &found.last {
            check_settled(inode, self.session).map_err(Fault::Failed)?;
            old = self.tree.object(inode)?;
        }
        if old.is_some() && self.tree.terms(self.context)?.protects(key) {
            return Err(Refusal::ConditionFailed.into());
        }
        condition.check(old.as_ref().map(|old| old.digest.etag.as_str()))?;
        Ok(Reading::Target(self.space_in(found.deepest(), old.map_or(0, |old| old.size))?))
    }

    fn space_in(&self, directory: InodeId, freed: u64) -> Result<Target> {
        let (bytes, _) = allowances(self.tree.0, directory)?;
        Ok(Target { directory, available: bytes.map(|bytes| bytes.available.saturating_add(freed)) })
    }

    fn uploads(&self, bucket: InodeId, from: &[u8]) -> Result<Reading> {
        let Some(uploads) = self.tree.subdirectory(bucket, UPLOADS_NAME.as_bytes())? else {
            return Ok(Reading::Uploads(Page { entries: Vec::new(), next: None }));
        };
        let state = |_: &str, id| {
            let Some(Record::Upload(mut state)) = self.tree.record(id)? else { return Ok(None) };
            state.upload.labels = Labels::default();
            Ok(Some(state))
        };
        self.subdirectories(uploads, (from, UPLOADS_PAGE_MAX), state).map(Reading::Uploads)
    }

    fn upload(&self, bucket: InodeId, id: &str, first: u32, limit: u32) -> Result<Reading> {
        let (directory, state) = self.tree.open_upload(bucket, id)?;
        let mut parts = Vec::new();
        for (name, entry) in
            self.tree.entries(directory, part_name(first).as_bytes(), limit.min(PAGE_MAX) as usize)?
        {
            if let Some(number) = part_number(&name).filter(|number| *number >= first) {
                parts.push((number, self.tree.part(entry.inode)?));
            }
        }
        Ok(Reading::Upload(Box::new(UploadPage { state, target: self.space_in(directory, 0)?, parts })))
    }
}
