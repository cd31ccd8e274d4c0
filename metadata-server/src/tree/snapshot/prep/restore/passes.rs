//! What each [`Pass`] does with one name.

use super::editor::Editor;
use crate::state::{Inode, Result, View, key};
use crate::tree::description::{self, Description};
use crate::tree::quota::{LINKS_MAX, Usage, oldest_link};
use crate::tree::snapshot::restore::obstacles::Inspection;
use crate::tree::snapshot::restore::origin::Origin;
use crate::tree::snapshot::restore::plan::{Displacement, Naming, Plan};
use crate::tree::snapshot::restore::scope::Slot;
use crate::tree::snapshot::{history, rows_below};
use protocol::object::key::UPLOADS_NAME;
use protocol::snapshot::restore::{Change, Cursor, Finding, Obstacle, Pass, Visited};
use protocol::terms::Amount;
use protocol::znode::Lifetime;
use protocol::znode::path::DATA_NAME;
use protocol::{Errno, InodeId};

/// One name in one pass.
pub(super) struct Visit<'v, 'a> {
    pub(super) editor: Editor<'v, 'a>,
    pub(super) pass: Pass,
    pub(super) cursor: &'v Cursor,
    pub(super) slot: Slot,
    pub(super) visited: &'v mut Visited,
    pub(super) maybe_open: &'v mut Vec<InodeId>,
}

fn has_other_names(inode: &Inode) -> bool {
    !inode.is_directory() && inode.attr.nlink > 1
}

/// An unchanged file needs one if a directory with another of its names has left the tree. Finding that out reads all of its
/// links for each name, so a file with very many is left as it is.
fn may_need_copy(inode: &Inode) -> bool {
    has_other_names(inode) && inode.attr.nlink as usize <= LINKS_MAX
}

fn change_of(plan: &Plan) -> Change {
    match plan.naming {
        Naming::Move(..) if !plan.is_copy() => Change::MovedIn,
        Naming::Move(..) | Naming::Link if plan.displaced.is_none() => Change::Added,
        _ => Change::Modified,
    }
}

impl Visit<'_, '_> {
    fn note(&mut self, finding: Finding) {
        self.visited.findings.push(((!self.slot.is_top).then(|| self.slot.name.clone()), finding));
    }

    fn descend(&mut self, source: Option<&Inode>, live: Option<&Inode>) {
        let [source, live] = [source, live].map(|inode| inode.map(|inode| inode.attr.inode));
        self.note(Finding::Directory(Cursor::new(source, live)));
    }

    fn occupant(&self) -> Result<Option<Inode>> {
        match self.slot.directory {
            Some(directory) => self.editor.planner().child(directory, &self.slot.name),
            None if self.slot.is_top && self.editor.scope.job.place.is_empty() => {
                self.editor.prep.find_inode(InodeId::ROOT)
            }
            None => Ok(None),
        }
    }

    /// Ephemeral znodes belong to their sessions, and unfinished uploads to their clients.
    fn is_left_out(&self, inode: &Inode) -> bool {
        let is_uploads =
            inode.is_directory() && self.slot.name.as_bytes() == UPLOADS_NAME.as_bytes() && !self.slot.is_top;
        inode.ephemeral_owner.is_some() || is_uploads
    }

    pub(super) fn run(mut self, source: Option<InodeId>) -> Result<()> {
        if self.slot.is_top && self.pass == Pass::Check {
            self.is_allowed(|inspection, _| inspection.silent_work())?;
        }
        let (occupant, scope) = (self.occupant()?, self.editor.scope);
        let mut is_untouched = false;
        if let Some(own) =
            occupant.as_ref().filter(|own| Some(own.attr.inode) == source && !may_need_copy(own))
        {
            let row = key::inode(own.attr.inode);
            is_untouched = history::from(&self.editor.prep.draft, &row, scope.at.id, 1)?.is_empty()
                && !self.editor.prep.draft.writes().contains_key(&row);
        }
        let source =
            if is_untouched { occupant.clone() } else { source.map(|id| scope.inode(id)).transpose()? };
        let source = source.filter(|source| !self.is_left_out(source));
        match (source, occupant) {
            (None, None) => Ok(()),
            (None, Some(extra)) => self.visit_extra(&extra),
            (Some(source), occupant) => {
                self.count(Some(&source), occupant.as_ref())?;
                match self.pass {
                    Pass::Check if !is_untouched => return self.check(source, occupant),
                    Pass::Place if !is_untouched => return self.place(source, occupant),
                    _ if !is_untouched && self.is_displaced(&source, occupant.as_ref())? => {
                        self.note(Finding::Obstacle(Obstacle::Unsaved))
                    }
                    Pass::Finish if !is_untouched => self.finish(&source, occupant.as_ref())?,
                    _ => {}
                }
                if occupant.as_ref().is_some_and(Inode::is_directory) {
                    self.descend(Some(&source), occupant.as_ref());
                }
                Ok(())
            }
        }
    }

