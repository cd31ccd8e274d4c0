//! `zabfs snapshot mirror`. The cluster holds the snapshot that the target has, until the target has the next on stable storage.

use super::catalog::{Catalog, now};
use super::transfer::{allow_deep_trees, gather, pipe, warn_of};
use crate::tree_command::path;
use anyhow::{Context as _, Result, ensure};
use backup::step::{Label, Position};
use backup::{Diff, Holding, Receiver, Verifier};
use clap::Args;
use protocol::crc32c::crc32c;
use protocol::snapshot::{Snapshot, State};
use protocol::text::{escape, escape_path};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

#[derive(Debug, Args)]
pub(crate) struct Mirror {
    /// The directory: on a mount, or from the root of the file system
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// A local directory, which is empty or missing at the first run
    target: PathBuf,
    /// Then compare every name, byte and attribute of the target with the snapshot
    #[arg(long)]
    verify: bool,
}

/// What the names of a target's snapshots begin with. Disks that take turns at one path are different targets.
fn prefix(target: &Path) -> Result<String> {
    let found = target.metadata()?;
    let birth = found.created().map_or_else(
        |_| target.canonicalize().map(|path| format!("{path:?}")),
        |time| Ok(format!("{time:?}")),
    )?;
    Ok(format!("mirror-{:08x}-", crc32c(format!("{} {birth}", found.ino()).as_bytes())))
}

impl Mirror {
    pub(super) async fn run(&self, catalog: &Catalog) -> Result<()> {
        let ((path, directory), target) =
            (path::directory(&catalog.meta, &self.directory).await?, escape_path(&self.target));
        if let Some(inside) = path::on_this_cluster(&catalog.meta, &self.target).await {
            ensure!(
                !protocol::coordination::watch::is_within(&inside, &path),
                "{target} is inside the directory that it would mirror"
            );
        }
        allow_deep_trees();
        let mut receiver = Receiver::open(&self.target)?;
        let snapshots = catalog.all().await?;
        let find = |label: &Label| {
            let is_it =
                |snapshot: &&Snapshot| snapshot.state == State::Ready && catalog.label(snapshot) == *label;
            let found = snapshots.iter().find(is_it).filter(|found| found.directory == directory);
            found.with_context(|| {
                format!(
                    "{target} needs snapshot {label}, which {} does not have: mirror into an empty directory",
                    escape(&path)
                )
            })
        };
        let base = match receiver.holding().clone() {
            Holding::Snapshot(label) => Some(find(&label)?),
            Holding::Incomplete(begun, _) => {
                let (from, to) = (begun.from.as_ref().map(find).transpose()?, find(&begun.to)?);
                eprintln!("Finishing the interrupted run first.");
                receiver = copy(catalog, receiver, from, to).await?;
                Some(to)
            }
            _ => None,
        };
        // Runs that failed before they changed the target have left theirs.
        let prefix = prefix(&self.target)?;
        let is_own = |snapshot: &&Snapshot| {
            snapshot.directory == directory && snapshot.name.as_bytes().starts_with(prefix.as_bytes())
        };
        for unused in snapshots.iter().filter(is_own).filter(|own| Some(*own) != base) {
            catalog.delete(unused, true).await?;
        }
        let new = catalog.take(&self.directory, format!("{prefix}{}", now()).as_bytes(), true).await?;
        let receiver = copy(catalog, receiver, base, &new).await?;
        if let Some(base) = base.filter(is_own) {
            catalog.delete(base, true).await?;
        }
        warn_of(receiver.losses());
        println!("{target} holds snapshot {}.", catalog.label(&new));
        if self.verify { self.verify(catalog, &new).await } else { Ok(()) }
    }

    async fn verify(&self, catalog: &Catalog, snapshot: &Snapshot) -> Result<()> {
        let diff = Diff::gather(catalog.reader.clone(), snapshot.directory, None, snapshot.id).await?;
        let (mut verifier, mut count) = (Verifier::open(&self.target)?, 0u64);
        let check = move |step| {
            let Some(step) = step else {
                ensure!(
                    count == 0,
                    "the target differs from the snapshot in {count} places: mirror into an empty directory"
                );
                return Ok(());
            };
            if let Some(difference) = verifier.check(step) {
                eprintln!("zabfs: {difference}");
                count += 1;
            }
            Ok(())
        };
        pipe(&diff, Position::default(), check).await?;
        println!("Verified: it equals the snapshot.");
        Ok(())
    }
}

async fn copy(
    catalog: &Catalog,
    mut receiver: Receiver,
    from: Option<&Snapshot>,
    to: &Snapshot,
) -> Result<Receiver> {
    let (transfer, diff) = gather(catalog, from, to).await?;
    let (resume, (give_back, given)) = (receiver.begin(transfer)?, std::sync::mpsc::channel());
    let mut receiver = Some(receiver);
    let apply = move |step| match (step, &mut receiver) {
        (Some(step), Some(receiver)) => receiver.apply(step),
        (_, receiver) => receiver
            .take()
            .map_or(Ok(()), |mut receiver| receiver.finish().map(|()| _ = give_back.send(receiver))),
    };
    pipe(&diff, resume, apply).await?;
    Ok(given.try_recv()?)
}
