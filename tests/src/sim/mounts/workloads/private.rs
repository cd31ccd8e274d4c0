//! A process that changes a tree of its own in bursts, which a full mount defers, and the occasional visits of other mounts.
//! It checks the tree against its [`Journal`] after a lost session, and whenever that has grown long.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use protocol::Errno;

use super::Tree;
use super::files::{filled, words_of};
use crate::sim::mounts::history::Object;
use crate::sim::mounts::invariant::Invariant;
use crate::sim::mounts::journal::{
    Change, Contents, DIRECTORY, FIRST_MODE, Finder, Finding, Journal, Snapshot,
};
use crate::sim::mounts::kernel::{Caller, Stat};
use crate::sim::mounts::models::{Tag, WORD};
use crate::sim::mounts::process::Process;
use crate::sim::mounts::syscalls::{File, Path};

const DIRECTORIES: [&str; 3] = ["", "/d0", "/d1"];
const NAMES: [&str; 3] = ["a", "b", "c"];
const CHANGES_MAX: usize = 60;
/// Small files stay below this many words. Large ones get writes of more than half the inline limit.
const SMALL_WORDS: usize = 16;
const LARGE_WRITE_WORDS: usize = 1_200;

/// Whether the file may have chunks.
fn is_large(tag: Tag) -> bool {
    tag % 2 == 1
}

fn root_of(mount: u32) -> String {
    format!("private-{mount}")
}

struct Owner {
    process: Process,
    journal: Rc<RefCell<Journal>>,
    root: String,
    /// Whether a change has landed that was tried after the journal's session was lost, and before any resumption.
    has_followed: Cell<Option<bool>>,
}

pub(in crate::sim::mounts) async fn run(process: Process, journal: Rc<RefCell<Journal>>) {
    let owner =
        Owner { root: root_of(process.kernel.mount), process, journal, has_followed: Cell::new(None) };
    let Process { env, status, .. } = &owner.process;
    // Its predecessor may have been killed in a call.
    let mut has_failed = status.kills.get() > 0;
    loop {
        // A stop ends the pause, so that the next change comes before the resumption.
        let until = env.time.get() + env.below(env.pick(&[100, 1_500, 1_500, 7_000]));
        while env.time.get() < until && !(status.is_stopped.get() && owner.has_followed.get().is_none()) {
            owner.process.sleep(until.saturating_sub(env.time.get()).min(100)).await;
        }
        let (tree, _active) = owner.process.start_work().await;
        if status.has_lingering_session(env) {
            continue;
        }
        let losses = status.losses();
        let is_due = has_failed || owner.has_lost_session() || owner.journal.borrow().len() > CHANGES_MAX;
        let result = if is_due { owner.audit().await } else { owner.burst(tree).await };
        has_failed = result.is_err();
        match result {
            // With its changes lost, the tree is not what the call expected.
            Err(_) if status.is_full && status.losses() > losses => {}
            Err(_) if status.refuses_name(result) && owner.was_naming() => {}
            Err(errno) => owner.process.check_error("a call in a private tree", errno, losses),
            Ok(()) => {}
        }
    }
}

/// Looks at a file in another mount's tree: at once, or when its changes are probably committed.
pub(super) async fn visit(process: &Process, owner: u32) {
    let Process { env, status, .. } = process;
    let Some(journal) = env.journals.borrow().get(&owner).cloned() else { return };
    process.sleep(env.below(env.pick(&[1, 1, 200, 2_000]))).await;
    let path = match journal.borrow().last_change().filter(|_| env.chance(700)) {
        Some(Change::Link(.., path) | Change::Rename(_, path) | Change::Create(path, _)) => path.clone(),
        Some(Change::Mkdir(path) | Change::Rmdir(path) | Change::Unlink(path) | Change::Chmod(path, ..)) => {
            path.clone()
        }
        _ => format!("{}{}/{}", root_of(owner), env.pick(&DIRECTORIES), env.pick(&NAMES)),
    };
    let losses = status.losses();
    match inspect(process, &journal, &path, env.chance(500).then_some(SMALL_WORDS)).await {
        // The owner removed the file twice while the kernel was resolving its path.
        Ok(_) | Err(Errno::ENOENT | Errno::ESTALE) => {}
        Err(errno) => process.check_error("a visit", errno, losses),
    }
}

