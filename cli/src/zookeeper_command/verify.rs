//! Compares the export with the source of an import.

use super::report::Report;
use super::source::{Found, Original, Source, is_system};
use crate::znode_session::{BATCH_MAX, if_present};
use bytes::Bytes;
use fs_client::meta::znodes::Znodes;
use futures_util::future::try_join_all;
use protocol::znode::{Acl, Error, Stat, acl, path};
use std::collections::BTreeSet;

/// A znode of the export.
pub(super) struct Existing {
    pub(super) data: Option<Bytes>,
    pub(super) acl: Vec<Acl>,
    pub(super) stat: Stat,
}

impl Existing {
    /// `None` for each path that has no znode.
    pub(super) async fn read_all(znodes: &Znodes, paths: &[String]) -> anyhow::Result<Vec<Option<Self>>> {
        try_join_all(paths.iter().map(|path| Self::read(znodes, path))).await
    }

    async fn read(znodes: &Znodes, path: &str) -> anyhow::Result<Option<Self>> {
        let (data, acl) = tokio::join!(znodes.get(path), znodes.acl(path));
        match data.and_then(|(data, stat)| Ok(Self { data, acl: acl?.0, stat })) {
            // Creating it is refused too, which reports it.
            Err(failure) if matches!(failure.refusal(), Some(Error::TooLarge | Error::BadPath)) => Ok(None),
            read => Ok(if_present(read)?),
        }
    }

    /// Null counts as empty here.
    pub(super) fn has_bytes_of(&self, original: &Original) -> bool {
        self.data.as_deref().unwrap_or_default() == original.data.as_deref().unwrap_or_default()
    }

    pub(super) fn has_acl_of(&self, original: &Original) -> bool {
        acl::normalize(&original.acl, &[]).is_ok_and(|acl| acl == self.acl)
    }

    /// Whether neither its data nor its ACL was ever set.
    pub(super) fn is_unused(&self) -> bool {
        self.stat.data_length == 0
            && acl::is_open(&self.acl)
            && (self.stat.version, self.stat.aversion) == (0, 0)
    }
}

/// The number that the next sequential child gets.
fn next_sequence(stat: &Stat) -> i64 {
    // ZooKeeper's cversion is twice that number less the children, and overflows.
    i64::from(stat.cversion.wrapping_add(stat.num_children).cast_unsigned() / 2)
}

pub(super) fn zxids(stat: &Stat) -> [u64; 3] {
    [stat.czxid, stat.mzxid, stat.pzxid]
}

/// What of the original's metadata the copy lacks.
pub(super) fn stat_difference(original: &Stat, copy: &Stat) -> Option<&'static str> {
    let checks = [
        ((original.version, original.aversion) != (copy.version, copy.aversion), "the versions differ"),
        ((original.ctime, original.mtime) != (copy.ctime, copy.mtime), "the times differ"),
        (next_sequence(original) > next_sequence(copy), "the source has used further sequence numbers"),
    ];
    checks.into_iter().find_map(|(differs, text)| differs.then_some(text))
}

fn difference(original: &Original, copy: &Existing) -> Option<&'static str> {
    if original.data != copy.data {
        Some("the data differs")
    } else if !copy.has_acl_of(original) {
        Some("the ACL differs")
    } else {
        stat_difference(&original.stat, &copy.stat)
    }
}

/// What the import has left.
pub(super) struct Expected<'a> {
    /// The znodes that are reported already.
    pub(super) failed: &'a BTreeSet<String>,
    /// The revision after which it began.
    pub(super) started: u64,
    /// A znode that only zabfs has is a difference.
    pub(super) is_exact: bool,
}

/// Prints and counts the differences at and below `top`.
pub(super) async fn run(
    znodes: &Znodes,
    source: &Source,
    top: &str,
    expected: &Expected<'_>,
) -> anyhow::Result<u64> {
    let (&Expected { failed, started, is_exact }, mut extra) = (expected, 0_u64);
    let (mut report, mut pending, mut equal) = (Report::new("verified"), vec![top.to_owned()], 0_u64);
    report.advance(1, 0);
    while !pending.is_empty() {
        let paths = pending.split_off(pending.len().saturating_sub(BATCH_MAX));
        let (found, copies) = tokio::try_join!(source.read_all(&paths), Existing::read_all(znodes, &paths))?;
        let before = pending.len();
        for ((path, found), copy) in paths.iter().zip(found).zip(copies) {
            let verdict = match (&found, &copy) {
                _ if failed.contains(path) => None,
                (Found::Znode(original), Some(copy)) => {
                    let difference = difference(original, copy);
                    equal += u64::from(difference.is_none());
                    difference
                }
                (Found::Znode(_) | Found::Unreadable, None) => {
                    Some("it was created in the source during the import")
                }
                (Found::Unreadable, Some(_)) => Some("its ACL in the source no longer allows reading it"),
                (_, Some(copy)) if copy.stat.czxid > started && copy.stat.ephemeral_owner == 0 => {
                    Some("it was deleted in the source, or created in zabfs, during the import")
                }
                (_, Some(copy)) if is_exact && copy.stat.ephemeral_owner == 0 => {
                    Some("it exists only in zabfs; --prune deletes it")
                }
                (_, Some(copy)) => {
                    report.warn(path, "warning: it exists only in zabfs, and is left there");
                    extra += u64::from(copy.stat.ephemeral_owner == 0);
                    None
                }
                (_, None) => None,
            };
            verdict.into_iter().for_each(|verdict| report.problem(path, verdict));
            if let (Found::Znode(original), Some(copy)) = (found, copy) {
                let mut names = BTreeSet::from_iter(original.children);
                if copy.stat.num_children > 0 {
                    names.extend(children(znodes, path, &report).await?);
                }
                let below = names.iter().rev().map(|name| path::join(path, name));
                pending.extend(below.filter(|child| !is_system(child)));
            }
        }
        report.advance(pending.len() - before, paths.len());
    }
    let differences = report.problems();
    let extra = if extra > 0 {
        format!(" {extra} more exist only in zabfs; --prune deletes them.")
    } else {
        String::new()
    };
    report.end(&format!(
        "Verified {equal} znodes against the source, and found {differences} differences.{extra}"
    ));
    if differences > 0 {
        eprintln!("Stop the clients of both sides, and run the import again with --overwrite --prune.");
    }
    Ok(differences)
}

async fn children(znodes: &Znodes, path: &str, report: &Report) -> anyhow::Result<Vec<String>> {
    match znodes.children(path).await {
        Err(failure) if failure.refusal() == Some(Error::TooLarge) => {
            report.warn(path, "warning: too many children to look for ones that exist only in zabfs");
            Ok(Vec::new())
        }
        listing => Ok(if_present(listing)?.map(|(names, _)| names).unwrap_or_default()),
    }
}
