//! Breaking the deadlock of two mounts that remove or move each other's cached names.
//!
//! The kernel holds a directory's lock while its request waits for the other mount's recall, and that recall waits for
//! the lock in the other kernel. Without help both wait until the names' timeouts end. A request that is queued has not
//! been executed, so it is answered ESTALE: the kernel drops the lock and repeats the call, once.

use super::ZabFs;
use crate::fuse::{Interrupt, RequestHeader};
use crate::meta::Qualified;
use protocol::meta::{MetaReply, WriteOp};
use protocol::{Errno, InodeId};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::Instant;

/// A thread that was told ESTALE is taken to be repeating its call for this long, unless it is seen to finish.
const REPEATS_WITHIN: Duration = Duration::from_secs(10);
/// Most such threads; beyond, requests wait for the timeouts.
const THREADS_MAX: usize = 1024;

/// Threads that have used up their call's one repetition, and when.
#[derive(Default)]
pub(super) struct Yielded(RefCell<BTreeMap<u32, Instant>>);

impl Yielded {
    /// Whether the thread may be told ESTALE, as it will be then.
    fn begin(&self, thread: u32) -> bool {
        let mut threads = self.0.borrow_mut();
        threads.retain(|_, at| at.elapsed() < REPEATS_WITHIN);
        // All threads of other pid namespaces have the number 0.
        let may = thread != 0 && threads.len() < THREADS_MAX && !threads.contains_key(&thread);
        if may {
            threads.insert(thread, Instant::now());
        }
        may
    }

    /// Runs a change after which, if it fails, the same call makes another. So that does not end a repetition.
    pub(super) async fn first_of_two<T>(
        &self,
        thread: u32,
        change: impl Future<Output = Result<T, Errno>>,
    ) -> Result<T, Errno> {
        let yielded_at = self.0.borrow().get(&thread).copied();
        change.await.inspect_err(|_| self.0.borrow_mut().extend(yielded_at.map(|at| (thread, at))))
    }
}

impl ZabFs {
    /// Changes names, right after [`check_fence`](Self::check_fence).
    pub(super) async fn change_names(
        self: &Rc<Self>,
        request: RequestHeader,
        change: Qualified,
        caller: &Interrupt,
    ) -> Result<MetaReply, Errno> {
        let names = match &change.op {
            WriteOp::Unlink { parent, name } | WriteOp::Rmdir { parent, name } => {
                vec![(*parent, name.clone())]
            }
            WriteOp::Rename { parent, name, new_parent, new_name, .. } => {
                vec![(*parent, name.clone()), (*new_parent, new_name.clone())]
            }
            _ => Vec::new(),
        };
        let is_awaited = |(parent, _): &(InodeId, _)| self.meta.is_dropping_name_in(*parent);
        let must_yield = || {
            names.iter().any(is_awaited)
                && !self.vanished.is_retrying(request.pid)
                && self.yielded.begin(request.pid)
        };
        let reply = self.meta.write_unless(self.binding(), change, must_yield).await;
        if !matches!(reply, Ok(None)) {
            self.yielded.0.borrow_mut().remove(&request.pid);
        }
        let reply = reply?.ok_or(Errno::ESTALE)?;
        if caller.is_abandoned() {
            self.drop_names(names);
        }
        Ok(reply)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_yields_once() {
        let yielded = Yielded::default();
        assert_eq!([7, 7, 8, 0].map(|thread| yielded.begin(thread)), [true, false, true, false]);
    }
}
