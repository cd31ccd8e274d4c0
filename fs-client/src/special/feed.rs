//! A descriptor whose data arrives from a task: blocking and non-blocking reads, and `poll`.

use crate::fs::{Answer, ZabFs};
use crate::fuse::abi::fopen;
use crate::fuse::{Interrupt, Reply};
use crate::watch;
use bytes::Bytes;
use protocol::Errno;
use std::cell::{Cell, RefCell};
use std::time::Duration;
use tokio::time::timeout;

/// It has no position, and shells read it without reading ahead.
pub(super) const FEED_FLAGS: u32 = fopen::DIRECT_IO | fopen::NONSEEKABLE | fopen::STREAM;
/// `poll` waits this long for the leader to say whether there is data already.
const POLL_TIMEOUT: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Status {
    /// No task fetches data.
    #[default]
    Idle,
    /// The leader has not answered yet.
    Asking,
    /// There is no data yet.
    Waiting,
    /// The buffer is all that there will be.
    Ended,
    Failed(Errno),
}

#[derive(Default)]
pub(super) struct Feed {
    buffer: RefCell<Bytes>,
    status: watch::Sender<Status>,
    is_closed: watch::Sender<bool>,
    /// What the kernel wants to be woken by.
    poll_handle: Cell<Option<u64>>,
}

impl Feed {
    /// Whether a task has to be started now.
    pub(super) fn begin(&self) -> bool {
        let begins = self.buffer.borrow().is_empty() && *self.status.borrow() == Status::Idle;
        if begins {
            self.status.send_replace(Status::Asking);
        }
        begins
    }

    pub(super) fn wait(&self) {
        self.status.send_if_modified(|status| std::mem::replace(status, Status::Waiting) != Status::Waiting);
    }

    /// The task's result.
    pub(super) fn deliver(&self, fs: &ZabFs, data: Bytes, next: Status) {
        self.buffer.replace(data);
        self.status.send_replace(next);
        if let Some(handle) = self.poll_handle.take() {
            fs.kernel.wake_poll(handle);
        }
    }

    /// Whether all data has been read.
    pub(super) fn is_drained(&self) -> bool {
        *self.status.borrow() == Status::Ended && self.buffer.borrow().is_empty()
    }

    pub(super) fn close(&self) {
        self.is_closed.send_replace(true);
    }

    pub(super) async fn closed(&self) {
        let _ = self.is_closed.subscribe().wait_for(|is_closed| *is_closed).await;
    }

    /// `start` is called whenever a task may be needed.
    pub(super) async fn read(&self, size: u32, flags: u32, caller: &Interrupt, start: impl Fn()) -> Answer {
        let mut changes = self.status.subscribe();
        loop {
            if caller.is_abandoned() {
                return Err(Errno::EINTR);
            }
            start();
            let status = *changes.borrow_and_update();
            let available = self.buffer.borrow().len();
            match status {
                Status::Failed(errno) if available == 0 => return Err(errno),
                _ if available > 0 || status == Status::Ended => {
                    return Ok(Reply::Data(self.buffer.borrow_mut().split_to(available.min(size as usize))));
                }
                Status::Waiting if flags as i32 & libc::O_NONBLOCK != 0 => return Err(Errno::EAGAIN),
                _ => {}
            }
            tokio::select! {
                biased;
                _ = changes.changed() => {}
                () = caller.any_signal() => return Err(Errno::EINTR),
            }
        }
    }

    /// The events that are ready. With `notify` the kernel is woken when there are any.
    pub(super) async fn poll(&self, notify: Option<u64>) -> u32 {
        let _ =
            timeout(POLL_TIMEOUT, self.status.subscribe().wait_for(|status| *status != Status::Asking)).await;
        if notify.is_some() {
            self.poll_handle.set(notify);
        }
        let status = *self.status.borrow();
        let events = match status {
            Status::Failed(_) => libc::POLLIN | libc::POLLERR,
            _ if status == Status::Ended || !self.buffer.borrow().is_empty() => {
                libc::POLLIN | libc::POLLRDNORM
            }
            _ => 0,
        };
        events as u32
    }
}
