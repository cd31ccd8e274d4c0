//! Which requests are unanswered, which operations go on although their request was answered, and whom to look
//! at for a fatal signal. No I/O and no clock: `now` is an argument.

use super::abi::opcode;
use super::convoys::Convoys;
use super::effects::has_effect;
use super::interrupt::Interrupt;
use super::operation::{Operation, RequestHeader};
use super::reply::Reply;
use super::stats::RequestStats;
use protocol::{Errno, InodeId};
use std::cell::{RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Most INTERRUPTs that are kept for requests that are not registered yet; the oldest goes first. Almost all of
/// them are for requests that were answered meanwhile.
pub(crate) const EARLY_MAX: usize = 1024;
/// Most operations that go on for callers that are gone. At the bound new requests get EAGAIN, except those that
/// give something back (RELEASE, RELEASEDIR, FLUSH) and pages of mappings, which have a bound of their own.
pub(crate) const ABANDONED_MAX: usize = 4096;
/// Most bytes that such operations keep to write them; beyond, new WRITEs get EAGAIN, too.
pub(crate) const ABANDONED_BYTES_MAX: usize = 256 << 20;
/// From this age on, the caller of a READ, WRITE or FLUSH is looked at even without an INTERRUPT: in asynchronous direct
/// I/O the kernel waits uninterruptibly and sends none. So does a FLUSH at the end of a program.
pub(crate) const WATCH_AFTER: Duration = Duration::from_millis(500);

/// Requests that change the tree, beside an OPEN that truncates.
const CHANGING: [u32; 17] = [
    opcode::WRITE,
    opcode::SETATTR,
    opcode::FALLOCATE,
    opcode::COPY_FILE_RANGE,
    opcode::COPY_FILE_RANGE_64,
    opcode::SETXATTR,
    opcode::REMOVEXATTR,
    opcode::CREATE,
    opcode::TMPFILE,
    opcode::MKNOD,
    opcode::MKDIR,
    opcode::SYMLINK,
    opcode::LINK,
    opcode::UNLINK,
    opcode::RMDIR,
    opcode::RENAME,
    opcode::RENAME2,
];

/// The table, shared with whoever shows it (`.zabfs/waiting`). One thread only.
#[derive(Clone, Debug, Default)]
pub struct Waiting(Rc<RefCell<Table>>);

#[derive(Debug, Default)]
struct Table {
    in_flight: BTreeMap<u64, Pending>,
    abandoned: BTreeMap<u64, Pending>,
    early: Early,
    convoys: Convoys,
    stats: RequestStats,
    /// Where the last look at callers ended.
    cursor: u64,
}

/// One request, as shown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InFlight {
    /// The kernel's name of the operation.
    pub operation: &'static str,
    /// Its inode.
    pub node: u64,
    /// Thread id of its caller.
    pub pid: u32,
    /// Since it came.
    pub age: Duration,
    /// Its caller was sent away with EINTR or ETIMEDOUT; the operation goes on.
    pub abandoned: bool,
}

/// One request, as kept.
#[derive(Clone, Debug)]
pub(crate) struct Pending {
    pub(super) name: &'static str,
    pub(super) opcode: u32,
    pub(super) header: RequestHeader,
    /// The node that it is about. For a request in a fenced view that is not the header's.
    subject: u64,
    /// What a LOOKUP asks for.
    pub(super) looked_up: Option<Vec<u8>>,
    started: Instant,
    interrupt: Interrupt,
    signalled: Option<Instant>,
    patience: Patience,
    /// The kernel may hold the inode's lock until it is answered.
    locks_inode: bool,
    /// What a WRITE carries.
    bytes: usize,
    /// Process of the caller, once it was seen.
    process: Option<u32>,
}

/// When a caller is let go before its operation ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Patience {
    /// Nobody waits for the answer (RELEASE), or an early one would report the loss of data that is not lost
    /// (writeback of mapped pages): only the request timeout applies.
    Endless,
    /// When a fatal signal is pending after an INTERRUPT.
    UntilKilled,
    /// The same, and without an INTERRUPT too once it is old.
    Watched,
}

/// A caller to look at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Suspect {
    pub(super) unique: u64,
    pub(super) pid: u32,
    /// Process of the caller, once it was seen.
    pub(super) process: Option<u32>,
    /// How long ago an INTERRUPT came; `None`: none did.
    pub(super) signalled_for: Option<Duration>,
    /// How long it closes a file for; `None`: it does something else.
    pub(super) closing_for: Option<Duration>,
}

/// What an INTERRUPT met.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Signalled {
    /// Look at the caller now.
    Look(Suspect),
    /// Nothing to do, or the operation answers signals itself and has until the next patrol.
    Later,
}