    /// Whether somebody has taken a name's inode away since it was placed. It may be pruned under its new name.
    fn is_displaced(&self, source: &Inode, occupant: Option<&Inode>) -> Result<bool> {
        let (scope, id) = (self.editor.scope, source.attr.inode);
        Ok(match occupant {
            _ if scope.job.is_copy => false,
            None => Description::of(&scope.at, source)?.settings.znode.lifetime == Lifetime::Persistent,
            Some(other) if other.attr.inode == id || other.is_directory() || scope.job.force => false,
            Some(other) => Origin::source_of(&self.editor.prep.draft, other)? != Some(id),
        })
    }

    /// A file with several names counts under one of them.
    fn count(&mut self, source: Option<&Inode>, occupant: Option<&Inode>) -> Result<()> {
        if self.pass != Pass::Check {
            return Ok(());
        }
        let (live, name) = (&self.editor.prep.draft, &self.slot.name);
        let amount = |inode: &Inode| Amount { bytes: Usage::of(inode).totals().bytes, inodes: 1 };
        let is_here = |link: &(InodeId, _)| (Some(link.0), &link.1) == (self.cursor.source, name);
        if let Some(source) = source
            && (!has_other_names(source)
                || self.editor.scope.counted_name(source)?.as_ref().is_none_or(is_here))
        {
            self.visited.wanted = self.visited.wanted.plus(amount(source));
        }
        let Some((occupant, directory)) = occupant.zip(self.slot.directory) else { return Ok(()) };
        let own = key::link(occupant.attr.inode, directory, name);
        if !has_other_names(occupant)
            || (oldest_link(live, occupant)? == Some(directory)
                && rows_below(live, &own[..own.len() - name.as_bytes().len()], 1)?
                    .iter()
                    .any(|(first, _)| *first == own))
        {
            self.visited.present = self.visited.present.plus(amount(occupant));
        }
        Ok(())
    }

