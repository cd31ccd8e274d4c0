//! Telling a current file from an old one and from an edit, by kind, size and modification time. Pure.

use protocol::snapshot::Described;
use protocol::{Attr, FileKind, Timestamp};
use rustix::fs::Stat;

/// The units in which file systems keep times, in nanoseconds.
const TIME_UNITS: [i128; 6] = [2_000_000_000, 1_000_000_000, 10_000_000, 1_000_000, 1_000, 100];
/// File systems clamp times outside these seconds: FAT begins in 1980, and 32 bits end in 2038.
const COMMON_SECONDS: std::ops::RangeInclusive<i64> = 315_619_200..=i32::MAX as i64;

/// How an entry of the target relates to the snapshot that it is to hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Missing,
    /// An earlier run wrote this version, or both are directories.
    Current,
    /// It looks like this version, but only its contents can tell.
    Doubtful,
    /// An earlier run wrote it, and the snapshot has another version or none.
    Outdated,
    /// No run wrote it.
    Edited,
}

pub(super) fn kind(found: &Stat) -> Option<FileKind> {
    FileKind::from_mode(found.st_mode)
}

pub(crate) fn has_time(found: &Stat, time: Timestamp) -> bool {
    let nanoseconds = |seconds: i64, part: i128| i128::from(seconds) * 1_000_000_000 + part;
    let stored = nanoseconds(found.st_mtime, found.st_mtime_nsec.into());
    let unit = TIME_UNITS.into_iter().find(|unit| stored % unit == 0).unwrap_or(1);
    let is_clamped = !COMMON_SECONDS.contains(&time.seconds)
        && !(*COMMON_SECONDS.start()..*COMMON_SECONDS.end()).contains(&found.st_mtime);
    (stored - nanoseconds(time.seconds, time.nanoseconds.into())).abs() < unit || is_clamped
}

/// Whether a copy of the inode would look like this.
pub(super) fn resembles(found: &Stat, attr: &Attr) -> bool {
    let has_shape = match (attr.kind, kind(found)) {
        (FileKind::Directory, found) => return found == Some(FileKind::Directory),
        (FileKind::File, found_kind) => {
            found_kind == Some(FileKind::File) && found.st_size as u64 == attr.size
        }
        (FileKind::Symlink, found) => found == Some(FileKind::Symlink),
        // A target that may not create a special file has an empty one in its place.
        (_, Some(FileKind::File)) => found.st_size == 0,
        (special, found) => found == Some(special),
    };
    has_shape && has_time(found, attr.mtime)
}

/// `earlier` are the versions that earlier runs may have written under this name.
pub(super) fn judge<'a>(
    found: Option<&Stat>,
    wanted: Option<&Described>,
    earlier: impl Iterator<Item = &'a Described>,
    is_leftover: bool,
) -> Verdict {
    let Some(found) = found else { return Verdict::Missing };
    let version = |inode: &Described| (inode.attr.inode, inode.modified);
    let mut candidates = earlier.filter(|earlier| resembles(found, &earlier.attr)).map(version).peekable();
    let is_known = candidates.peek().is_some();
    match wanted.filter(|wanted| resembles(found, &wanted.attr)) {
        Some(wanted) if wanted.attr.kind == FileKind::Directory => Verdict::Current,
        Some(wanted) if is_known && !is_leftover && candidates.all(|one| one == version(wanted)) => {
            Verdict::Current
        }
        Some(_) => Verdict::Doubtful,
        None if is_known || is_leftover => Verdict::Outdated,
        None => Verdict::Edited,
    }
}
