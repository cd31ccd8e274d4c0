//! Appends whose size is committed later.
//!
//! Under the hold this mount alone knows where a file ends, so the metadata cluster need not hear of every append. It lends
//! the end up to a *reach* (`WriteOp::CommitAppends`); an append below that is answered when the data servers have it, and
//! the size follows with the [deferred](super::deferral) times. Others are told neither, and read nothing, until then. If
//! this mount dies, the leader asks the data servers where the bytes end.
//!
//! Therefore whatever lies behind the committed size must be whole while the end is lent: each append is one operation on
//! one object, at the end of what is there. Any other extension gives the right back first, and waits for that.

use super::ZabFs;
use super::node::Node;
use super::write::{Job, Round, is_one_operation};
use crate::meta::MetaFailure;
use protocol::meta::{MetaReply, WriteOp};
use protocol::{Errno, FileView, Layout};
use std::cell::Cell;
use std::rc::Rc;

/// Bytes that are lent at a time. Half of them used, more are asked for.
const WINDOW: u64 = 16 << 20;
/// Extensions in a row that commit their size themselves, before one asks for the right as well.
const STREAK: u32 = 1;

/// What is written behind the committed size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Appended {
    truncate_seq: u64,
    end: u64,
    allocated: i64,
}

/// What a mount knows of appends to one file.
#[derive(Default)]
pub(crate) struct Appends {
    /// Appends up to here need no commit; 0: each does.
    reach: Cell<u64>,
    /// The leader may believe that they need none.
    is_lent: Cell<bool>,
    /// Questions for a reach on their way.
    asking: Cell<u32>,
    /// Extensions by one operation, in a row, that committed their size themselves.
    streak: Cell<u32>,
    /// The newest append that is answered and not known to be committed. It stands for those before it.
    latest: Cell<Option<Appended>>,
    /// Some of it is in no commit on its way.
    is_unsent: Cell<bool>,
}

impl Appends {
    /// The hold is gone, and what was lent with it.
    pub(super) fn lose(&self) {
        self.withdraw();
        self.is_lent.set(false);
        self.settled();
    }

    /// From now on appends commit their size themselves.
    pub(super) fn withdraw(&self) {
        self.reach.set(0);
    }

    /// What the next settlement commits. One that gives the right back says everything once more that is not known to be
    /// committed: it may overtake an earlier one.
    pub(super) fn take(&self, done: bool) -> Option<Appended> {
        let is_unsent = self.is_unsent.take();
        let latest = self.latest.get()?;
        self.latest.set(Some(Appended { allocated: 0, ..latest }));
        (is_unsent || done).then_some(latest)
    }

    pub(super) fn are_lent(&self) -> bool {
        self.is_lent.get()
    }

    pub(super) fn is_asking(&self) -> bool {
        self.asking.get() > 0
    }

    /// The leader has the right back: no question for it was on its way when it was given back, and none was sent since.
    pub(super) fn returned(&self) {
        self.is_lent.set(false);
    }

    /// Everything answered is committed.
    pub(super) fn settled(&self) {
        self.latest.set(None);
        self.is_unsent.set(false);
    }

    /// The size of a file of which the leader knows `committed` bytes.
    pub(super) fn size(&self, committed: u64) -> u64 {
        committed.max(self.latest.get().map_or(0, |latest| latest.end))
    }

    fn note(&self, appended: Appended) {
        let before = self.latest.get().map_or(0, |latest| latest.allocated);
        self.latest.set(Some(Appended { allocated: before + appended.allocated, ..appended }));
        self.is_unsent.set(true);
    }

    /// An extension commits its size itself; whether the right to leave that for later is worth asking for.
    fn is_wanted(&self) -> bool {
        let streak = self.streak.get().saturating_add(1);
        self.streak.set(streak);
        streak > STREAK
    }
}

impl ZabFs {
    /// Whether an extension of the file is an append that may leave its size for later, if the cluster agrees.
    pub(super) async fn is_append(&self, node: &Node, view: &FileView, start: u64, job: &Job) -> bool {
        view.layout == Layout::Chunks
            && start == view.attr.size
            && !job.takes_privileges(node)
            && is_one_operation(start, job.range.length, self.data.shape(view).await)
    }

    /// Whether an append up to `end` needs no commit. Under the exclusive gate.
    pub(super) async fn may_append(self: &Rc<Self>, node: &Node, view: &FileView, end: u64) -> bool {
        let appends = &node.deferral.appends;
        if appends.reach.get() > 0 && end > appends.reach.get() && node.deferral.may_have_more() {
            self.ask_for_more(node, view);
            node.deferral.wait_until(|deferral| !deferral.appends.is_asking()).await;
        }
        self.has_lent(node, end)
    }

