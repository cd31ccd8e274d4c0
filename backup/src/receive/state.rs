//! What a target says about itself: its mark, and its journal.

use super::apply::Applier;
use super::disk::Disk;
use crate::local::{Handle, INCOMPLETE, LOST_AND_FOUND, MARK_FILE, MARK_XATTR, RESERVED, is_full};
use crate::step::{Label, Phase, Position, Transfer, TreePath};
use anyhow::{Context as _, Result, bail, ensure};
use protocol::crc32c::crc32c;
use rustix::fs::{self, FallocateFlags, FileType, OFlags, Stat, XattrFlags};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};

pub(super) const JOURNAL: &[u8] = b"journal";
const TEMPORARY: &[u8] = b"new";
/// A file that is deleted when a full disk has no space for a record.
pub(super) const RESERVE: &[u8] = b"reserve";
const VERSION: u8 = 1;
/// The version of a journal that holds [`Mixed`].
const MIXED_VERSION: u8 = 2;
/// No record is longer.
const RECORD_BYTES_MAX: u64 = 1 << 20;
/// Most leftovers in a record.
pub(crate) const LEFTOVERS_MAX: usize = 32_000;

/// What a target has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Holding {
    /// It is empty.
    Nothing,
    /// All of a snapshot.
    Snapshot(Label),
    /// A transfer, up to a position.
    Incomplete(Transfer, Position),
    /// Whole files of several snapshots, after a mirror went file by file.
    Mixed(Mixed),
}

/// The origins of the files in a target that holds no single snapshot. Any other file there is an edit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mixed {
    pub(crate) older: Vec<Label>,
    pub(crate) newest: Label,
    /// Skipped files of still older snapshots.
    pub(crate) leftovers: BTreeSet<Leftover>,
    /// Files may differ from the versions that they resemble, so all contents have to be compared.
    pub(crate) is_doubtful: bool,
}

/// One version of a file in a target: the checksum of its path, its size, and its modification time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Leftover(u32, u64, i64, u32);

impl Leftover {
    pub(crate) fn new(path: &TreePath, found: &Stat) -> Self {
        let path = crc32c(&path.to_bytes());
        match FileType::from_raw_mode(found.st_mode) {
            FileType::Directory => Self(path, u64::MAX, 0, 0),
            _ => Self(path, found.st_size as u64, found.st_mtime, found.st_mtime_nsec as u32),
        }
    }
}

impl Holding {
    /// The snapshots from which the target has files, the newest last.
    pub fn snapshots(&self) -> Vec<Label> {
        match self {
            Self::Nothing => Vec::new(),
            Self::Snapshot(label) => vec![label.clone()],
            Self::Incomplete(begun, _) => begun.from.iter().chain([&begun.to]).cloned().collect(),
            Self::Mixed(mixed) => mixed.older.iter().chain([&mixed.newest]).cloned().collect(),
        }
    }

    /// Whether a transfer leads to an earlier point of the chain that the target has followed.
    pub fn is_past(&self, transfer: &Transfer) -> bool {
        let is_later = |has: &Label| has.has_origin_of(&transfer.to) && has.time > transfer.to.time;
        self.resume(transfer).is_err() && self.snapshots().last().is_some_and(is_later)
    }

