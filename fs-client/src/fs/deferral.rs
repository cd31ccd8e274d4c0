//! Times of overwrites that are committed later.
//!
//! Under the hold nobody else changes size or layout, so an overwrite needs no word from the metadata leader but for its
//! times. With the right to defer (`WriteOp::Defer`) it is answered when the data servers have it, and the times follow:
//! before this mount itself looks at or sets attributes, before the hold is given back, when the leader asks
//! because somebody else looks, and after [`DEFER_MAX`] at the latest. The leader tells nobody else the times meanwhile.
//!
//! A question of the leader is answered at once: from then on overwrites commit their times themselves, also those that
//! are on their way. Nothing is waited for, so data servers that are away keep nobody waiting who only wants to look.
//!
//! The right may include [`appends`](super::appends); then a settlement commits the size as well.

use super::ZabFs;
use super::appends::{Appends, Question};
use super::node::Node;
use crate::meta::MetaFailure;
use protocol::meta::{MetaReply, WriteOp};
use protocol::{Errno, FileView, InodeId, mutant};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Times are committed this long after the first overwrite that deferred them.
const DEFER_MAX: Duration = Duration::from_secs(1);
/// Overwrites that commit their times themselves after which the right is worth a transaction.
const STREAK: u32 = 3;
/// After the leader asked, or somebody else had the hold, the right is not asked for again for so long.
const PAUSE: Duration = Duration::from_secs(1);

/// Settlements on their way. They are answered in any order, as one may have to be sent again: what was deferred is
/// committed when all of them up to there are answered. Pure.
#[derive(Debug, Default)]
struct UnderWay {
    next: u64,
    /// By number: what had been sent before.
    since: BTreeMap<u64, u64>,
    answered: u64,
}

impl UnderWay {
    fn begin(&mut self, since: u64) -> u64 {
        self.next += 1;
        self.since.insert(self.next, since);
        self.next
    }

    /// Up to where everything is committed now.
    fn end(&mut self, number: u64, upto: u64) -> u64 {
        self.since.remove(&number);
        self.answered = self.answered.max(upto);
        self.since.values().copied().min().map_or(self.answered, |oldest| oldest.min(self.answered))
    }
}

/// What a mount has deferred of one file.
#[derive(Default)]
pub(crate) struct Deferral {
    /// This session has the right.
    granted: Cell<bool>,
    /// How often it was given back: a grant that was overtaken by that counts for nothing.
    returned: Cell<u64>,
    /// Overwrites that committed their times themselves.
    streak: Cell<u32>,
    not_before: Cell<Option<Instant>>,
    /// Overwrites answered whose times were deferred; those whose commit was sent; those whose commit was answered.
    written: Cell<u64>,
    sent: Cell<u64>,
    settled: Cell<u64>,
    /// Settlements on their way that give the right back.
    giving_back: Cell<i64>,
    under_way: RefCell<UnderWay>,
    /// A task waits for [`DEFER_MAX`].
    is_timed: Cell<bool>,
    /// This mount has looked at the file since it synced it last.
    is_looked_at: Cell<bool>,
    progress: Notify,
    /// What of it made the file longer.
    pub(super) appends: Appends,
}

impl Deferral {
    /// Whether another overwrite that commits its times itself makes the right worth asking for.
    fn is_wanted(&self) -> bool {
        if !self.may_ask() {
            return false;
        }
        self.streak.set(self.streak.get() + 1);
        self.streak.get() > STREAK
    }

    /// A grant that is being given back could be taken away by that, so nothing is asked meanwhile.
    fn may_ask(&self) -> bool {
        !self.granted.get() && self.may_have_more()
    }

    /// Whether the right may be asked for, or extended.
    pub(super) fn may_have_more(&self) -> bool {
        let is_paused = self.not_before.get().is_some_and(|at| Instant::now() < at);
        self.giving_back.get() == 0 && !is_paused
    }

    /// The right was granted to who asked when it had been given back so often.
    pub(super) fn take_right(&self, returned: u64) -> bool {
        self.granted.set(self.returned.get() == returned);
        self.granted.get()
    }

    /// Nothing more is deferred from now on. Whether it was allowed before.
    fn withdraw(&self) -> bool {
        self.returned.set(self.returned.get() + 1);
        self.appends.withdraw();
        self.granted.replace(false)
    }

    /// The same, when no question for the right is on its way any more: its answer could be the newest that the leader knows.
    async fn withdraw_for_good(&self) -> bool {
        let was_granted = self.withdraw();
        self.wait_until(|deferral| !deferral.appends.is_asking()).await;
        // Whoever looked at the file meanwhile has asked, and been granted it anew.
        (!mutant!("right-is-regained-while-it-is-given-back") && self.withdraw()) || was_granted
    }

