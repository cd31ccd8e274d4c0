//! A model of Linux's FUSE client: its caches, its queue of requests, and the notifications that it takes.
//!
//! Where kernels differ, it is the one that caches more: replies to SETATTR, LINK and CREATE set attributes whatever
//! was invalidated meanwhile.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::ops::{Range, RangeInclusive};
use std::rc::{Rc, Weak};
use std::time::Duration;

use fs_client::fuse::abi::{ROOT_NODE, opcode};
use fs_client::fuse::notify::Known;
use fs_client::fuse::operation::{SetAttr, TimeOrNow};
use fs_client::fuse::{Operation, Reply, RequestHeader};
use fs_client::simulation::{self, Activity, KNOCK, LocalFuture};
use fs_client::snapshot::SnapshotReader;
use protocol::{Attr, Errno, Timestamp};
use tokio::sync::{Mutex, RwLock, oneshot};

use super::daemon::Clock;
use super::env::Env;
use super::executor::Executor;
use super::invariant::Invariant;
use super::library::Library;
use super::scheduler::Scheduler;

pub(super) const PAGE: u64 = 4096;
/// Timeouts are rounded up to timer ticks.
const TICKS: Duration = Duration::from_millis(8);
/// A caller consumes its reply at most so late. The client's margin on the horizon has to cover it.
const CONSUMPTION_MS_MAX: u64 = 80;

/// What the daemon reads from the device.
pub(super) enum Message {
    Request {
        header: RequestHeader,
        operation: Operation,
        opcode: u32,
        reply: oneshot::Sender<Reply>,
    },
    Forget {
        node: u64,
        lookups: u64,
    },
    /// A command that runs in the daemon's session.
    Command(Box<dyn FnOnce(SnapshotReader) -> LocalFuture<()>>),
    /// A command with a session of its own.
    Program(Box<dyn FnOnce(SnapshotReader) -> LocalFuture<()>>),
}

/// A reader keeps a page that is dropped.
pub(super) type Page = Rc<RefCell<Vec<u8>>>;

type Queue = Rc<RefCell<VecDeque<Message>>>;

/// Who makes a system call.
#[derive(Clone, Copy, Debug)]
pub(super) struct Caller {
    pub(super) pid: u32,
    pub(super) uid: u32,
    pub(super) gid: u32,
}

/// The attributes that workloads look at.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Stat {
    pub(super) inode: u64,
    pub(super) size: u64,
    pub(super) mtime: Timestamp,
    pub(super) ctime: Timestamp,
    pub(super) mode: u32,
    pub(super) nlink: u32,
    pub(super) uid: u32,
    pub(super) gid: u32,
}

impl From<Attr> for Stat {
    fn from(Attr { inode, size, mtime, ctime, mode, nlink, uid, gid, .. }: Attr) -> Self {
        Self { inode: inode.0, size, mtime, ctime, mode, nlink, uid, gid }
    }
}

/// An entry of a reply, which counts as one lookup.
#[derive(Clone, Copy, Debug)]
pub(super) struct Found {
    pub(super) node: u64,
    pub(super) stat: Stat,
    pub(super) entry_valid: Duration,
    pub(super) attr_valid: Duration,
}

impl From<fs_client::fuse::Entry> for Found {
    fn from(entry: fs_client::fuse::Entry) -> Self {
        Self {
            node: entry.node,
            stat: entry.attr.into(),
            entry_valid: entry.entry_valid,
            attr_valid: entry.attr_valid,
        }
    }
}

/// Evicted, and forgotten, with its last reference.
#[derive(Default)]
pub(super) struct Inode {
    pub(super) node: u64,
    queue: Queue,
    lookups: Cell<u64>,
    pub(super) stat: Cell<Stat>,
    pub(super) expires: Cell<Duration>,
    /// `attr_version`: replies to requests that were sent before it was drawn are ignored.
    version: Cell<u64>,
    /// The size that a running truncation asks for. Meanwhile offered attributes are ignored.
    pub(super) truncation: Cell<Option<u64>>,
    /// `i_rwsem`
    pub(super) lock: RwLock<()>,
    pub(super) children: RefCell<BTreeMap<String, Rc<Dentry>>>,
    /// Held during the first lookup of a name.
    pub(super) in_lookup: RefCell<BTreeMap<String, Rc<Mutex<()>>>>,
    pub(super) pages: RefCell<BTreeMap<u64, Page>>,
    /// The page that is being read, and its lock.
    pub(super) filling: Cell<Option<u64>>,
    pub(super) page_lock: Mutex<()>,
}

