//! Changes of [objects](protocol::object). Each is made of file operations, under the rules that hold for those.

pub(super) mod access_key;
mod bucket;
mod keys;
pub(super) mod settings;
mod upload;

use super::{Fault, Record, Tree, split};
use crate::state::{self, Dentry, PrepError, View, encode, key};
use crate::tree::leases::writers;
use crate::tree::{Prep, claim, quota, znode};
use protocol::meta::{MetaError, MetaReply, NewNode, Push, RenameMode, WriteOp};
use protocol::object::{Contents, Context, KeyTerms, Op, Outcome, RECORD_BYTES_MAX, RECORD_XATTR, Refusal};
use protocol::qualifier::Qualifier;
use protocol::{EntryName, Errno, FileKind, InodeId, SessionId};

type Result<T> = std::result::Result<T, Fault<PrepError>>;

/// Most files and directories that one transaction removes to clean up.
const REMOVALS_MAX: usize = 256;
/// The umask of new files and directories.
const UMASK: u32 = 0o022;

impl From<PrepError> for Fault<PrepError> {
    fn from(error: PrepError) -> Self {
        Self::Failed(error)
    }
}

impl From<Errno> for Fault<PrepError> {
    fn from(errno: Errno) -> Self {
        Self::Failed(errno.into())
    }
}

/// Executes `op`. It must be the transaction's first change.
pub(super) fn change_objects(
    prep: &mut Prep<'_>,
    session: SessionId,
    context: &Context,
    op: &Op,
) -> state::Result<std::result::Result<Outcome, Refusal>> {
    assert!(prep.draft.writes().is_empty(), "a refusal undoes the whole draft");
    prep.check_open(session)?;
    let outcome = split(Changer { prep, session, context, terms: KeyTerms::default() }.execute(op))?;
    match outcome {
        Err(_) => prep.undo(),
        Ok(_) if op.only_removes() => {}
        Ok(_) => quota::check_quotas(prep)?,
    }
    Ok(outcome)
}

/// One change on its way.
struct Changer<'p, 'a> {
    prep: &'p mut Prep<'a>,
    session: SessionId,
    context: &'p Context,
    /// Of the context's access key.
    terms: KeyTerms,
}

