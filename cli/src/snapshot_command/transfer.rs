//! `zabfs snapshot send`, and the parts that other transfers share with it.

use super::catalog::Catalog;
use super::{Named, report};
use crate::progress::Progress;
use anyhow::{Result, anyhow, ensure};
use backup::step::{Position, Step, Transfer, TreePath};
use backup::stream::Writer;
use backup::{Diff, Losses, Work};
use clap::Args;
use fs_client::status_text;
use protocol::snapshot::Snapshot;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufWriter, IsTerminal as _};
use std::os::fd::AsFd as _;
use tokio::sync::{mpsc, oneshot};

/// Steps that wait for a slow target. Each has about 1 MiB at most.
const QUEUED_MAX: usize = 32;
pub(super) const BUFFER_BYTES: usize = 256 << 10;

#[derive(Debug, Args)]
pub(crate) struct Send {
    #[command(flatten)]
    snapshot: Named,
    /// Only the changes since this snapshot, which the target must hold
    #[arg(long, value_name = "OLD")]
    from: Option<OsString>,
}

/// Shows how far a diff's steps are.
pub(super) fn show(progress: &mut Progress, done: Work, all: Work) {
    // An empty file takes about as long as this many bytes.
    let weight = |work: Work| work.bytes.saturating_add(work.files << 16);
    let message = format!(
        "{} of {} files, {} of {}",
        done.files,
        all.files,
        status_text::bytes(done.bytes),
        status_text::bytes(all.bytes)
    );
    progress.show_share(weight(done), weight(all), &message);
}

/// Gives a diff's steps to `take` on a thread of its own, so that a slow target does not stall the session. After the last step
/// `take` gets `None`.
pub(super) async fn pipe(
    diff: &Diff,
    mut take: impl FnMut(Option<Step>) -> Result<()> + std::marker::Send + 'static,
) -> Result<()> {
    let ((queue, mut queued), (end, ended)) = (mpsc::channel(QUEUED_MAX), oneshot::channel());
    std::thread::Builder::new().spawn(move || {
        let taken = std::iter::from_fn(|| queued.blocking_recv()).try_for_each(&mut take);
        drop((take, queued));
        _ = end.send(taken);
    })?;
    let mut progress = Progress::on_stderr();
    let emit = async |step, done| {
        if matches!(step, Step::Item(..) | Step::Write { .. }) {
            show(&mut progress, done, diff.work());
        }
        queue.send(Some(step)).await.map_err(|_| anyhow!("the target has failed"))
    };
    let sent = diff.send(TreePath::default(), Position::default(), emit).await;
    if sent.is_ok() {
        _ = queue.send(None).await;
    }
    drop(queue);
    let taken = ended.await;
    progress.clear();
    taken?.and(sent)
}

/// The steps from one snapshot to another.
async fn gather(catalog: &Catalog, from: Option<&Snapshot>, to: &Snapshot) -> Result<(Transfer, Diff)> {
    let transfer = Transfer { from: from.map(|from| catalog.label(from)), to: catalog.label(to) };
    if let Some(base) = from.filter(|from| from.is_suspect) {
        anyhow::bail!(
            "{} is older than a restore of the metadata or a salvage, so its changes are not known: begin with an empty target",
            catalog.label(base)
        );
    }
    if to.is_suspect {
        eprintln!(
            "zabfs: warning: {} is older than a restore of the metadata or a salvage, and may have wrong bytes",
            transfer.to
        );
    }
    Ok((transfer, Diff::gather(catalog.reader.clone(), to.directory, from.map(|from| from.id), to.id).await?))
}

pub(super) fn warn_of(losses: Losses) {
    let kinds = [
        (losses.owners, "files could not be given their owners; that takes root"),
        (
            losses.xattrs,
            "extended attributes could not be set; some take root, and some file systems have none",
        ),
        (losses.devices, "devices became empty files; making them takes root"),
    ];
    for (count, what) in kinds.into_iter().filter(|(count, _)| *count > 0) {
        eprintln!("zabfs: warning: {count} {what}");
    }
}

/// Removing a tree keeps a descriptor for each level.
pub(super) fn allow_deep_trees() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
}

impl Send {
    pub(super) async fn run(&self, catalog: &Catalog) -> Result<()> {
        ensure!(
            !io::stdout().is_terminal(),
            "a stream is not for a terminal: redirect it to a file, or pipe it to 'zabfs snapshot receive'"
        );
        let Named { directory, name } = &self.snapshot;
        let [from, to] = report::pair(catalog, directory, [self.from.as_ref().unwrap_or(name), name]).await?;
        let (transfer, diff) = gather(catalog, self.from.as_ref().map(|_| &from), &to).await?;
        let out =
            BufWriter::with_capacity(BUFFER_BYTES, File::from(io::stdout().as_fd().try_clone_to_owned()?));
        let mut writer = Some(Writer::begin(out, transfer)?);
        let write = move |step| match (step, &mut writer) {
            (Some(step), Some(writer)) => writer.step(step),
            (_, writer) => writer.take().map_or(Ok(()), |writer| {
                let out = writer.end()?.into_inner()?;
                Ok(if out.metadata()?.is_file() { out.sync_all() } else { Ok(()) }?)
            }),
        };
        pipe(&diff, write).await
    }
}
