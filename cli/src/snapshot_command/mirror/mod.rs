//! `zabfs snapshot mirror`. The cluster holds the snapshot that the target has, until the target has the next on stable storage.

pub(super) mod records;

use super::catalog::{Catalog, now};
use super::transfer::{allow_deep_trees, pipe, show, warn_of};
use crate::progress::Progress;
use crate::tree_command::path;
use anyhow::{Context as _, Result, bail, ensure};
use backup::mirror::{Event, Goal, Mirror as Target};
use backup::{Diff, Verifier};
use clap::Args;
use protocol::crc32c::crc32c;
use protocol::map::RESTORE_RAISES;
use protocol::snapshot::{Holder, MirrorChange, Snapshot, State};
use protocol::text::escape_path;
pub(super) use records::Mirrors;
use records::Place;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

const STATUS_PATIENCE: Duration = Duration::from_secs(30);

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
    /// Compare every byte, and overwrite or delete whatever was changed or added in the target
    #[arg(long)]
    repair: bool,
    /// With --repair: although the cluster may have lost data since the last run
    #[arg(long, requires = "repair")]
    force: bool,
    /// Begin a new mirror although another one was at this path, as with a second disk
    #[arg(long)]
    new: bool,
    /// From now on, the cluster warns after this time without a success, or 'never' [default: 2d]
    #[arg(long, value_name = "TIME", value_parser = records::parse_limit)]
    late_after: Option<u64>,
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
        let place = Place::of(&self.target)?;
        let mut snapshots = catalog.all().await?;
        snapshots.retain(|old| old.state == State::Ready && old.path == path);
        let opened = self.open(place.has_succeeded(catalog, &snapshots).await?)?;
        ensure!(
            self.force || !predates_loss(catalog, &snapshots, &opened).await?,
            "the cluster was restored or salvaged since the last run, so {target} may have the only good copy of some files: bring them back with 'zabfs snapshot import' first; --repair --force overwrites them"
        );
        let prefix = prefix(&self.target)?;
        let available: Vec<_> =
            snapshots.iter().filter(|old| !old.is_suspect).map(|old| catalog.label(old)).collect();
        let begin = MirrorChange::Begin { directory, late_after: self.late_after };
        // A mirror that never succeeds becomes late too. A mistaken run must not change another directory's record.
        let is_own =
            opened.snapshots().iter().all(|has| (has.cluster, has.directory) == (catalog.cluster, directory));
        if is_own {
            place.change(catalog, begin.clone()).await?;
        }
        // A target that has received a stream needs a snapshot that no mirror holds.
        let needed = opened.snapshots();
        for base in snapshots.iter().filter(|old| {
            !old.name.as_bytes().starts_with(prefix.as_bytes()) && needed.contains(&catalog.label(old))
        }) {
            catalog.hold(base, Holder::Session, true).await?;
        }
        snapshots.retain(|old| old.name.as_bytes().starts_with(prefix.as_bytes()));
        delete_unused(catalog, &mut snapshots, &opened).await;
        let new = catalog.take(&self.directory, format!("{prefix}{}", now()).as_bytes(), true).await?;
        let mut goal = Goal::new(catalog.label(&new), available);
        goal.repair = self.repair;
        let (opened, updated) = opened.update_on_thread(catalog.reader.clone(), goal, reporter()).await?;
        warn_of(opened.losses());
        snapshots.push(new.clone());
        delete_unused(catalog, &mut snapshots, &opened).await;
        updated?;
        println!("{target} holds snapshot {}.", catalog.label(&new));
        if self.verify {
            self.verify(catalog, &new).await?;
        }
        place.change(catalog, begin).await?;
        place.change(catalog, MirrorChange::Succeed).await
    }

    /// Refuses an unmarked directory where a mirror `was_here`: that is what an unmounted disk leaves.
    fn open(&self, was_here: bool) -> Result<Target> {
        allow_deep_trees();
        let may_begin = self.new || !was_here;
        if may_begin || self.target.exists() {
            let target = Target::open(&self.target)?;
            if may_begin || target.is_marked()? {
                return Ok(target);
            }
        }
        bail!(
            "the mirror that was in {} is gone: is its disk mounted? --new begins another one there",
            escape_path(&self.target)
        )
    }

    async fn verify(&self, catalog: &Catalog, snapshot: &Snapshot) -> Result<()> {
        let diff = Diff::gather(catalog.reader.clone(), snapshot.directory, None, snapshot.id).await?;
        let (mut verifier, mut count) = (Verifier::open(&self.target)?, 0u64);
        let check = move |step| {
            let Some(step) = step else {
                ensure!(
                    count == 0,
                    "the target differs from the snapshot in {count} places; --repair makes it equal"
                );
                match verifier.without_properties() {
                    0 => println!("Verified: it equals the snapshot."),
                    files => println!(
                        "Verified, except that {files} files lack their S3 headers, quotas, flags or other properties."
                    ),
                }
                return Ok(());
            };
            if let Some(difference) = verifier.check(step) {
                eprintln!("zabfs: {difference}");
                count += 1;
            }
            Ok(())
        };
        pipe(&diff, check).await
    }
}

/// Whether the target's snapshot is suspect, or from a generation that a restore has replaced.
async fn predates_loss(catalog: &Catalog, snapshots: &[Snapshot], target: &Target) -> Result<bool> {
    let Some(newest) = target.snapshots().pop().filter(|has| has.cluster == catalog.cluster) else {
        return Ok(false);
    };
    if let Some(found) = snapshots.iter().find(|old| catalog.label(old) == newest) {
        return Ok(found.is_suspect);
    }
    let status = catalog.meta.cluster_status(STATUS_PATIENCE).await.context("no metadata leader answers")?;
    // A snapshot's id is its revision.
    Ok(status.revision.0.abs_diff(newest.id) >= RESTORE_RAISES / 2)
}

/// Deletes those of the target's `own` snapshots that it no longer needs. One that another holder keeps is left to a later run.
async fn delete_unused(catalog: &Catalog, own: &mut Vec<Snapshot>, target: &Target) {
    let needed = target.snapshots();
    for unused in own.extract_if(.., |snapshot| !needed.contains(&catalog.label(snapshot))) {
        if let Err(error) = catalog.set_held(&unused, false).await.and(catalog.delete(&unused, false).await) {
            eprintln!("zabfs: warning: {error:#}");
        }
    }
}

fn reporter() -> Box<dyn FnMut(Event) + Send> {
    let mut progress = Progress::on_stderr();
    Box::new(move |event| match event {
        Event::Progress(done, Some(all)) => show(&mut progress, done, all),
        Event::Progress(done, None) => progress.show_share(0, 1, &format!("{} files compared", done.files)),
        Event::Resuming => progress.eprint("Finishing the interrupted run first."),
        Event::FileByFile(cause) => progress.eprint(&format!("zabfs: warning: {cause}; going file by file")),
        Event::Skipped(path, cause) => progress.eprint(&format!("zabfs: skipped {path}: {cause}")),
    })
}
