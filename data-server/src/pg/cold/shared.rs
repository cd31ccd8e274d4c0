//! What all groups of a server share for cold data: layouts, limits, and the tasks that the driver is to run.

use super::{Geometry, Layout};
use crate::pg::types::Tick;
use bytes::Bytes;
use protocol::cold::Fullness;
use protocol::cold::fragment::{Request, Response};
use protocol::{DataServerId, PoolId};
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError, Weak};

/// The bytes of stripes that requests may wait for at once. Further requests are told to retry.
const FETCHED_BYTES_MAX: usize = 64 << 20;

pub(crate) type Answer = (Response, Bytes);

/// Where the result of a task arrives.
pub(crate) struct Slot<T>(Arc<Mutex<Option<T>>>);

impl<T> Slot<T> {
    fn pair() -> (Self, Self) {
        let shared = Arc::new(Mutex::new(None));
        (Self(shared.clone()), Self(shared))
    }

    pub(crate) fn fill(self, result: T) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(result);
    }

    pub(in crate::pg) fn is_filled(&self) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).is_some()
    }

    pub(in crate::pg) fn peek<V>(&self, look: impl FnOnce(&T) -> V) -> Option<V> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).as_ref().map(look)
    }

    pub(in crate::pg) fn take(&self) -> Option<T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl<T> fmt::Debug for Slot<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Slot")
    }
}

/// Work outside the core. After each, the driver calls `Replica::handle_cold` of the group that asked.
pub(crate) enum Task {
    /// Always gets an answer, if only that the server is unavailable.
    Call { to: DataServerId, request: Request, payload: Bytes, answer: Slot<Answer> },
    /// A pure function that takes too long for the server's own thread.
    Compute(Box<dyn FnOnce() + Send>),
}

#[derive(Default)]
struct State {
    geometry: Geometry,
    layouts: BTreeMap<PoolId, Rc<Layout>>,
    tasks: VecDeque<Task>,
    /// Holders that were slow or silent. Reads prefer others until then.
    avoided: BTreeMap<DataServerId, Tick>,
    /// Since when each of these servers has been full, with no write accepted and no replica freed there.
    full_since: BTreeMap<DataServerId, Tick>,
    fetched_bytes: usize,
    trim_permit: Weak<()>,
}

/// A handle on that state. No call leaves it half changed.
#[derive(Clone, Default)]
pub(crate) struct Shared(Rc<AssertUnwindSafe<RefCell<State>>>);

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Shared")
    }
}

impl Shared {
    #[cfg(test)]
    pub(in crate::pg) fn with_geometry(geometry: Geometry) -> Self {
        let shared = Self::default();
        shared.0.borrow_mut().geometry = geometry;
        shared
    }

    /// Groups count their stripes anew if their pool's layout differs from the last.
    pub(crate) fn set_layouts(&self, layouts: impl IntoIterator<Item = (PoolId, Layout)>) {
        let keep = |(pool, new)| {
            (pool, self.layout(pool).filter(|old| **old == new).unwrap_or_else(|| Rc::new(new)))
        };
        let layouts: BTreeMap<_, _> = layouts.into_iter().map(keep).collect();
        let state = &mut *self.0.borrow_mut();
        if state.layouts != layouts {
            let is_full = |server| layouts.values().any(|layout| layout.fullness(server) == Fullness::Full);
            state.full_since.retain(|server, _| is_full(*server));
        }
        state.layouts = layouts;
    }

    pub(crate) fn layout(&self, pool: PoolId) -> Option<Rc<Layout>> {
        self.0.borrow().layouts.get(&pool).cloned()
    }

    pub(crate) fn poll_task(&self) -> Option<Task> {
        self.0.borrow_mut().tasks.pop_front()
    }

    pub(in crate::pg) fn geometry(&self) -> Geometry {
        self.0.borrow().geometry
    }

    pub(in crate::pg) fn call(&self, to: DataServerId, request: Request, payload: Bytes) -> Slot<Answer> {
        let (answer, slot) = Slot::pair();
        self.0.borrow_mut().tasks.push_back(Task::Call { to, request, payload, answer });
        slot
    }

    pub(in crate::pg) fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Slot<T> {
        let (result, slot) = Slot::pair();
        self.0.borrow_mut().tasks.push_back(Task::Compute(Box::new(move || result.fill(work()))));
        slot
    }

    pub(super) fn avoid(&self, server: DataServerId, until: Tick) {
        self.0.borrow_mut().avoided.insert(server, until);
    }

    pub(super) fn avoids(&self, server: DataServerId, now: Tick) -> bool {
        self.0.borrow().avoided.get(&server).is_some_and(|until| now < *until)
    }

    /// Notes that a server is full, and returns since when it has been.
    pub(in crate::pg) fn note_full(&self, server: DataServerId, now: Tick) -> Tick {
        *self.0.borrow_mut().full_since.entry(server).or_insert(now)
    }

    /// These servers had room for a write, or have freed a replica.
    pub(in crate::pg) fn note_room(&self, servers: impl Iterator<Item = DataServerId>) {
        let full_since = &mut self.0.borrow_mut().full_since;
        servers.for_each(|server| _ = full_since.remove(&server));
    }

    /// There is one, which is free again when it is dropped.
    pub(in crate::pg) fn trim_permit(&self) -> Option<Arc<()>> {
        let given = &mut self.0.borrow_mut().trim_permit;
        let permit = (given.strong_count() == 0).then(|| Arc::new(()))?;
        *given = Arc::downgrade(&permit);
        Some(permit)
    }

    pub(in crate::pg) fn permit(&self, bytes: usize) -> Option<Permit> {
        let fetched = &mut self.0.borrow_mut().fetched_bytes;
        *fetched = Some(*fetched + bytes).filter(|sum| *sum <= FETCHED_BYTES_MAX)?;
        Some(Permit(self.clone(), bytes))
    }
}

/// A part of [`FETCHED_BYTES_MAX`], until it is dropped.
#[derive(Debug)]
pub(in crate::pg) struct Permit(Shared, usize);

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.0.borrow_mut().fetched_bytes -= self.1;
    }
}