impl Drop for Inode {
    fn drop(&mut self) {
        self.queue.borrow_mut().push_back(Message::Forget { node: self.node, lookups: self.lookups.get() });
    }
}

impl Inode {
    fn new(node: u64, queue: &Queue) -> Rc<Self> {
        let mut inode = Self::default();
        (inode.node, inode.queue) = (node, queue.clone());
        Rc::new(inode)
    }

    /// Whether attributes were set or invalidated after `version` was drawn.
    pub(super) fn has_changed_since(&self, version: u64) -> bool {
        self.version.get() > version
    }

    /// Whether it ignores the attributes of a request that was sent at this version.
    fn ignores(&self, asked_at: Option<u64>) -> bool {
        asked_at.is_some_and(|version| self.has_changed_since(version) || self.truncation.get().is_some())
    }

    /// What `stat` shows of an answer: during an extension, no larger size than the inode has.
    pub(super) fn shown(&self, answer: Stat) -> Stat {
        let size = self.stat.get().size;
        let is_extended = self.truncation.get().is_some_and(|wanted| wanted > size);
        Stat { size: if is_extended { answer.size.min(size) } else { answer.size }, ..answer }
    }

    pub(super) fn expire(&self) {
        self.expires.set(Duration::ZERO);
    }

    /// `invalidate_inode_pages2_range`: waits for a page that is being read.
    pub(super) async fn drop_pages(&self, bytes: Range<u64>) {
        let is_meant = |page: u64| page * PAGE < bytes.end && bytes.start < (page + 1) * PAGE;
        self.pages.borrow_mut().retain(|page, _| !is_meant(*page));
        if self.filling.get().is_some_and(is_meant) {
            let _filled = self.page_lock.lock().await;
            self.pages.borrow_mut().retain(|page, _| !is_meant(*page));
        }
    }
}

pub(super) struct Dentry {
    pub(super) inode: Rc<Inode>,
    pub(super) expires: Cell<Duration>,
}

pub(super) struct Kernel {
    pub(super) env: Rc<Env>,
    pub(super) mount: u32,
    /// The mount has `cache=full`.
    pub(super) is_full: bool,
    /// It also has `write_through`.
    pub(super) writes_through: Cell<bool>,
    pub(super) clock: Rc<Clock>,
    pub(super) executor: Executor,
    pub(super) scheduler: Scheduler,
    pub(super) queue: Queue,
    pub(super) root: Rc<Inode>,
    inodes: RefCell<BTreeMap<u64, Weak<Inode>>>,
    pub(super) version: Cell<u64>,
    last_unique: Cell<u64>,
    /// Requests and notifications that are not answered.
    pub(super) in_flight: Cell<u32>,
    /// On CLOCK_MONOTONIC, as the messages on the network show it.
    pub(super) horizon: Cell<Duration>,
    /// The daemon can make no call on its own files.
    pub(super) is_detached: Cell<bool>,
    /// On a machine without a mount, this takes every system call.
    pub(super) library: OnceCell<Library>,
}

impl Kernel {
    pub(super) fn new(env: Rc<Env>, mount: u32, is_full: bool, clock: Rc<Clock>) -> Rc<Self> {
        let queue = Queue::default();
        let root = Inode::new(ROOT_NODE, &queue);
        Rc::new(Self {
            env,
            mount,
            is_full,
            writes_through: Cell::new(false),
            clock,
            executor: Executor::default(),
            scheduler: Scheduler::default(),
            queue,
            inodes: RefCell::new([(ROOT_NODE, Rc::downgrade(&root))].into()),
            root,
            version: Cell::new(1),
            last_unique: Cell::new(0),
            in_flight: Cell::new(0),
            horizon: Cell::default(),
            is_detached: Cell::new(false),
            library: OnceCell::new(),
        })
    }

    /// Queues a request; the reply comes through the receiver.
    pub(super) fn send(&self, caller: Caller, node: u64, operation: Operation) -> oneshot::Receiver<Reply> {
        let unique = self.last_unique.get() + 2;
        self.last_unique.set(unique);
        self.env.log(|| {
            format!("kernel {} pid {} #{unique} node {node}: {}", self.mount, caller.pid, brief(&operation))
        });
        let header = RequestHeader { unique, node, uid: caller.uid, gid: caller.gid, pid: caller.pid };
        let (reply, receiver) = oneshot::channel();
        self.queue.borrow_mut().push_back(Message::Request {
            header,
            opcode: opcode_of(&operation),
            operation,
            reply,
        });
        receiver
    }

