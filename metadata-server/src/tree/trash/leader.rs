//! The leader serves the calls about the trash, and removes what has expired.

use super::prep::{count_trash, expire_trash, purge_trash, restore_from_trash, shrink_trash};
use super::{Ledger, Page, Viewer, due, list, paths};
use crate::cluster::interface::trash_limit;
use crate::replica::{AnyReplica, ClientId, Next};
use crate::state::history::Reprieve;
use crate::state::{PrepError, StoreError, View, key};
use crate::tree::guard::{self, Guard, Verdict, nearest_directory};
use crate::tree::leases::{self, Deferrals, Subjects};
use crate::tree::pipeline::{self, Attempt, Ending, Growth, Operation, Query, Sender, Waiting};
use crate::tree::{Context, Flow, Prep, Step};
use protocol::call::{self, QueueTicket};
use protocol::coordination::watch::{is_within, normalize};
use protocol::meta::MetaError;
use protocol::trash::{Action, GROUPS_MAX, PURGE_MAX, Reply, Request, Size, Survey};
use protocol::{EntryName, Errno, InodeId, SessionId};

pub(crate) fn serve(
    cx: &mut Context<'_>,
    client: ClientId,
    request: Request,
    ticket: Option<QueueTicket>,
) -> Flow {
    cx.replica.session(client)?;
    let Request { mut user, action, .. } = request;
    if user.gids.len() > GROUPS_MAX || matches!(&action, Action::Purge(ids) if ids.len() > PURGE_MAX) {
        let limits = format!("a request has at most {GROUPS_MAX} groups and {PURGE_MAX} entries");
        return Err(MetaError::Refused(limits));
    }
    let scope = cx.replica.scope(client);
    if let Some(scope) = &scope {
        user.gids.iter_mut().chain([&mut user.uid]).for_each(|id| *id = scope.map_id(*id));
    }
    let user = Viewer::new(user, scope.as_deref());
    match action {
        Action::List { ref path, after } | Action::Survey { ref path, after } => {
            let path = normalize(path).ok_or(Errno::EINVAL)?;
            let subtree = scope.and_then(|scope| scope.subtree.clone()).map(String::into_bytes);
            let (shows_size, is_survey) = (subtree.is_none(), matches!(action, Action::Survey { .. }));
            let path = subtree.filter(|subtree| is_within(subtree, &path)).unwrap_or(path);
            pipeline::read(cx, client, List { user, path, after, is_survey, shows_size })
        }
        Action::Restore { id, inode, parent, name } => {
            pipeline::run(cx, client, Waiting::Queued(ticket), Restore { user, id, inode, parent, name })
        }
        Action::Purge(ids) => pipeline::run(cx, client, Waiting::Queued(ticket), Purge { user, ids }),
    }
}

/// Gives the inode of the entry `id` a name again.
struct Restore {
    user: Viewer,
    id: u64,
    inode: InodeId,
    parent: InodeId,
    name: EntryName,
}

impl Operation for Restore {
    type Outcome = Reply;
    const UPDATES_SENDER: bool = false;

    fn guard(&mut self, guard: &Guard<'_>) -> Verdict {
        guard.restore(self.id, self.parent)
    }

    fn subjects(&self) -> Subjects<'_> {
        Subjects::inode(self.parent)
    }

    fn prepare(&mut self, prep: &mut Prep<'_>, _: SessionId) -> Result<Reply, PrepError> {
        restore_from_trash(prep, &self.user, (self.id, self.inode), self.parent, &self.name)?;
        Ok(Reply::Done)
    }

    fn growth(&self) -> Growth {
        Growth::Limited
    }

    fn answer(self, _: &mut Context<'_>, _: Sender, attempt: Attempt<Reply>) -> Ending {
        Ok(Step::Answer(call::Reply::Trash(attempt?.0)))
    }
}

/// Removes entries for good. Those outside the scope count as removed.
struct Purge {
    user: Viewer,
    ids: Vec<u64>,
}

impl Operation for Purge {
    type Outcome = Reply;
    const UPDATES_SENDER: bool = false;

    fn guard(&mut self, guard: &Guard<'_>) -> Verdict {
        for id in std::mem::take(&mut self.ids) {
            self.ids.extend(guard.has_trash_entry(id)?.then_some(id));
        }
        Ok(())
    }

