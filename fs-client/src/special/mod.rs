//! The directory `.zabfs` at the root of every mount: not listed, always reachable by name.
//!
//! | path | what |
//! |---|---|
//! | `.zabfs/{locks,rwlocks,elections}/NAME` | opening takes the lock ([`locks`]) |
//! | `.zabfs/queues/NAME`, `.zabfs/barriers/NAME@N` | records in order; waiting for N parties (`queues`, `barriers`) |
//! | `.zabfs/lines/NAME` | the same queue, with one record for each line that is written (`lines`) |
//! | `.zabfs/work/NAME` | the same queue, whose record is deleted only by writing `ack` |
//! | `.zabfs/services/NAME/ID` | exists while its creator has it open (`services`) |
//! | `.zabfs/watch/PATH` | the changes of a path (`watches`) |
//! | `.zabfs/fenced/LOCK/TOKEN/` | the tree, while the token holds the lock (`fs::fenced`) |
//! | `.zabfs/{health,map,sessions}` | parts of the cluster's state |
//! | `.zabfs/status` | the cluster, as `zabfs status` prints it; the last known state when servers are gone |
//! | `.zabfs/metrics` | this mount's metrics, for Prometheus |
//! | `.zabfs/waiting` | requests of this mount that are not answered yet |
//! | `.zabfs/errors` | whether the mount is stopped after a loss; writing `resume` ends that |
//! | `.zabfs/sync` | reading it returns when everything that this mount wrote is on stable storage |
//!
//! Its node ids are outside the cluster's range ([`InodeId::LOCAL_BASE`] and up). It cannot be renamed or removed,
//! and nobody can create a `.zabfs` at the root of a mount: EPERM.

mod attributes;
mod barriers;
mod broken;
mod feed;
mod flock;
mod lines;
mod listing;
mod locks;
mod nodes;
mod queues;
mod replay;
mod services;
mod sizes;
mod text;
mod watches;

pub(crate) use locks::SpecialHandle;
pub(crate) use nodes::Node;

use crate::fs::{ALWAYS_READY, Answer, Handle, ROOT_NODE, UNCACHED, ViewId, ZabFs};
use crate::fuse::abi::fopen;
use crate::fuse::operation::Write;
use crate::fuse::{Entry, Interrupt, Opened, Operation, Reply, RequestHeader};
use crate::meta::status::into_stale;
use crate::os;
use bytes::Bytes;
use locks::{Parked, What};
use nodes::{Family, Nodes, Report};
use protocol::coordination::{Kind, VALUE_BYTES_MAX};
use protocol::meta::{ClusterStatus, LockResource};
use protocol::{Errno, InodeId, Timestamp};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Name of the directory.
pub(crate) const NAME: &[u8] = b".zabfs";

pub(crate) const ROOT: u64 = InodeId::LOCAL_BASE;

/// Reads that end, whatever the servers do, within this time.
const STATUS_PATIENCE: Duration = Duration::from_millis(900);
/// The same when it is known that no server leads.
const UNREACHED_PATIENCE: Duration = Duration::from_millis(300);

/// What `.zabfs` remembers.
pub(crate) struct Special {
    nodes: RefCell<Nodes>,
    /// Interrupted waits that keep their place for a moment.
    parked: RefCell<Vec<Parked>>,
    interrupted: barriers::Interrupted,
    replays: replay::Replays,
    since: Timestamp,
    owner: (u32, u32),
}

impl Default for Special {
    fn default() -> Self {
        Self {
            nodes: RefCell::default(),
            parked: RefCell::default(),
            interrupted: Default::default(),
            replays: Default::default(),
            since: now(),
            owner: os::own_ids(),
        }
    }
}

/// Whether a node id is one of `.zabfs`.
pub(crate) fn is_local(node: u64) -> bool {
    node >= InodeId::LOCAL_BASE
}

/// The node of a file that is never empty, and that needs no server.
pub(crate) fn local_report() -> u64 {
    nodes::fixed_id(&Node::Report(Report::Map)).expect("every report has a fixed node")
}

impl Special {
    /// Grants that nobody came for are gone with the session.
    pub(crate) fn lose_session(&self) {
        drop(self.parked.take());
    }

    /// The id of a node, with one more reference of the kernel.
    pub(crate) fn lookup(&self, node: Node) -> u64 {
        self.nodes.borrow_mut().lookup(node)
    }