/// What became of the request when its operation ended.
#[derive(Debug)]
pub(crate) enum Finished {
    /// It is still unanswered.
    Unanswered(Pending),
    /// It was answered before; the reply must be undone.
    Abandoned(Pending),
}

impl Waiting {
    /// Every unanswered request and every abandoned operation, oldest first.
    pub fn list(&self, now: Instant) -> Vec<InFlight> {
        let table = self.0.borrow();
        let show = |pending: &Pending, abandoned| InFlight {
            operation: pending.name,
            node: pending.header.node,
            pid: pending.header.pid,
            age: now.saturating_duration_since(pending.started),
            abandoned,
        };
        let mut all: Vec<InFlight> = table.in_flight.values().map(|pending| show(pending, false)).collect();
        all.extend(table.abandoned.values().map(|pending| show(pending, true)));
        all.sort_by_key(|entry| std::cmp::Reverse(entry.age));
        all
    }

    /// Requests without an answer.
    pub fn in_flight(&self) -> usize {
        self.0.borrow().in_flight.len()
    }

    /// Operations that go on although their request was answered.
    pub fn abandoned(&self) -> usize {
        self.0.borrow().abandoned.len()
    }

    /// What has been completed.
    pub(crate) fn stats(&self) -> RefMut<'_, RequestStats> {
        RefMut::map(self.0.borrow_mut(), |table| &mut table.stats)
    }

    /// Counts an operation that has ended, and its error if the caller gets that.
    pub(super) fn count(&self, finished: &Finished, reply: &Reply, now: Instant) {
        let (Finished::Unanswered(pending) | Finished::Abandoned(pending)) = finished;
        let latency = now.saturating_duration_since(pending.started);
        self.stats().record((pending.name, pending.opcode), pending.subject, latency, reply);
        if let (Finished::Unanswered(_), Reply::Error(errno)) = (finished, reply) {
            self.count_error(pending, *errno);
        }
    }

    pub(super) fn count_error(&self, pending: &Pending, errno: Errno) {
        self.stats().record_error(pending.subject, errno);
    }

    fn abandoned_bytes(&self) -> usize {
        self.0.borrow().abandoned.values().map(|pending| pending.bytes).sum()
    }

    /// Abandoned operations that may still change the bytes of `node`.
    pub(crate) fn changes_to(&self, node: u64) -> Vec<u64> {
        self.abandoned_changes(|pending| pending.subject == node)
    }

    /// Abandoned operations that may still change the bytes of any file for `process`.
    pub(crate) fn changes_by(&self, process: u32) -> Vec<u64> {
        self.abandoned_changes(|pending| pending.process.is_none_or(|known| known == process))
    }

    fn abandoned_changes(&self, is_meant: impl Fn(&Pending) -> bool) -> Vec<u64> {
        const CHANGES: [u32; 6] = [
            opcode::WRITE,
            opcode::SETATTR,
            opcode::OPEN,
            opcode::FALLOCATE,
            opcode::COPY_FILE_RANGE,
            opcode::COPY_FILE_RANGE_64,
        ];
        let table = self.0.borrow();
        let changes = table.abandoned.iter().filter(|(_, pending)| CHANGES.contains(&pending.opcode));
        changes.filter(|(_, pending)| is_meant(pending)).map(|(unique, _)| *unique).collect()
    }

    /// Operations, answered or not, that may still change something in the cluster's tree.
    pub(crate) fn changes(&self) -> Vec<u64> {
        let table = self.0.borrow();
        let is_change = |pending: &Pending| {
            pending.subject < InodeId::LOCAL_BASE
                && (CHANGING.contains(&pending.opcode) || pending.opcode == opcode::OPEN)
        };
        let all = table.in_flight.iter().chain(&table.abandoned);
        all.filter(|(_, pending)| is_change(pending)).map(|(unique, _)| *unique).collect()
    }

    /// Whether one of these operations, answered or not, has not ended.
    pub(crate) fn is_running(&self, operations: &[u64]) -> bool {
        self.goes_on(operations)
            || operations.iter().any(|unique| self.0.borrow().in_flight.contains_key(unique))
    }

    /// The node that the kernel has named in a request, which may be a view's.
    pub(crate) fn node_of(&self, request: RequestHeader) -> u64 {
        self.0.borrow().in_flight.get(&request.unique).map_or(request.node, |pending| pending.header.node)
    }

    /// The age of the oldest request that may hold the node's lock.
    pub(crate) fn locked_for(&self, node: u64, now: Instant) -> Option<Duration> {
        let holds = |pending: &&Pending| {
            pending.header.node == node
                && (pending.locks_inode || [opcode::READDIR, opcode::READDIRPLUS].contains(&pending.opcode))
        };
        self.0
            .borrow()
            .in_flight
            .values()
            .find(holds)
            .map(|pending| now.saturating_duration_since(pending.started))
    }

    /// The request is about to be answered ETIMEDOUT.
    pub(super) fn note_timeout(&self, unique: u64, now: Instant) {
        let table = &mut *self.0.borrow_mut();
        if let Some(pending) = table.in_flight.get(&unique).filter(|pending| pending.locks_inode) {
            table.convoys.timed_out(&pending.header, now);
        }
    }

    /// Whether a new request has spent its timeout in the kernel, behind one that timed out and is still stuck.
    pub(super) fn has_timed_out_behind(
        &self,
        header: &RequestHeader,
        operation: &Operation,
        opcode: u32,
        now: Instant,
    ) -> bool {
        let table = &mut *self.0.borrow_mut();
        let is_stuck = |unique| table.abandoned.contains_key(&unique);
        table.convoys.has_waited(header, locks_inode(operation, opcode), is_stuck, now)
    }

    /// Whether one of these abandoned operations has not ended.
    pub fn goes_on(&self, operations: &[u64]) -> bool {
        operations.iter().any(|unique| self.0.borrow().abandoned.contains_key(unique))
    }

    /// Whether `operation` must be refused because too many abandoned ones go on.
    pub(super) fn is_full_for(&self, operation: &Operation) -> bool {
        let is_exempt = match operation {
            Operation::Release { .. } | Operation::ReleaseDir { .. } | Operation::Flush { .. } => true,
            Operation::Write(write) => write.from_cache,
            _ => false,
        };
        let is_heavy =
            matches!(operation, Operation::Write(_)) && self.abandoned_bytes() >= ABANDONED_BYTES_MAX;
        (self.abandoned() >= ABANDONED_MAX || is_heavy) && !is_exempt
    }

    /// Registers a request; its INTERRUPT may have come already.
    pub(crate) fn register(
        &self,
        header: RequestHeader,
        operation: &Operation,
        opcode: u32,
        now: Instant,
    ) -> Interrupt {
        let mut table = self.0.borrow_mut();
        let interrupt = Interrupt::new();
        let early = table.early.take(header.unique);
        if early {
            interrupt.signal();
        }
        if has_effect(header.node, operation) {
            interrupt.note_effect();
        }
        let pending = Pending {
            name: operation.name(),
            opcode,
            header,
            subject: header.node,
            looked_up: operation.looked_up().map(<[u8]>::to_vec),
            started: now,
            interrupt: interrupt.clone(),
            signalled: early.then_some(now),
            patience: patience(header.node, operation),
            locks_inode: locks_inode(operation, opcode),
            bytes: if let Operation::Write(write) = operation { write.data.len() } else { 0 },
            process: None,
        };
        table.in_flight.insert(header.unique, pending);
        interrupt
    }

    /// The request is executed on another node than the one that it names.
    pub(crate) fn retarget(&self, unique: u64, node: u64, operation: &Operation) {
        if let Some(pending) = self.0.borrow_mut().in_flight.get_mut(&unique) {
            (pending.subject, pending.patience) = (node, patience(node, operation));
            if has_effect(node, operation) {
                pending.interrupt.note_effect();
            }
        }
    }

    /// An INTERRUPT for `unique` came.
    pub(super) fn signal(&self, unique: u64, now: Instant) -> Signalled {
        let mut table = self.0.borrow_mut();
        let Some(pending) = table.in_flight.get_mut(&unique) else {
            table.early.keep(unique);
            return Signalled::Later;
        };
        pending.signalled.get_or_insert(now);
        let heard = pending.interrupt.is_heard();
        pending.interrupt.signal();
        if heard || pending.patience == Patience::Endless {
            return Signalled::Later;
        }
        Signalled::Look(pending.suspect(now))
    }

    /// The operation of `unique` ended. `None`: the mount ended before.
    pub(crate) fn finish(&self, unique: u64) -> Option<Finished> {
        let mut table = self.0.borrow_mut();
        if let Some(pending) = table.in_flight.remove(&unique) {
            return Some(Finished::Unanswered(pending));
        }
        let abandoned = table.abandoned.remove(&unique)?;
        // A call that always outlasts the signals of its unseen caller would be repeated for ever.
        let call = |pending: &Pending| (pending.header.pid, pending.header.node, pending.opcode);
        if abandoned.interrupt.is_unseen() {
            let mut later = table.in_flight.range(unique..).map(|(_, pending)| pending);
            if let Some(repeated) = later.find(|pending| call(pending) == call(&abandoned)) {
                repeated.interrupt.note_effect();
            }
        }
        Some(Finished::Abandoned(abandoned))
    }

    /// The request is about to be answered without its operation, which goes on.
    pub(crate) fn abandon(&self, unique: u64) -> Option<Pending> {
        let mut table = self.0.borrow_mut();
        let pending = table.in_flight.remove(&unique)?;
        table.abandoned.insert(unique, pending.clone());
        drop(table);
        pending.interrupt.abandon();
        Some(pending)
    }

    /// An unseen caller has had a signal. Returns whether it may be let go while its operation runs on.
    pub(crate) fn withdraw(&self, unique: u64) -> bool {
        self.0.borrow().in_flight.get(&unique).is_some_and(|pending| {
            pending.interrupt.withdraw();
            !pending.interrupt.has_effect()
        })
    }

    /// Abandons everything: the mount is gone.
    pub(super) fn abandon_all(&self) {
        let all: Vec<u64> = self.0.borrow().in_flight.keys().copied().collect();
        all.into_iter().for_each(|unique| drop(self.abandon(unique)));
    }

    /// Requests that are as old as `timeout`.
    pub(super) fn overdue(&self, timeout: Duration, now: Instant) -> Vec<u64> {
        let table = self.0.borrow();
        let is_overdue = |pending: &Pending| now.saturating_duration_since(pending.started) >= timeout;
        table.in_flight.iter().filter(|(_, pending)| is_overdue(pending)).map(|(unique, _)| *unique).collect()
    }

    /// At most `most` callers to look at; those that did not fit come first the next time.
    pub(super) fn suspects(&self, most: usize, now: Instant) -> Vec<Suspect> {
        let mut table = self.0.borrow_mut();
        let after = table.in_flight.range(table.cursor.saturating_add(1)..);
        let before = table.in_flight.range(..=table.cursor);
        let is_suspect = |pending: &Pending| match pending.patience {
            Patience::Endless => false,
            _ if pending.signalled.is_some() => true,
            Patience::UntilKilled => false,
            Patience::Watched => now.saturating_duration_since(pending.started) >= WATCH_AFTER,
        };
        let suspects: Vec<Suspect> = after
            .chain(before)
            .map(|(_, pending)| pending)
            .filter(|pending| is_suspect(pending))
            .take(most)
            .map(|pending| pending.suspect(now))
            .collect();
        table.cursor = suspects.last().map_or(0, |last| last.unique);
        suspects
    }

    /// The caller of `unique` belongs to `process`.
    pub(super) fn note_process(&self, unique: u64, process: u32) {
        if let Some(pending) = self.0.borrow_mut().in_flight.get_mut(&unique) {
            pending.process = Some(process);
        }
    }
}