/// Calls `stat`, reads up to `words` of a file, and tells the journal. Returns `None` if the name is absent.
async fn inspect(
    process: &Process,
    journal: &RefCell<Journal>,
    path: &str,
    words: Option<usize>,
) -> Result<Option<(Stat, Vec<u64>)>, Errno> {
    let Process { env, kernel, caller, status } = process;
    let since = status.names_since(env);
    let finder = if path.starts_with(&root_of(kernel.mount)) { Finder::Owner } else { Finder::Visitor };
    let found = |finding| journal.borrow_mut().found(finding, finder, since);
    let stat = match kernel.stat(*caller, &Path::new(path)).await {
        Err(Errno::ENOENT) => None,
        stat => Some(stat?),
    };
    found(Finding::Name(path.to_owned(), stat.map(|stat| stat.gid)));
    let Some(stat) = stat else { return Ok(None) };
    found(Finding::Stat(path.to_owned(), stat));
    if stat.gid != DIRECTORY {
        found(Finding::Attributes { tag: stat.gid, mode: stat.mode, words: (stat.size / WORD) as usize });
    }
    let Some(words) = words.filter(|_| stat.gid != DIRECTORY) else { return Ok(Some((stat, Vec::new()))) };
    let file = kernel.open(*caller, &Path::new(path), libc::O_RDONLY).await?;
    let (tag, read) = (file.last_stat().gid, kernel.pread(*caller, &file, 0, words as u64 * WORD).await);
    kernel.close(*caller, file).await;
    let words = words_of(&read?);
    found(Finding::Words(tag, words.iter().copied().take(SMALL_WORDS).collect()));
    Ok(Some((stat, words)))
}

impl Owner {
    fn has_lost_session(&self) -> bool {
        self.process.status.losses() > self.journal.borrow().losses
    }

    fn was_naming(&self) -> bool {
        matches!(
            self.journal.borrow().last_change(),
            Some(Change::Rename(..) | Change::Link(..) | Change::Unlink(_))
        )
    }

    /// Ends the burst after a lost session, because the tree is then unknown.
    fn check_session(&self) -> Result<(), Errno> {
        if self.has_lost_session() { Err(Errno::EIO) } else { Ok(()) }
    }

    fn tag_at(&self, path: &str) -> Option<Tag> {
        self.journal.borrow().current().names.get(path).copied()
    }

    /// A name for a file, in a directory that exists.
    fn any_path(&self) -> String {
        let env = &self.process.env;
        let directory = Some(format!("{}{}", self.root, env.pick(&DIRECTORIES)))
            .filter(|path| self.tag_at(path).is_some());
        format!("{}/{}", directory.as_ref().unwrap_or(&self.root), env.pick(&NAMES))
    }

    async fn burst(&self, tree: Tree) -> Result<(), Errno> {
        let Process { env, kernel, caller, .. } = &self.process;
        if self.tag_at(&self.root).is_none() {
            self.change(Change::Mkdir(self.root.clone()), kernel.mkdir(*caller, &self.root)).await?;
        }
        // Slow bursts outlast the window.
        let pause_ms = env.pick(&[1, 1, 20, 400]);
        for _ in 0..env.pick(&[3, 8, 20]) {
            let path = self.any_path();
            self.step(&path, tree).await?;
            match env.below(100) {
                0..3 => self.fsync_directory(&Path::new(&path).directory).await?,
                3..6 => self.fsync_unchanged(&self.any_path()).await?,
                6..13 => drop(
                    inspect(&self.process, &self.journal, &path, env.chance(300).then_some(SMALL_WORDS))
                        .await?,
                ),
                _ => self.process.sleep(env.below(pause_ms)).await,
            }
            if !self.process.is_wanted() {
                break;
            }
        }
        // The next check, or a visitor, has to find the same attributes.
        let path = if env.chance(300) { self.root.clone() } else { self.any_path() };
        inspect(&self.process, &self.journal, &path, None).await.map(drop)
    }

