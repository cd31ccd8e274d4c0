//! What forbids a change of one name. The check before a restore and each of its changes ask the same questions.

use super::Result;
use super::plan::{Displacement, Naming, Plan, Planner};
use super::scope::Slot;
use crate::state::{Inode, Session, key, load};
use crate::tree::files::flags;
use crate::tree::leases::{holder, writers};
use crate::tree::sessions::grace;
use crate::tree::snapshot::leases;
use crate::tree::znode::Access;
use protocol::handle::Purpose;
use protocol::locks::LockTable;
use protocol::meta::{LockResource, Push};
use protocol::snapshot::restore::Obstacle;
use protocol::text::escape;
use protocol::znode::path::{DATA_NAME, is_legal_name};
use protocol::{FileKind, InodeId, SessionId};
use std::collections::BTreeSet;

/// Collects the obstacles of one name.
pub(crate) struct Inspection<'a> {
    planner: Planner<'a>,
    pub(crate) obstacles: Vec<Obstacle>,
    /// Of delegated locks. The result counts only if there are none.
    pub(crate) recalls: Vec<(SessionId, Push)>,
    /// Files that a mount may have opened without saying so.
    pub(crate) maybe_open: Vec<InodeId>,
}

impl<'a> Inspection<'a> {
    pub(crate) fn new(planner: Planner<'a>) -> Self {
        Self { planner, obstacles: Vec::new(), recalls: Vec::new(), maybe_open: Vec::new() }
    }

    fn note(&mut self, obstacle: Option<Obstacle>) {
        let is_forced = |obstacle: &Obstacle| self.planner.scope.job.force && obstacle.yields_to_force();
        let new = obstacle.filter(|obstacle| !is_forced(obstacle) && !self.obstacles.contains(obstacle));
        self.obstacles.extend(new);
    }

    pub(crate) fn placement(&mut self, slot: &Slot, plan: &Plan) -> Result<()> {
        if let Some(target) = plan.target().filter(|target| target.attr.nlink > 0) {
            if let Naming::Move(from, _) = plan.naming {
                self.directory(Some(from), false)?;
            }
            if plan.alters() || matches!(plan.naming, Naming::Move(..)) {
                self.inode(target, !plan.has_contents)?;
            }
            if !plan.has_contents {
                let runner = self.planner.open.user(target.attr.inode, Purpose::Execution);
                self.note(runner.map(|session| self.describe(session)).transpose()?.map(Obstacle::Running));
            }
        }
        if let Some((_, present)) = plan.target.as_ref().filter(|_| slot.is_exported && !plan.is_copy()) {
            // Without history, the snapshot shows the live ACL.
            let is_hidden = present.counters.aversion != plan.wanted.counters.aversion
                && present.settings.znode.access == plan.wanted.settings.znode.access;
            self.note(
                (is_hidden && !self.planner.knows_acl(plan.source.attr.inode)?)
                    .then_some(Obstacle::UnknownAcl),
            );
        }
        if plan.naming != Naming::InPlace {
            self.directory(slot.directory, true)?;
        }
        if let Some((occupant, displacement)) = &plan.displaced {
            self.removal(slot, occupant)?;
            if *displacement == Displacement::Remove
                && let Some(data) = self.planner.data_file(slot, occupant)?
            {
                self.inode(&data, true)?;
            }
        }
        if slot.is_exported
            && slot.name.as_bytes() != DATA_NAME.as_bytes()
            && (plan.naming != Naming::InPlace || plan.is_copy())
        {
            let scope = self.planner.scope;
            let is_unknown = plan.wanted.settings.znode.access == Access::Inherited
                && scope.is_exported(plan.source.parent)?
                && !self.planner.knows_acl(plan.source.attr.inode)?;
            self.note(is_unknown.then_some(Obstacle::UnknownAcl));
            self.note(
                (!std::str::from_utf8(slot.name.as_bytes()).is_ok_and(is_legal_name))
                    .then_some(Obstacle::IllegalName),
            );
        }
        Ok(())
    }

