//! Breaking the deadlock of two mounts that remove or move each other's cached names.
//!
//! The kernel holds a directory's lock while its request waits for the other mount's recall, and that recall waits for
//! the lock in the other kernel. Without help both wait until the names' timeouts end. A request that is queued has not
//! been executed, so it is answered ESTALE: the kernel drops the lock and repeats the call, once.

use crate::core::cache::Name;
use crate::fs::kernel::cache::place_digest;
use crate::fs::{Answer, ZabFs};
use crate::fuse::{Interrupt, Reply};
use protocol::Errno;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::Instant;

/// A thread that was told ESTALE is taken to be repeating its call until it is seen to finish, which an outage can delay. After
/// this time it makes room for others.
const REPEATS_WITHIN: Duration = Duration::from_secs(600);
/// Most such threads; beyond, requests wait for the timeouts.
const THREADS_MAX: usize = 1024;

/// Threads that have used up their call's one repetition, and when.
#[derive(Default)]
pub(in crate::fs) struct Yielded(RefCell<BTreeMap<u64, Instant>>);

/// Unseen threads all have the number 0, so their calls are told apart by name.
fn call_of(thread: u32, names: &[Name]) -> u64 {
    if thread == 0 { place_digest(names[0].0, &names[0].1) } else { thread.into() }
}

impl Yielded {
    /// Whether the thread may be repeating a change of this name.
    pub(super) fn has(&self, thread: u32, name: Name) -> bool {
        self.0.borrow().contains_key(&call_of(thread, &[name]))
    }

    /// Whether the thread may be told ESTALE, as it will be then.
    fn begin(&self, thread: u64) -> bool {
        let mut threads = self.0.borrow_mut();
        if threads.len() >= THREADS_MAX {
            threads.retain(|_, at| at.elapsed() < REPEATS_WITHIN);
        }
        let may = threads.len() < THREADS_MAX && !threads.contains_key(&thread);
        if may {
            threads.insert(thread, Instant::now());
        }
        may
    }
}

impl ZabFs {
    /// For a change of these names that begins now: whether it has to give way to a recall while it is queued.
    pub(in crate::fs) fn must_yield(&self, thread: u32, names: &[Name]) -> impl Fn() -> bool {
        let is_repeated = self.names.vanished.is_retrying(thread);
        move || {
            names.iter().any(|name| self.meta.is_dropping_name_in(name.0))
                && !is_repeated
                && self.names.yielded.begin(call_of(thread, names))
        }
    }

    /// The answer to a removal or rename of these names. `changed` is `Ok(false)` if it has yielded.
    pub(in crate::fs) fn end_name_change(
        self: &Rc<Self>,
        (thread, caller): (u32, &Interrupt),
        names: &[Name],
        changed: Result<bool, Errno>,
    ) -> Answer {
        if changed == Ok(false) {
            return Err(Errno::ESTALE);
        }
        self.names.yielded.0.borrow_mut().remove(&call_of(thread, names));
        changed?;
        if caller.is_abandoned() {
            self.drop_names(names.to_vec());
        }
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_yields_once() {
        let yielded = Yielded::default();
        let names = [(protocol::InodeId::ROOT, protocol::EntryName::new("a").unwrap())];
        let yields = [7, 7, 8, 0, 0].map(|thread| yielded.begin(call_of(thread, &names)));
        assert_eq!(yields, [true, false, true, true, false]);
    }

    #[test]
    fn a_repetition_that_an_outage_delays_does_not_yield_again() {
        let yielded = Yielded::default();
        yielded.0.borrow_mut().insert(7, Instant::now() - Duration::from_secs(15));
        assert!(!yielded.begin(7));
    }
}