    async fn step(&self, path: &str, tree: Tree) -> Result<(), Errno> {
        let Process { env, kernel, caller, .. } = &self.process;
        let (at, other) = (Path::new(path), self.any_path());
        match (self.tag_at(path), env.below(100)) {
            (_, 0..12) => {
                self.toggle_directory(format!("{}{}", self.root, env.pick(&DIRECTORIES[1..]))).await
            }
            (None, kind) => self.create(path, tree.files > 1 && kind < 60).await,
            (Some(_), 12..30) => self.unlink(path).await,
            (Some(_), 30..50) => self.rename(path, &other).await,
            (Some(tag), 50..65) if self.tag_at(&other).is_none() => {
                let (change, to) = (Change::Link(path.to_owned(), tag, other.clone()), Path::new(&other));
                self.change(change, kernel.link(*caller, &at, &to, |_| ())).await
            }
            (Some(tag), 50..75) => {
                let mode = env.fresh_value() as u32 % 0o1000;
                self.change(Change::Chmod(path.to_owned(), tag, mode), kernel.chmod(*caller, &at, mode)).await
            }
            (Some(tag), _) => self.edit(path, tag).await,
        }
    }

    /// Makes a call that changes the tree.
    async fn change(
        &self,
        change: Change,
        call: impl Future<Output = Result<(), Errno>>,
    ) -> Result<(), Errno> {
        let Process { env, kernel, status, .. } = &self.process;
        self.check_session()?;
        env.log(|| {
            format!(
                "mount {} makes private change {}: {change:?}",
                kernel.mount,
                self.journal.borrow().len() + 1
            )
        });
        self.journal.borrow_mut().attempt(change, kernel.clock.monotonic());
        let syscall = self.process.begin(Object::Private(kernel.mount), "a change");
        call.await?;
        syscall.finish(Ok(()));
        self.check_session()?;
        let mut journal = self.journal.borrow_mut();
        journal.acknowledge(kernel.clock.monotonic(), env.stamp());
        if !status.is_full {
            journal.make_durable();
        }
        env.changed.borrow_mut().extend(env.chance(25).then_some(Object::Private(kernel.mount)));
        Ok(())
    }

    async fn unlink(&self, path: &str) -> Result<(), Errno> {
        let Process { kernel, caller, .. } = &self.process;
        self.change(Change::Unlink(path.to_owned()), kernel.unlink(*caller, &Path::new(path))).await
    }

    async fn rename(&self, from: &str, to: &str) -> Result<(), Errno> {
        let Process { kernel, caller, .. } = &self.process;
        if self.tag_at(from) == self.tag_at(to) {
            return Ok(());
        }
        let call = async { kernel.rename(*caller, &Path::new(from), &Path::new(to)).await.map(drop) };
        self.change(Change::Rename(from.to_owned(), to.to_owned()), call).await
    }

    /// `mkdir` or `rm -r`
    async fn toggle_directory(&self, path: String) -> Result<(), Errno> {
        let Process { kernel, caller, .. } = &self.process;
        if self.tag_at(&path).is_none() {
            return self.change(Change::Mkdir(path.clone()), kernel.mkdir(*caller, &path)).await;
        }
        for file in
            NAMES.map(|name| format!("{path}/{name}")).iter().filter(|file| self.tag_at(file).is_some())
        {
            self.unlink(file).await?;
        }
        self.change(Change::Rmdir(path.clone()), kernel.rmdir(*caller, &Path::new(&path))).await
    }