    /// From where a transfer is needed. Fails if it does not fit.
    pub fn resume(&self, transfer: &Transfer) -> Result<Position> {
        let to = &transfer.to;
        let has = match (self, &transfer.from) {
            (Self::Mixed(_), _) => {
                bail!("the target has files of several snapshots: run 'zabfs snapshot mirror' again")
            }
            (Self::Nothing, None) => return Ok(Position::default()),
            (Self::Nothing, Some(from)) => bail!(
                "the stream holds the changes since {from}, and the target is empty; receive that snapshot first"
            ),
            (Self::Snapshot(has), _) if has == to => return Ok(Position::new(Phase::Finish, 0)),
            (Self::Snapshot(has), Some(from)) if has == from => return Ok(Position::default()),
            (Self::Incomplete(begun, position), _) if begun == transfer => return Ok(*position),
            (Self::Snapshot(has) | Self::Incomplete(Transfer { to: has, .. }, _), _) => has,
        };
        ensure!(
            has.cluster == to.cluster,
            "the stream is from cluster {}, and the target holds a snapshot of cluster {}",
            to.cluster,
            has.cluster
        );
        ensure!(
            has.directory == to.directory,
            "the stream is of another directory than {has}, which the target holds"
        );
        let kind = |transfer: &Transfer| {
            transfer.from.as_ref().map_or("all of".to_owned(), |from| format!("the changes from {from} to"))
        };
        match self {
            Self::Incomplete(begun, _) => {
                bail!("the target is incomplete: receive {} {has} again first", kind(begun))
            }
            _ => bail!(
                "the target holds {has}, and the stream has {} {to}; send with '--from {}'",
                kind(transfer),
                has.id
            ),
        }
    }
}

fn encode(version: u8, record: &impl Serialize) -> Result<Vec<u8>> {
    let body = postcard::to_vec(&(version, record))?;
    Ok([&body[..], &crc32c(&body).to_le_bytes()].concat())
}

fn decode<T: DeserializeOwned>(known: u8, bytes: &[u8]) -> Result<T> {
    let checked = bytes.split_last_chunk().filter(|(body, sum)| crc32c(body).to_le_bytes() == **sum);
    let Some(([version, record @ ..], _)) = checked else { bail!("it is damaged") };
    ensure!(*version == known, "it has format {version}, which this release does not read");
    Ok(postcard::from_bytes(record)?)
}

fn read_file(directory: &Handle, name: &[u8]) -> Result<Option<Vec<u8>>> {
    let (Some(file), mut bytes) = (directory.find(name)?, Vec::new()) else { return Ok(None) };
    file.open(OFlags::RDONLY)?.take(RECORD_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(Some(bytes))
}

fn is_empty(top: &Handle) -> Result<bool> {
    Ok(top.names()?.iter().all(|name| name == LOST_AND_FOUND || RESERVED.contains(&&name[..])))
}

/// Whether a directory without a mark is a target all the same.
pub(crate) fn is_begun_or_empty(top: &Handle) -> Result<bool> {
    Ok(top.find(INCOMPLETE)?.is_some() || is_empty(top)?)
}

pub(crate) fn read(top: &Handle) -> Result<Holding> {
    if let Some(journal) =
        top.find(INCOMPLETE)?.map(|staging| read_file(&staging, JOURNAL)).transpose()?.flatten()
    {
        let holding = match journal.first() {
            Some(&MIXED_VERSION) => decode(MIXED_VERSION, &journal).map(Holding::Mixed),
            _ => {
                decode(VERSION, &journal).map(|(transfer, position)| Holding::Incomplete(transfer, position))
            }
        };
        return holding.context("cannot read its journal");
    }
    let is_empty = is_empty(top)?;
    match read_mark(top)? {
        Some(mark) => match mark {
            // A mark outlives `rm -r TARGET/*`, so it says whether its snapshot is empty.
            (_, false) if is_empty => Ok(Holding::Nothing),
            (label, _) => Ok(Holding::Snapshot(label)),
        },
        None if is_empty => Ok(Holding::Nothing),
        None => bail!("it is neither empty nor has it received a snapshot"),
    }
}

/// The last snapshot that the target held, and whether that is empty.
pub(crate) fn read_mark(top: &Handle) -> Result<Option<(Label, bool)>> {
    let mark = read_file(top, MARK_FILE)?.or(top.xattr(MARK_XATTR)?);
    mark.map(|mark| decode(VERSION, &mark))
        .transpose()
        .context("cannot read the mark that says which snapshot it holds")
}

/// What the mark says about the attributes of the target's files. Older releases neither read nor write it.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Fidelity {
    /// Every file was given its properties.
    pub(crate) has_properties: bool,
    /// A run has had [`Losses`](super::Losses).
    pub(crate) has_losses: bool,
}

