//! The file engine: what an operation on a file means, for every front end.
//!
//! | part | job | uses |
//! |---|---|---|
//! | [`Files`] | open files, write leases, buffers, syncs, late errors | |
//! | [`Contents`] | read, write, commit, truncate, punch, seek, copy | `Files` |
//! | [`Namespace`] | names, listings, attributes, extended attributes | `Files`, `Contents` |
//! | [`Snapshots`] | `.snap`, and everything below it | |
//! | [`Locks`] | acquire, release, delegation | |
//! | [`permissions`] | Linux's rules of access, for the front ends | |
//! | [`Approval`] | ties a check of permissions to its change | |
//!
//! A front end does what a kernel does for a local file system. It resolves paths and checks permissions. It runs one append,
//! truncation or other change of a file's size at a time, and a rename alone in its directories. It polls every call to its
//! end, and holds back later calls that conflict with one whose caller is gone.

mod approval;
mod contents;
mod files;
mod locks;
mod namespace;
mod observer;
pub(crate) mod permissions;
mod snapshots;
#[cfg(test)]
pub(crate) mod testing;

pub(crate) use approval::{Approval, rechecking};
pub(crate) use contents::{Allocation, Caching, Contents, CopyRange, Position, Write};
pub(crate) use files::{Files, Lost, OpenFile, OpenMode, Unheard};
pub(crate) use locks::{LockClass, Locks, RELEASE_TIMEOUT, Release};
pub(crate) use namespace::{Listing, Namespace, NewInode, Rename};
pub(crate) use observer::Observer;
pub(crate) use snapshots::{Snapshots, check_live, is_alias};

use crate::backoff::Backoff;
use crate::core::behind::{Dropped, Replacement};
use crate::core::write_lease::Recall;
use crate::data::DataClient;
use crate::interrupt::Interrupt;
use crate::meta::{BufferOwner, MetaClient, MetaEvent, MetaFailure};
use crate::mount_options::{CacheMode, CacheOptions};
use crate::simulation::LocalFuture;
use crate::watch;
use observer::Observed;
use protocol::meta::{LockResource, MetaReply, SetAttr, SetTime};
use protocol::{Attr, Errno, InodeId};
use std::rc::{Rc, Weak};
use std::time::Duration;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{Instant, timeout};

/// The kernel reports the end of a program after `wait` has returned, so ETXTBSY stands only if it lasts this long.
const EXIT_GRACE: Duration = Duration::from_secs(1);
/// At shutdown, how long closing files and syncing may take each, and how long closing the session may take.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How an engine differs from others.
pub(crate) struct EngineConfig {
    pub(crate) read_only: bool,
    /// The mountpoint, or another name for logs.
    pub(crate) name: String,
    /// The session stays, when it is silent past its timeout, until it is in another's way.
    pub(crate) outlasts_silence: bool,
}

/// Permission to change something, which fixes the session that the change belongs to.
#[derive(Clone, Copy)]
pub(crate) struct Change<'a> {
    /// The session generation at the start. A change of a file's bytes ends with that session.
    generation: u64,
    /// The same if a lock may have been held. Without one, other changes may go on in the next session.
    binding: Option<u64>,
    caller: &'a Interrupt,
    approval: Option<&'a Approval>,
}

/// One session's engine.
pub(crate) struct Engine {
    pub(crate) files: Rc<Files>,
    pub(crate) contents: Rc<Contents>,
    pub(crate) namespace: Namespace,
    pub(crate) locks: Rc<Locks>,
    meta: Rc<MetaClient>,
    observer: Observed,
    read_only: bool,
    /// Closed files that the leader has not confirmed.
    closings: watch::Sender<usize>,
}