impl Pending {
    fn suspect(&self, now: Instant) -> Suspect {
        Suspect {
            unique: self.header.unique,
            pid: self.header.pid,
            process: self.process,
            signalled_for: self.signalled.map(|at| now.saturating_duration_since(at)),
            closing_for: (self.opcode == opcode::FLUSH).then(|| now.saturating_duration_since(self.started)),
        }
    }
}

fn locks_inode(operation: &Operation, opcode: u32) -> bool {
    match operation {
        Operation::Write(write) => !write.from_cache,
        // `.zabfs` has to stay reachable while servers are away.
        Operation::Lookup { name } => name != crate::special::NAME,
        _ => CHANGING.contains(&opcode) || opcode == opcode::FSYNC,
    }
}

fn patience(node: u64, operation: &Operation) -> Patience {
    match operation {
        // Queues and watches are read for hours. Without O_DIRECT the kernel sends an INTERRUPT.
        Operation::Read { flags, .. }
            if node >= InodeId::LOCAL_BASE
                && !crate::engine::is_alias(InodeId(node))
                && *flags as i32 & libc::O_DIRECT == 0 =>
        {
            Patience::UntilKilled
        }
        Operation::Release { .. } | Operation::ReleaseDir { .. } => Patience::Endless,
        Operation::Write(write) if write.from_cache => Patience::Endless,
        Operation::Read { .. } | Operation::Write(_) | Operation::Flush { .. } => Patience::Watched,
        _ => Patience::UntilKilled,
    }
}

/// INTERRUPTs that found no request, the newest [`EARLY_MAX`].
#[derive(Debug, Default)]
struct Early {
    order: VecDeque<u64>,
    set: BTreeSet<u64>,
}

impl Early {
    fn keep(&mut self, unique: u64) {
        if !self.set.insert(unique) {
            return;
        }
        self.order.push_back(unique);
        if self.order.len() > EARLY_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.set.remove(&oldest);
        }
    }

    /// Whether one was kept for `unique`; it stays in the order until it is the oldest, which is harmless since
    /// uniques are not reused.
    fn take(&mut self, unique: u64) -> bool {
        self.set.remove(&unique)
    }
}

#[cfg(test)]
#[path = "waiting_tests.rs"]
mod tests;