    /// Creates and fills a file, and sometimes renames it while it is open. A large one goes to the data servers.
    async fn create(&self, path: &str, is_large: bool) -> Result<(), Errno> {
        let Process { env, kernel, caller, status } = &self.process;
        let (tag, mut created) = (2 * env.fresh_value() as Tag + Tag::from(is_large), None);
        let call = async {
            created =
                Some(kernel.create(Caller { gid: tag, ..*caller }, &Path::new(path), FIRST_MODE).await?);
            Ok(())
        };
        let result = self.change(Change::Create(path.to_owned(), tag), call).await;
        let Some(file) = created else { return result };
        self.journal.borrow_mut().streaming = is_large.then_some((tag, status.refusals.get()));
        let filling = async {
            result?;
            let words = if is_large { LARGE_WRITE_WORDS } else { 1 + env.below(4) as usize };
            for index in 0..1 + env.below(3) as usize {
                self.write(&file, tag, index * words, words).await?;
            }
            if env.chance(100) {
                self.fsync(&file).await?;
            }
            if env.chance(300) { self.rename(path, &self.any_path()).await } else { Ok(()) }
        };
        let result = filling.await;
        result.and(self.close(file).await)?;
        self.check_session()?;
        // Without an error, nothing may be missing.
        self.journal.borrow_mut().streaming = None;
        Ok(())
    }

    /// Truncates a file, or overwrites part of one that is inline. Overwrites of chunks are not ordered with other changes.
    async fn edit(&self, path: &str, tag: Tag) -> Result<(), Errno> {
        let Process { env, kernel, caller, .. } = &self.process;
        let file = kernel.open(*caller, &Path::new(path), libc::O_RDWR).await?;
        let at = env.below(SMALL_WORDS as u64 - 3) as usize;
        let result = if !is_large(tag) && env.chance(600) {
            self.write(&file, tag, at, 1 + env.below(3) as usize).await
        } else {
            self.change(Change::Truncate(tag, at), kernel.ftruncate(*caller, &file, at as u64 * WORD)).await
        };
        result.and(self.close(file).await)
    }

    async fn write(&self, file: &File, tag: Tag, at: usize, words: usize) -> Result<(), Errno> {
        let Process { env, kernel, caller, .. } = &self.process;
        let value = env.fresh_value();
        let call = kernel.write(*caller, file, Some(at as u64 * WORD), filled(words as u64, value));
        self.change(Change::Write(tag, at..at + words, value), call).await
    }

    fn note_report(&self, result: Result<(), Errno>) -> Result<(), Errno> {
        self.journal.borrow_mut().is_loss_reported |= result == Err(Errno::EIO);
        result
    }

    async fn close(&self, file: File) -> Result<(), Errno> {
        self.note_report(self.process.kernel.checked_close(self.process.caller, file).await)
    }

    /// The last change is a write to this file. So the call has to fail if anything is lost, also with the session.
    async fn fsync(&self, file: &File) -> Result<(), Errno> {
        self.note_report(self.process.kernel.fsync(self.process.caller, file).await)?;
        self.journal.borrow_mut().make_durable();
        Ok(())
    }

    /// The `fsync` of any file commits the changes of all others.
    async fn fsync_unchanged(&self, path: &str) -> Result<(), Errno> {
        let Process { kernel, caller, status, .. } = &self.process;
        let Some(setbacks) = self.tag_at(path).map(|_| status.setbacks()) else { return Ok(()) };
        let file = kernel.open(*caller, &Path::new(path), libc::O_RDONLY).await?;
        let result = self.note_report(kernel.fsync(*caller, &file).await);
        kernel.close(*caller, file).await;
        self.finish_fsync(path, setbacks, result)
    }

    async fn fsync_directory(&self, path: &str) -> Result<(), Errno> {
        let Process { kernel, caller, status, .. } = &self.process;
        let Some(setbacks) = self.tag_at(path).map(|_| status.setbacks()) else { return Ok(()) };
        let result = self.note_report(kernel.fsync_directory(*caller, path).await);
        self.finish_fsync(path, setbacks, result)
    }

