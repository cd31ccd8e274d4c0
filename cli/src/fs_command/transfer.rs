//! `zabfs fs put` and `zabfs fs get`: one walk finds the files, and many are copied at once.

use super::local::{Local, Source};
use super::store::{Info, Kept, Reader, Store, UNFINISHED_XATTR, Writer};
use super::{Failures, rules};
use crate::progress::Progress;
use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use fs_client::client::{Client, FileType};
use fs_client::status_text::bytes;
use futures_util::{StreamExt as _, stream};
use protocol::text::escape_path;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Write};
use std::ops::Range;
use std::os::fd::AsFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::sleep;

/// Bytes of one read or write. Larger appends wait for a commit each, and larger reads are copied together.
const BLOCK_BYTES: usize = 1 << 20;
/// Files from this size on count as large. Each of them takes two blocks of memory.
const LARGE_BYTES: u64 = 1 << 20;
const LARGE_FILES_MAX: usize = 4;
/// Files that the walk may be ahead of the copies. The progress bar counts no further.
const AHEAD_MAX: usize = 100_000;
/// Progress is shown after this time, and then this often.
const PROGRESS_AFTER: Duration = Duration::from_millis(500);
const PROGRESS_EVERY: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
pub(crate) struct TransferArguments {
    /// Files and directories. DIR/. stands for the contents of DIR
    #[arg(value_name = "SOURCE", required = true)]
    sources: Vec<PathBuf>,
    /// The name of the copy, or a directory to copy into
    target: PathBuf,
    /// Keep owners and groups, and with them setuid and setgid; that takes root
    #[arg(long)]
    owners: bool,
    /// Copy what a SOURCE leads to if it is a symbolic link, and not the link
    #[arg(short = 'H', long)]
    follow: bool,
    /// Files that are copied at once
    #[arg(short, long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=256))]
    jobs: u16,
    /// Print nothing but errors
    #[arg(short, long)]
    quiet: bool,
    /// Accepted for habit's sake: directories are always copied
    #[arg(short, short_alias = 'R', long, hide = true)]
    recursive: bool,
}

/// A file or link to copy.
struct Job {
    from: PathBuf,
    to: PathBuf,
    info: Info,
}

/// Files and bytes.
#[derive(Clone, Copy, Default)]
struct Count(u64, u64);

/// One run of `put` or `get`.
struct Transfer<'a, S, T> {
    asked: &'a TransferArguments,
    source: &'a S,
    target: &'a T,
    failures: &'a Failures,
    progress: RefCell<Progress>,
    found: Cell<Count>,
    done: Cell<Count>,
    large_files: Semaphore,
}

impl TransferArguments {
    pub(super) async fn put(&self, client: &Client, failures: &Failures) -> Result<()> {
        let (began, transfer) = (Instant::now(), Transfer::new(self, &Local, client, failures));
        transfer
            .showing_progress(async {
                match self.stream_source().await? {
                    Some(stream) => transfer.copy_stream(&stream).await?,
                    None => transfer.copy_all().await?,
                }
                Ok(client.sync_all().await?)
            })
            .await?;
        transfer.finish(began)
    }

    /// The one source, if it is standard input, a pipe or a device.
    async fn stream_source(&self) -> Result<Option<Source>> {
        let [path] = self.sources.as_slice() else { return Ok(None) };
        if path == Path::new("-") {
            return Ok(Some(Source::stream(io::stdin().as_fd().try_clone_to_owned()?.into(), path)));
        }
        let is_stream = Local.stat(path, true).await?.is_some_and(|found| found.kind == FileType::Special);
        Ok(if is_stream { Some(Local.open(path).await?.into_stream()) } else { None })
    }