    pub(super) fn is_granted(&self) -> bool {
        self.granted.get()
    }

    pub(super) fn returned(&self) -> u64 {
        self.returned.get()
    }

    fn pause(&self) {
        self.streak.set(0);
        self.not_before.set(Some(Instant::now() + PAUSE));
    }

    /// Whether times of answered overwrites are not committed.
    fn is_open(&self) -> bool {
        self.settled.get() < self.written.get()
    }

    /// The session is lost: the metadata cluster sets the times of what it had deferred.
    pub(super) fn lose(&self) {
        self.granted.set(false);
        self.appends.lose();
        self.sent.set(self.written.get());
        self.settle_up_to(self.written.get());
    }

    fn settle_up_to(&self, upto: u64) {
        self.settled.set(self.settled.get().max(upto));
        if !self.is_open() {
            self.appends.settled();
        }
        self.progress.notify_waiters();
    }

    pub(super) fn note_progress(&self) {
        self.progress.notify_waiters();
    }

    /// No settlement is on its way that gives the right back.
    pub(super) async fn wait_given_back(&self) {
        self.wait_until(|deferral| deferral.giving_back.get() == 0).await;
    }

    pub(super) async fn wait_until(&self, is_there: impl Fn(&Self) -> bool) {
        loop {
            let progress = self.progress.notified();
            tokio::pin!(progress);
            progress.as_mut().enable();
            if is_there(self) {
                return;
            }
            progress.await;
        }
    }
}

impl ZabFs {
    /// Whether an overwrite under `view` may leave its times for later: asked before and after it.
    pub(super) fn may_defer(&self, node: &Node, view: &FileView) -> bool {
        node.deferral.granted.get() && self.is_surely_held(node, view)
    }

    /// An overwrite is answered now.
    pub(super) fn defer_times(self: &Rc<Self>, node: &Node) {
        let deferral = &node.deferral;
        deferral.written.set(deferral.written.get() + 1);
        if deferral.is_timed.replace(true) {
            return;
        }
        let (fs, node) = (self.clone(), self.nodes.get(node.inode));
        tokio::task::spawn_local(async move {
            tokio::time::sleep(DEFER_MAX).await;
            node.deferral.is_timed.set(false);
            fs.settle_times(&node).await;
        });
    }

    /// Asks for the right if it is worth it. Not under the gate.
    pub(super) async fn consider_deferring(&self, node: &Node, generation: u64) {
        // It is given back with the hold when the last handle that may write is closed.
        if node.writers.get() == 0 || !node.deferral.is_wanted() {
            return;
        }
        let _gate = node.gate.write().await;
        if !node.deferral.may_ask() {
            return;
        }
        let returned = node.deferral.returned();
        // A hold that another mount has stays there: overwrites need none.
        match self.meta.write_or_busy(generation, WriteOp::Defer(node.inode)).await {
            Ok(Some(MetaReply::Held { view, fence })) if self.meta.generation() == generation => {
                self.meta.note_fence(fence);
                node.hold.set(true);
                node.note_view(view);
                node.deferral.take_right(returned);
            }
            _ => node.deferral.pause(),
        }
    }

    /// Returns when the times of every overwrite answered so far are committed.
    pub(super) async fn settle_times(self: &Rc<Self>, node: &Node) {
        let upto = node.deferral.written.get();
        if node.deferral.sent.get() < upto {
            self.send_settlement(node, false);
        }
        node.deferral.wait_until(|deferral| deferral.settled.get() >= upto).await;
    }

    /// Before somebody looks: as [`settle_times`](Self::settle_times); whether anything had to be committed.
    pub(super) async fn settle_inode(self: &Rc<Self>, inode: InodeId) -> bool {
        let Some(node) = self.nodes.find(inode) else { return false };
        node.deferral.is_looked_at.set(true);
        let is_open = node.deferral.is_open();
        if is_open {
            self.settle_times(&node).await;
        }
        is_open
    }

    /// The data is being synced. Who looks at the file between syncs will again: the times are on their way by then.
    pub(super) fn settle_ahead(self: &Rc<Self>, node: &Node) {
        let deferral = &node.deferral;
        if deferral.is_looked_at.take() && deferral.sent.get() < deferral.written.get() {
            self.send_settlement(node, false);
        }
    }

