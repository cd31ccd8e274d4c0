//! The processes that restore a snapshot. Any of them continues a restore that another has left unfinished.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Context as _;
use backup::restore::{Event, Host, Options};
use fs_client::snapshot::SnapshotReader;
use protocol::snapshot::{Reply, Request};
use protocol::{EntryName, Errno, InodeId};
use tokio::sync::oneshot;

use super::model::FIXED;
use super::reader::read_tree;
use super::{Album, Run, Shot, Turn};
use crate::sim::mounts::env::Env;
use crate::sim::mounts::invariant::Invariant;
use crate::sim::mounts::kernel::Message;
use crate::sim::mounts::process::Process;

const PATIENCE: Duration = Duration::from_secs(10);

struct Command {
    env: Rc<Env>,
    reader: SnapshotReader,
    directory: InodeId,
    steps_left: Cell<u64>,
}

impl Host for Command {
    fn report(&mut self, _: Event) {}

    fn prepare(
        &mut self,
        needs_safety: bool,
    ) -> std::pin::Pin<Box<dyn Future<Output = anyhow::Result<Option<u64>>> + '_>> {
        Box::pin(async move {
            if needs_safety {
                tokio::time::timeout(PATIENCE, self.take_safety()).await?.map(Some)
            } else {
                Ok(None)
            }
        })
    }

    fn before_change(&self) -> anyhow::Result<()> {
        self.steps_left.get().checked_sub(1).map(|left| self.steps_left.set(left)).context("interrupted")
    }
}

impl Command {
    async fn take_safety(&self) -> anyhow::Result<u64> {
        let number = self.env.fresh_value();
        let name = EntryName::new(format!("before-{number}"))?;
        let create =
            Request::Create { directory: self.directory, name, nonce: number.into(), is_held: false };
        loop {
            match self.reader.ask(create.clone()).await? {
                Reply::Created(snapshot, _) => return Ok(snapshot.id),
                _ => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    }
}

pub(in crate::sim::mounts) async fn restore(process: Process, album: Rc<Album>) {
    let env = &process.env;
    loop {
        process.sleep(env.below(if album.is_restoring() { 500 } else { 8_000 })).await;
        let (_, _active) = process.start_work().await;
        let Some(_turn) = album.is_open.get().then(|| Turn::take(&album.is_written)).flatten() else {
            continue;
        };
        let (steps, losses) =
            (if env.chance(500) { env.below(8) } else { u64::MAX }, process.status.losses());
        let Some((shot, run)) = choose(env, &album) else { continue };
        if attempt(&process, &shot, steps, false).await.is_ok()
            && let Err(errno) = check(&process, &album, &shot, &run).await
        {
            process.check_error("a read of a restored tree", errno, losses);
        }
    }
}

/// In a world that has healed, a restore succeeds.
pub(super) async fn complete(process: &Process, album: &Album) -> Result<(), Errno> {
    let Some((shot, run)) = choose(&process.env, album) else { return Ok(()) };
    if let Err(error) = attempt(process, &shot, u64::MAX, true).await {
        process.fail(
            Invariant::RestoresEqualSnapshots,
            &format!("snapshot {} is not restored: {error:#}", shot.snapshot.id),
        );
    }
    check(process, album, &shot, &run).await
}

/// The unfinished restore, or else a new one if the tree is known.
fn choose(env: &Env, album: &Album) -> Option<(Rc<Shot>, Rc<Run>)> {
    if !album.is_restoring() {
        let is_whole = |shot: &Shot| shot.seen.get().is_some() && !shot.candidates.is_empty();
        let shot = album.pick(env, |shot| {
            is_whole(shot) && !shot.is_doomed.get() && shot.snapshot.directory != InodeId::ROOT
        })?;
        let run = album.run.borrow_mut().take_if(|run| run.holds(env))?;
        album.doubted.replace(Some(run.clone()));
        album.restoring.replace(Some((shot, run)));
    }
    album.restoring.borrow().clone()
}

async fn attempt(process: &Process, shot: &Shot, steps: u64, insists: bool) -> anyhow::Result<u64> {
    let (env, mut options, directory) = (process.env.clone(), Options::default(), shot.snapshot.directory);
    options.job.place = shot.directory.split('/').map(EntryName::new).collect::<Result<_, _>>()?;
    (options.job.snapshot, options.job.force) = (shot.snapshot.id, insists || env.chance(300));
    options.is_unprotected = insists || env.chance(500);
    env.log(|| format!("mount {} restores in at most {steps} steps: {options:?}", process.kernel.mount));
    let (done, result) = oneshot::channel();
    let program = async move |reader: SnapshotReader| {
        let mut command = Command { env, reader: reader.clone(), directory, steps_left: steps.into() };
        let restored = backup::restore::run(reader.clone(), &options, &mut command).await;
        command.env.log(|| format!("the restore ends with {restored:?}"));
        let album = command.env.album.get().expect("the world has snapshots");
        album.closing.borrow_mut().extend(reader.meta().session().map(|session| session.id));
        reader.meta().close(PATIENCE).await;
        _ = done.send(restored);
    };
    process
        .kernel
        .queue
        .borrow_mut()
        .push_back(Message::Program(Box::new(|reader| Box::pin(program(reader)))));
    result.await?
}

async fn check(process: &Process, album: &Album, shot: &Shot, run: &Run) -> Result<(), Errno> {
    album.restoring.take();
    album.restores.update(|count| count + 1);
    let (found, before) =
        (read_tree(process, FIXED[0]).await?, run.states.borrow().last().cloned().unwrap_or_default());
    // After a loss, the tree outside is not known.
    let outside = run.holds(&process.env).then(|| (FIXED[3], before.view(FIXED[3])));
    let wanted = shot.seen.get().cloned().unwrap_or_default();
    process.env.exercise(Invariant::RestoresEqualSnapshots, before.view(shot.directory) != wanted);
    for (top, wanted) in outside.into_iter().chain([(shot.directory, wanted)]) {
        let (found, id) = (found.view(top), shot.snapshot.id);
        if found != wanted {
            process.fail(
                Invariant::RestoresEqualSnapshots,
                &format!("after snapshot {id}, {top} has\n  {found:?}\ninstead of\n  {wanted:?}"),
            );
        }
    }
    Ok(())
}