    /// Notes the obstacles that `ask` finds. Returns whether there are none.
    fn is_allowed(&mut self, ask: impl FnOnce(&mut Inspection<'_>, &Slot) -> Result<()>) -> Result<bool> {
        let mut inspection = Inspection::new(self.editor.planner());
        ask(&mut inspection, &self.slot)?;
        let Inspection { mut obstacles, recalls, maybe_open, .. } = inspection;
        self.editor.prep.pushes.extend(recalls);
        let job = self.editor.scope.job;
        if self.pass == Pass::Check {
            self.maybe_open.extend(maybe_open);
        } else if job.force && !job.is_copy {
            // No snapshot keeps up with a writer.
            obstacles.retain(|obstacle| *obstacle != Obstacle::Unsaved);
        }
        let is_allowed = obstacles.is_empty();
        obstacles.into_iter().for_each(|obstacle| self.note(Finding::Obstacle(obstacle)));
        Ok(is_allowed)
    }

    fn check(&mut self, source: Inode, occupant: Option<Inode>) -> Result<()> {
        let plan = self.editor.planner().plan(&self.slot, source, occupant, None)?;
        let (source, id) = (&plan.source, plan.source.attr.inode);
        let is_finished = plan.target.as_ref().is_some_and(|(_, present)| is_finished(present, &plan.wanted));
        let has_new_acl = self.slot.is_exported
            && plan.target().is_some_and(|target| target.acl_version != source.acl_version);
        let may_differ =
            plan.wanted.quota.is_some() || (has_new_acl && !self.editor.planner().knows_acl(id)?);
        if plan.naming != Naming::InPlace || plan.alters() || !is_finished || may_differ {
            self.is_allowed(|inspection, slot| inspection.placement(slot, &plan))?;
            self.note(Finding::Change(change_of(&plan), source.attr.kind));
        }
        if !plan.has_contents && source.chunked {
            self.note(Finding::Fill(self.editor.planner().fill(source, plan.target())?));
        }
        if plan.is_copy() && has_other_names(source) {
            self.note(Finding::Linked {
                source: id,
                copy: plan.target().filter(|_| plan.naming == Naming::InPlace).map(|copy| copy.attr.inode),
            });
        }
        if plan.target.is_none()
            && !self.editor.scope.job.is_copy
            && self.editor.planner().is_pinned(&self.editor.prep.inode(id)?)?
        {
            self.note(Finding::Pinned);
        }
        if source.is_directory() {
            self.descend(Some(source), plan.target().filter(|target| target.attr.nlink > 0));
        }
        if let Some((displaced, _)) =
            plan.displaced.as_ref().filter(|(displaced, _)| displaced.is_directory())
            && !self.editor.planner().will_move(&self.slot, displaced)?
        {
            self.descend(None, Some(displaced));
        }
        Ok(())
    }

    fn place(&mut self, source: Inode, occupant: Option<Inode>) -> Result<()> {
        let plan = self.editor.planner().plan(&self.slot, source, occupant, None)?;
        let may_have_copy =
            plan.is_copy() || (self.editor.scope.job.has_linked_copies && plan.naming != Naming::InPlace);
        if has_other_names(&plan.source) && may_have_copy {
            self.note(Finding::Linked { source: plan.source.attr.inode, copy: None });
            return Ok(());
        }
        self.carry_out(&plan)
    }

    pub(super) fn place_file(mut self, source: InodeId, copy: Option<InodeId>) -> Result<()> {
        let plan = self.editor.planner().plan(
            &self.slot,
            self.editor.scope.inode(source)?,
            self.occupant()?,
            copy,
        )?;
        self.carry_out(&plan)
    }

    fn carry_out(&mut self, plan: &Plan) -> Result<()> {
        let source = &plan.source;
        let has_time = source.is_directory()
            || plan.target().is_some_and(|target| target.attr.mtime == source.attr.mtime);
        if plan.naming != Naming::InPlace || plan.alters() || !has_time {
            if !self.is_allowed(|inspection, slot| inspection.placement(slot, plan))? {
                return Ok(());
            }
            let finding = match plan.displaced {
                Some((_, Displacement::Await)) => Finding::Postponed,
                _ => self
                    .editor
                    .place(&self.slot, plan)?
                    .map_or(Finding::Change(change_of(plan), source.attr.kind), Finding::Fill),
            };
            let is_placed = matches!(finding, Finding::Change(..));
            self.note(finding);
            if !is_placed {
                return Ok(());
            } else if has_other_names(source) {
                self.restore_link_age(source)?;
            }
        }
        if source.is_directory() {
            let placed = self.occupant()?.ok_or(Errno::EIO)?;
            self.editor.succeed(source, placed.attr.inode)?;
            self.descend(Some(source), Some(&placed));
        } else if plan.is_copy() && has_other_names(source) {
            self.note(Finding::Linked {
                source: source.attr.inode,
                copy: self.occupant()?.map(|copy| copy.attr.inode),
            });
        }
        Ok(())
    }

    /// The oldest name of a file decides which quota counts it.
    fn restore_link_age(&mut self, source: &Inode) -> Result<()> {
        if let (Some(from), Some(to), Some(placed)) =
            (self.cursor.source, self.slot.directory, self.occupant()?)
            && let Some(age) =
                self.editor.scope.at.get(&key::link(source.attr.inode, from, &self.slot.name))?
        {
            self.editor.prep.draft.put(key::link(placed.attr.inode, to, &self.slot.name), age);
        }
        Ok(())
    }

    /// A name that the snapshot lacks.
    fn visit_extra(&mut self, extra: &Inode) -> Result<()> {
        let scope = self.editor.scope;
        if scope.job.is_copy || !matches!(self.pass, Pass::Check | Pass::Prune) {
            return Ok(());
        }
        let is_data = self.slot.is_exported && self.slot.name.as_bytes() == DATA_NAME.as_bytes();
        // A znode that becomes a file again keeps its data until then.
        if let Some(parent) = self.cursor.source.filter(|_| is_data || self.is_left_out(extra))
            && scope.inode(parent)?.is_directory() != is_data
        {
            return Ok(());
        }
        self.count(None, Some(extra))?;
        let is_check = self.pass == Pass::Check;
        if is_check && self.editor.planner().will_move(&self.slot, extra)? {
            self.is_allowed(|inspection, slot| inspection.removal(slot, extra))?;
            self.note(Finding::Change(Change::MovedOut, extra.attr.kind));
        } else if self.is_allowed(|inspection, slot| inspection.removal(slot, extra))? || is_check {
            self.note(Finding::Change(Change::Removed, extra.attr.kind));
            if extra.is_directory() {
                self.descend(None, Some(extra));
            } else if let Some(directory) = self.slot.directory.filter(|_| !is_check) {
                self.editor.remove(directory, &self.slot.name, extra)?;
            }
        }
        Ok(())
    }

    /// What others have changed since the name was placed stays.
    fn finish(&mut self, source: &Inode, occupant: Option<&Inode>) -> Result<()> {
        let Some(occupant) = occupant.filter(|occupant| occupant.attr.kind == source.attr.kind) else {
            return Ok(());
        };
        let target = (occupant.clone(), Description::of(&self.editor.prep.draft, occupant)?);
        let (wanted, present) = (self.editor.planner().wanted(&self.slot, source, Some(&target))?, &target.1);
        let (mtime, data_time) = if source.is_directory() {
            (wanted.mtime, wanted.data_time)
        } else {
            (present.mtime, present.data_time)
        };
        let finished = Description {
            mtime,
            data_time,
            flags: wanted.flags,
            counters: wanted.counters,
            ..present.clone()
        };
        if !is_finished(present, &finished) {
            description::impose(self.editor.prep, occupant.attr.inode, &finished)?;
        }
        wanted.quota.into_iter().for_each(|limits| self.note(Finding::Quota(occupant.attr.inode, limits)));
        Ok(())
    }
}

fn is_finished(present: &Description, wanted: &Description) -> bool {
    (present.mtime, present.flags) == (wanted.mtime, wanted.flags)
        && !wanted.counters.exceeds(present.counters)
}
