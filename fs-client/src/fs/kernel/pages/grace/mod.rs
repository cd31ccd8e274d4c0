//! Grace periods: waiting until the threads that may have a padded page, or an untaken size, have run.
//!
//! [`core::padding`](crate::core::padding) has the reasons and the state.

mod users;

use super::{FilePages, WHOLE_FILE};
use crate::backoff::Backoff;
use crate::callers::LOOKS_PER_TURN;
use crate::core::padding::{Activity, Padding, Progress, Turns, Untaken, Verdict};
use crate::fs::ZabFs;
use crate::os;
use crate::simulation::{Race, note_race};
use protocol::InodeId;
use std::cell::{Cell, RefCell, RefMut};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Mutex, Notify};
use tokio::time::{sleep, timeout};

/// A thread that waits for a page so long, while nothing here has one locked, may be waiting for another file.
const BLOCKED_MAX: Duration = Duration::from_millis(100);
/// A writer that waits for a page so long waits for the fill that waits for it.
const DEADLOCK_MAX: Duration = Duration::from_millis(5);
/// How long an operation waits for fills that cannot show it padding.
const FILLS_END_MAX: Duration = Duration::from_secs(2);

/// What the waits of one file share.
#[derive(Default)]
pub(super) struct Grace {
    padding: RefCell<Padding>,
    turns: RefCell<Turns>,
    users: users::FileUsers,
    /// The last thread that was awaited, and when.
    awaited: Cell<Option<(u32, Duration)>>,
    /// Held by whoever is about to give the kernel a size, or to let a `read` begin.
    pub(super) turn: Mutex<()>,
    /// The GETATTRs that wait for it.
    pub(super) queued: Cell<u32>,
    /// Truncations through this mount.
    pub(super) cuts: Cell<u64>,
    /// A thread has made a call.
    pub(super) called: Notify,
}

/// A thread that has to run.
#[derive(Clone, Copy)]
enum Awaited {
    Reader(u32),
    Caller(Untaken),
}

impl Awaited {
    fn answer(&self) -> Option<Untaken> {
        if let Self::Caller(answer) = self { Some(*answer) } else { None }
    }
}

/// A wait during which every cached `read` has to begin with a call.
struct Watcher<'a>(&'a FilePages);

impl Drop for Watcher<'_> {
    fn drop(&mut self) {
        self.0.turns().remove_watcher();
    }
}

impl FilePages {
    pub(in crate::fs) fn padding(&self) -> RefMut<'_, Padding> {
        self.grace.padding.borrow_mut()
    }

    pub(in crate::fs) fn turns(&self) -> RefMut<'_, Turns> {
        self.grace.turns.borrow_mut()
    }
}

impl ZabFs {
    /// The thread is answered within a `read`, or a fault.
    pub(super) fn note_reading(&self, node: &FilePages, thread: u32) {
        if self.kernel.callers().sees_threads(thread) {
            let known = node.padding().note_reading(thread);
            for gone in
                known.into_iter().filter(|other| self.kernel.callers().activity(*other) == Activity::Gone)
            {
                node.padding().forget(gone);
            }
        }
    }