    /// Returns when the caller has been woken with its reply, which may be a while after the daemon wrote it.
    pub(super) async fn request(
        &self,
        caller: Caller,
        node: u64,
        operation: Operation,
    ) -> Result<Reply, Errno> {
        let receiver = self.send(caller, node, operation);
        let unique = self.last_unique.get();
        self.in_flight.set(self.in_flight.get() + 1);
        let reply =
            self.scheduler.await_reply(caller, receiver).await.unwrap_or(Reply::Error(Errno(libc::ENOTCONN)));
        self.in_flight.set(self.in_flight.get() - 1);
        // Most of all where it hurts: when a recall could overtake a timeout.
        let has_timeout =
            matches!(&reply, Reply::Entry(entry) if !entry.entry_valid.max(entry.attr_valid).is_zero());
        let is_late = has_timeout && self.env.is_chaos.get() && self.env.chance(700);
        let delay = if is_late { CONSUMPTION_MS_MAX } else { self.scheduling_delay() };
        self.env
            .log(|| format!("kernel {} #{unique} is consumed in {delay} ms: {}", self.mount, brief(&reply)));
        self.wait_for_processor(caller, delay).await;
        let (subject, valid) = match &reply {
            Reply::Entry(entry) | Reply::Created(entry, _) => {
                (entry.node, entry.entry_valid.max(entry.attr_valid))
            }
            Reply::Attributes(_, valid) => (node, *valid),
            _ => (node, Duration::ZERO),
        };
        self.check_timeout(valid);
        if !valid.is_zero() {
            self.starve_borrower(caller, subject).await;
        }
        match reply {
            Reply::Error(errno) => {
                self.env.exercise(Invariant::AbsentNamesAreNotCached, errno == Errno::ENOENT);
                Err(errno)
            }
            Reply::Entry(entry) if entry.node == 0 => {
                self.env.exercise(Invariant::AbsentNamesAreNotCached, true);
                if !entry.entry_valid.is_zero() {
                    self.env.fail(
                        Invariant::AbsentNamesAreNotCached,
                        &format!("mount {} gave {entry:?}", self.mount),
                    );
                }
                Err(Errno::ENOENT)
            }
            reply => Ok(reply),
        }
    }

    /// How long a thread waits for a processor.
    fn scheduling_delay(&self) -> u64 {
        match self.env.below(100) {
            0..6 if self.env.is_chaos.get() => self.env.below(CONSUMPTION_MS_MAX),
            0..25 => self.env.below(4),
            _ => 0,
        }
    }

    /// When a timeout ends that begins now.
    pub(super) fn expiry(&self, valid: Duration) -> Duration {
        if valid.is_zero() { valid } else { self.clock.monotonic() + valid + TICKS }
    }

    /// Checks a timeout at the time at which a caller that is not starved takes it.
    pub(super) fn check_timeout(&self, valid: Duration) {
        if valid.is_zero() {
            return;
        }
        let (expiry, horizon) = (self.expiry(valid), self.horizon.get());
        self.env.exercise(Invariant::TimeoutsEndByTheHorizon, true);
        if expiry > horizon {
            let details =
                format!("mount {} gave {valid:?}, which ends {:?} too late", self.mount, expiry - horizon);
            self.env.fail(Invariant::TimeoutsEndByTheHorizon, &details);
        }
    }

    /// Whether something that expires then may be used now.
    pub(super) fn is_valid(&self, expires: &Cell<Duration>) -> bool {
        let is_valid = self.clock.monotonic() < expires.get();
        self.env.counts.borrow_mut().cache_hits += u64::from(is_valid);
        is_valid
    }

    /// Makes the kernel ignore the attributes of requests that are in flight.
    pub(super) fn bump_version(&self, inode: &Inode) {
        self.version.set(self.version.get() + 1);
        inode.version.set(self.version.get());
    }

    /// `fuse_change_attributes`. `asked_at` is the version when the request was sent, for the replies that check it.
    pub(super) fn set_attributes(
        &self,
        inode: &Rc<Inode>,
        stat: Stat,
        valid: Duration,
        asked_at: Option<u64>,
    ) {
        if inode.ignores(asked_at) {
            return;
        }
        self.bump_version(inode);
        inode.expires.set(self.expiry(valid));
        let old = inode.stat.replace(stat);
        // AUTO_INVAL_DATA
        if (old.size, old.mtime) != (stat.size, stat.mtime) {
            inode.pages.take();
            if inode.filling.get().is_some() {
                let inode = inode.clone();
                self.executor.spawn(async move { inode.drop_pages(0..u64::MAX).await });
            }
        }
    }