    pub(crate) fn forget(&self, node: u64, lookups: u64) {
        self.nodes.borrow_mut().forget(node, lookups);
    }

    pub(crate) fn id(&self, node: &Node) -> Option<u64> {
        self.nodes.borrow().id(node)
    }

    pub(crate) fn node(&self, id: u64) -> Option<Node> {
        self.nodes.borrow().get(id)
    }

    /// The node for the other end of a link or rename in the tree. After EXDEV, `mv` copies.
    pub(crate) fn in_tree(&self, id: u64) -> Result<u64, Errno> {
        match self.node(id) {
            _ if !is_local(id) => Ok(id),
            Some(Node::Fenced(ViewId { gate: None, .. }, outside)) => Ok(outside),
            Some(Node::Fenced(..)) => Err(Errno::EXDEV),
            _ if crate::engine::is_alias(InodeId(id)) => Err(Errno::EXDEV),
            _ => Err(Errno::EPERM),
        }
    }
}

impl ZabFs {
    /// Whether a name is `.zabfs` itself.
    pub(crate) fn is_special(&self, parent: u64, name: &[u8]) -> bool {
        parent == ROOT_NODE && name == NAME
    }

    pub(crate) fn special_root(&self) -> Entry {
        self.special_entry(Node::Root)
    }