    /// Returns when the kernel may have a file of `size`, as far as the padding goes that there is now. False if an unseen caller
    /// may yet add some: the lock that would tell may be held by someone who waits for this.
    pub(super) async fn clear_padding(self: &Rc<Self>, node: &Rc<FilePages>, size: u64) -> bool {
        let Some(start) = node.padding().below(size) else { return true };
        let _watcher = self.watch_reads(node).await;
        let begun = node.padding().mark();
        let is_locked = |_| node.padding().is_filling(start..u64::MAX);
        let zeroing = self.callers(node, |answer| answer.zeroes() && node.is_guarded());
        // An unseen caller may be the asker, and hold the lock that would prove its earlier answer.
        let is_due = |awaited: &&Awaited| awaited.answer().is_some_and(|it| it.thread != 0 || it.size < size);
        self.outwait_or_yield(node, zeroing.iter().filter(is_due).copied().collect(), is_locked).await;
        if zeroing.iter().filter(is_due).any(|awaited| self.is_unproven(awaited)) {
            return false;
        }
        let below: Vec<_> =
            zeroing.iter().filter_map(Awaited::answer).filter(|answer| answer.size < size).collect();
        self.outwait_dropping(node, &below).await;
        // Those with larger sizes may still be blocked, and zero a page after this grace period.
        let is_left = |answer: &Untaken| self.known_sizes().answers.is_untaken(answer);
        note_race(Race::CallerOutlastsGracePeriod, || {
            zeroing
                .iter()
                .filter_map(Awaited::answer)
                .any(|it| it.thread != 0 && it.size >= size && is_left(&it))
        });
        zeroing
            .iter()
            .filter_map(Awaited::answer)
            .filter(is_left)
            .for_each(|answer| node.padding().note(answer.size));
        let _ = self.invalidate(node.clone(), start..u64::MAX).await;
        self.outwait_page_users(node, is_locked).await;
        node.padding().cleared(start, begun);
        true
    }

    /// A grace period that leaves the pages where they are.
    pub(super) async fn outwait_holders(self: &Rc<Self>, node: &Rc<FilePages>) {
        let _watcher = self.watch_reads(node).await;
        self.outwait(node, self.callers(node, Untaken::zeroes), |_| false).await;
        self.outwait_page_users(node, |_| false).await;
    }

    /// Returns when the threads that may have taken a page by now have run. All users are looked at, because
    /// `sendfile` makes no call for a cached page.
    pub(super) async fn outwait_page_users(
        self: &Rc<Self>,
        node: &Rc<FilePages>,
        is_locked: impl Fn(Duration) -> bool,
    ) {
        self.pages.grace_periods.update(|count| count + 1);
        let known = BTreeSet::from_iter(node.padding().readers());
        self.outwait(node, known.iter().copied().map(Awaited::Reader).collect(), &is_locked).await;
        self.awake_users(node).await.into_iter().for_each(|thread| node.padding().adopt(thread));
        let others =
            node.padding().readers().filter(|thread| !known.contains(thread)).map(Awaited::Reader).collect();
        self.outwait(node, others, is_locked).await;
    }

    /// Another mount is about to change the file, and may cut it. From now on all writes take turns with the cached reads.
    pub(super) fn note_contest(&self, node: &FilePages) {
        if node.readers.get() > 0 && node.writers.get() > 0 {
            node.turns().contest();
        }
    }

    /// The file's pages were dropped for another mount. Returns when that may go on.
    pub(super) async fn outwait_users(self: &Rc<Self>, node: &Rc<FilePages>) {
        let (is_contested, is_padded) =
            (node.turns().is_contested(), node.padding().below(u64::MAX).is_some());
        if is_contested {
            self.outwait_forced(node).await;
        } else if is_padded && !node.is_guarded() {
            // Otherwise the wait is left to whoever raises the size.
            self.outwait_page_users(node, |_| false).await;
        }
    }

    /// Returns when the reads that were let in have had their fills. One that came later might have to fail.
    pub(super) async fn outwait_reads(self: &Rc<Self>, node: &Rc<FilePages>) {
        let _watcher = self.watch_reads(node).await;
        let (until, mut backoff) = (os::boottime() + FILLS_END_MAX, pauses());
        loop {
            let readers = node.padding().active_readers().map(Awaited::Reader).collect();
            // A starved thread can hold a page without a fill.
            let is_locked = |now| {
                let is_late = now + FILLS_END_MAX >= until + BLOCKED_MAX;
                note_race(Race::ReaderBlockedWithoutFill, || {
                    is_late && !node.padding().is_filling(WHOLE_FILE)
                });
                now < until
            };
            self.outwait(node, readers, is_locked).await;
            // One that sleeps may have just asked for a page.
            self.kernel.drain_requests().await;
            let is_filling = node.padding().is_filling(WHOLE_FILE);
            if os::boottime() >= until || !(is_filling || node.padding().active_readers().next().is_some()) {
                return;
            }
            if is_filling {
                backoff.wait().await;
            }
        }
    }

