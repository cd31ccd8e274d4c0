//! Putting, labelling and deleting objects.

use super::{Changer, Result, Source, UMASK};
use crate::state::{PrepError, View, key};
use crate::tree::files::default_acl;
use crate::tree::object::{Fault, Found, Record, snapshots, split};
use protocol::meta::{MetaError, SetAttr, WriteOp};
use protocol::object::key::Path;
use protocol::object::{Condition, Contents, DELETED_NAMES_MAX, Object, Outcome, Put, Refusal, Version};
use protocol::{Attr, Errno, FileKind, InodeId, attr_rules};

type Pairs = [(String, String)];

impl Changer<'_, '_> {
    /// What is at a key, with every write that has returned on a mount.
    pub(super) fn find(&mut self, bucket: InodeId, path: &Path) -> Result<(Found, Option<Object>)> {
        let found = self.tree().find(bucket, path)?;
        let Some((_, inode)) = &found.last else { return Ok((found, None)) };
        self.prep.check_deferral(self.session, inode)?;
        let object = self.tree().object(inode)?;
        Ok((found, object))
    }

    pub(super) fn put(&mut self, bucket: InodeId, put: &Put, source: Source<'_>) -> Result<Outcome> {
        let path = Path::parse(&put.key)?;
        if path.is_marker && put.contents != Contents::Inline(Default::default()) {
            return Err(Refusal::InvalidKey.into());
        }
        let (found, old) = self.find(bucket, &path)?;
        found.check_usable(&path)?;
        if old.is_some() && self.terms.protects(&put.key) {
            return Err(Refusal::ConditionFailed.into());
        }
        put.condition.check(old.as_ref().map(|old| old.digest.etag.as_str()))?;
        let mut parent = found.deepest();
        for name in &path.parents[found.directories.len() - 1..] {
            parent = self.create((parent, name), FileKind::Directory, 0o777, b"")?;
            self.set_record(parent, &Record::Implicit)?;
        }
        let (time, digest, labels) = (self.prep.time, put.digest.clone(), put.labels.clone());
        let old_mode = found.last.as_ref().map(|(_, inode)| inode.attr.mode);
        let old = found.last.map(|(entry, _)| entry);
        if path.is_marker {
            let directory = match old {
                Some(entry) => entry.inode,
                None => self.create((parent, &path.name), FileKind::Directory, 0o777, b"")?,
            };
            self.prep.check_flags(directory, false)?;
            self.set_record(directory, &Record::Marker { time, digest, labels })?;
        } else {
            let file = self.install((parent, &path.name), old, source)?;
            let mut inode = self.prep.inode(file)?;
            if matches!(source, Source::Named(..)) {
                self.inherit(parent, &mut inode)?;
            }
            inode.attr.mtime = time;
            self.prep.put_inode(&inode);
            self.set_record(file, &Record::Object { modified: inode.modified, digest, labels })?;
            // Its mode was all that kept the old file from strangers.
            if let Some(private) = old_mode.filter(|mode| mode & 0o004 == 0)
                && self
                    .tree()
                    .settings_in(self.context, bucket)?
                    .policy
                    .is_some_and(|policy| policy.allows_get(&put.key))
            {
                let change =
                    SetAttr { mode: Some(inode.attr.mode & (private | 0o700)), ..SetAttr::default() };
                self.apply(&WriteOp::Setattr { inode: file, change })?;
            }
        }
        Ok(Outcome::Stored(time, false))
    }

    /// The path of a key whose object may be labelled or deleted.
    fn alterable(&self, bucket: InodeId, key: &str) -> Result<Path> {
        let path = Path::parse(key)?;
        if self.terms.protects(key) {
            return Err(Refusal::AppendOnly.into());
        }
        match split(snapshots::object::<PrepError>(self.tree(), bucket, key))? {
            Ok(_) => Err(Refusal::Protected.into()),
            Err(_) => Ok(path),
        }
    }

