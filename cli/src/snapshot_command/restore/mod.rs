//! `zabfs snapshot restore`.

mod copy;
mod host;

use super::catalog::Catalog;
use super::{Named, connect};
use crate::admin_client::{Admin, WRONG_KIND};
use crate::client_arguments::ClientArguments;
use crate::fsck_command::ensure_nothing_lost;
use crate::tree_command::path;
use anyhow::{Context as _, Result, ensure};
use backup::restore::{Host as _, Options, Refusal};
use clap::Args;
use fs_client::client::path::descend;
use fs_client::meta::MetaFailure;
use host::Host;
use protocol::coordination::watch::{is_within, join, normalize};
use protocol::meta::{MetaReply, ReadOp};
use protocol::snapshot::Snapshot;
use protocol::text::{escape, escape_path};
use protocol::{EntryName, Errno, InodeId};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

#[derive(Debug, Args)]
pub(crate) struct Restore {
    #[command(flatten)]
    snapshot: Named,
    /// Only this file or directory: relative to DIR, or a full path
    path: Option<PathBuf>,
    /// Make a copy under this new path in the file system instead
    #[arg(long, value_name = "NEW")]
    to: Option<PathBuf>,
    /// Only check, and list what would be added (+), removed (-), moved back (R) and modified (M)
    #[arg(long)]
    dry_run: bool,
    /// Also change files that are locked or being written
    #[arg(long)]
    force: bool,
    /// Take no snapshot first; that needs less space, but what is overwritten is gone
    #[arg(long, conflicts_with = "to")]
    no_snapshot: bool,
}

pub(super) fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

fn names(path: &[u8]) -> Result<Vec<EntryName>> {
    path.split(|byte| *byte == b'/')
        .filter(|name| !name.is_empty())
        .map(|name| Ok(EntryName::new(name)?))
        .collect()
}

impl Restore {
    pub(super) async fn run(&self, catalog: &Catalog, arguments: &ClientArguments) -> Result<()> {
        let snapshot = catalog.ready(&self.snapshot.directory, &self.snapshot.name).await?;
        if snapshot.is_suspect {
            let cause = "is older than a restore of the metadata or a salvage, and may have wrong bytes";
            ensure!(
                self.to.is_some(),
                "{} {cause}: restore it with --to, and look at the copy",
                catalog.label(&snapshot)
            );
            eprintln!("zabfs: warning: {} {cause}", catalog.label(&snapshot));
        }
        let (source, inode) = self.source(catalog, &snapshot).await?;
        let place = match &self.to {
            Some(to) => path::new_in_tree(&catalog.meta, to).await?,
            None => source.clone(),
        };
        let mut host = Host::new(catalog, (&snapshot, inode), &place, self.to.is_some()).await?;
        let restore = async {
            if self.to.is_none() || catalog.meta.is_administrator() {
                let options = self.options(&snapshot, [&source, &place], host.safety())?;
                return backup::restore::run(catalog.reader.clone(), &options, &mut host).await;
            }
            let cause = "without an administrator's certificate";
            ensure!(!self.dry_run, "--dry-run does not work {cause}");
            eprintln!(
                "zabfs: warning: {cause}, nothing is checked first, and znodes' ACLs, S3 headers and flags are not restored"
            );
            host.prepare(false).await?;
            let client = connect(arguments, "zabfs-restore").await?;
            let restored = self.through_library(catalog, &client, (&snapshot, inode), &place).await;
            restored.and(client.close().await.map_err(Into::into)).map(|()| 0)
        };
        let restored = restore.await;
        let differences = restored.map_err(|error| explain(error, &place, host.has_begun))?;
        if self.dry_run {
            eprintln!("Entries that would change: {differences}. Nothing is in the way.");
        } else {
            host.finish().await?;
            // Files that come back or stay as they are were not read. A copy was.
            if self.to.is_none() {
                let checked = ensure_nothing_lost(&Admin::new(arguments)?, &place).await;
                checked.with_context(|| format!("{} is restored, but may not be whole", escape(&place)))?;
            }
            println!("{} is as in snapshot {}.", escape(&place), catalog.label(&snapshot));
        }
        Ok(())
    }

    fn options(
        &self,
        snapshot: &Snapshot,
        [source, place]: [&[u8]; 2],
        safety: Option<u64>,
    ) -> Result<Options> {
        let mut options =
            Options { is_dry: self.dry_run, is_unprotected: self.no_snapshot, ..Options::default() };
        let job = &mut options.job;
        (job.snapshot, job.source, job.place) =
            (snapshot.id, names(&source[snapshot.path.len()..])?, names(place)?);
        (job.is_copy, job.force, job.safety) = (self.to.is_some(), self.force, safety);
        Ok(options)
    }

    /// The path in the file system of what is restored, and its inode in the snapshot.
    async fn source(&self, catalog: &Catalog, snapshot: &Snapshot) -> Result<(Vec<u8>, InodeId)> {
        let (top, given) = (&snapshot.path, self.path.as_deref().unwrap_or(Path::new("")));
        let path = match given.is_absolute() {
            true => Some(path::in_tree(&catalog.meta, given).await?),
            false => normalize(&join(top, given.as_os_str().as_bytes())),
        };
        let path = path
            .filter(|path| is_within(path, top))
            .with_context(|| format!("{} is not below {}", escape_path(given), escape(top)))?;
        let lookup = async |parent: &InodeId, name: &EntryName| match catalog
            .reader
            .metadata(snapshot.id, ReadOp::Lookup { parent: *parent, name: name.clone() })
            .await?
        {
            MetaReply::Entry(attr) => Ok(attr.inode),
            _ => Err(MetaFailure::Unexpected(WRONG_KIND)),
        };
        let found =
            descend(snapshot.directory, &path[top.len()..], lookup, |_, error| Errno::from(error).into())
                .await;
        let inode = found
            .with_context(|| format!("snapshot {} has no {}", catalog.label(snapshot), escape(&path)))?;
        Ok((path, inode))
    }
}

/// Lists the obstacles, and says in which state the tree is.
fn explain(error: anyhow::Error, place: &[u8], has_begun: bool) -> anyhow::Error {
    if let Some(causes @ [_, _, ..]) = error.downcast_ref().map(Refusal::causes) {
        causes.iter().for_each(|cause| eprintln!("zabfs: {cause}"));
    }
    error.context(match has_begun {
        true => format!("{} may be partly restored; repeat the command once this is solved", escape(place)),
        false => format!("cannot restore {}, and nothing has changed", escape(place)),
    })
}