    /// The same. On an overloaded machine it takes Linux's steps one by one: the size, the zeros after it, the pages.
    pub(super) async fn take_attributes(
        &self,
        caller: Caller,
        inode: &Rc<Inode>,
        (stat, valid): (Stat, Duration),
        asked_at: Option<u64>,
    ) {
        if inode.ignores(asked_at)
            || !self.scheduler.is_overloaded.get()
            || inode.stat.get().size == stat.size
        {
            return self.set_attributes(inode, stat, valid, asked_at);
        }
        inode.stat.set(stat);
        self.set_attributes(inode, stat, valid, asked_at);
        if self.env.chance(250) {
            self.starve(caller).await;
        }
        // `truncate_pagecache`
        let last = stat.size / PAGE;
        if inode.filling.get().is_some_and(|page| page >= last) {
            drop(self.scheduler.await_page(caller, inode.page_lock.lock()).await);
        } else if inode.pages.borrow().contains_key(&last) && self.env.chance(250) {
            self.await_starved_holder(caller, inode, last).await;
        }
        let is_data_lost = inode.pages.borrow().get(&last).is_some_and(|page| {
            let tail = &mut page.borrow_mut()[(stat.size % PAGE) as usize..];
            let has_data = tail.iter().any(|byte| *byte != 0);
            tail.fill(0);
            has_data
        });
        // Most of all where it hurts.
        if is_data_lost {
            self.starve(caller).await;
        }
        self.preempt(caller).await;
        self.scheduler.await_page(caller, inode.drop_pages(0..u64::MAX)).await;
    }

    /// A thread of the mount asks for the attributes, unless the inode has wanted ones.
    async fn correct(
        self: &Rc<Self>,
        inode: &Rc<Inode>,
        is_wanted: impl Fn(Stat) -> bool,
        patience: Duration,
    ) {
        let has_asked = Rc::new(Cell::new(is_wanted(inode.stat.get())));
        if !has_asked.get() {
            let (asking, inode, has_asked) = (self.clone(), inode.clone(), has_asked.clone());
            self.executor.spawn(async move {
                let _ = asking.ask_attributes(asking.scheduler.new_daemon_thread(), &inode, None).await;
                has_asked.set(true);
            });
        }
        let deadline = self.clock.monotonic() + patience;
        while !has_asked.get() && !is_wanted(inode.stat.get()) && self.clock.monotonic() < deadline {
            self.executor.sleep(1).await;
        }
    }

    /// On an overloaded machine: a direct write drops its pages before its request, and after it.
    pub(super) async fn drop_written_pages(&self, caller: Caller, inode: &Inode, bytes: Range<u64>) {
        if self.scheduler.is_overloaded.get() {
            self.preempt(caller).await;
            self.scheduler.await_page(caller, inode.drop_pages(bytes)).await;
            self.preempt(caller).await;
        }
    }

    /// `fuse_iget`
    pub(super) fn instantiate(&self, found: &Found, asked_at: Option<u64>) -> Rc<Inode> {
        let inode = self.inode(found.node).unwrap_or_else(|| Inode::new(found.node, &self.queue));
        self.inodes.borrow_mut().insert(found.node, Rc::downgrade(&inode));
        inode.lookups.set(inode.lookups.get() + 1);
        self.set_attributes(&inode, found.stat, found.attr_valid, asked_at);
        inode
    }

    /// Gives back a lookup that the kernel has no use for.
    pub(super) fn forget(&self, node: u64) {
        self.queue.borrow_mut().push_back(Message::Forget { node, lookups: 1 });
    }

    pub(super) fn inode(&self, node: u64) -> Option<Rc<Inode>> {
        self.inodes.borrow().get(&node)?.upgrade()
    }

    /// A node whose attributes are still valid, and have been since `version` was drawn.
    pub(super) fn unchanged_since(&self, version: u64) -> Option<u64> {
        let inodes: Vec<Rc<Inode>> = self.inodes.borrow().values().filter_map(Weak::upgrade).collect();
        let is_kept = |inode: &&Rc<Inode>| {
            inode.version.get() <= version && self.clock.monotonic() < inode.expires.get()
        };
        inodes.iter().find(is_kept).map(|inode| inode.node)
    }