    /// What a stale session has not sent yet would land after the restore, even in a tree that looks unchanged.
    pub(crate) fn silent_work(&mut self) -> Result<()> {
        let (scope, live) = (self.planner.scope, self.planner.live);
        let Some(top) = scope.top().filter(|_| !scope.job.is_copy) else { return Ok(()) };
        let mut sessions: BTreeSet<_> = leases::deferring(live, top)?.into_keys().collect();
        sessions.extend(leases::writing(live, top)?.into_iter().map(|(session, _)| session));
        sessions.extend(holder(live, top)?);
        if let Some(inode) = load(live, &key::inode(top))? {
            sessions.extend(writers(live, &inode)?);
        }
        for session in sessions {
            if self.is_stale(session)? {
                self.note(Some(Obstacle::Written(self.describe(session)?)));
            }
        }
        Ok(())
    }

    /// An inode loses this name.
    pub(crate) fn removal(&mut self, slot: &Slot, inode: &Inode) -> Result<()> {
        let stays = self.planner.will_move(slot, inode)?;
        self.note(
            (!stays && self.planner.scope.export == Some(inode.attr.inode)).then_some(Obstacle::Export),
        );
        // A copy replaces nothing.
        self.note(self.planner.scope.job.is_copy.then_some(Obstacle::Unsaved));
        self.directory(slot.directory, false)?;
        self.inode(inode, inode.attr.nlink == 1)
    }

    fn directory(&mut self, directory: Option<InodeId>, only_adds: bool) -> Result<()> {
        let Some(directory) = directory else { return Ok(()) };
        self.note(
            flags(self.planner.live, directory)?.check(only_adds).err().map(|_| Obstacle::DirectoryFlags),
        );
        self.has_silent_writer(directory).map(drop)
    }

    fn inode(&mut self, inode: &Inode, loses_contents: bool) -> Result<()> {
        let (id, live) = (inode.attr.inode, self.planner.live);
        self.note(flags(live, id)?.check(false).err().map(|_| Obstacle::Flags));
        self.note(
            inode.ephemeral_owner.map(|owner| self.describe(owner)).transpose()?.map(Obstacle::Ephemeral),
        );
        self.note((loses_contents && !self.planner.is_saved(inode)?).then_some(Obstacle::Unsaved));
        if self.has_silent_writer(id)? || inode.attr.kind != FileKind::File || self.planner.scope.job.force {
            return Ok(());
        }
        self.maybe_open.push(id);
        let locker = self.locker(LockResource::Flock(id))?.or(self.locker(LockResource::Posix(id))?);
        let writer = self.planner.open.user(id, Purpose::Writing).or(writers(live, inode)?.pop());
        let writer = writer.map(|session| self.describe(session)).transpose()?;
        self.note(locker.map(Obstacle::Locked).or(writer.map(Obstacle::Written)));
        Ok(())
    }

    /// A change would end a stale session that has deferred work on the inode.
    fn has_silent_writer(&mut self, id: InodeId) -> Result<bool> {
        let Some(session) = holder(self.planner.live, id)? else { return Ok(false) };
        let is_stale = self.is_stale(session)?;
        self.note(is_stale.then_some(Obstacle::Written(self.describe(session)?)));
        Ok(is_stale)
    }

    fn locker(&mut self, resource: LockResource) -> Result<Option<String>> {
        let table: LockTable = load(self.planner.live, &key::lock(&resource))?.unwrap_or_default();
        match (table.kept_by, table.holders.first()) {
            (Some(keeper), _) if self.is_stale(keeper)? => return self.describe(keeper).map(Some),
            (Some(keeper), _) => self.recalls.push((keeper, Push::ReturnLocks(resource))),
            (None, Some(held)) => {
                return Ok(Some(format!("process {} of {}", held.request.pid, self.describe(held.session)?)));
            }
            (None, None) => {}
        }
        Ok(None)
    }

    fn is_stale(&self, session: SessionId) -> Result<bool> {
        Ok(grace(self.planner.live, session)?.flatten().is_some())
    }

    fn describe(&self, session: SessionId) -> Result<String> {
        let silent = if self.is_stale(session)? { "the silent " } else { "" };
        Ok(match load::<Session>(self.planner.live, &key::session(session))? {
            Some(Session { info, .. }) => {
                format!("{silent}session {session} ({} on {})", escape(&info.mountpoint), escape(&info.host))
            }
            None => format!("session {session}"),
        })
    }
}
