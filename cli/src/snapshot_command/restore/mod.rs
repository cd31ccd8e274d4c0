//! `zabfs snapshot restore`.
//!
//! A whole directory gets the steps from a new snapshot back to the old one, so only what differs is touched. Anything else is
//! copied beside its place, and then takes it in one step.

mod rules;
mod target;

use super::Named;
use super::catalog::{Catalog, now};
use super::transfer::show;
use crate::admin::WRONG_KIND;
use crate::client_arguments::ClientArguments;
use crate::progress::Progress;
use crate::tree_command::path;
use anyhow::{Context as _, Result, bail, ensure};
use backup::Diff;
use backup::step::{Position, TreePath};
use clap::Args;
use fs_client::client::path::descend;
use fs_client::client::{CacheMode, Client, Credentials, Rename};
use fs_client::meta::MetaFailure;
use protocol::coordination::watch::{is_within, join, normalize};
use protocol::meta::{MetaReply, ReadOp};
use protocol::snapshot::{Holder, Snapshot};
use protocol::text::{escape, escape_path};
use protocol::{EntryName, Errno, InodeId};
use rules::Rules;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use target::Target;

#[derive(Debug, Args)]
pub(crate) struct Restore {
    #[command(flatten)]
    snapshot: Named,
    /// Only this file or directory: relative to DIR, or a full path
    path: Option<PathBuf>,
    /// Make a copy under this new path in the file system instead
    #[arg(long, value_name = "NEW")]
    to: Option<PathBuf>,
}

fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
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
            Some(to) => path::in_tree(&catalog.meta, to).await?,
            None => source.clone(),
        };
        // The hold outlasts a run that fails, because the next one needs the snapshot.
        let (holder, replaces) = (Holder::Restore(inode), self.to.is_none());
        let sets_flag = replaces && !catalog.hold(&snapshot, holder, true).await? && !snapshot.is_held;
        if sets_flag {
            catalog.set_held(&snapshot, true).await?;
        }
        let builder = Client::builder(arguments.directory().unwrap_or_default()).servers(&arguments.metadata);
        let builder = builder
            .identity(arguments.resolve(&["admin", "client"])?.identity)
            .credentials(Credentials::new(0, 0));
        let client = builder.cache(CacheMode::Full).name("zabfs-restore").connect().await?;
        let restored = self.restore(catalog, &client, (&snapshot, inode), &place).await;
        let closed = client.close().await;
        restored.and(Ok(closed?)).with_context(|| format!("cannot restore {}", escape(&source)))?;
        if sets_flag {
            catalog.set_held(&snapshot, false).await?;
        } else if replaces {
            catalog.hold(&snapshot, holder, false).await?;
        }
        println!("{} is as in snapshot {}.", escape(&place), catalog.label(&snapshot));
        Ok(())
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

    async fn restore(
        &self,
        catalog: &Catalog,
        client: &Client,
        (snapshot, inode): (&Snapshot, InodeId),
        place: &[u8],
    ) -> Result<()> {
        let existing = match client.symlink_metadata(as_path(place)).await {
            Err(error) if error.errno() == libc::ENOENT => None,
            found => Some(found?),
        };
        if existing.is_some() && self.to.is_some() {
            bail!("{} exists already", escape(place));
        }
        let (staging, mut safety) = (format!(".zabfs-restore-{}", now()), None);
        if existing.is_some() {
            let taken = catalog
                .take(as_path(&snapshot.path), format!("before-restore-{}", now()).as_bytes(), false)
                .await?;
            println!("Snapshot {} keeps what is there now.", catalog.label(&taken));
            safety = Some(taken);
        }
        let rules = Rules::below(catalog, place).await?;
        if let Some(safety) = safety.filter(|safety| safety.directory == inode) {
            let diff = Diff::gather(catalog.reader.clone(), inode, Some(safety.id), snapshot.id).await?;
            let target = Target::new(client.open_dir(as_path(place)).await?, staging, rules.quota_inodes());
            let applied = apply(&diff, target, TreePath::default()).await;
            return applied.context("the directory may be partly restored; the same command finishes it");
        }
        let (above, name) = path::split(place).context("it is the root directory")?;
        // Links are not followed: another user may have put one where a directory was.
        if let Err(MetaFailure::Errno(Errno::ENOENT)) = path::directory_at(&catalog.meta, above).await {
            client.create_dir_all(as_path(above)).await?;
        }
        let directory = path::directory_at(&catalog.meta, above)
            .await
            .with_context(|| format!("{} is no directory", escape(above)))?;
        let parent = client.open_dir(as_path(above)).await?;
        ensure!(parent.metadata(".").await?.ino() == directory.0, "{} was replaced meanwhile", escape(above));
        let diff = Diff::gather(catalog.reader.clone(), inode, None, snapshot.id).await?;
        parent.create_dir_with_mode(&staging, 0o700).await?;
        let (beside, copy) = (parent.open_dir(&staging).await?, TreePath(vec![EntryName::new("copy")?]));
        let mode = if existing.is_some() { Rename::Exchange } else { Rename::NoReplace };
        let copied = async {
            apply(&diff, Target::new(beside.clone(), staging.clone(), Default::default()), copy).await?;
            client.sync_all().await?;
            beside.rename_with("copy", &parent, as_path(name), mode).await?;
            rules.set_again(catalog).await
        };
        let copied = copied.await;
        copied.and(parent.remove_dir_all(&staging).await.map_err(Into::into))
    }
}

async fn apply(diff: &Diff, mut target: Target, place: TreePath) -> Result<()> {
    let mut progress = Progress::on_stderr();
    let emit = async |step, done| {
        show(&mut progress, done, diff.work());
        target.apply(step).await
    };
    let sent = diff.send(place, Position::default(), emit).await;
    progress.clear();
    sent
}