    /// Memory is short: drops some of the names that nobody uses.
    pub(super) fn shrink(&self) {
        self.inodes.borrow_mut().retain(|_, inode| inode.strong_count() > 0);
        let inodes: Vec<Rc<Inode>> = self.inodes.borrow().values().filter_map(Weak::upgrade).collect();
        let is_used =
            |dentry: &Rc<Dentry>| Rc::strong_count(dentry) > 1 || !dentry.inode.children.borrow().is_empty();
        for inode in inodes {
            inode.children.borrow_mut().retain(|_, dentry| is_used(dentry) || self.env.chance(500));
        }
    }

    fn notified(&self, known: Known, what: impl FnOnce() -> String) -> Known {
        self.env.counts.borrow_mut().invalidations += u64::from(known == Known::Yes);
        self.env.log(|| format!("kernel {} is told to {}: {known:?}", self.mount, what()));
        known
    }

    /// The part of `fuse_reverse_inval_inode` that does not block.
    fn invalidate_attributes(&self, node: u64) -> Option<Rc<Inode>> {
        let inode = self.inode(node)?;
        self.bump_version(&inode);
        inode.expire();
        Some(inode)
    }

    /// `fuse_reverse_inval_entry`
    async fn invalidate_entry(&self, parent: u64, name: &str, expire_only: bool) -> Known {
        while self.scheduler.starved_directory.get() == Some(parent) {
            self.executor.sleep(100).await;
        }
        let Some(parent) = self.inode(parent) else { return Known::No };
        let _lock = parent.lock.write().await;
        let Some(dentry) = parent.children.borrow().get(name).cloned() else { return Known::No };
        parent.expire();
        dentry.expires.set(Duration::ZERO);
        if !expire_only {
            parent.children.borrow_mut().remove(name);
            dentry.inode.children.take();
        }
        Known::Yes
    }
}

/// The daemon's way to its kernel.
pub(super) struct Notifier(pub(super) Rc<Kernel>);

impl Notifier {
    /// Sends a notification from another thread of the daemon.
    fn blocking(
        &self,
        what: String,
        notify: impl AsyncFnOnce(&Kernel) -> Known + 'static,
    ) -> LocalFuture<Known> {
        let (kernel, (sender, known)) = (self.0.clone(), oneshot::channel());
        self.0.executor.spawn(async move {
            kernel.in_flight.set(kernel.in_flight.get() + 1);
            kernel.executor.sleep(kernel.scheduling_delay()).await;
            let known = notify(&kernel).await;
            kernel.in_flight.set(kernel.in_flight.get() - 1);
            let _ = sender.send(kernel.notified(known, || what));
        });
        Box::pin(async move { known.await.unwrap_or(Known::No) })
    }
}

impl simulation::Kernel for Notifier {
    fn invalidate_pages(&self, node: u64, range: Range<u64>) -> LocalFuture<Known> {
        self.blocking(format!("drop the pages {range:?} of {node}"), async move |kernel| {
            let Some(inode) = kernel.invalidate_attributes(node) else { return Known::No };
            inode.drop_pages(range).await;
            Known::Yes
        })
    }

    fn retrieve(&self, node: u64, range: Range<u64>) -> bytes::Bytes {
        self.0.inode(node).map(|inode| inode.retrieve(range)).unwrap_or_default()
    }

    fn correct_size(
        &self,
        node: u64,
        wanted: RangeInclusive<u64>,
        patience: Duration,
    ) -> LocalFuture<Option<u64>> {
        let (kernel, (sender, size)) = (self.0.clone(), oneshot::channel());
        self.0.executor.spawn(async move {
            let Some(inode) = kernel.inode(node).filter(|_| !kernel.is_detached.get()) else { return };
            if !wanted.contains(&inode.stat.get().size) {
                let counts = &mut *kernel.env.counts.borrow_mut();
                *(if *wanted.start() == 0 { &mut counts.lowered } else { &mut counts.raised }) += 1;
            }
            kernel.correct(&inode, |stat| wanted.contains(&stat.size), patience).await;
            let _ = sender.send(inode.stat.get().size);
        });
        Box::pin(async move { size.await.ok() })
    }

    fn correct_permissions(&self, node: u64, attr: Attr, patience: Duration) -> LocalFuture<Option<bool>> {
        let (kernel, (sender, is_taken)) = (self.0.clone(), oneshot::channel());
        self.0.executor.spawn(async move {
            let Some(inode) = kernel.inode(node).filter(|_| !kernel.is_detached.get()) else { return };
            let is_current = |stat: Stat| (stat.mode, stat.uid, stat.gid) == (attr.mode, attr.uid, attr.gid);
            kernel.correct(&inode, is_current, patience).await;
            let _ = sender.send(is_current(inode.stat.get()));
        });
        Box::pin(async move { is_taken.await.ok() })
    }