    pub(super) async fn get(&self, client: &Client, failures: &Failures) -> Result<()> {
        if self.target == Path::new("-") {
            return failures.each(&self.sources, async |path| print(client, path, io::stdout()).await).await;
        }
        // A device or a pipe is written to, and never replaced.
        let is_stream = |found: Info| {
            found.kind == FileType::Special
                || (found.kind == FileType::File && rules::is_descriptor(&self.target))
        };
        if Local.stat(&self.target, true).await?.is_some_and(is_stream) {
            // Opening a FIFO waits for a reader, and a signal must end that wait.
            let target = self.target.clone();
            let open = move || File::options().write(true).append(target.is_file()).open(&target);
            let out = tokio::task::spawn_blocking(open)
                .await?
                .with_context(|| format!("cannot open '{}'", escape_path(&self.target)))?;
            return failures
                .each(&self.sources, async |path| print(client, path, out.try_clone()?).await)
                .await;
        }
        let (began, transfer) = (Instant::now(), Transfer::new(self, client, &Local, failures));
        transfer.showing_progress(transfer.copy_all()).await?;
        transfer.finish(began)
    }
}

/// Writes the contents of a file of the cluster to `out`.
pub(super) async fn print(client: &Client, path: &Path, mut out: impl Write + Send + 'static) -> Result<()> {
    let file = Store::open(client, path).await?;
    let (mut offset, mut block) = (0, file.read(0, BLOCK_BYTES).await?);
    while !block.is_empty() {
        offset += block.len() as u64;
        let writing = tokio::task::spawn_blocking(move || {
            out.write_all(&block).and_then(|()| out.flush()).map(|()| out)
        });
        block = file.read(offset, BLOCK_BYTES).await?;
        out = writing.await?.context("cannot write the output")?;
    }
    Ok(())
}

impl<'a, S: Store, T: Store> Transfer<'a, S, T> {
    fn new(asked: &'a TransferArguments, source: &'a S, target: &'a T, failures: &'a Failures) -> Self {
        let (progress, large_files) = (RefCell::new(Progress::new()), Semaphore::new(LARGE_FILES_MAX));
        Self {
            asked,
            source,
            target,
            failures,
            progress,
            found: Cell::default(),
            done: Cell::default(),
            large_files,
        }
    }

    async fn showing_progress(&self, work: impl Future<Output = Result<()>>) -> Result<()> {
        let show = async {
            sleep(PROGRESS_AFTER).await;
            loop {
                let (Count(files, done), Count(all_files, all)) = (self.done.get(), self.found.get());
                let text =
                    format!("{files} of {all_files} files, {} of {}", bytes(done), bytes(all.max(done)));
                self.progress.borrow_mut().show_share(done, all.max(done), &text);
                sleep(PROGRESS_EVERY).await;
            }
        };
        tokio::select! {
            result = work => result,
            () = show, if !self.asked.quiet => Ok(()),
        }
    }

    fn finish(self, began: Instant) -> Result<()> {
        let (Count(files, done), failed) = (self.done.get(), self.failures.0.get());
        if !self.asked.quiet {
            let files = if files == 1 { "1 file".to_owned() } else { format!("{files} files") };
            self.progress.into_inner().end(&format!(
                "copied {files}, {}, in {:.1} s",
                bytes(done),
                began.elapsed().as_secs_f64()
            ));
        }
        ensure!(failed == 0, "the copy is incomplete; errors above: {failed}");
        Ok(())
    }

    fn report<V>(&self, result: Result<V>) -> Option<V> {
        result.map_err(|error| self.progress.borrow().eprint(&self.failures.line(&error))).ok()
    }

    async fn kept(&self, from: &Path, info: &Info) -> Result<Kept> {
        rules::kept(self.source, (from, info), self.asked.owners).await
    }

    async fn is_target_a_directory(&self) -> Result<bool> {
        Ok(self
            .target
            .stat(&self.asked.target, true)
            .await?
            .is_some_and(|found| found.kind == FileType::Directory))
    }