    /// Returns when the callers that were answered by now force no size above `size` on the kernel any more. False if one
    /// waits for a page instead, which may be that of a fill that waits for this.
    pub(super) async fn outwait_growth(self: &Rc<Self>, node: &Rc<FilePages>, size: u64) -> bool {
        let callers = self.callers(node, |answer| answer.is_forced() && answer.size > size);
        self.outwait_unless_blocked(node, callers, DEADLOCK_MAX, |_| false).await
    }

    /// Returns when the visible callers among these have taken their answers, except writers that wait for a page.
    pub(super) async fn outwait_seen(self: &Rc<Self>, node: &Rc<FilePages>, answers: &[Untaken]) {
        self.outwait_visible(node, answers).await;
        self.outwait_dropping(node, answers).await;
    }

    /// The same, except all that wait for a page.
    pub(in crate::fs) async fn outwait_visible(self: &Rc<Self>, node: &Rc<FilePages>, answers: &[Untaken]) {
        let seen = answers.iter().filter(|answer| answer.thread != 0);
        self.outwait(node, seen.copied().map(Awaited::Caller).collect(), |_| false).await;
    }

    /// Returns when the kernel takes sizes again, which it does not until the caller of a truncation or extension has woken.
    pub(in crate::fs) async fn outwait_forced(self: &Rc<Self>, node: &Rc<FilePages>) {
        self.outwait(node, self.callers(node, Untaken::is_forced), |_| false).await;
    }

    /// The same for the holder of the turn. False if it has [yielded](Self::outwait_or_yield).
    pub(super) async fn outwait_forced_in_turn(self: &Rc<Self>, node: &Rc<FilePages>) -> bool {
        self.outwait_or_yield(node, self.callers(node, Untaken::is_forced), |_| false).await
    }

    /// Returns when a `read` of a file of `size` may begin. Here it holds no page that a writer could wait for, as its fill
    /// would if another mount cut the file. False if there was nothing to wait for.
    pub(super) async fn outwait_writers(self: &Rc<Self>, node: &Rc<FilePages>, size: u64) -> bool {
        let (was_answering, mut backoff) = (node.turns().is_answering(), pauses());
        while node.turns().is_answering() {
            backoff.wait().await;
        }
        let callers = self.callers(node, |answer| node.turns().precedes_read(answer, size));
        let (is_awaited, until) = (!callers.is_empty(), os::boottime() + FILLS_END_MAX);
        // A writer may be waiting for the fill of a `sendfile`, which takes no turns.
        self.outwait_or_yield(node, callers, |now| now < until && node.padding().is_filling(WHOLE_FILE))
            .await;
        was_answering || is_awaited
    }

    fn callers(&self, node: &FilePages, is_meant: impl Fn(&Untaken) -> bool) -> Vec<Awaited> {
        self.known_sizes()
            .answers
            .of(self.node_id(node.inode))
            .filter(is_meant)
            .map(Awaited::Caller)
            .collect()
    }

    fn is_unproven(&self, awaited: &Awaited) -> bool {
        matches!(awaited, Awaited::Caller(answer)
            if answer.thread == 0 && self.known_sizes().answers.is_untaken(answer))
    }