    fn knock(&self, node: u64) -> LocalFuture<bool> {
        let (kernel, (sender, answered)) = (self.0.clone(), oneshot::channel());
        self.0.executor.spawn(async move {
            let Some(inode) = kernel.inode(node).filter(|_| !kernel.is_detached.get()) else { return };
            let (_lock, caller) = (inode.lock.write().await, kernel.scheduler.new_daemon_thread());
            let reply = kernel.request(caller, node, Operation::RemoveXattr { name: KNOCK.into() }).await;
            let _ = sender.send(reply == Err(Errno(libc::ENODATA)));
        });
        Box::pin(async move { answered.await.unwrap_or(false) })
    }

    fn touch(&self, node: u64) -> LocalFuture<bool> {
        let (kernel, (sender, answered)) = (self.0.clone(), oneshot::channel());
        self.0.executor.spawn(async move {
            let Some(inode) = kernel.inode(node).filter(|_| !kernel.is_detached.get()) else { return };
            let change = SetAttr { atime: Some(TimeOrNow::Now), ..SetAttr::default() };
            kernel.env.counts.borrow_mut().placed_mtimes += 1;
            let _ = sender
                .send(kernel.setattr(kernel.scheduler.new_daemon_thread(), &inode, change).await.is_ok());
        });
        Box::pin(async move { answered.await.unwrap_or(false) })
    }

    fn is_reachable(&self) -> bool {
        !self.0.is_detached.get()
    }

    fn lacks_mapping(&self, thread: u32) -> bool {
        self.0.scheduler.senders.borrow().contains(&thread)
    }

    fn activity(&self, thread: u32) -> Activity {
        self.0.scheduler.activity(thread)
    }

    fn threads_with_descriptor(&self, node: u64) -> Vec<u32> {
        self.0.scheduler.searched.borrow_mut().insert(node);
        let descriptors = self.0.scheduler.descriptors.borrow();
        descriptors.values().filter(|(open, _)| *open == node).map(|(_, thread)| *thread).collect()
    }

    fn invalidate_attributes(&self, node: u64) -> Known {
        let known = self.0.invalidate_attributes(node).map_or(Known::No, |_| Known::Yes);
        self.0.notified(known, || format!("drop the attributes of {node}"))
    }

    fn invalidate_entry(&self, parent: u64, name: &[u8], expire_only: bool) -> LocalFuture<Known> {
        let name = String::from_utf8_lossy(name).into_owned();
        self.0.env.exercise(Invariant::OnlyRemovedNamesAreInvalidated, parent == ROOT_NODE);
        // The workloads remove nothing from the root.
        if parent == ROOT_NODE && !expire_only {
            let details = format!("mount {} invalidated /{name}", self.0.mount);
            self.0.env.fail(Invariant::OnlyRemovedNamesAreInvalidated, &details);
        }
        let what = format!("{} {name} in {parent}", if expire_only { "expire" } else { "drop" });
        self.blocking(what, async move |kernel| kernel.invalidate_entry(parent, &name, expire_only).await)
    }
}

/// The daemon looks at the opcodes of changes only.
fn opcode_of(operation: &Operation) -> u32 {
    match operation {
        Operation::Write(_) => opcode::WRITE,
        Operation::SetAttr(_) => opcode::SETATTR,
        Operation::SetXattr { .. } => opcode::SETXATTR,
        Operation::Open { .. } => opcode::OPEN,
        Operation::Create { .. } => opcode::CREATE,
        Operation::MkDir { .. } => opcode::MKDIR,
        Operation::Link { .. } => opcode::LINK,
        Operation::Unlink { .. } => opcode::UNLINK,
        Operation::RmDir { .. } => opcode::RMDIR,
        Operation::FsyncDir { .. } => opcode::FSYNCDIR,
        Operation::Rename { .. } => opcode::RENAME,
        Operation::Fsync { .. } => opcode::FSYNC,
        Operation::Flush { .. } => opcode::FLUSH,
        _ => opcode::GETATTR,
    }
}

/// For the trace: without long data.
fn brief(message: &impl std::fmt::Debug) -> String {
    format!("{message:?}").chars().take(700).collect()
}
