//! The leader serves the calls about totals and quotas, and does the background work on totals.

use super::flow::{Flow, Next, Step};
use super::lease::subtree::Deferrals;
use super::scope::Basis;
use super::{ClientId, Turn};
use crate::state::found::{Found, find};
use crate::state::key;
use crate::state::layers::{Disk, StoreError, View};
use crate::tree::files::{ReadError, read};
use crate::tree::guard::{READ, is_allowed};
use crate::tree::quota::read::{allowances, list};
use crate::tree::quota::{self, Ledger, Phase, Quota, fold};
use protocol::meta::{MetaError, Space};
use protocol::quota::{Capacity, LimitsChange, Reply, Report, Request};
use protocol::{Errno, InodeId, call};

/// This many pending rows are moved into the totals. Fewer cost a reader little, and an idle cluster writes nothing.
const PENDING_MAX: usize = 64;

fn answer(reply: Reply) -> Flow {
    Ok(Next::Answer(call::Reply::Quota(reply)))
}

/// `None` while too much is pending.
fn report(state: &dyn View, directory: InodeId) -> Result<Option<Report>, ReadError> {
    let mut report = Report::default();
    report.directory = directory;
    match find::<Quota>(state, &key::quota(directory))? {
        Found::Value(quota) => {
            (report.limits, report.totals) = (quota.limits, quota.used.totals());
            return Ok(Some(report));
        }
        Found::Broken => return Err(Errno::EIO.into()),
        Found::Absent => {}
    }
    if Ledger::load(state)?.phase != Phase::Complete {
        return Err(Errno::EAGAIN.into());
    }
    let fold = fold(state)?;
    if !fold.is_complete {
        return Ok(None);
    }
    report.totals = fold.usage(state, directory)?.ok_or(Errno::EIO)?.totals();
    Ok(Some(report))
}

impl<D: Disk, T> Turn<'_, D, T> {
    pub(super) fn quota(&mut self, client: ClientId, request: Request) -> Flow {
        self.session(client)?;
        match request {
            Request::Set(directory, change) => self.set_quota(directory, change),
            read => self.confirm_read(client, Step::ReadQuota(read)),
        }
    }

    /// Once a read of committed state is linearizable.
    pub(super) fn read_quota(&mut self, client: ClientId, request: &Request) -> Flow {
        match *request {
            Request::Report(directory) => self.report(client, directory),
            Request::Capacity(inode) => self.capacity(client, inode),
            Request::List { after } => self.list_quotas(client, after),
            _ => Err(MetaError::Refused("this server does not know the request".into())),
        }
    }

    fn report(&mut self, client: ClientId, directory: InodeId) -> Flow {
        let session = self.session(client)?;
        self.guard(client, Basis::Committed, |guard| guard.check(directory, READ))?;
        let found = read::directory(&self.core.machine.committed(), directory);
        found.map_err(|error| self.refuse_read(error))?;
        // While the tree is being counted, nothing is recalled for an answer that cannot be given.
        let early = report(&self.core.machine.committed(), directory);
        early.map_err(|error| self.refuse_read(error))?;
        self.recall_below(directory, Deferrals::OfOthers(session))?;
        let found = report(&self.core.machine.committed(), directory);
        match found.map_err(|error| self.refuse_read(error))? {
            Some(report) => answer(Reply::Report(report)),
            None => self.propagate_and_retry(),
        }
    }

    fn propagate_and_retry(&mut self) -> Flow {
        self.change(|prep| quota::propagate(prep), |()| Step::Say(Err(MetaError::Busy)))
    }

    fn capacity(&mut self, client: ClientId, inode: InodeId) -> Flow {
        let mut capacity = Capacity::default();
        capacity.space = Space { inodes: self.core.machine.inodes(), ..self.space_at(inode) };
        if self.is_in_scope(client, |guard| guard.check(inode, 0))? {
            let found = allowances(&self.core.machine.committed(), inode);
            (capacity.bytes, capacity.inodes) = self.core.stored(found)?;
        }
        answer(Reply::Capacity(capacity))
    }

    fn list_quotas(&mut self, client: ClientId, after: InodeId) -> Flow {
        let page = list(&self.core.machine.committed(), after);
        let (mut reports, next) = self.core.stored(page)?;
        self.retain_in_scope(client, &mut reports, |guard, report| {
            Ok(is_allowed(guard.check(report.directory, READ))?)
        })?;
        if let Some(damaged) = reports.iter().find(|report| report.limits == Default::default()) {
            let path = protocol::text::escape(damaged.path.as_deref().unwrap_or_default());
            let why = format!(
                "the quota of {path} (inode {}) does not decode: set it anew, or remove it",
                damaged.directory
            );
            return Err(MetaError::Refused(why));
        }
        answer(Reply::Quotas(reports, next))
    }

    fn set_quota(&mut self, directory: InodeId, change: LimitsChange) -> Flow {
        if change != LimitsChange::REMOVE {
            self.recall_below(directory, Deferrals::All)?;
        }
        match self.propose(|prep| quota::set_quota(prep, directory, change)) {
            (_, Err(MetaError::Busy)) if change != LimitsChange::REMOVE => self.propagate_and_retry(),
            (zxid, Err(error)) => Ok(Next::Applied(zxid, Step::Say(Err(error)))),
            (zxid, Ok(())) => Ok(Next::Applied(zxid, Step::Answer(call::Reply::Quota(Reply::Done)))),
        }
    }

    /// Takes a step of counting the tree, and one of moving pending rows, if they are due. What fails is tried at the next tick.
    pub(super) fn tend_totals(&mut self) {
        if !self.core.machine.is_formed() {
            return;
        }
        let look = |state: &dyn View| -> Result<_, StoreError> {
            let pending = state.scan(&[key::PENDING], &[key::PENDING + 1], PENDING_MAX)?.len();
            Ok((Ledger::load(state)?.phase, pending))
        };
        let found = look(&self.core.machine.proposed());
        let Ok((phase, pending)) = self.core.stored(found) else { return };
        if phase != Phase::Clearing && pending == PENDING_MAX {
            let _ = self.propose(|prep| quota::propagate(prep));
        }
        if phase != Phase::Complete && self.propose(|prep| quota::count_tree(prep)).1 == Ok(true) {
            tracing::info!("the tree is counted: directories have their totals");
        }
    }
}