    fn finish_fsync(&self, path: &str, setbacks: usize, result: Result<(), Errno>) -> Result<(), Errno> {
        if self.process.status.note_fsync(path, setbacks, result) {
            return Ok(());
        }
        result?;
        // It need not report what was lost in other directories.
        self.check_session()?;
        self.journal.borrow_mut().make_durable();
        Ok(())
    }

    /// After a lost session, goes on like a program that knows nothing of it.
    async fn try_to_follow(&self) {
        let Process { env, kernel, caller, status } = &self.process;
        let is_unresumed = || status.resumptions.get() == self.journal.borrow().resumptions;
        if self.has_lost_session()
            && !status.continues
            && is_unresumed()
            && self.has_followed.get() != Some(true)
        {
            let made = kernel.mkdir(*caller, &format!("after-{}", env.fresh_value())).await;
            self.has_followed.set(is_unresumed().then_some(made.is_ok()));
        }
    }

    /// Commits everything, reads the tree and checks the journal.
    async fn audit(&self) -> Result<(), Errno> {
        let Process { env, kernel, caller, status } = &self.process;
        let (losses, has_lost_session) = (status.losses(), self.has_lost_session());
        self.try_to_follow().await;
        // `.zabfs/sync` reports the losses of all processes, and not necessarily after it has committed the rest.
        while let Err(errno) = self.note_report(kernel.sync(*caller).await) {
            if errno != Errno::EIO || !(env.has_contents || status.losses() > 0) {
                return Err(errno);
            }
            self.process.sleep(100).await;
        }
        let streaming = self.journal.borrow().streaming;
        let refused = streaming.filter(|(_, refusals)| !status.is_full || status.refusals.get() > *refusals);
        self.journal.borrow_mut().spoiled = refused.map(|(tag, _)| tag);
        let tree = self.read_tree().await?;
        if status.losses() > losses {
            return Err(Errno::EIO);
        }
        // Whoever has resumed the mount knows of the loss.
        let is_resumed = status.resumptions.get() > self.journal.borrow().resumptions;
        self.journal.borrow_mut().is_loss_reported |= is_resumed;
        let was_killed = status.kills.get() > self.journal.borrow().kills;
        let has_followed = self.has_followed.take().filter(|_| !was_killed);
        let settled = self.journal.borrow_mut().settle(
            tree,
            losses,
            status.kills.get(),
            env.stamp(),
            &mut env.exercised.borrow_mut(),
        );
        self.journal.borrow_mut().resumptions = status.resumptions.get();
        match settled {
            Ok(lost @ 1..) if has_followed == Some(true) => {
                self.process.fail(
                    Invariant::NoChangeFollowsALoss,
                    &format!("a change landed after {lost} dropped ones"),
                );
            }
            Ok(lost) => {
                env.exercise(Invariant::NoChangeFollowsALoss, lost > 0 && has_followed.is_some());
                let mut counts = env.counts.borrow_mut();
                counts.audits += u64::from(has_lost_session);
                counts.lost += lost as u64;
            }
            Err((invariant, details)) => self.process.fail(invariant, &details),
        }
        Ok(())
    }

    async fn read_tree(&self) -> Result<Snapshot, Errno> {
        let Process { kernel, caller, .. } = &self.process;
        let (mut tree, mut paths) = (Snapshot::default(), vec![self.root.clone()]);
        while let Some(path) = paths.pop() {
            let found = inspect(&self.process, &self.journal, &path, Some(4 * LARGE_WRITE_WORDS)).await?;
            let Some((stat, words)) = found else { continue };
            if stat.gid == DIRECTORY {
                let entries = kernel.list(*caller, &path, false).await?;
                paths.extend(entries.into_iter().map(|(name, _)| format!("{path}/{name}")));
            } else {
                tree.files.insert(stat.gid, (stat.mode, Contents::of(&words)));
            }
            tree.names.insert(path, stat.gid);
        }
        Ok(tree)
    }
}
