//! Telling a mirror from a tree that a backup program has restored, and finding what either lacks.

use super::Reporter;
use crate::Holding;
use crate::local::{MARK_XATTR, Tree};
use crate::receive::{can_complete, state};
use crate::step::TreePath;
use anyhow::{Context as _, Result, bail, ensure};
use fs_client::snapshot::portable::{MANIFEST_XATTR, Manifest};
use rustix::fs::{FlockOperation, flock};

/// The kind of program that has written a tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    Mirror,
    /// A backup program, which had read the mount of a job.
    Restored,
}

/// Keeps receivers out. Returns the tree's origin, and the value for the mark of an unfinished import.
pub(super) fn identify(
    tree: &Tree,
    may_be_unmarked: bool,
    reporter: &mut Reporter<'_>,
) -> Result<(Origin, String)> {
    let top = &tree.top;
    let is_busy =
        flock(&top.0, FlockOperation::NonBlockingLockExclusive) == Err(rustix::io::Errno::WOULDBLOCK);
    ensure!(!is_busy, "another process is receiving into it, or importing it");
    // A mirror of a restored tree has a manifest too. In a backup of a mirror, the mirror's mark has another name.
    let manifest = if top.xattr(MARK_XATTR)?.is_none() { top.xattr(MANIFEST_XATTR)? } else { None };
    if let Some(snapshot) = manifest.as_deref().and_then(|value| Manifest::decode(value)?.origin) {
        return Ok((Origin::Restored, snapshot));
    }
    if manifest.is_none() && (state::read_mark(top)?.is_some() || state::is_begun_or_empty(top)?) {
        return Ok((Origin::Mirror, identify_mirror(tree, reporter)?));
    }
    ensure!(
        may_be_unmarked,
        "it is neither a mirror nor the top of a backup that 'zabfs snapshot run' has made. Has the restore finished, on a file \
         system with extended attributes? --unmarked takes a part of such a backup"
    );
    let found = top.stat()?;
    Ok((Origin::Restored, format!("unmarked {} {}.{}", found.st_ino, found.st_ctime, found.st_ctime_nsec)))
}

fn identify_mirror(tree: &Tree, reporter: &mut Reporter<'_>) -> Result<String> {
    let (holding, top) = (state::read(&tree.top)?, TreePath::default());
    let snapshot = holding.snapshots().pop().context("it is empty: is its disk mounted?")?;
    match holding {
        Holding::Snapshot(_) => {}
        Holding::Incomplete(..) if can_complete(&tree.top) => {
            bail!("its last run was interrupted: 'zabfs snapshot receive --finish' completes it")
        }
        _ => reporter
            .omit(&top, "the mirror's last run has failed, so some of its files are old, partial or missing"),
    }
    if state::read_fidelity(&tree.top)?.has_losses {
        reporter
            .omit(&top, "the mirror could not store some owners, devices, ACLs or other extended attributes");
    }
    Ok(format!("{} {}", snapshot.cluster, snapshot.id))
}

/// The cure for something that the backup does not have.
pub(super) const EXTRA: &str = "restore into an empty directory that has no default ACL";

/// How a restored inode differs from the backup, by its manifest and the same counts of what is `found`.
pub(super) fn gaps(manifest: &[u8], found: &Manifest) -> Vec<String> {
    let Some(wanted) = Manifest::decode(manifest) else {
        return vec!["its manifest is damaged, or of a newer release".into()];
    };
    let counts = [
        (
            found.xattrs,
            wanted.xattrs,
            "extended attributes and properties; restore as root, to XFS or a zabfs mount",
        ),
        (
            found.entries,
            wanted.entries,
            "entries; the others were sockets, or were left out of the backup or the restore",
        ),
        (
            found.unusual,
            wanted.unusual,
            "symbolic links and special files that had extended attributes or several names; the backup program has dropped those",
        ),
        (found.bytes, wanted.bytes, "bytes in files; has the restore finished without an error?"),
    ];
    let describe = |(found, wanted, what): (u64, u64, &str)| match what.split(';').next() {
        Some(noun) if found > wanted => format!("it has {found} instead of {wanted} {noun}; {EXTRA}"),
        _ => format!("it has {found} of its {wanted} {what}"),
    };
    let has_other_owners = found.entries == wanted.entries && found.owners != wanted.owners;
    let owners = has_other_owners
        .then(|| "some of its entries have another owner or group; restore as root, by numbers".to_owned());
    counts.into_iter().filter(|(found, wanted, _)| found != wanted).map(describe).chain(owners).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_count_that_differs_is_a_gap() {
        let found = Manifest { xattrs: 2, entries: 5, unusual: 1, bytes: 90, owners: 0, origin: None };
        assert!(gaps(b"1 2 5 1 90 0", &found).is_empty());
        for (manifest, words) in [
            ("1 3 5 1 90 0", "2 of its 3 extended"),
            ("1 2 6 1 90 7 top", "5 of its 6 entries"),
            ("1 2 5 3 90 0", "1 of its 3 symbolic"),
            ("1 2 5 1 99 0", "90 of its 99 bytes"),
            ("1 2 4 1 90 0", "5 instead of 4 entries; restore into an empty"),
            ("1 2 5 1 90 7", "another owner"),
            ("2 0 0 0 0 0", "newer release"),
        ] {
            assert!(
                matches!(&gaps(manifest.as_bytes(), &found)[..], [gap] if gap.contains(words)),
                "{manifest}"
            );
        }
    }
}