impl Engine {
    /// Takes over the session's events. Must be called within a `LocalSet`.
    pub(crate) fn start(
        meta: Rc<MetaClient>,
        data: Rc<DataClient>,
        config: EngineConfig,
        observer: Option<Weak<dyn Observer>>,
    ) -> Rc<Self> {
        let observed = Observed(observer.clone());
        let contents = Rc::new_cyclic(|writer: &Weak<Contents>| {
            let files = Files::new(meta.clone(), data.clone(), writer.clone(), observed.clone(), config.name);
            Contents::new(meta.clone(), data, Rc::new(files))
        });
        let engine = Rc::new(Self {
            files: contents.files().clone(),
            namespace: Namespace::new(meta.clone(), contents.clone()),
            contents,
            locks: Rc::new(Locks::new(meta.clone(), observed.clone())),
            meta,
            observer: observed,
            read_only: config.read_only,
            closings: watch::Sender::default(),
        });
        let listener = Rc::downgrade(&engine);
        engine.meta.set_engine(listener.clone(), observer.map(|observer| observer as Weak<_>));
        if config.outlasts_silence {
            engine.meta.set_presence(None);
        }
        engine.meta.on_event(move |event| {
            listener.upgrade().into_iter().for_each(|engine| engine.handle_event(&event))
        });
        engine
    }

    /// To be called before the first operation.
    pub(crate) fn set_cache_options(&self, options: &CacheOptions) {
        // The other half is for buffers, connections and the allocator.
        self.meta.set_cache_bytes(usize::try_from(options.memory_bytes / 2).unwrap_or(usize::MAX));
        self.files.set_error_mode(options.errors);
        self.snapshots().is_hidden.set(options.hides_snapshots);
        if options.mode == Some(CacheMode::Full) {
            self.meta.enable_write_behind();
        }
    }

    pub(crate) fn snapshots(&self) -> &Snapshots {
        &self.contents.snapshots
    }

    pub(crate) fn check_writable(&self) -> Result<(), Errno> {
        if self.read_only { Err(Errno::EROFS) } else { Ok(()) }
    }