    /// An operation on a node of `.zabfs`.
    pub(crate) async fn special_operation(
        self: &Rc<Self>,
        request: RequestHeader,
        operation: Operation,
        interrupt: Interrupt,
    ) -> Result<Reply, Errno> {
        let id = request.node;
        let node = match self.special.node(id) {
            Some(Node::Fenced(view, node)) => {
                return Box::pin(self.answer_in_view((view, node), request, operation, interrupt)).await;
            }
            Some(node) => node,
            None => return self.release_forgotten(request, operation, interrupt).await,
        };
        match operation {
            Operation::Lookup { name } => self.special_lookup(id, node, name).await,
            // Only `lseek` names its handle, and it would use the kernel's size. Opening to append tolerates this error.
            Operation::GetAttr { handle: Some(handle) } if !node.is_directory() => {
                let What::Value(value) = &self.special_handle(handle)?.what else {
                    return Err(Errno(libc::ESPIPE));
                };
                let attr = sizes::for_kernel(&node, self.special_attr(id, &node).await?);
                Ok(Reply::Attributes(protocol::Attr { size: value.len() as u64, ..attr }, UNCACHED))
            }
            Operation::GetAttr { .. } => {
                Ok(Reply::Attributes(self.special_stat(request, &node).await?, UNCACHED))
            }
            Operation::Statx { .. } => Ok(Reply::Statx(self.special_stat(request, &node).await?, UNCACHED)),
            Operation::SetAttr(change) => self.special_setattr(request, &node, &change).await,
            Operation::Open { flags, .. } => {
                if flags as i32 & libc::O_TRUNC != 0 {
                    self.special.nodes.borrow_mut().note_changed(id);
                }
                let opened = self.special_open(request, node, flags, interrupt).await?;
                if self.kernel.loses_position_of(request.pid) {
                    self.special_handle(opened.handle)?.position.set(Some(0));
                }
                Ok(Reply::Opened(opened))
            }
            // Every other name that can be opened exists already.
            Operation::Create { name, flags, mode, umask, .. } => match node {
                Node::Named(Family::Services, service) => {
                    self.check_fence(request.pid, &interrupt).await?;
                    self.create_instance(request, service, name, flags, mode & !umask).await
                }
                _ => Err(Errno::EPERM),
            },
            Operation::Unlink { name } if matches!(node, Node::Family(family) if family.kind() == Some(Kind::Lock)) => {
                self.remove_lock(request, name, &interrupt).await
            }
            Operation::Read { handle, offset, size, flags, lock_owner } => {
                match &self.special_handle(handle)?.what {
                    What::Value(_) => self.special_read(handle, offset, size).await,
                    // The kernel reads for its page cache, which would keep the answer.
                    _ if lock_owner.is_none() => Err(Errno::EINVAL),
                    What::Queue(queue) => {
                        queue.note_reader(request.pid);
                        queue.feed.read(size, flags, &interrupt, || self.start_consuming(queue)).await
                    }
                    What::Watch(watch) => {
                        watch.feed.read(size, flags, &interrupt, || self.start_watching(watch)).await
                    }
                    what => {
                        if matches!(what, What::Report(Report::Sync)) {
                            // It reports a loss only once.
                            interrupt.note_effect();
                        }
                        self.special_read(handle, offset, size).await
                    }
                }
            }
            Operation::Write(write) => self.special_write(request, &node, &write, &interrupt).await,
            Operation::Poll { handle, poll_handle, events, notify } => {
                self.special_poll(handle, events, notify.then_some(poll_handle)).await.map(Reply::Poll)
            }
            Operation::Flush { handle, lock_owner } => {
                let special = self.special_handle(handle)?;
                special.sharers.leave(lock_owner);
                match &special.what {
                    What::Queue(queue) => queue.flush(request.pid),
                    What::Lines(lines) => lines.flush(request.pid),
                    _ => {}
                }
                Ok(Reply::Done)
            }
            Operation::Release { handle, .. } => self.special_release(handle).await,
            Operation::OpenDir { .. } => self.special_opendir(id, node).await,
            Operation::ReadDir { handle, offset, size, plus } => {
                self.special_readdir(handle, offset, size, plus)
            }
            Operation::ReleaseDir { handle, .. } => {
                self.handles.remove(handle);
                Ok(Reply::Done)
            }
            Operation::StatFs if id == ROOT => self.statfs_of_state().await,
            Operation::StatFs => self.statfs(InodeId::ROOT).await,
            Operation::Fsync { .. } | Operation::FsyncDir { .. } => Ok(Reply::Done),
            Operation::GetXattr { name, size } => match node {
                Node::Named(Family::Queues | Family::Work | Family::Lines, queue)
                    if name == queues::RECORDS_XATTR =>
                {
                    self.settle_lines().await;
                    self.backlog_xattr(queue, size).await
                }
                _ => Err(Errno::ENODATA),
            },
            Operation::RemoveXattr { .. } => Err(Errno::ENODATA),
            Operation::ListXattr { size: 0 } => Ok(Reply::XattrSize(0)),
            Operation::ListXattr { .. } => Ok(Reply::Data(Bytes::new())),
            Operation::Ioctl { .. } => Err(Errno::ENOTTY),
            Operation::ReadLink => Err(Errno::EINVAL),
            Operation::SetLock { lock, wait } => {
                flock::LockCall { fs: self, request, caller: &interrupt }.run(&node, lock, wait).await
            }
            Operation::GetLock(_)
            | Operation::SetXattr { .. }
            | Operation::CopyFileRange { .. }
            | Operation::Fallocate { .. } => Err(Errno::EOPNOTSUPP),
            // Answering ENOSYS once would switch the operation off for the whole mount, where that is meant too.
            Operation::Access { .. } | Operation::SyncFs => Err(Errno::ENOSYS),
            // A special file has no holes.
            Operation::Seek { offset, whence, .. } => match self.special_attr(id, &node).await?.size {
                size if offset >= size => Err(Errno::ENXIO),
                size => Ok(Reply::Seek(if whence as i32 == libc::SEEK_HOLE { size } else { offset })),
            },
            _ => Err(Errno::EPERM),
        }
    }

    /// The dispatcher forgets the node of a CREATE whose caller is gone, and then releases its handle.
    async fn release_forgotten(
        self: &Rc<Self>,
        request: RequestHeader,
        operation: Operation,
        interrupt: Interrupt,
    ) -> Answer {
        let Operation::Release { handle, .. } = operation else { return Err(Errno::ESTALE) };
        match self.handles.file(handle) {
            Ok(file) => {
                let request = RequestHeader { node: self.node_id(file.inode()), ..request };
                Box::pin(self.view_operation(ViewId::default(), request, operation, interrupt)).await
            }
            Err(_) => self.special_release(handle).await,
        }
    }

