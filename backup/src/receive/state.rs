//! What a target says about itself: its mark, and its journal.

use crate::local::{Handle, INCOMPLETE, LOST_AND_FOUND, MARK_FILE, MARK_XATTR};
use crate::step::{Label, Phase, Position, Transfer};
use anyhow::{Context as _, Result, bail, ensure};
use protocol::crc32c::crc32c;
use rustix::fs::{self, Mode, OFlags, XattrFlags};
use rustix::io::Errno;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fs::File;
use std::io::{Read as _, Write as _};

const JOURNAL: &[u8] = b"journal";
const TEMPORARY: &[u8] = b"new";
const VERSION: u8 = 1;
/// No record is longer.
const RECORD_BYTES_MAX: u64 = 4096;

/// What a target has.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Holding {
    /// It is empty.
    Nothing,
    /// All of a snapshot.
    Snapshot(Label),
    /// A transfer, up to a position.
    Incomplete(Transfer, Position),
}

impl Holding {
    /// From where a transfer is needed.
    pub(super) fn resume(&self, transfer: &Transfer) -> Result<Position> {
        let to = &transfer.to;
        let has = match (self, &transfer.from) {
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

fn encode(record: &impl Serialize) -> Result<Vec<u8>> {
    let body = postcard::to_stdvec(&(VERSION, record))?;
    Ok([&body[..], &crc32c(&body).to_le_bytes()].concat())
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    let checked = bytes.split_last_chunk().filter(|(body, sum)| crc32c(body).to_le_bytes() == **sum);
    let Some(([version, record @ ..], _)) = checked else { bail!("it is damaged") };
    ensure!(*version == VERSION, "it has format {version}, and this release reads format {VERSION}");
    Ok(postcard::from_bytes(record)?)
}

fn read_file(directory: &Handle, name: &[u8]) -> Result<Option<Vec<u8>>> {
    let (Some(file), mut bytes) = (directory.find(name)?, Vec::new()) else { return Ok(None) };
    file.open(OFlags::RDONLY)?.take(RECORD_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(Some(bytes))
}

fn is_empty(top: &Handle) -> Result<bool> {
    Ok(top.names()?.iter().all(|name| [INCOMPLETE, LOST_AND_FOUND, MARK_FILE].contains(&&name[..])))
}

pub(super) fn read(top: &Handle) -> Result<Holding> {
    if let Some(journal) =
        top.find(INCOMPLETE)?.map(|staging| read_file(&staging, JOURNAL)).transpose()?.flatten()
    {
        let (transfer, position) = decode(&journal).context("cannot read its journal")?;
        return Ok(Holding::Incomplete(transfer, position));
    }
    let is_empty = is_empty(top)?;
    match read_file(top, MARK_FILE)?.or(top.xattr(MARK_XATTR)?) {
        Some(mark) => match decode::<(Label, bool)>(&mark)
            .context("cannot read the mark that says which snapshot it holds")?
        {
            // A mark outlives `rm -r TARGET/*`, so it says whether its snapshot is empty.
            (_, false) if is_empty => Ok(Holding::Nothing),
            (label, _) => Ok(Holding::Snapshot(label)),
        },
        None if is_empty => Ok(Holding::Nothing),
        None => bail!("it is neither empty nor has it received a snapshot"),
    }
}

/// Makes everything so far durable, and then replaces a file.
fn replace(top: &Handle, (directory, name): (Option<&Handle>, &[u8]), bytes: &[u8]) -> Result<()> {
    match fs::mkdirat(&top.unlock()?.0, INCOMPLETE, Mode::RWXU) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(error) => return Err(error.into()),
    }
    let staging = top.child(INCOMPLETE)?;
    staging.remove(TEMPORARY)?;
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let mut file = File::from(fs::openat(&staging.0, TEMPORARY, flags, Mode::RUSR | Mode::WUSR)?);
    file.write_all(bytes)?;
    fs::syncfs(&top.0)?;
    file.sync_all()?;
    let directory = directory.unwrap_or(&staging);
    fs::renameat(&staging.0, TEMPORARY, &directory.0, name)?;
    Ok(File::open(directory.path())?.sync_all()?)
}

pub(super) fn write_journal(top: &Handle, transfer: &Transfer, position: Position) -> Result<()> {
    replace(top, (None, JOURNAL), &encode(&(transfer, position))?)
}

pub(super) fn write_mark(top: &Handle, label: &Label) -> Result<()> {
    let mark = encode(&(label, is_empty(top)?))?;
    if top.find(MARK_FILE)?.is_none()
        && fs::fsetxattr(&top.unlock()?.0, MARK_XATTR, &mark, XattrFlags::empty()).is_ok()
    {
        return Ok(fs::fsync(&top.0)?);
    }
    replace(top, (Some(top), MARK_FILE), &mark)
}