    /// The times of every file.
    pub(super) async fn settle_all(self: &Rc<Self>) {
        for node in self.nodes.all() {
            self.settle_times(&node).await;
        }
    }

    /// Commits what is deferred and gives the right back. Under the exclusive gate.
    pub(super) async fn end_deferral(self: &Rc<Self>, node: &Node) {
        let was_granted = node.deferral.withdraw_for_good().await;
        if was_granted || node.deferral.appends.are_lent() {
            self.send_settlement(node, true);
        }
        self.settle_times(node).await;
        node.deferral.wait_given_back().await;
    }

    /// Commits what is deferred, and defers nothing more: the hold is about to be given back, and the right with it.
    pub(super) async fn close_deferral(self: &Rc<Self>, node: &Node) {
        node.deferral.withdraw_for_good().await;
        if node.deferral.is_open() {
            self.send_settlement(node, true);
        }
        self.settle_times(node).await;
        node.deferral.wait_given_back().await;
    }

    /// The leader asks.
    pub(super) fn settle_for_others(self: &Rc<Self>, inode: InodeId) {
        let node = self.nodes.get(inode);
        node.deferral.withdraw();
        node.deferral.pause();
        // Also if nothing is deferred (any more): the answer is what the other mount waits for. It asks again and again.
        if node.deferral.giving_back.get() == 0 {
            self.send_settlement(&node, true);
        }
    }

    /// Sends what is deferred; with `done` the right goes back.
    pub(super) fn send_settlement(self: &Rc<Self>, node: &Node, done: bool) {
        let upto = node.deferral.written.get();
        let (sent, settled) = (node.deferral.sent.replace(upto), node.deferral.settled.get());
        // One that gives the right back may overtake an earlier one, so it speaks for that as well.
        let changed = if done { settled < upto } else { sent < upto };
        let (fs, node) = (self.clone(), self.nodes.get(node.inode));
        let generation = self.meta.generation();
        let giving_back = move |node: &Node, by: i64| {
            let count = node.deferral.giving_back.get();
            node.deferral.giving_back.set(if done { count + by } else { count });
        };
        giving_back(&node, 1);
        let number = node.deferral.under_way.borrow_mut().begin(sent);
        let appended = node.deferral.appends.take(done);
        let ends_lending = done && !node.deferral.appends.is_asking();
        // Asked for from this moment on, not from when the task first runs: the right may be given back in between.
        let question = appended.filter(|_| !done).map(|_| Question::new(&node));
        tokio::task::spawn_local(async move {
            let settled = match appended {
                Some(appended) => fs.commit_appended(&node, generation, appended, question, false).await,
                None => {
                    let op = WriteOp::Settle { inode: node.inode, changed, done };
                    fs.meta.write_in(Some(generation), op).await.map(drop)
                }
            };
            match settled {
                Ok(()) if ends_lending => node.deferral.appends.returned(),
                // What was removed needs neither times nor a size.
                Ok(()) | Err(MetaFailure::SessionLost | MetaFailure::Errno(Errno::ENOENT)) => {}
                Err(failure) => {
                    tracing::warn!(inode = %node.inode, %failure, "times or the size were not committed");
                    if appended.is_some() && failure != MetaFailure::Respill {
                        fs.note_losses([node.inode]);
                    }
                }
            }
            giving_back(&node, -1);
            let committed = node.deferral.under_way.borrow_mut().end(number, upto);
            // One that gave the right back said everything: what earlier ones say later counts for nothing.
            node.deferral.settle_up_to(if done { upto } else { committed });
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::node::Nodes;
    use std::task::{Context, Waker};

    #[test]
    fn a_right_that_is_granted_while_it_is_being_given_back_does_not_stay() {
        let node = Nodes::default().get(InodeId(9));
        let (question, mut context) = (Question::new(&node), Context::from_waker(Waker::noop()));
        let mut withdrawing = std::pin::pin!(node.deferral.withdraw_for_good());
        assert!(withdrawing.as_mut().poll(&mut context).is_pending());
        assert!(node.deferral.take_right(node.deferral.returned()));
        drop(question);
        assert!(withdrawing.poll(&mut context).is_ready() && !node.deferral.is_granted());
    }

    #[test]
    fn a_settlement_that_overtakes_another_does_not_speak_for_it() {
        let mut under_way = UnderWay::default();
        let (first, second) = (under_way.begin(0), under_way.begin(3));
        assert_eq!(under_way.end(second, 5), 0, "the first may have to be sent again");
        assert_eq!(under_way.end(first, 3), 5);
        let third = under_way.begin(5);
        assert_eq!(under_way.end(third, 6), 6);
    }
}