    fn has_lent(&self, node: &Node, end: u64) -> bool {
        node.deferral.is_granted()
            && end <= node.deferral.appends.reach.get()
            && node.hold.get()
            && self.is_session_valid()
    }

    /// An append that leaves its size for later, if that is still allowed when the data servers have it.
    pub(super) async fn append(
        self: &Rc<Self>,
        node: &Node,
        view: &FileView,
        end: u64,
        job: &mut Job,
    ) -> Result<Round, Errno> {
        let start = end - job.range.length;
        let (allocated, written) = self.write_chunks(view, start, job.data.clone(), job.generation).await;
        job.allocated += allocated;
        if written.is_err() || !self.has_lent(node, end) {
            return self.commit(node, view, end, written, job).await;
        }
        let allocated = std::mem::take(&mut job.allocated);
        let appends = &node.deferral.appends;
        appends.note(Appended { truncate_seq: view.truncate_seq(), end, allocated });
        node.grow(end);
        self.defer_times(node);
        let is_far = end + WINDOW / 2 <= appends.reach.get();
        if !is_far && !appends.is_asking() && node.deferral.may_have_more() {
            self.send_settlement(node, false);
        }
        Ok(Round::Done)
    }

    fn ask_for_more(self: &Rc<Self>, node: &Node, view: &FileView) {
        let (truncate_seq, end) = (view.truncate_seq(), view.attr.size);
        node.deferral.appends.note(Appended { truncate_seq, end, allocated: 0 });
        self.send_settlement(node, false);
    }

    /// Commits an extension that was written, and asks for the right to leave the next ones for later if that is worth it.
    /// Under the exclusive gate.
    pub(super) async fn commit_extension(
        self: &Rc<Self>,
        node: &Node,
        view: &FileView,
        end: u64,
        job: &Job,
    ) -> Result<Round, Errno> {
        let is_wanted = node.deferral.appends.is_wanted() && node.writers.get() > 0;
        if !is_wanted || !node.deferral.may_have_more() {
            return self.commit(node, view, end, Ok(()), job).await;
        }
        let appended = Appended { truncate_seq: view.truncate_seq(), end, allocated: job.allocated };
        let question = Question::new(&self.nodes.get(node.inode));
        match self.commit_appended(node, job.generation, appended, Some(question), job.kill_privileges).await
        {
            Ok(()) => Ok(Round::Done),
            Err(MetaFailure::Respill) => Ok(Round::Again),
            Err(failure) => Err(failure.into()),
        }
    }

    /// Commits what was appended; with a `question`, it asks for the right to go on. Without, the right goes back.
    pub(super) async fn commit_appended(
        &self,
        node: &Node,
        generation: u64,
        Appended { truncate_seq, end, allocated }: Appended,
        question: Option<Question>,
        kill_privileges: bool,
    ) -> Result<(), MetaFailure> {
        let reach = if question.is_some() { end + WINDOW } else { 0 };
        let inode = node.inode;
        let op = WriteOp::CommitAppends { inode, truncate_seq, end, allocated, reach, kill_privileges };
        let moment = node.privileges.moment(node.deferral.returned());
        let MetaReply::Written { attr, data_revision, .. } = self.meta.write_in(Some(generation), op).await?
        else {
            return Err(MetaFailure::Unexpected("a commit of appends"));
        };
        node.note_commit(attr, data_revision, node.hold.get());
        let returned = question.as_ref().map(|question| question.returned);
        if self.meta.generation() == generation
            && returned.is_some_and(|returned| node.deferral.take_right(returned))
        {
            let appends = &node.deferral.appends;
            appends.reach.set(reach.max(appends.reach.get()));
            node.privileges.taken(moment, kill_privileges);
        }
        Ok(())
    }
}

/// A question for a reach, from the moment that it is decided until its answer is taken in.
pub(super) struct Question {
    node: Rc<Node>,
    /// How often the right had been given back.
    returned: u64,
}

impl Question {
    pub(super) fn new(node: &Rc<Node>) -> Self {
        let appends = &node.deferral.appends;
        appends.is_lent.set(true);
        appends.asking.set(appends.asking.get() + 1);
        Self { node: node.clone(), returned: node.deferral.returned() }
    }
}

impl Drop for Question {
    fn drop(&mut self) {
        let asking = &self.node.deferral.appends.asking;
        asking.set(asking.get() - 1);
        self.node.deferral.note_progress();
    }
}