    fn subjects(&self) -> Subjects<'_> {
        Subjects::default()
    }

    fn prepare(&mut self, prep: &mut Prep<'_>, _: SessionId) -> Result<Reply, PrepError> {
        purge_trash(prep, &self.user, &self.ids)
    }

    fn growth(&self) -> Growth {
        Growth::Exempt
    }

    fn answer(self, _: &mut Context<'_>, _: Sender, attempt: Attempt<Reply>) -> Ending {
        Ok(Step::Answer(call::Reply::Trash(attempt?.0)))
    }
}

/// A page of the entries at and below a path.
struct List {
    user: Viewer,
    path: Vec<u8>,
    after: u64,
    is_survey: bool,
    shows_size: bool,
}

impl Query for List {
    fn guard(&self, guard: &Guard<'_>) -> Verdict {
        guard.path(&self.path)
    }

    fn subjects(&self) -> Subjects<'_> {
        Subjects::default()
    }

    fn answer(self, cx: &mut Context<'_>, sender: Sender) -> Flow {
        list_trash(cx, sender.client, &self)
    }
}

/// Once a read of committed state is linearizable. The first page waits for removals that mounts have deferred.
fn list_trash(cx: &mut Context<'_>, client: ClientId, asked: &List) -> Flow {
    let List { ref user, ref path, after, is_survey, shows_size } = *asked;
    if after == 0 {
        let top = nearest_directory(&cx.replica.machine.committed(), path);
        let top = cx.replica.stored(top)?;
        if guard::is_in_scope(cx, client, |guard| guard.check(top, 0))? {
            leases::recall_below(cx, top, Deferrals::Names)?;
        }
    }
    let page = list(&cx.replica.machine.committed(), user, path, after);
    let Page { mut entries, mut hidden, damaged, next } = cx.replica.stored(page)?;
    for some in [&mut entries, &mut hidden] {
        guard::retain_in_scope(cx, client, some, |guard, (trashed, _)| Ok(guard.covers_trashed(trashed)))?;
    }
    let entries = entries.into_iter().map(|(trashed, origin)| (trashed.entry, origin));
    if !is_survey {
        return Ok(Next::Answer(call::Reply::Trash(Reply::Entries(
            entries.map(|(entry, _)| entry).collect(),
            next,
        ))));
    }
    let ledger = Ledger::load(&cx.replica.machine.committed());
    let ledger = cx.replica.stored(ledger)?;
    let survey = Survey {
        entries: entries.collect(),
        hidden: hidden.into_iter().filter_map(|(_, origin)| origin).collect(),
        size: trash_size(cx.replica).filter(|_| shows_size),
        damaged,
        expired: ledger.expired,
        next,
    };
    Ok(Next::Answer(call::Reply::Trash(Reply::Surveyed(survey))))
}

/// What fails is tried at the next tick.
pub(crate) fn tend_trash(cx: &mut Context<'_>) {
    let machine = &cx.replica.machine;
    let look = |state: &dyn View| -> Result<_, StoreError> {
        let is_due =
            !due(state, machine.time(cx.now.wall).seconds, 1)?.is_empty() && Reprieve::load(state)?.is_none();

        let size = Ledger::load(state)?.size();
        let is_uncounted = size.is_none();
        let is_unindexed = paths::is_behind(state)?;
        let has_entries =
            (is_uncounted || is_unindexed) && !state.scan(&[key::TRASH], &[key::TRASH + 1], 1)?.is_empty();
        let exceeded = trash_limit(state)?.filter(|limit| size.is_some_and(|size| size.bytes > *limit));
        Ok((is_due, is_uncounted && has_entries, is_unindexed && has_entries, exceeded))
    };
    let found = look(&machine.proposed());
    let _ = match cx.replica.stored(found) {
        Ok((true, ..)) => cx.propose(expire_trash),
        Ok((_, true, ..)) => cx.propose(count_trash),
        Ok((_, _, true, _)) => cx.propose(paths::catch_up),
        Ok((.., Some(limit))) => cx.propose(|prep| shrink_trash(prep, limit)),
        _ => return,
    };
}

/// `None` while it is not counted.
pub(crate) fn trash_size(replica: &AnyReplica<'_>) -> Option<Size> {
    let state = replica.machine.committed();
    let is_empty = state.scan(&[key::TRASH], &[key::TRASH + 1], 1).ok()?.is_empty();
    if is_empty { Some(Size::default()) } else { Ledger::load(&state).ok()?.size() }
}
