//! The processes that take, mirror and delete snapshots, as the commands do.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::rc::Rc;
use std::time::Duration;

use backup::mirror::{Goal, Mirror};
use backup::step::{Label, Transfer, TreePath};
use backup::{Diff, Holding, Receiver};
use bytes::Bytes;
use fs_client::snapshot::SnapshotReader;
use protocol::identity::ClusterId;
use protocol::snapshot::{Reply, Request};
use protocol::{EntryName, Errno, InodeId};
use tokio::sync::oneshot;

use super::model::{Contents, FIXED, Model, OFFSETS, View, is_file};
use super::{Album, Run, Shot, Turn};
use crate::sim::mounts::invariant::Invariant;
use crate::sim::mounts::kernel::Message;
use crate::sim::mounts::process::Process;
use crate::sim::mounts::syscalls::Path;

/// With more, one is deleted.
const SHOTS_MAX: usize = 5;
/// How often `create` asks.
const ATTEMPTS: u32 = 150;

/// Runs in the session of the process's mount.
async fn command<T: 'static>(
    process: &Process,
    work: impl AsyncFnOnce(SnapshotReader) -> T + 'static,
) -> Option<T> {
    let (done, result) = oneshot::channel();
    let command = Message::Command(Box::new(|reader| Box::pin(async { _ = done.send(work(reader).await) })));
    process.kernel.queue.borrow_mut().push_back(command);
    result.await.ok()
}

async fn ask(process: &Process, request: Request) -> Option<Reply> {
    command(process, async |reader| reader.ask(request).await.ok()).await?
}

pub(in crate::sim::mounts) async fn keep(process: Process, album: Rc<Album>) {
    let env = &process.env;
    loop {
        process.sleep(env.below(env.pick(&[100, 5_000]))).await;
        let (_, _active) = process.start_work().await;
        if album.shots.borrow().len() < SHOTS_MAX && env.chance(800) {
            take(&process, &album).await;
        } else if let Some(shot) = album.pick(env, |_| album.is_open.get() && !album.is_restoring()) {
            shot.is_doomed.set(true);
            if ask(&process, Request::Delete { snapshot: shot.snapshot.id, force: true }).await.is_some() {
                album.shots.borrow_mut().retain(|other| !Rc::ptr_eq(other, &shot));
            }
        }
    }
}

async fn take(process: &Process, album: &Album) -> Option<()> {
    let env = &process.env;
    let (top, is_everything) =
        (env.pick(&[FIXED[1], FIXED[1], FIXED[2]]), album.covers_everything && env.chance(300));
    let directory = match is_everything {
        true => InodeId::ROOT,
        false => InodeId(process.kernel.stat(process.caller, &Path::new(top)).await.ok()?.inode),
    };
    let (number, run) = (env.fresh_value(), album.run.borrow().clone());
    let restores = album.restores.get();
    let first = run.as_ref().map_or(0, |run| {
        run.states.borrow().len() - 1 - usize::from(run.is_changing.get() && !run.has_returned.get())
    });
    let request = Request::Create {
        directory,
        name: EntryName::new(format!("s{number}")).ok()?,
        nonce: number.into(),
        is_held: false,
    };
    for _ in (0..ATTEMPTS).take_while(|_| album.is_open.get()) {
        let Reply::Created(snapshot, silent) = ask(process, request.clone()).await? else {
            process.sleep(20).await;
            continue;
        };
        let is_current =
            |run: &Rc<Run>| album.run.borrow().as_ref().is_some_and(|current| Rc::ptr_eq(current, run));
        let run = run.filter(|run| silent.is_empty() && run.holds(env) && is_current(run));
        let states = run.as_ref().map_or(Vec::new(), |run| run.states.borrow()[first..].to_vec());
        env.log(|| {
            format!("snapshot {snapshot:?} has {} candidates, and {silent:?} are silent", states.len())
        });
        album.is_new.set(!states.is_empty());
        let candidates = states.iter().map(|state| state.view(top)).collect();
        // The directory may be one whose creation a full mount has deferred and lost.
        let is_shown = is_everything || snapshot.path == format!("/{top}").as_bytes();
        let id = snapshot.id;
        // The model does not know the spare names of an unfinished restore.
        let is_tidy = !album.is_restoring() && album.restores.get() == restores;
        if is_shown && is_tidy && (run.is_some() || !is_everything) && album.is_open.get() {
            album.shots.borrow_mut().push(Rc::new(Shot {
                snapshot,
                directory: top,
                candidates,
                seen: OnceCell::new(),
                is_doomed: false.into(),
            }));
        } else {
            return ask(process, Request::Delete { snapshot: id, force: true }).await.map(drop);
        }
        return check_coverage(process, id, (&*run.filter(|_| !is_everything)?, &states), top).await;
    }
    None
}