pub(crate) fn read_fidelity(top: &Handle) -> Result<Fidelity> {
    let mark = read_file(top, MARK_FILE)?.or(top.xattr(MARK_XATTR)?).unwrap_or_default();
    Ok(decode::<(Label, bool, Fidelity)>(VERSION, &mark).map(|(.., fidelity)| fidelity).unwrap_or_default())
}

pub(super) fn read_record<T: DeserializeOwned>(directory: &Handle, name: &[u8]) -> Result<Option<T>> {
    read_file(directory, name)?.map(|bytes| decode(VERSION, &bytes)).transpose()
}

/// Makes everything so far durable, and then replaces a file with one that it writes in `scratch`.
fn replace(
    disk: &mut Disk,
    scratch: &Handle,
    (directory, name): (&Handle, &[u8]),
    bytes: &[u8],
) -> Result<()> {
    let write = || -> Result<()> {
        scratch.remove(TEMPORARY)?;
        let mut file = scratch.create(TEMPORARY)?;
        Ok(file.write_all(bytes).and_then(|()| file.sync_all())?)
    };
    disk.touch(scratch)?;
    disk.sync()?;
    match write() {
        Err(error) if is_full(&error) => {
            scratch.remove(RESERVE).and_then(|()| disk.sync()).and_then(|()| write())?
        }
        written => written?,
    }
    fs::renameat(&scratch.0, TEMPORARY, &directory.0, name)?;
    directory.sync()
}

pub(super) fn write_record(
    disk: &mut Disk,
    directory: &Handle,
    name: &[u8],
    record: &impl Serialize,
) -> Result<()> {
    replace(disk, directory, (directory, name), &encode(VERSION, record)?)
}

/// Sets space aside for a record, as far as there is any.
pub(crate) fn reserve(top: &Handle) {
    let fill = || -> Result<()> {
        let scratch = top.subdirectory(INCOMPLETE)?;
        let mut file = scratch.create(RESERVE).or_else(|_| scratch.child(RESERVE)?.open(OFlags::WRONLY))?;
        if file.metadata()?.len() < RECORD_BYTES_MAX
            && fs::fallocate(&file, FallocateFlags::empty(), 0, RECORD_BYTES_MAX).is_err()
        {
            file.write_all(&vec![1; RECORD_BYTES_MAX as usize])?;
        }
        Ok(())
    };
    _ = fill();
}

/// Records what the target has, once that is on stable storage.
pub(super) fn write(
    Applier { tree, disk, .. }: &mut Applier,
    holding: &Holding,
    fidelity: Fidelity,
) -> Result<()> {
    let journal = match holding {
        Holding::Nothing => unreachable!("no transfer leads to an unmarked target"),
        Holding::Snapshot(label) => {
            return write_mark(&tree.top, disk, label, fidelity).context("cannot mark the target");
        }
        Holding::Incomplete(transfer, position) => encode(VERSION, &(transfer, position))?,
        Holding::Mixed(mixed) => encode(MIXED_VERSION, mixed)?,
    };
    let mut write = || {
        let scratch = tree.top.subdirectory(INCOMPLETE)?;
        disk.touch(&tree.top)?;
        replace(disk, &scratch, (&scratch, JOURNAL), &journal)
    };
    write().context("cannot write the journal")
}

fn write_mark(top: &Handle, disk: &mut Disk, label: &Label, fidelity: Fidelity) -> Result<()> {
    let (mark, scratch) =
        (encode(VERSION, &(label, is_empty(top)?, fidelity))?, top.subdirectory(INCOMPLETE)?);
    disk.sync()?;
    if top.find(MARK_FILE)?.is_some()
        || fs::fsetxattr(&top.0, MARK_XATTR, &mark, XattrFlags::empty()).is_err()
    {
        replace(disk, &scratch, (top, MARK_FILE), &mark)?;
    }
    top.sync()?;
    // The journal must not outlast the log that completes it.
    scratch.remove(JOURNAL)?;
    scratch.sync()?;
    top.remove(INCOMPLETE)
}