    async fn copy_stream(&self, stream: &S::Reader) -> Result<()> {
        let to = &self.asked.target;
        ensure!(
            !self.is_target_a_directory().await?,
            "'{}' is a directory; a stream needs the name of a file",
            escape_path(to)
        );
        self.found.set(Count(1, 0));
        let writer = self.target.create(&rules::resolve(self.target, to).await?).await?;
        self.copy_range(stream, &writer, 0..u64::MAX, BLOCK_BYTES).await?;
        writer.publish(None).await?;
        self.done.update(|Count(_, bytes)| Count(1, bytes));
        Ok(())
    }

    /// Each source with the name of its copy, by the rules of cp(1).
    async fn roots(&self) -> Result<Vec<Job>> {
        let (is_into, target) = (self.is_target_a_directory().await?, &self.asked.target);
        let (mut roots, mut names) = (Vec::new(), BTreeSet::new());
        for from in &self.asked.sources {
            let info = self.source.stat(from, self.asked.follow || rules::is_descriptor(from)).await;
            let info = info.and_then(|info| {
                info.with_context(|| format!("cannot copy '{}': it does not exist", escape_path(from)))
            });
            let Some(info) = self.report(info) else { continue };
            let needs_directory = self.asked.sources.len() > 1
                || (target.as_os_str().as_bytes().ends_with(b"/") && info.kind != FileType::Directory);
            ensure!(is_into || !needs_directory, "'{}' is not a directory", escape_path(target));
            let is_contents =
                from.as_os_str().as_bytes().split(|byte| *byte == b'/').rfind(|name| !name.is_empty())
                    == Some(b".");
            let to = match from.file_name() {
                Some(name) if is_into && !is_contents => target.join(name),
                // The target may be a link to the directory.
                _ if is_into => target.join("."),
                _ => target.clone(),
            };
            let to =
                if info.kind == FileType::File { rules::resolve(self.target, &to).await } else { Ok(to) };
            let Some(to) = self.report(to) else { continue };
            ensure!(
                info.kind == FileType::Directory || names.insert(to.clone()),
                "two sources would both become '{}'",
                escape_path(&to)
            );
            roots.push(Job { from: from.clone(), to, info });
        }
        Ok(roots)
    }

    async fn copy_all(&self) -> Result<()> {
        let (roots, (sender, mut jobs)) = (self.roots().await?, mpsc::channel(AHEAD_MAX));
        let copy = |job: Job| async move {
            self.report(
                self.copy(&job).await.with_context(|| format!("cannot copy '{}'", escape_path(&job.from))),
            );
        };
        let copying = stream::poll_fn(|context| jobs.poll_recv(context))
            .for_each_concurrent(usize::from(self.asked.jobs), copy);
        let (created, ()) = tokio::join!(self.walk(roots, sender), copying);
        // Last, and children first: new entries change a directory's time, and its permissions may forbid them.
        for (path, (kept, is_marked)) in created.into_iter().rev() {
            self.report(rules::finish_directory(self.target, &path, kept, is_marked).await);
        }
        Ok(())
    }

    /// Creates the directories, and queues everything else. Returns the directories that this run or an interrupted one has
    /// created, and whether each is marked.
    async fn walk(&self, roots: Vec<Job>, jobs: mpsc::Sender<Job>) -> BTreeMap<PathBuf, (Kept, bool)> {
        let (mut created, mut targets, mut pending) = (BTreeMap::new(), BTreeSet::new(), Vec::new());
        for root in roots {
            pending.push((root, true));
            while let Some((job, is_root)) = pending.pop() {
                if job.info.kind != FileType::Directory {
                    self.found.update(|Count(files, bytes)| Count(files + 1, bytes + job.info.size));
                    let _ = jobs.send(job).await;
                    continue;
                }
                let entered = async {
                    // A source on a mount may hold the target.
                    ensure!(
                        !targets.contains(&job.info.identity),
                        "cannot copy '{}' into itself",
                        escape_path(&job.from)
                    );
                    let is_topmost =
                        is_root || !job.to.parent().is_some_and(|parent| created.contains_key(parent));
                    let is_new = self.target.create_dir(&job.to, is_topmost).await?;
                    if is_root || !is_new {
                        match self.target.stat(&job.to, false).await? {
                            Some(found) if found.kind == FileType::Directory => {
                                targets.extend(is_root.then_some(found.identity))
                            }
                            _ => bail!(
                                "cannot copy the directory '{}': '{}' is not one",
                                escape_path(&job.from),
                                escape_path(&job.to)
                            ),
                        }
                    }
                    if is_new || !is_topmost || self.target.xattr(&job.to, UNFINISHED_XATTR).await?.is_some()
                    {
                        created
                            .entry(job.to.clone())
                            .or_insert((self.kept(&job.from, &job.info).await?, is_topmost));
                    }
                    self.entries(&job).await
                };
                let entries = entered.await;
                self.report(
                    entries.map(|entries| pending.extend(entries.into_iter().rev().map(|job| (job, false)))),
                );
            }
        }
        created
    }