    pub(super) fn label(
        &mut self,
        bucket: InodeId,
        (key, version): (&str, Version),
        headers: Option<&Pairs>,
        tags: Option<&Pairs>,
    ) -> Result<Outcome> {
        let path = self.alterable(bucket, key)?;
        let object = self.find(bucket, &path)?.1.ok_or(Refusal::NoSuchKey)?;
        let Object { digest, mut labels, mut mtime, .. } =
            Some(object).filter(|object| object.version == version).ok_or(Refusal::Changed)?;
        self.prep.check_flags(version.inode, false)?;
        if let Some(headers) = headers {
            (labels.headers, mtime) = (headers.to_vec(), self.prep.time);
        }
        labels.tags = tags.map_or(labels.tags, Pairs::to_vec);
        let mut inode = self.prep.inode(version.inode)?;
        inode.attr.ctime = self.prep.time;
        let record = if path.is_marker {
            Record::Marker { time: mtime, digest, labels }
        } else {
            inode.attr.mtime = mtime;
            Record::Object { modified: version.modified, digest, labels }
        };
        self.prep.put_inode(&inode);
        self.set_record(version.inode, &record).map(|()| Outcome::Stored(mtime, false))
    }

    pub(super) fn delete(&mut self, bucket: InodeId, keys: &[(String, Condition)]) -> Result<Outcome> {
        if keys.len() > 1
            && keys.iter().map(|(key, _)| key.split('/').count()).sum::<usize>() > DELETED_NAMES_MAX
        {
            return Err(Errno::E2BIG.into());
        }
        let mut refusals = Vec::new();
        for (key, condition) in keys {
            // Both kinds of refusal come before the key's first change.
            refusals.push(match self.delete_one(bucket, key, condition) {
                Ok(()) => None,
                Err(Fault::Refused(refusal)) => Some(refusal),
                Err(fault) if is_protected(&fault) => Some(Refusal::Protected),
                Err(fault) => return Err(fault),
            });
        }
        Ok(Outcome::Deleted(refusals))
    }

    fn delete_one(&mut self, bucket: InodeId, key: &str, condition: &Condition) -> Result<()> {
        let path = self.alterable(bucket, key)?;
        let (found, Some(object)) = self.find(bucket, &path)? else { return Ok(()) };
        condition.check(Some(&object.digest.etag))?;
        let mut directories = found.directories.clone();
        if path.is_marker {
            self.prep.check_flags(object.version.inode, false)?;
            self.set_record(object.version.inode, &Record::Implicit)?;
            directories.push(object.version.inode);
        } else {
            self.remove(found.deepest(), path.name.as_bytes(), FileKind::File)?;
        }
        let names: Vec<_> = path.parents.iter().chain([&path.name]).collect();
        for (pair, name) in directories.windows(2).zip(names).rev() {
            if !self.is_needless(pair[1])? || self.is_guarded(pair[0], pair[1])? {
                break;
            }
            match self.remove(pair[0], name.as_bytes(), FileKind::Directory) {
                Err(fault) if is_protected(&fault) => break,
                removed => removed?,
            }
        }
        // It is to come back from the trash as a key.
        if path.is_marker && self.prep.draft.get(&key::trashed(object.version.inode))?.is_some() {
            let marker = Record::Marker { time: object.mtime, digest: object.digest, labels: object.labels };
            self.set_record(object.version.inode, &marker)?;
        }
        Ok(())
    }

    /// Whether a new directory in its place might show more, or have another pool.
    fn is_guarded(&self, parent: InodeId, directory: InodeId) -> Result<bool> {
        let (own, inherited) = (self.prep.inode(directory)?.attr, default_acl(&self.prep.draft, parent)?);
        let mut new = Attr { mode: 0o777 & !UMASK, ..own };
        inherited.iter().for_each(|acl| attr_rules::inherit_mode(&mut new, acl, Some(0o777)));
        Ok(new.mode & !own.mode & 0o055 != 0
            || self.prep.inode(directory)?.pool != self.prep.inode(parent)?.pool
            || default_acl(&self.prep.draft, directory)?.is_some_and(|acl| Some(acl) != inherited))
    }

    /// Whether a directory was made for keys that are gone, and has been given no settings, quota, snapshots or schedule since.
    fn is_needless(&self, directory: InodeId) -> Result<bool> {
        if !matches!(self.tree().record(directory)?, Some(Record::Implicit))
            || self.prep.inode(directory)?.attr.size > 0
            || self.tree().settings(directory)? != Default::default()
        {
            return Ok(false);
        }
        for table in [key::QUOTA, key::SNAPSHOTS_OF, key::SCHEDULE] {
            if self.prep.draft.get(&key::prefix1(table, directory.0))?.is_some() {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn is_protected(fault: &Fault<PrepError>) -> bool {
    matches!(fault, Fault::Failed(PrepError::Refused(MetaError::Errno(Errno::EPERM | Errno::EBUSY))))
}
