//! One step of a [restore](crate::tree::snapshot::restore), as one transaction.
//!
//! Quotas refuse nothing here: the caller has judged them by the final state.
//!
//! | module | job |
//! |---|---|
//! | this one | the steps, and the entries of a directory in both trees |
//! | `passes` | what each pass does with one entry |
//! | `editor` | the changes of names and contents |

mod editor;
mod passes;

use crate::state::{Dentry, Result, View, key, load};
use crate::tree::Prep;
use crate::tree::leases::{holder, refuse};
use crate::tree::sessions::grace;
use crate::tree::snapshot::leases;
use crate::tree::snapshot::restore::origin::Origin;
use crate::tree::snapshot::restore::scope::{Scope, Slot};
use editor::Editor;
use passes::Visit;
use protocol::meta::MetaError;
use protocol::snapshot::restore::{Cursor, Job, Op, Outcome, Pass, Visited};
use protocol::{EntryName, Errno, InodeId, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// Entries of each tree that are read at a time.
const PAGE_MAX: usize = 256;
/// A transaction ends after so many findings.
const FINDINGS_MAX: usize = 256;

/// What mounts may know that the state does not show. A step with doubts has changed nothing.
#[derive(Debug, Default)]
pub(crate) struct Doubts {
    /// A directory, and the sessions that defer changes in it or on the way there.
    pub(crate) deferring: Option<(InodeId, BTreeSet<SessionId>)>,
    /// Files that would change, and may be open.
    pub(crate) open: Vec<InodeId>,
}

/// See the module.
pub(crate) struct Restorer<'r, 'a> {
    prep: &'r mut Prep<'a>,
    scope: Scope<'r>,
    doubts: Doubts,
    findings: usize,
}

/// Names of both trees, each with its inode in the snapshot, and the last name that is covered if more may follow.
type Page = (BTreeMap<EntryName, Option<InodeId>>, Option<EntryName>);

impl<'r, 'a> Restorer<'r, 'a> {
    pub(crate) fn new(prep: &'r mut Prep<'a>, session: SessionId, job: &'r Job) -> Result<Self> {
        prep.check_open(session)?;
        // With force, something may be removed that the safety snapshot lacks.
        prep.bypasses_trash = job.safety.is_some() && !job.force;
        Ok(Self {
            scope: Scope::new(prep.draft.base(), session, job)?,
            prep,
            doubts: Doubts::default(),
            findings: 0,
        })
    }

    /// `growth_max`: as in [`Prep::check_room`].
    pub(crate) fn run(mut self, op: &Op, growth_max: Option<i64>) -> Result<(Outcome, Doubts)> {
        let outcome = match op {
            Op::Start => self.start(growth_max)?,
            Op::Visit(pass, cursors) => Outcome::Visited(self.visit_some(*pass, cursors)?),
            Op::PlaceFile { directory, name, copy } => {
                self.place_file(directory, self.locate(directory, name.as_ref())?, *copy)?
            }
            Op::BeginFill { source, target } => Outcome::Filling(self.editor().begin_fill(*source, *target)?),
            Op::EndFill { directory, name, target, allocated } => {
                let (slot, source) = self.locate(directory, name.as_ref())?;
                self.editor().end_fill(source, *target, *allocated)?;
                self.place_file(directory, (slot, source), None)?
            }
            Op::End => self.end()?,
        };
        if !self.prep.pushes.is_empty() {
            return Err(MetaError::Busy.into());
        }
        if !self.prep.draft.writes().is_empty() {
            assert!(!matches!(op, Op::Start | Op::Visit(Pass::Check, _)), "a check changes nothing");
            growth_max.map_or(Ok(()), |most| self.prep.check_room(most))?;
        }
        Ok((outcome, self.doubts))
    }

    fn editor(&mut self) -> Editor<'_, 'a> {
        Editor { prep: self.prep, scope: &self.scope }
    }

    fn start(&mut self, growth_max: Option<i64>) -> Result<Outcome> {
        let (scope, state) = (&self.scope, &self.prep.draft);
        let mut deferring =
            scope.top().map(|top| leases::deferring(state, top)).transpose()?.unwrap_or_default();
        for id in &scope.way {
            if let Some(session) = holder(state, *id)? {
                deferring.insert(session, grace(state, session)?.flatten().is_some());
            }
        }
        deferring.retain(|_, is_stale| !*is_stale);
        if !deferring.is_empty() {
            self.doubts.deferring = Some((scope.anchor(), deferring.into_keys().collect()));
        } else if scope.job.is_copy && scope.top().is_some() && self.unfinished_copy()?.is_none() {
            return Err(Errno::EEXIST.into());
        }
        let metadata_room = growth_max.map(|most| most.max(0) as u64);
        Ok(Outcome::Started { exists: scope.top().is_some(), can_revert: true, metadata_room })
    }

    /// The top of this job's copy, while that is unfinished.
    fn unfinished_copy(&self) -> Result<Option<InodeId>> {
        let Some(top) = self.scope.top() else { return Ok(None) };
        let mark = Origin::Copying { source: self.scope.source(), snapshot: self.scope.at.id };
        Ok((Origin::load(&self.prep.draft, top)? == Some(mark)).then_some(top))
    }

    fn end(&mut self) -> Result<Outcome> {
        if let Some(top) = self.unfinished_copy()? {
            self.prep.draft.delete(Origin::key(top));
        }
        Ok(Outcome::Done)
    }

    fn is_full(&self, findings: usize) -> bool {
        self.prep.is_slice_over() || self.prep.is_release_full() || self.findings + findings >= FINDINGS_MAX
    }

    fn visit_some(&mut self, pass: Pass, cursors: &[Cursor]) -> Result<Vec<Visited>> {
        let mut all = Vec::new();
        for cursor in cursors {
            let visited =
                if *cursor == Cursor::default() { self.visit_top(pass)? } else { self.visit(pass, cursor)? };
            self.findings += visited.findings.len() + 1;
            all.push(visited);
            if self.is_full(0) {
                break;
            }
        }
        Ok(all)
    }

    fn entry<'v>(
        &'v mut self,
        pass: Pass,
        cursor: &'v Cursor,
        slot: Slot,
        visited: &'v mut Visited,
    ) -> Visit<'v, 'a> {
        Visit {
            editor: Editor { prep: self.prep, scope: &self.scope },
            pass,
            cursor,
            slot,
            visited,
            maybe_open: &mut self.doubts.open,
        }
    }

    fn visit_top(&mut self, pass: Pass) -> Result<Visited> {
        let (mut slot, source, mut visited) =
            (self.scope.top_slot()?, self.scope.source(), Visited::default());
        if self.scope.inode(source)?.ephemeral_owner.is_some() {
            return refuse("it is an ephemeral znode, which ends with its session");
        }
        if pass == Pass::Place && !self.scope.job.place.is_empty() {
            slot.directory = Some(self.editor().make_parents(slot.is_exported)?);
        }
        self.entry(pass, &Cursor::default(), slot, &mut visited).run(Some(source))?;
        Ok(visited)
    }

    /// Whether a directory's entries are znodes. EAGAIN if it has left the restored path.
    fn enter(&self, cursor: &Cursor) -> Result<bool> {
        match (cursor.live, cursor.source) {
            (Some(live), _) if !self.scope.contains(live)? => Err(Errno::EAGAIN.into()),
            (Some(live), _) => self.scope.is_exported(live),
            (None, Some(source)) if !self.scope.job.is_copy => self.scope.is_exported(source),
            (None, _) => self.scope.is_exported(self.scope.anchor()),
        }
    }

    fn visit(&mut self, pass: Pass, cursor: &Cursor) -> Result<Visited> {
        let (mut visited, doomed) = (Visited::default(), cursor.live.filter(|_| cursor.source.is_none()));
        // A repeated request may have removed it.
        if let Some(doomed) = doomed
            && !self.scope.contains(doomed)?
        {
            return Ok(visited);
        }
        let (is_exported, (mut names, end)) = (self.enter(cursor)?, self.page(cursor)?);
        while let Some((name, source)) = names.pop_first() {
            let slot = Slot { directory: cursor.live, name: name.clone(), is_top: false, is_exported };
            self.entry(pass, cursor, slot, &mut visited).run(source)?;
            if self.is_full(visited.findings.len()) && !names.is_empty() {
                visited.next = Some(name);
                return Ok(visited);
            }
        }
        visited.next = end;
        if let Some(doomed) = doomed.filter(|_| pass == Pass::Prune && visited.next.is_none())
            && !self.editor().remove_if_empty(doomed)?
        {
            visited.findings.push((None, protocol::snapshot::restore::Finding::Postponed));
        }
        Ok(visited)
    }

    fn page(&self, cursor: &Cursor) -> Result<Page> {
        let name = |row: &[u8]| EntryName::new(&row[9..]).map_err(|_| Errno::EIO);
        let bounds = |directory: InodeId| {
            let all = key::prefix1(key::DENTRY, directory.0);
            (
                cursor.after.as_ref().map_or_else(|| all.clone(), |after| key::dentry(directory, after)),
                key::prefix_end(&all),
            )
        };
        let (mut names, mut ends) = (BTreeMap::new(), Vec::new());
        if let Some((after, to)) = cursor.live.map(bounds) {
            let rows = self.prep.draft.scan(&[&after[..], &[0]].concat(), &to, PAGE_MAX)?;
            ends.extend(rows.get(PAGE_MAX - 1).map(|(row, _)| name(row)).transpose()?);
            for (row, _) in rows {
                names.insert(name(&row)?, None);
            }
        }
        if let Some((after, to)) = cursor.source.map(bounds) {
            let (rows, end) = self.scope.at.page((&after, true), &to, PAGE_MAX)?;
            ends.extend(end.as_deref().map(name).transpose()?);
            for (row, value) in rows {
                names.insert(
                    name(&row)?,
                    Some(postcard::from_bytes::<Dentry>(&value).map_err(|_| Errno::EIO)?.inode),
                );
            }
        }
        let end = ends.into_iter().min();
        names.retain(|name, _| end.as_ref().is_none_or(|end| name <= end));
        Ok((names, end))
    }

    /// One name, and its inode in the snapshot.
    fn locate(&self, cursor: &Cursor, name: Option<&EntryName>) -> Result<(Slot, InodeId)> {
        let Some((directory, name)) = cursor.source.zip(name) else {
            return Ok((self.scope.top_slot()?, self.scope.source()));
        };
        let entry: Dentry = load(&self.scope.at, &key::dentry(directory, name))?.ok_or(Errno::EINVAL)?;
        let is_exported = self.enter(cursor)?;
        Ok((Slot { directory: cursor.live, name: name.clone(), is_top: false, is_exported }, entry.inode))
    }

    fn place_file(
        &mut self,
        cursor: &Cursor,
        (slot, source): (Slot, InodeId),
        copy: Option<InodeId>,
    ) -> Result<Outcome> {
        let mut visited = Visited::default();
        self.entry(Pass::Place, cursor, slot, &mut visited).place_file(source, copy)?;
        Ok(Outcome::Visited(vec![visited]))
    }
}
