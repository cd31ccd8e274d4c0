//! The leader serves the calls about the trash, and removes what has expired.

use super::flow::{Flow, Next, Step};
use super::lease::behind::Subjects;
use super::lease::subtree::Deferrals;
use super::scope::Basis;
use super::{ClientId, Core, Turn};
use crate::cluster::settings::{cluster_version, trash_limit};
use crate::state::history::Reprieve;
use crate::state::key;
use crate::state::layers::{Disk, StoreError, View};
use crate::state::prep::PrepError;
use crate::tree::files::Prep;
use crate::tree::guard::nearest_directory;
use crate::tree::trash::{self, Ledger, Page, Viewer, due, list};
use protocol::Errno;
use protocol::call::{self, QueueTicket};
use protocol::coordination::watch::{is_within, normalize};
use protocol::meta::MetaError;
use protocol::trash::{Action, GROUPS_MAX, PURGE_MAX, Reply, Request, Size, Survey};
use protocol::version::REMOVALS;

impl<D: Disk, T> Turn<'_, D, T> {
    pub(super) fn trash(&mut self, client: ClientId, request: Request, ticket: Option<QueueTicket>) -> Flow {
        let session = self.session(client)?;
        let Request { mut user, action, .. } = request;
        if user.gids.len() > GROUPS_MAX || matches!(&action, Action::Purge(ids) if ids.len() > PURGE_MAX) {
            let limits = format!("a request has at most {GROUPS_MAX} groups and {PURGE_MAX} entries");
            return Err(MetaError::Refused(limits));
        }
        let scope = self.core.scope(client);
        if let Some(scope) = &scope {
            user.gids.iter_mut().chain([&mut user.uid]).for_each(|id| *id = scope.map_id(*id));
        }
        let user = Viewer::new(user, scope.as_deref());
        let (zxid, result) = match action {
            Action::List { ref path, after } | Action::Survey { ref path, after } => {
                let (path, is_survey) =
                    (normalize(path).ok_or(Errno::EINVAL)?, matches!(action, Action::Survey { .. }));
                return self.confirm_read(client, Step::ListTrash { user, path, after, is_survey });
            }
            Action::Restore { id, inode, parent, name } => {
                self.guard(client, Basis::Proposed, |guard| guard.restore(id, parent))?;
                let growth_max = self.core.room.growth_max();
                let restore = |prep: &mut Prep<'_>| -> Result<Reply, PrepError> {
                    trash::restore_from_trash(prep, &user, (id, inode), parent, &name)?;
                    growth_max.map_or(Ok(()), |most| prep.check_room(most)).map(|()| Reply::Done)
                };
                match self.check_change(session, Subjects::inode(parent)) {
                    Ok(()) => self.propose(restore),
                    Err(error) => (self.core.last_proposed, Err(error)),
                }
            }
            Action::Purge(mut ids) => {
                self.retain_in_scope(client, &mut ids, |guard, id| Ok(guard.has_trash_entry(*id)?))?;
                self.propose(|prep| trash::purge_trash(prep, &user, &ids))
            }
            _ => return Err(MetaError::Refused("this server does not know the request".into())),
        };
        let step = match (self.queue_or_leave(session, ticket, result.as_ref().err()), result) {
            (Some(queued), _) => Step::Answer(queued),
            (None, Ok(reply)) => Step::Answer(call::Reply::Trash(reply)),
            (None, Err(error)) => Step::Say(Err(error)),
        };
        Ok(Next::Applied(zxid, step))
    }

    /// Once a read of committed state is linearizable. The first page waits for removals that mounts have deferred.
    pub(super) fn list_trash(
        &mut self,
        client: ClientId,
        user: &Viewer,
        path: &[u8],
        (after, is_survey): (u64, bool),
    ) -> Flow {
        let subtree = self.core.scope(client).and_then(|scope| scope.subtree.clone()).map(String::into_bytes);
        let path = subtree.as_deref().filter(|subtree| is_within(subtree, path)).unwrap_or(path);
        self.guard(client, Basis::Committed, |guard| guard.path(path))?;
        if after == 0 {
            let top = nearest_directory(&self.core.machine.committed(), path);
            let top = self.core.stored(top)?;
            if self.is_in_scope(client, |guard| guard.check(top, 0))? {
                self.recall_below(top, Deferrals::Names)?;
            }
        }
        let page = list(&self.core.machine.committed(), user, path, after);
        let Page { mut entries, mut hidden, damaged, next } = self.core.stored(page)?;
        for some in [&mut entries, &mut hidden] {
            self.retain_in_scope(client, some, |guard, (trashed, _)| Ok(guard.covers_trashed(trashed)))?;
        }
        let entries = entries.into_iter().map(|(trashed, origin)| (trashed.entry, origin));
        if !is_survey {
            return Ok(Next::Answer(call::Reply::Trash(Reply::Entries(
                entries.map(|(entry, _)| entry).collect(),
                next,
            ))));
        }
        let ledger = Ledger::load(&self.core.machine.committed());
        let ledger = self.core.stored(ledger)?;
        let mut survey = Survey::default();
        survey.entries = entries.collect();
        survey.hidden = hidden.into_iter().filter_map(|(_, origin)| origin).collect();
        survey.size = self.core.trash_size().filter(|_| subtree.is_none());
        (survey.damaged, survey.expired, survey.next) = (damaged, ledger.expired, next);
        Ok(Next::Answer(call::Reply::Trash(Reply::Surveyed(survey))))
    }

    /// What fails is tried at the next tick.
    pub(super) fn tend_trash(&mut self) {
        let machine = &self.core.machine;
        let look = |state: &dyn View| -> Result<_, StoreError> {
            let is_due = !due(state, machine.time(self.now.wall).seconds, 1)?.is_empty()
                && Reprieve::load(state)?.is_none();

            let size = Ledger::load(state)?.size();
            let is_uncounted = size.is_none()
                && cluster_version(state)? >= REMOVALS
                && !state.scan(&[key::TRASH], &[key::TRASH + 1], 1)?.is_empty();
            let exceeded = trash_limit(state)?.filter(|limit| size.is_some_and(|size| size.bytes > *limit));
            Ok((is_due, is_uncounted, exceeded))
        };
        let found = look(&machine.proposed());
        let _ = match self.core.stored(found) {
            Ok((true, ..)) => self.propose(|prep| trash::expire_trash(prep)),
            Ok((_, true, _)) => self.propose(|prep| trash::count_trash(prep)),
            Ok((.., Some(limit))) => self.propose(|prep| trash::shrink_trash(prep, limit)),
            _ => return,
        };
    }
}

impl<D: Disk, T> Core<D, T> {
    /// `None` while it is not counted.
    pub(crate) fn trash_size(&self) -> Option<Size> {
        let state = self.machine.committed();
        let is_empty = state.scan(&[key::TRASH], &[key::TRASH + 1], 1).ok()?.is_empty();
        if is_empty { Some(Size::default()) } else { Ledger::load(&state).ok()?.size() }
    }
}
