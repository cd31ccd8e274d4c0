//! `.zabfs/queues/NAME`.
//!
//! A write appends one record. A descriptor that is read or polled waits for one record, and yields it and then EOF. The
//! record is deleted when the descriptor is closed, unless a part is unread or a process that opened or read it was killed.
//!
//! Below `.zabfs/work` closing deletes nothing. The reader writes `ack`, which returns when the record is deleted.

use super::feed::{FEED_FLAGS, Feed, Status};
use super::locks::What;
use crate::callers;
use crate::fs::{Answer, ZabFs};
use crate::fuse::abi::fopen;
use crate::fuse::fatal::{self, Exit};
use crate::fuse::{Opened, Reply, RequestHeader};
use crate::meta::MetaFailure;
use crate::meta::coordination::Claim;
use bytes::Bytes;
use protocol::coordination::{Op, RECORD_BYTES_MAX, Read, Reading, Target};
use protocol::{EntryName, Errno};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

/// The extended attribute with the number of a queue's records.
pub(super) const RECORDS_XATTR: &[u8] = b"zabfs.records";
/// Most threads of which a descriptor remembers that they have read it.
const READERS_MAX: usize = 64;

/// An open queue.
pub(super) struct QueueHandle {
    name: EntryName,
    pub(super) feed: Feed,
    pub(super) may_read: bool,
    /// The threads that opened or read it, with their processes.
    readers: RefCell<BTreeMap<u32, u32>>,
    was_killed: Cell<bool>,
    /// It was opened below `.zabfs/work`.
    needs_ack: bool,
    /// The claim on the record that it has delivered, until that is acknowledged, and the mount's count of lost writes then.
    taken: RefCell<Option<(Rc<Claim>, u64)>>,
}

impl QueueHandle {
    pub(super) fn note_reader(&self, thread: u32) {
        let mut readers = self.readers.borrow_mut();
        if readers.len() < READERS_MAX {
            readers.entry(thread).or_insert_with(|| callers::process_of(thread));
        }
    }

    /// A thread closes a descriptor.
    pub(super) fn flush(&self, thread: u32) {
        let is_killed = fatal::exit_of(thread) == Some(Exit::Killed);
        if is_killed && self.readers.borrow().values().any(|reader| *reader == callers::process_of(thread)) {
            self.was_killed.set(true);
        }
    }
}

impl ZabFs {
    pub(super) fn open_queue(
        &self,
        request: RequestHeader,
        name: EntryName,
        flags: u32,
        needs_ack: bool,
    ) -> Opened {
        let may_read = flags as i32 & libc::O_ACCMODE != libc::O_WRONLY;
        let (feed, readers, was_killed, taken) = Default::default();
        let queue = QueueHandle { name, feed, may_read, readers, was_killed, needs_ack, taken };
        if may_read {
            queue.note_reader(request.pid);
        }
        let opened =
            self.special_opened(self.engine.files.next_number(), request.node, What::Queue(Rc::new(queue)));
        Opened { flags: FEED_FLAGS | if may_read { 0 } else { fopen::NOFLUSH }, ..opened }
    }

    pub(super) async fn write_to_queue(
        self: &Rc<Self>,
        queue: &QueueHandle,
        data: &[u8],
    ) -> Result<(), Errno> {
        if !queue.needs_ack {
            return self.enqueue(queue, data).await;
        }
        if data.trim_ascii() != b"ack" {
            return Err(Errno::EINVAL);
        }
        let (claim, losses) = queue.taken.borrow().clone().ok_or(Errno::ENODATA)?;
        // What the worker made of the record must not be lost after it.
        Box::pin(self.flush_mappings()).await;
        self.sync_everything().await?;
        if self.engine.files.losses() != losses {
            return Err(Errno::EIO);
        }
        claim.try_release(true).await?;
        Ok(())
    }

    async fn enqueue(&self, queue: &QueueHandle, record: &[u8]) -> Result<(), Errno> {
        if record.len() > RECORD_BYTES_MAX {
            return Err(Errno::EMSGSIZE);
        }
        let op = Op::Enqueue(queue.name.clone(), Bytes::copy_from_slice(record));
        Ok(self.meta.coordinate(self.engine.locks.binding(), op).await.map(drop)?)
    }

    /// Joins the queue's consumers, unless the descriptor has.
    pub(super) fn start_consuming(self: &Rc<Self>, queue: &Rc<QueueHandle>) {
        if queue.feed.begin() {
            let (fs, queue) = (self.clone(), queue.clone());
            tokio::task::spawn_local(async move {
                loop {
                    match fs.consume(&queue).await {
                        Ok(()) => return,
                        Err(MetaFailure::SessionLost) => {}
                        Err(failure) => {
                            return queue.feed.deliver(&fs, Bytes::new(), Status::Failed(failure.into()));
                        }
                    }
                }
            });
        }
    }

    /// Runs until the descriptor is closed.
    async fn consume(&self, queue: &QueueHandle) -> Result<(), MetaFailure> {
        let claim = Rc::new(Claim::make(&self.meta, Target::Record(queue.name.clone()), true).await?);
        if !claim.was_granted {
            queue.feed.wait();
        }
        let delivering = async {
            let record = claim.granted().await?;
            queue.taken.replace(Some((claim.clone(), self.engine.files.losses())));
            queue.feed.deliver(self, record, Status::Ended);
            std::future::pending::<Result<(), MetaFailure>>().await
        };
        let result = tokio::select! {
            biased;
            () = queue.feed.closed() => Ok(()),
            failed = delivering => failed,
        };
        claim.release(queue.feed.is_drained() && !queue.was_killed.get() && !queue.needs_ack).await;
        result
    }

    pub(super) async fn backlog_xattr(&self, name: EntryName, size: u32) -> Answer {
        let Reading::Backlog(records) = self.meta.read_coordination(Read::Backlog(name)).await? else {
            return Err(MetaFailure::Unexpected("a queue's length").into());
        };
        let text = records.to_string();
        match size as usize {
            0 => Ok(Reply::XattrSize(text.len() as u32)),
            size if size < text.len() => Err(Errno::ERANGE),
            _ => Ok(Reply::Data(text.into())),
        }
    }
}
