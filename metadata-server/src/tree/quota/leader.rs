//! The leader serves the calls about totals and quotas, and does the background work on totals.

use super::pending::fold;
use super::prep::background::{count_tree, propagate};
use super::prep::quota::set_quota;
use super::read::{allowances, list};
use super::{Ledger, Phase, Quota};
use crate::replica::{AnyReplica, ClientId, Next};
use crate::state::{Found, PrepError, StoreError, View, find, key};
use crate::tree::files::{self, ReadError, read};
use crate::tree::guard::{self, Guard, READ, Verdict, is_allowed};
use crate::tree::leases::{self, Deferrals, Subjects};
use crate::tree::pipeline::{self, Attempt, Ending, Growth, Operation, Query, Sender, Waiting};
use crate::tree::{Context, Flow, Prep, Step};
use protocol::meta::{MetaError, Space};
use protocol::quota::{Capacity, LimitsChange, Reply, Report, Request};
use protocol::{Errno, InodeId, SessionId, call};

/// This many pending rows are moved into the totals. Fewer cost a reader little, and an idle cluster writes nothing.
const PENDING_MAX: usize = 64;
/// Most silent mounts that a report names.
const SILENT_MAX: usize = 64;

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

pub(crate) fn serve(cx: &mut Context<'_>, client: ClientId, request: Request) -> Flow {
    cx.replica.session(client)?;
    match request {
        Request::Set(directory, change) => {
            pipeline::run(cx, client, Waiting::Refused, SetQuota { directory, change })
        }
        read => pipeline::read(cx, client, read),
    }
}

struct SetQuota {
    directory: InodeId,
    change: LimitsChange,
}

impl Operation for SetQuota {
    type Outcome = ();
    const UPDATES_SENDER: bool = false;

    fn guard(&mut self, guard: &Guard<'_>) -> Verdict {
        guard.manage(self.directory)
    }

    fn subjects(&self) -> Subjects<'_> {
        Subjects::default()
    }

    fn admit(&mut self, cx: &mut Context<'_>, _: Sender) -> Result<(), MetaError> {
        if self.change == LimitsChange::REMOVE {
            return Ok(());
        }
        leases::recall_below(cx, self.directory, Deferrals::All).map(drop)
    }

    fn prepare(&mut self, prep: &mut Prep<'_>, _: SessionId) -> Result<(), PrepError> {
        set_quota(prep, self.directory, self.change)
    }

    fn growth(&self) -> Growth {
        Growth::Exempt
    }

    fn answer(self, cx: &mut Context<'_>, _: Sender, attempt: Attempt<()>) -> Ending {
        if matches!(attempt, Err(MetaError::Busy)) && self.change != LimitsChange::REMOVE {
            // The retry finds fewer pending rows.
            cx.propose(propagate)?;
        }
        attempt.map(|_| Step::Answer(call::Reply::Quota(Reply::Done)))
    }
}

impl Query for Request {
    fn session(&self, cx: &Context<'_>, client: ClientId) -> Result<SessionId, MetaError> {
        if let Self::Report(_) = self { cx.replica.session(client) } else { Ok(SessionId::default()) }
    }

    fn guard(&self, guard: &Guard<'_>) -> Verdict {
        // The other answers are filtered.
        if let Self::Report(directory) = self { guard.check(*directory, READ) } else { Ok(()) }
    }

    fn subjects(&self) -> Subjects<'_> {
        Subjects::default()
    }

    fn answer(self, cx: &mut Context<'_>, sender: Sender) -> Flow {
        match self {
            Self::Report(directory) => report_totals(cx, sender, directory),
            Self::Capacity(inode) => answer_capacity(cx, sender.client, inode),
            Self::List { after } => list_quotas(cx, sender.client, after),
            _ => Err(MetaError::Refused("this server does not know the request".into())),
        }
    }
}

fn report_totals(cx: &mut Context<'_>, Sender { client, session }: Sender, directory: InodeId) -> Flow {
    let found = read::directory(&cx.replica.machine.committed(), directory);
    found.map_err(|error| files::refuse_read(cx, error))?;
    // While the tree is being counted, nothing is recalled for an answer that cannot be given.
    let early = report(&cx.replica.machine.committed(), directory);
    early.map_err(|error| files::refuse_read(cx, error))?;
    let mut stale = leases::recall_below(cx, directory, Deferrals::OfOthers(session))?;
    if cx.replica.scope(client).is_some() {
        stale.clear();
    }
    let found = report(&cx.replica.machine.committed(), directory);
    match found.map_err(|error| files::refuse_read(cx, error))? {
        Some(mut report) => {
            let named = |id| Some((id, cx.replica.clocks.get(&id)?.session.info.clone()));
            report.silent.0 = stale.into_iter().filter_map(named).take(SILENT_MAX).collect();
            answer(Reply::Report(report))
        }
        None => pipeline::change(cx, Growth::Exempt, propagate, |()| Step::Say(Err(MetaError::Busy))),
    }
}

fn answer_capacity(cx: &mut Context<'_>, client: ClientId, inode: InodeId) -> Flow {
    let mut capacity = Capacity {
        space: Space { inodes: cx.replica.machine.inodes(), ..files::space_at(cx, inode) },
        ..Capacity::default()
    };
    if guard::is_in_scope(cx, client, |guard| guard.check(inode, 0))? {
        let found = allowances(&cx.replica.machine.committed(), inode);
        (capacity.bytes, capacity.inodes) = cx.replica.stored(found)?;
    }
    answer(Reply::Capacity(capacity))
}

fn list_quotas(cx: &mut Context<'_>, client: ClientId, after: InodeId) -> Flow {
    let page = list(&cx.replica.machine.committed(), after);
    let (mut reports, next) = cx.replica.stored(page)?;
    guard::retain_in_scope(cx, client, &mut reports, |guard, report| {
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

/// Takes a step of moving pending rows, if that is due. What fails is tried at the next tick.
pub(crate) fn tend_totals(cx: &mut Context<'_>) {
    if !cx.replica.machine.is_formed() {
        return;
    }
    let look = |state: &dyn View| -> Result<_, StoreError> {
        let pending = state.scan(&[key::PENDING], &[key::PENDING + 1], PENDING_MAX)?.len();
        Ok((Ledger::load(state)?.phase, pending))
    };
    let found = look(&cx.replica.machine.proposed());
    let Ok((phase, pending)) = cx.replica.stored(found) else { return };
    if phase != Phase::Clearing && pending == PENDING_MAX {
        let _ = cx.propose(propagate);
    }
}

/// Takes a step of counting the tree, unless that is done.
pub(crate) fn count_totals(cx: &mut Context<'_>) {
    if !cx.replica.machine.is_formed() {
        return;
    }
    let ledger = Ledger::load(&cx.replica.machine.proposed());
    let Ok(Ledger { phase, .. }) = cx.replica.stored(ledger) else { return };
    if phase != Phase::Complete && cx.propose(count_tree) == Ok(true) {
        tracing::info!("the tree is counted: directories have their totals");
    }
}

/// The first page of quotas.
pub(crate) fn first_quotas(replica: &AnyReplica<'_>) -> Vec<Report> {
    list(&replica.machine.committed(), InodeId(0)).unwrap_or_default().0
}