    /// Begins a change. Nothing may be awaited between the front end's check for lost locks and this.
    pub(crate) fn begin<'a>(&self, caller: &'a Interrupt) -> Result<Change<'a>, Errno> {
        self.check_writable()?;
        Ok(Change {
            generation: self.meta.generation(),
            binding: self.locks.binding(),
            caller,
            approval: None,
        })
    }

    /// Opens an existing file. With a `truncation` it is emptied; the flag says whether that clears setuid and setgid.
    pub(crate) async fn open(
        self: &Rc<Self>,
        inode: InodeId,
        mode: OpenMode,
        truncation: Option<(Change<'_>, bool)>,
    ) -> Result<Rc<OpenFile>, Errno> {
        if mode.writes || truncation.is_some() {
            check_live(inode)?;
        }
        if mode.writes {
            self.check_writable()?;
        }
        if is_alias(inode) {
            return Ok(self.files.register(self.files.next_number(), inode, false, None));
        }
        after_exits(async || {
            // The kernel refuses to empty a program that runs here through a read-only open, but only afterwards.
            if truncation.is_some() && !mode.writes && self.files.is_executed(inode) {
                return Err(Errno::ETXTBSY);
            }
            let file = self.files.open(inode, mode).await?;
            if let Some((change, kill_privileges)) = truncation {
                let emptied = SetAttr {
                    size: Some(0),
                    mtime: Some(SetTime::Now),
                    kill_privileges,
                    ..SetAttr::default()
                };
                Box::pin(self.contents.truncate(change, inode, emptied))
                    .await
                    .inspect_err(|_| drop(self.close(&file)))?;
            }
            Ok(file)
        })
        .await
    }

    /// Closes a file whose locks are released or being released. The task ends when the leader has confirmed that.
    pub(crate) fn close(self: &Rc<Self>, file: &Rc<OpenFile>) -> JoinHandle<()> {
        self.files.begin_close(file);
        self.locks.forget(file.number());
        self.closings.send_modify(|closings| *closings += 1);
        let (engine, file) = (self.clone(), file.clone());
        let mut closing = Box::pin(async move {
            engine.observer.wait_for_writes(file.inode()).await;
            // Its error was reported by the flush before, or is by the file's next sync.
            let _ = engine.files.flush(&file).await;
            if !engine.files.is_open(file.inode()) {
                engine.locks.end_delegation(file.inode()).await;
            }
            engine.files.finish_close(&file).await;
            engine.closings.send_modify(|closings| *closings -= 1);
        });
        // At once if it can: the next request may remove the file, which is deferred only if that is closed.
        match closing.as_mut().poll(&mut std::task::Context::from_waker(std::task::Waker::noop())) {
            std::task::Poll::Ready(()) => spawn_local(async {}),
            std::task::Poll::Pending => spawn_local(closing),
        }
    }

    /// Waits until the leader has confirmed every close.
    pub(crate) async fn wait_for_closings(&self) {
        let _ = self.closings.subscribe().wait_for(|closings| *closings == 0).await;
    }

    /// Makes everything durable and closes the session. `reported` counts the losses that the front end has reported.
    ///
    /// Fails with a sentence if deferred work may be lost. `Ok(false)` if the data servers have not confirmed their sync.
    pub(crate) async fn shut_down(&self, reported: u64) -> Result<bool, String> {
        if timeout(SHUTDOWN_TIMEOUT, self.wait_for_closings()).await.is_err() {
            tracing::warn!(
                "some closed files were not closed in the cluster; they are when the session expires"
            );
        }
        let synced = timeout(SHUTDOWN_TIMEOUT, self.files.sync_all()).await;
        let synced = synced.map(|synced| synced.is_ok() && self.files.losses() == reported);
        let (changes, bytes) =
            (self.meta.behind_usage().map_or(0, |usage| usage.changes), self.files.buffered_bytes());
        if changes == 0 {
            let _ = timeout(CLOSE_TIMEOUT, self.meta.end_staging()).await;
        }
        self.files.finish_rescues().await;
        self.meta.close(CLOSE_TIMEOUT).await;
        match synced {
            _ if changes > 0 || bytes > 0 => Err(format!(
                "no server has taken {changes} deferred changes and {bytes} bytes of writes; they may be lost"
            )),
            Ok(false) if self.meta.writes_behind() => {
                Err("a session, deferred changes or writes were lost; the log says which".to_owned())
            }
            synced => Ok(synced == Ok(true)),
        }
    }

    fn handle_event(&self, event: &MetaEvent) {
        match event {
            MetaEvent::RecallHold(inode) => self.files.recall_lease(*inode, Recall::Return),
            MetaEvent::Settle(inode) => self.files.recall_lease(*inode, Recall::Downgrade),
            MetaEvent::ReturnLocks(LockResource::Posix(inode)) => self.locks.recall(*inode, LockClass::Range),
            MetaEvent::ReturnLocks(LockResource::Flock(inode)) => self.locks.recall(*inode, LockClass::Flock),
            MetaEvent::ReturnLocks(LockResource::Named(name)) => {
                self.observer
                    .get()
                    .into_iter()
                    .for_each(|observer| observer.named_lock_recalled(name.clone()));
            }
            MetaEvent::SessionLost(_) => {
                let unlocked = self.locks.lose_session();
                self.files.lose_session();
                self.observer.get().into_iter().for_each(|observer| observer.session_lost(&unlocked));
            }
            MetaEvent::SessionOpened(generation) => drop(spawn_local(self.files.clone().reopen(*generation))),
        }
    }
}

impl BufferOwner for Engine {
    fn start_drain(self: Rc<Self>, inode: InodeId) {
        self.files.request_drain(inode);
    }

    fn drain_writes(self: Rc<Self>) -> LocalFuture<()> {
        Box::pin(async move { self.files.drain_all().await })
    }

    fn sync_replacements(
        self: Rc<Self>,
        files: Vec<Replacement>,
        generation: u64,
    ) -> LocalFuture<Result<(), String>> {
        Box::pin(async move {
            self.files.sync_replacements(&files, generation).await.map_err(|failure| failure.to_string())
        })
    }

    fn lose_changes(self: Rc<Self>, dropped: Dropped) {
        self.files.lose_work(dropped);
    }
}

/// Repeats a change for a moment while another client seems to execute the file.
async fn after_exits<T>(change: impl AsyncFn() -> Result<T, Errno>) -> Result<T, Errno> {
    let (until, mut backoff) = (Instant::now() + EXIT_GRACE, Backoff::short());
    loop {
        match change().await {
            Err(Errno::ETXTBSY) if Instant::now() < until => backoff.wait().await,
            result => return result,
        }
    }
}

/// An answer that must be attributes.
pub(crate) fn expect_attr(reply: MetaReply, of: &'static str) -> Result<Attr, Errno> {
    match reply {
        MetaReply::Attr(attr) | MetaReply::Entry(attr) => Ok(attr),
        _ => Err(MetaFailure::Unexpected(of).into()),
    }
}