    async fn special_open(
        self: &Rc<Self>,
        request: RequestHeader,
        node: Node,
        flags: u32,
        interrupt: Interrupt,
    ) -> Result<Opened, Errno> {
        let writes = flags as i32 & libc::O_ACCMODE != libc::O_RDONLY;
        let what = match node {
            Node::Named(family, name) => match family {
                Family::Locks if !writes => What::LockState(name),
                Family::Elections if !writes => {
                    What::Value(self.meta.lock_report(LockResource::Named(name)).await?.value)
                }
                Family::Locks | Family::RwLocks | Family::Elections => {
                    return self.take_lock(request, name, flags, interrupt).await;
                }
                Family::Work if flags as i32 & libc::O_ACCMODE != libc::O_RDWR => return Err(Errno::EINVAL),
                Family::Queues | Family::Work => {
                    return Ok(self.open_queue(request, name, flags, family == Family::Work));
                }
                Family::Lines if flags as i32 & libc::O_ACCMODE != libc::O_WRONLY => {
                    return Err(Errno::EINVAL);
                }
                Family::Lines => {
                    let lines = What::Lines(lines::LinesHandle::new(name));
                    let opened = self.special_opened(self.engine.files.next_number(), request.node, lines);
                    return Ok(Opened { flags: feed::FEED_FLAGS, ..opened });
                }
                Family::Barriers => self
                    .pass_barrier(request, name, flags, &interrupt)
                    .await
                    .map(|()| What::Value(Bytes::new()))?,
                Family::Services | Family::Fenced => return Err(Errno::EISDIR),
            },
            Node::Instance(service, id) => return self.open_instance(request, service, id, flags).await,
            Node::WatchFile(watched, after) => {
                return self.open_watch(request, &watched.path, after, flags).await;
            }
            Node::Report(Report::Errors) => What::Report(Report::Errors),
            _ if writes => return Err(Errno::EACCES),
            Node::Report(report) => What::Report(report),
            _ => return Err(Errno::EISDIR),
        };
        Ok(self.special_opened(self.engine.files.next_number(), request.node, what))
    }

    async fn special_write(
        self: &Rc<Self>,
        request: RequestHeader,
        node: &Node,
        write: &Write,
        caller: &Interrupt,
    ) -> Answer {
        let special = self.special_handle(write.handle)?;
        special.check()?;
        let value = || match write.data.len() {
            0..=VALUE_BYTES_MAX => Ok(Bytes::copy_from_slice(&write.data)),
            _ => Err(Errno::EMSGSIZE),
        };
        match (&special.what, node) {
            (What::Queue(queue), _) => {
                self.check_fence(request.pid, caller).await?;
                self.write_to_queue(queue, &write.data).await?;
            }
            (What::Lines(lines), _) => {
                return lines.write(self, request.pid, &write.data, caller).await;
            }
            (What::Instance(registration), _) => {
                self.check_fence(request.pid, caller).await?;
                registration.update(value()?).await?;
            }
            (What::Lock { name, owner, .. }, Node::Named(Family::Elections, _)) => {
                self.meta
                    .coordinate(None, protocol::coordination::Op::Publish(name.clone(), *owner, value()?))
                    .await?;
            }
            (What::Report(Report::Errors), _) if ![0, self.special.owner.0].contains(&request.uid) => {
                return Err(Errno::EPERM);
            }
            (What::Report(Report::Errors), _) if self.meta.is_ousted() => return Err(Errno::ESTALE),
            (What::Report(Report::Errors), _) if write.data.trim_ascii() == b"resume" => self.resume(),
            (What::Report(Report::Errors), _) => return Err(Errno::EINVAL),
            (What::Watch(_), _) => self.special.replays.announce(write.handle, request.pid, &write.data)?,
            // The lock is the message; what is written to it is not kept.
            _ => {}
        }
        Ok(Reply::Written(write.data.len() as u32))
    }

    /// Waits for the records that writers of `.zabfs/lines` are storing.
    pub(crate) async fn settle_lines(&self) {
        for special in self.handles.specials() {
            if let What::Lines(lines) = &special.what {
                lines.settle().await;
            }
        }
    }

    async fn special_poll(
        self: &Rc<Self>,
        handle: u64,
        events: u32,
        notify: Option<u64>,
    ) -> Result<u32, Errno> {
        const WRITABLE: u32 = (libc::POLLOUT | libc::POLLWRNORM) as u32;
        Ok(match &self.special_handle(handle)?.what {
            What::Queue(queue) if queue.may_read && events & ALWAYS_READY & !WRITABLE != 0 => {
                self.start_consuming(queue);
                queue.feed.poll(notify).await | WRITABLE
            }
            What::Queue(_) => WRITABLE,
            What::Watch(watch) => {
                self.start_watching(watch);
                watch.feed.poll(notify).await
            }
            _ => ALWAYS_READY,
        })
    }