async fn check_coverage(
    process: &Process,
    snapshot: u64,
    (run, states): (&Run, &[Model]),
    top: &str,
) -> Option<()> {
    process.sleep(process.env.below(3_000)).await;
    let numbers: Vec<_> =
        run.inodes.borrow().iter().rev().take(40).map(|(number, inode)| (*number, InodeId(*inode))).collect();
    let inodes = numbers.iter().map(|(_, inode)| *inode).collect();
    let Reply::Described(described) = ask(process, Request::Describe { snapshot, inodes }).await? else {
        return None;
    };
    let found: BTreeSet<_> = numbers
        .iter()
        .zip(described)
        .filter_map(|((number, _), described)| described.map(|_| *number))
        .collect();
    let is_asked = |number: &u64| numbers.iter().any(|(asked, _)| asked == number);
    let reachable = |state: &Model| {
        state
            .below(top)
            .map(|(_, number)| number)
            .chain([state.names[top]])
            .filter(is_asked)
            .collect::<BTreeSet<_>>()
    };
    process.env.exercise(Invariant::CoverageIsReachability, true);
    if !states.iter().any(|state| reachable(state) == found) {
        process.fail(Invariant::CoverageIsReachability, &format!("snapshot {snapshot} of {top} has {found:?} of {numbers:?}, and the tree was one of {states:?}"));
    }
    Some(())
}

/// Reads an overwritten word of a snapshot that is reclaimed since its file was opened. Random reads are rarely that late.
pub(super) async fn read_too_late(process: &Process) -> Result<(), Errno> {
    let Process { env, kernel, caller, .. } = process;
    let (number, [first, second]) = (env.fresh_value(), [OFFSETS[2], OFFSETS[4]]);
    let (top, word) = (format!("late-{number}"), |value: u64| Bytes::from(value.to_le_bytes().to_vec()));
    kernel.mkdir(*caller, &top).await?;
    let directory = InodeId(kernel.stat(*caller, &Path::new(&top)).await?.inode);
    let live = kernel.create(*caller, &Path::new(&format!("{top}/f")), 0o600).await?;
    let late = async {
        kernel.write(*caller, &live, Some(second), word(1)).await?;
        let create =
            Request::Create { directory, name: EntryName::new("s")?, nonce: number.into(), is_held: false };
        let snapshot = loop {
            match ask(process, create.clone()).await.ok_or(Errno::EIO)? {
                Reply::Created(snapshot, _) => break snapshot.id,
                _ => process.sleep(20).await,
            }
        };
        let old = kernel.open(*caller, &Path::new(&format!("{top}/.snap/s/f")), libc::O_RDONLY).await?;
        let read = async {
            kernel.pread(*caller, &old, first, 8).await?;
            kernel.write(*caller, &live, Some(second), word(2)).await?;
            kernel.fsync(*caller, &live).await?;
            ask(process, Request::Delete { snapshot, force: false }).await.ok_or(Errno::EIO)?;
            let is_listed = |reply| matches!(reply, Some(Reply::Snapshots(page)) if page.items.first().is_some_and(|first| first.id == snapshot));
            while is_listed(ask(process, Request::List { after: snapshot - 1 }).await) {
                process.sleep(100).await;
            }
            kernel.pread(*caller, &old, second, 8).await
        };
        let read = read.await;
        kernel.close(*caller, old).await;
        env.exercise(Invariant::DeletedSnapshotsAreRightOrStale, read == Err(Errno::ESTALE));
        match read {
            Ok(found) if found != word(1) => {
                process.fail(Invariant::DeletedSnapshotsAreRightOrStale, &format!("{top} shows {found:?}"))
            }
            Ok(_) | Err(Errno::ESTALE) => {}
            Err(errno) => return Err(errno),
        }
        Ok(())
    };
    let result = late.await;
    kernel.close(*caller, live).await;
    result
}

fn label(shot: &Shot) -> Label {
    Label::new(ClusterId([7; 16]), &shot.snapshot)
}

pub(in crate::sim::mounts) async fn mirror(process: Process, album: Rc<Album>) {
    loop {
        process.sleep(process.env.below(1_500)).await;
        let (_, _active) = process.start_work().await;
        if let Some(_turn) = Turn::take(&album.is_mirrored)
            && let Err(error) = mirror_once(&process, &album).await
        {
            process.fail(Invariant::MirrorsEqualSnapshots, &format!("{error:#}"));
        }
    }
}