    async fn entries(&self, directory: &Job) -> Result<Vec<Job>> {
        let mut jobs = Vec::new();
        for (name, known) in self.source.list(&directory.from).await? {
            let (from, to) = (directory.from.join(&name), directory.to.join(&name));
            let found = if known.is_some() { Ok(known) } else { self.source.stat(&from, false).await };
            self.report(found.map(|found| jobs.extend(found.map(|info| Job { from, to, info }))));
        }
        Ok(jobs)
    }

    async fn copy(&self, Job { from, to, info }: &Job) -> Result<()> {
        match info.kind {
            FileType::File => self.copy_file(from, to, info).await?,
            FileType::Symlink => {
                self.target
                    .create_link(to, &self.source.read_link(from).await?, self.kept(from, info).await?)
                    .await?;
                self.advance(info.size);
            }
            _ => bail!("it is a FIFO, a socket or a device"),
        }
        self.done.update(|Count(files, bytes)| Count(files + 1, bytes));
        Ok(())
    }

    async fn copy_file(&self, from: &Path, to: &Path, info: &Info) -> Result<()> {
        let _large = if info.size >= LARGE_BYTES { Some(self.large_files.acquire().await?) } else { None };
        let (reader, writer) = (self.source.open(from).await?, self.target.create(to).await?);
        // One byte more than a small file has, so that the first read meets its end.
        let block = (info.size.saturating_add(1).max(4096)).min(BLOCK_BYTES as u64) as usize;
        if info.is_sparse && info.size >= LARGE_BYTES {
            self.copy_sparse(&reader, &writer).await?;
        } else {
            self.copy_range(&reader, &writer, 0..u64::MAX, block).await?;
        }
        writer.publish(Some(self.kept(from, info).await?)).await
    }

    async fn copy_sparse(&self, reader: &S::Reader, writer: &T::Writer) -> Result<()> {
        let mut offset = 0;
        loop {
            let data = reader.data_after(offset).await?;
            self.advance(data.start.saturating_sub(offset));
            if data.is_empty() {
                return writer.set_len(data.end).await;
            }
            offset = data.end;
            self.copy_range(reader, writer, data, BLOCK_BYTES).await?;
        }
    }

    /// Copies a range, up to the end of the file. Each block is read while the one before it is written.
    async fn copy_range(
        &self,
        reader: &S::Reader,
        writer: &T::Writer,
        bytes: Range<u64>,
        block: usize,
    ) -> Result<()> {
        let wanted = |offset: u64| (bytes.end - offset).min(block as u64) as usize;
        let (mut offset, mut data) = (bytes.start, reader.read(bytes.start, wanted(bytes.start)).await?);
        while !data.is_empty() {
            let end = offset + data.len() as u64;
            let is_last = data.len() < block || end == bytes.end;
            let next =
                async { if is_last { Ok(Default::default()) } else { reader.read(end, wanted(end)).await } };
            let ((), next) = tokio::try_join!(writer.write(offset, data), next)?;
            self.advance(end - offset);
            (offset, data) = (end, next);
        }
        Ok(())
    }

    fn advance(&self, length: u64) {
        self.done.update(|Count(files, bytes)| Count(files, bytes + length));
    }
}