    fn special_opened(&self, number: u64, node: u64, what: What) -> Opened {
        let node = self.special.node(node).map_or(node, |known| sizes::inode_number(node, &known).0);
        // FLUSH tells of a process that ends without unlocking.
        let flushes = if matches!(what, What::Lock { .. } | What::LockState(_)) { 0 } else { fopen::NOFLUSH };
        self.handles.insert(number, Handle::Special(Rc::new(SpecialHandle::new(what).on(number, node))));
        Opened { handle: number, flags: fopen::DIRECT_IO | flushes }
    }

    fn special_handle(&self, number: u64) -> Result<Rc<SpecialHandle>, Errno> {
        match self.handles.get(number) {
            Some(Handle::Special(special)) => Ok(special),
            _ => Err(Errno::EBADF),
        }
    }

    async fn special_read(self: &Rc<Self>, handle: u64, offset: u64, size: u32) -> Result<Reply, Errno> {
        let special = self.special_handle(handle)?;
        special.check()?;
        let position = special.position.get().filter(|_| offset == 0);
        let offset = position.unwrap_or(offset);
        // What a reader gets in pieces is of one moment: the one of its first piece.
        if let What::Value(value) = &special.what {
            special.text.replace(value.clone());
        } else if offset == 0 {
            let text = match &special.what {
                What::Report(Report::Status) => self.status_text().await,
                What::Report(Report::Health) => text::health(self.current_status().await.as_ref()),
                What::Report(Report::Map) => text::map(&self.meta.map().current()),
                What::Report(Report::Sessions) => {
                    let status = self.current_status().await.or_else(|| self.meta.last_status());
                    text::sessions(&status.map(|status| status.sessions).unwrap_or_default())
                }
                What::Report(Report::Metrics) => self.metrics().into_text(),
                What::Report(Report::Errors) => self.stop_text(),
                What::Report(Report::Waiting) => self.waiting_text(),
                What::Report(Report::Sync) => {
                    self.syncfs().await?;
                    "everything that this mount wrote is on stable storage\n".to_owned()
                }
                What::LockState(name) => self.lock_text(name).await?,
                What::Lock { token, .. } => {
                    self.confirm_held(&special).await?;
                    format!("{token}\n")
                }
                What::Directory(_) => return Err(Errno::EISDIR),
                What::Value(_) | What::Instance(_) | What::Queue(_) | What::Lines(_) | What::Watch(_) => {
                    String::new()
                }
            };
            special.text.replace(Bytes::from(text));
        }
        let text = special.text.borrow();
        if position.is_some() {
            special.position.set(Some((text.len() as u64).min(offset + u64::from(size))));
        }
        let start = usize::try_from(offset).unwrap_or(usize::MAX).min(text.len());
        let end = start.saturating_add(size as usize).min(text.len());
        Ok(Reply::Data(text.slice(start..end)))
    }

    /// `None` if no server answers in time.
    async fn current_status(&self) -> Option<ClusterStatus> {
        let patience = if self.meta.is_reachable() { STATUS_PATIENCE } else { UNREACHED_PATIENCE };
        self.meta.cluster_status(patience).await
    }

    async fn status_text(&self) -> String {
        let (status, reminders) =
            futures_util::future::join(self.current_status(), self.engine.files.rescues().reminders()).await;
        let reached = status.is_some();
        let cluster =
            text::status(reached, status.or_else(|| self.meta.last_status().map(into_stale)).as_ref());
        cluster
            + &text::reads(self.engine.files.read_counts())
            + &text::cache(self.meta.cache_usage())
            + &text::mode(self.meta.behind_usage(), self.engine.files.buffered_bytes())
            + self.write_through().describe()
            + &self.stop_text()
            + &reminders.into_iter().map(|reminder| reminder + "\n").collect::<String>()
            + self.kernel.limitations().describe_sync()
            + &self.kernel.limitations().describe()
    }

    fn waiting_text(&self) -> String {
        let requests = self.waiting.list(std::time::Instant::now());
        let leases: Vec<_> = self
            .meta
            .lease_waits()
            .into_iter()
            .map(|wait| (self.node_id(wait.subject), wait.queued))
            .collect();
        text::waiting(&requests, &leases, self.meta.unanswered_writes(), self.engine.files.unsynced_groups())
            + &text::grace_periods(&self.awaited_threads())
    }
}

fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp { seconds: since.as_secs() as i64, nanoseconds: since.subsec_nanos() }
}