/// The target is a real directory, on which nothing in the world depends.
async fn mirror_once(process: &Process, album: &Album) -> anyhow::Result<()> {
    let env = process.env.clone();
    let fresh = || tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    let target = album.target.take().map_or_else(fresh, Ok)?;
    let (mut receiver, path) = (Receiver::open(target.path())?, target.path().to_owned());
    let find = |wanted: &Label| album.pick(&env, |shot| label(shot) == *wanted);
    let any = |directory: Option<InodeId>| {
        let is_of = |shot: &Shot| directory.is_none_or(|directory| directory == shot.snapshot.directory);
        album.pick(&env, |shot| {
            shot.snapshot.directory != InodeId::ROOT && shot.seen.get().is_some() && is_of(shot)
        })
    };
    let pair = match receiver.holding() {
        Holding::Snapshot(has) => find(has).map(Some).zip(any(Some(has.directory))),
        Holding::Incomplete(begun, _) => {
            begun.from.as_ref().map_or(Some(None), |from| find(from).map(Some)).zip(find(&begun.to))
        }
        Holding::Mixed(_) => None,
        _ => Some(None).zip(any(None)),
    };
    // Without its base it starts over.
    let Some((from, to)) = pair else { return Ok(()) };
    album.target.replace(Some(target));
    let transfer = Transfer { from: from.as_deref().map(label), to: label(&to) };
    let (is_repair, opened) = (env.chance(200), path.clone());
    let (ids, directory) =
        ((from.as_ref().map(|from| from.snapshot.id), to.snapshot.id), to.snapshot.directory);
    let (mut steps_left, losses) =
        (if env.chance(400) { env.below(30) } else { u64::MAX }, process.status.losses());
    let send = async move |reader| {
        if is_repair {
            drop(receiver);
            let mut goal = Goal::new(transfer.to, transfer.from.into_iter().collect());
            goal.repair = true;
            return Mirror::open(&opened)?.update(reader, &goal, &mut drop).await;
        }
        let resume = receiver.begin(transfer)?;
        let emit = async |step, _| {
            steps_left =
                steps_left.checked_sub(1).ok_or(std::io::Error::from(std::io::ErrorKind::Interrupted))?;
            tokio::time::sleep(Duration::from_millis(1)).await;
            receiver.apply(step)
        };
        Diff::gather(reader, directory, ids.0, ids.1).await?.send(TreePath::default(), resume, emit).await?;
        receiver.finish()
    };
    let is_interrupted = |error: &anyhow::Error| {
        error
            .downcast_ref::<std::io::Error>()
            .is_some_and(|error| error.kind() == std::io::ErrorKind::Interrupted)
    };
    let is_doomed = || from.iter().chain([&to]).any(|shot| shot.is_doomed.get());
    match command(process, send).await {
        Some(Ok(())) => {}
        Some(Err(error)) if !is_interrupted(&error) && !is_doomed() && process.status.losses() == losses => {
            return Err(error.context(format!("from {ids:?}")));
        }
        _ => return Ok(()),
    }
    env.exercise(Invariant::MirrorsEqualSnapshots, ids.0.is_some_and(|from| from != ids.1));
    let (found, mut wanted) =
        (local_view(&path.to_string_lossy())?, to.seen.get().cloned().unwrap_or_default());
    // Not every file system has them.
    wanted.values_mut().for_each(|(_, file)| file.xattr.clear());
    anyhow::ensure!(found == wanted, "after {ids:?} the target has\n  {found:?}\ninstead of\n  {wanted:?}");
    Ok(())
}

fn local_view(top: &str) -> std::io::Result<View> {
    let (mut model, mut directories) = (Model::default(), vec![top.to_owned()]);
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(&directory)? {
            let (path, found) = entry
                .and_then(|entry| Ok((entry.path().to_string_lossy().into_owned(), entry.metadata()?)))?;
            if path.ends_with("/.zabfs-received") {
                continue;
            }
            model.names.insert(path.clone(), found.ino());
            if !is_file(&path) {
                directories.push(path);
                continue;
            }
            let (file, mut contents) = (
                std::fs::File::open(path)?,
                Contents { mode: found.mode() & 0o777, size: found.len(), ..Contents::default() },
            );
            for offset in OFFSETS.into_iter().filter(|offset| *offset < found.len()) {
                let mut word = [0; 8];
                file.read_exact_at(&mut word, offset)?;
                contents
                    .words
                    .extend(Some((offset, u64::from_le_bytes(word))).filter(|(_, word)| *word != 0));
            }
            model.files.insert(found.ino(), contents);
        }
    }
    Ok(model.view(top))
}