/// Where a new file comes from.
#[derive(Clone, Copy)]
enum Source<'a> {
    Given(&'a Contents),
    /// An entry of an upload's directory.
    Named(InodeId, &'a EntryName),
}

impl Changer<'_, '_> {
    fn execute(&mut self, op: &Op) -> Result<Outcome> {
        self.terms = self.tree().terms(self.context)?;
        if matches!(op, Op::CreateBucket | Op::CreateBucketWith(_)) {
            self.create_bucket()?;
        }
        let bucket = self.tree().bucket(self.context)?;
        match op {
            Op::CreateBucket => Ok(Outcome::Done),
            Op::DeleteBucket | Op::Configure(_) | Op::CreateBucketWith(_)
                if self.terms.append_only.is_some() =>
            {
                Err(Refusal::AppendOnly.into())
            }
            Op::Configure(setting) | Op::CreateBucketWith(setting) => self.configure(bucket, setting),
            Op::Expire(keys, day_seconds) => self.expire(bucket, keys, *day_seconds),
            Op::DeleteBucket => self.delete_bucket(bucket),
            Op::Put(put) => self.put(bucket, put, Source::Given(&put.contents)),
            Op::Delete(keys) => self.delete(bucket, keys),
            Op::Label { key, version, headers, tags } => {
                self.label(bucket, (key, *version), headers.as_deref(), tags.as_deref())
            }
            Op::StartUpload(id, upload) => self.start_upload(bucket, id, upload),
            Op::BeginPart(id, number, bytes) => self.begin_part(bucket, id, *number, *bytes),
            Op::EndPart(id, number, attempt) => self.end_part(bucket, id, *number, attempt),
            Op::Claim(id, version) => self.claim(bucket, id, *version),
            Op::Complete(id, version, put) => self.complete(bucket, (id, *version), put),
            Op::Abort(id) | Op::ExpireUpload(id) => self.abort(bucket, id),
        }
    }

    fn tree(&self) -> Tree<'_> {
        Tree(&self.prep.draft)
    }

    fn apply(&mut self, op: &WriteOp) -> Result<MetaReply> {
        Ok(znode::execute_mounted(self.prep, self.session, op)?)
    }

    fn set_record(&mut self, inode: InodeId, record: &Record) -> Result<()> {
        let value =
            Some(encode(record)).filter(|value| value.len() <= RECORD_BYTES_MAX).ok_or(Errno::E2BIG)?;
        self.prep.draft.put(key::xattr(inode, RECORD_XATTR), value);
        Ok(())
    }

    /// `mode` is taken without the umask below a default ACL.
    fn create(
        &mut self,
        (parent, name): (InodeId, &EntryName),
        kind: FileKind,
        mode: u32,
        bytes: &[u8],
    ) -> Result<InodeId> {
        let (uid, gid) = self.context.owner;
        let node = NewNode { kind, mode: mode & !UMASK, uid, gid, rdev: 0, target: bytes.to_vec() };
        self.prep.qualifier = Some(Qualifier::Unmasked(mode));
        let created = self.apply(&WriteOp::Create { parent, name: name.clone(), node, handle: None });
        self.prep.qualifier = None;
        match created? {
            MetaReply::Entry(attr) => Ok(attr.inode),
            other => unreachable!("a creation without a handle is answered by {other:?}"),
        }
    }

    fn remove(&mut self, parent: InodeId, name: &[u8], kind: FileKind) -> Result<()> {
        let name = EntryName::new(name).map_err(Errno::from)?;
        let op = if kind == FileKind::Directory {
            WriteOp::Rmdir { parent, name }
        } else {
            WriteOp::Unlink { parent, name }
        };
        self.apply(&op).map(drop)
    }

    /// Gives a new file the name, in place of the regular file `old`.
    fn install(
        &mut self,
        (parent, name): (InodeId, &EntryName),
        old: Option<Dentry>,
        source: Source<'_>,
    ) -> Result<InodeId> {
        let file = match source {
            Source::Named(directory, own) => self.prep.dentry(directory, own)?.map(|entry| entry.inode),
            Source::Given(Contents::File(file)) => {
                // Its session may have ended, and another one may be asking.
                self.prep.draft.get(&key::pin(*file, self.session))?.ok_or(Errno::ESTALE)?;
                Some(*file)
            }
            Source::Given(_) => None,
        };
        file.map_or(Ok(()), |file| self.check_unwritten(file))?;
        if let (Some(old), Source::Given(_)) = (old, source) {
            file.map_or(Ok(()), |file| claim::note_replacement(self.prep, old.inode, file))?;
            self.remove(parent, name.as_bytes(), FileKind::File)?;
            // As after a rename, a listing that is under way shows the name once.
            self.prep.reserved_cookie = Some(old.cookie);
        }
        let (new_parent, new_name) = (parent, name.clone());
        let (op, file) = match (source, file) {
            (Source::Given(Contents::Inline(bytes)), _) => {
                return self.create((parent, name), FileKind::File, 0o666, bytes);
            }
            (Source::Given(_), Some(inode)) => (WriteOp::Link { inode, parent, name: new_name }, inode),
            (Source::Named(parent, name), Some(inode)) => (
                WriteOp::Rename {
                    parent,
                    name: name.clone(),
                    new_parent,
                    new_name,
                    mode: RenameMode::Replace,
                },
                inode,
            ),
            (_, None) => return Err(Errno::EINVAL.into()),
        };
        self.apply(&op).map(|_| file)
    }

    /// A write lease that ended later would change `modified`, and so void the record.
    fn check_unwritten(&mut self, file: InodeId) -> Result<()> {
        let writers = writers(&self.prep.draft, &self.prep.file(file)?)?;
        self.prep.pushes.extend(writers.iter().map(|writer| (*writer, Push::RecallHold(file))));
        if writers.is_empty() { Ok(()) } else { Err(PrepError::from(MetaError::Busy).into()) }
    }

    /// Runs `work` without the trash.
    fn for_good<T>(&mut self, work: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let before = std::mem::replace(&mut self.prep.bypasses_trash, true);
        let result = work(self);
        self.prep.bypasses_trash = before;
        result
    }
}