    /// From now on, each cached `read` of the file begins with a call. Those that have begun count as let in.
    async fn watch_reads<'a>(self: &Rc<Self>, node: &'a FilePages) -> Watcher<'a> {
        node.turns().add_watcher();
        let watcher = Watcher(node);
        if node.readers.get() > 0 && node.turns().watch() {
            self.kernel.invalidate_attributes(self.node_id(node.inode));
            for thread in self.awake_users(node).await {
                self.note_reading(node, thread);
            }
        }
        watcher
    }

    /// The files whose grace periods wait now, each with a thread that has yet to run.
    pub(crate) fn awaited_threads(&self) -> Vec<(InodeId, u32)> {
        let awaited = |node: Rc<FilePages>| {
            let (thread, _) =
                node.grace.awaited.get().filter(|(_, at)| os::boottime() < *at + BLOCKED_MAX)?;
            Some((self.file_of(self.node_id(node.inode)), thread))
        };
        self.pages.all().into_iter().filter_map(awaited).collect()
    }

    pub(crate) fn grace_periods(&self) -> u64 {
        self.pages.grace_periods.get()
    }

    async fn outwait(
        self: &Rc<Self>,
        node: &Rc<FilePages>,
        threads: Vec<Awaited>,
        is_locked: impl Fn(Duration) -> bool,
    ) {
        self.outwait_unless_blocked(node, threads, BLOCKED_MAX, is_locked).await;
    }

    /// Gives up on unseen callers while a GETATTR waits for the turn. That may be an `lseek`, with the lock that their proof needs.
    /// False if it has.
    async fn outwait_or_yield(
        self: &Rc<Self>,
        node: &Rc<FilePages>,
        threads: Vec<Awaited>,
        is_locked: impl Fn(Duration) -> bool,
    ) -> bool {
        let (unseen, seen): (Vec<_>, _) = threads.into_iter().partition(|awaited| self.is_unproven(awaited));
        self.outwait(node, seen, &is_locked).await;
        let contention = async {
            loop {
                sleep(DEADLOCK_MAX).await;
                if node.grace.queued.get() > 0 {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            () = self.outwait(node, unseen, is_locked) => true,
            () = contention => false,
        }
    }

    /// Returns when these threads have run. False if some wait for a page instead, for `patience` and although `is_locked`
    /// says that none is, or if nothing shows it.
    async fn outwait_unless_blocked(
        self: &Rc<Self>,
        node: &Rc<FilePages>,
        threads: Vec<Awaited>,
        patience: Duration,
        is_locked: impl Fn(Duration) -> bool,
    ) -> bool {
        let (begun, begun_at, mut backoff) = (node.padding().mark(), os::boottime(), pauses());
        let mut waits: Vec<_> = threads.into_iter().map(|awaited| (awaited, Progress::default())).collect();
        let mut moved_at = begun_at;
        loop {
            let (mut left, mut is_running) = (Vec::new(), false);
            for (index, (awaited, mut progress)) in waits.into_iter().enumerate() {
                if (index + 1) % LOOKS_PER_TURN == 0 {
                    tokio::task::yield_now().await;
                }
                let (thread, since, has_called) = match awaited {
                    Awaited::Reader(thread) => (thread, begun_at, node.padding().has_called(thread, begun)),
                    Awaited::Caller(answer) => {
                        (answer.thread, answer.sent, !self.known_sizes().answers.is_untaken(&answer))
                    }
                };
                if has_called {
                    continue;
                }
                let activity = self.kernel.callers().examine(thread).await;
                if activity == Activity::Unseen {
                    self.knock(node);
                }
                let verdict = progress.judge(activity, os::boottime().saturating_sub(since));
                match awaited {
                    Awaited::Caller(answer) if self.settle_answer(&answer, verdict) => {}
                    Awaited::Reader(_) if activity == Activity::Gone => node.padding().forget(thread),
                    Awaited::Reader(_) if verdict == Verdict::Passed => {
                        node.padding().note_progress(thread, begun)
                    }
                    _ => {
                        node.grace.awaited.set(Some((thread, os::boottime())));
                        is_running |= verdict == Verdict::Running;
                        left.push((awaited, progress));
                    }
                }
            }
            let now = os::boottime();
            let is_blocked = left.iter().any(|(awaited, _)| !self.is_unproven(awaited));
            if is_running || is_blocked && is_locked(now) {
                moved_at = now;
            }
            if left.is_empty() || now >= moved_at + patience {
                for (awaited, _) in &left {
                    if let Awaited::Reader(thread) = awaited {
                        node.padding().note_progress(*thread, begun);
                    }
                }
                node.grace.awaited.set(None);
                return left.is_empty();
            }
            waits = left;
            let _ = timeout(backoff.step(), node.grace.called.notified()).await;
        }
    }
}

pub(super) fn pauses() -> Backoff {
    Backoff::new(Duration::from_millis(1), Duration::from_millis(20)).slowed_by(8)
}
