//! Bringing saved work into the cluster, through the client library.
//!
//! An inode gets its bytes and attributes first, and its names once those are durable. A name is replaced only if the dropped changes
//! had vacated it, and none is removed.

mod body;
mod plan;
mod progress;
mod tree;

use super::manifest::{FILE, Item, Name, Work};
use super::saved::Saved;
use crate::client::{Client, Rename};
use body::Body;
use futures_util::future::LocalBoxFuture;
use plan::{CHANGED, Occupant, REMOVED, Step, TAKEN};
use progress::{Progress, Stage};
use protocol::text::{escape, escape_path};
use protocol::{Attr, FileKind, InodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use tree::Tree;

/// What a restore has done, or would do.
#[derive(Debug, Default)]
pub struct Restored {
    /// What this run has created, changed or moved.
    pub paths: Vec<PathBuf>,
    /// A sentence for each inode that is not as it was saved.
    pub refused: Vec<String>,
    /// What the dropped changes had removed, and is still there.
    pub unremoved: Vec<PathBuf>,
}

impl Saved {
    /// Restores all that it can, durably; a dry run changes nothing. `client` belongs to [this cluster](Self::cluster), and
    /// defers nothing.
    pub fn restore<'a>(
        &'a self,
        client: &'a Client,
        is_dry: bool,
    ) -> LocalBoxFuture<'a, io::Result<Restored>> {
        Box::pin(async move {
            let by_hand = |why: &str| {
                io::Error::other(format!("{why}; copy its files by hand from {}", escape_path(&self.path)))
            };
            let manifest =
                self.manifest.as_ref().map_err(|error| by_hand(&format!("cannot read {FILE}: {error}")))?;
            let work =
                manifest.work.as_ref().ok_or_else(|| by_hand("its mount has not finished saving it"))?;
            let restore = Restore {
                client,
                tree: Tree::new(client, is_dry),
                source: &self.path,
                items: work.items.iter().map(|item| (item.attr.inode, item)).collect(),
                progress: Progress::open(&self.path, is_dry)?,
                is_dry,
                old_names: BTreeMap::new(),
                changed: BTreeMap::new(),
            };
            restore.all(work).await
        })
    }
}

struct Restore<'a> {
    client: &'a Client,
    tree: Tree<'a>,
    source: &'a Path,
    items: BTreeMap<InodeId, &'a Item>,
    progress: Progress,
    is_dry: bool,
    /// The names that items have and were to lose.
    old_names: BTreeMap<InodeId, Vec<Name>>,
    /// The items that this run has changed, with the last name that it has given them.
    changed: BTreeMap<InodeId, Option<Name>>,
}

/// A name that an item needs, and the item that has to leave it first.
type Obstacle = (Name, InodeId);

fn path_of(bytes: &[u8]) -> &Path {
    OsStr::from_bytes(bytes).as_ref()
}

impl<'a> Restore<'a> {
    async fn all(mut self, work: &'a Work) -> io::Result<Restored> {
        self.find_old_names(work).await?;
        let is_left = |item: &&Item| item.attr.nlink > 0 && !self.is_done(item.attr.inode);
        let mut left: Vec<_> = work.items.iter().filter(is_left).collect();
        left.sort_by_key(|item| item.path.len());
        let directories: Vec<_> =
            left.iter().copied().filter(|item| item.attr.kind == FileKind::Directory).collect();
        // Before new entries change their times. An error comes again below.
        for item in &directories {
            if let Some((path, _)) = self.find(item.attr.inode).await? {
                let _ = self.fill(item, &path).await;
            }
        }
        let refused = self.in_rounds(left).await;
        for item in directories.iter().filter(|item| item.sets_mtime && !self.is_dry) {
            if self.changed.contains_key(&item.attr.inode)
                && let Some((path, _)) = self.find(item.attr.inode).await?
            {
                self.body(item).set_mtime(&path).await?;
            }
        }
        let (unremoved, mut paths) = (self.unremoved().await?, Vec::new());
        for (id, name) in &self.changed {
            paths.extend(self.shown(*id, name.as_ref()).await);
        }
        self.client.sync_all().await?;
        Ok(Restored { paths, refused, unremoved })
    }

    /// The user will remove these paths, so none of them holds restored work.
    async fn unremoved(&self) -> io::Result<Vec<PathBuf>> {
        let mut paths = BTreeSet::new();
        for (inode, names) in &self.old_names {
            for name in names.iter().filter(|_| self.items[inode].attr.nlink == 0 || self.is_done(*inode)) {
                paths.insert(self.tree.shown(name).await?);
            }
        }
        let restored = self.items.values().filter(|item| self.is_done(item.attr.inode));
        for name in restored.flat_map(|item| &item.names) {
            if !paths.is_empty()
                && let Ok(path) = self.tree.shown(&self.current(name)).await
            {
                path.ancestors().for_each(|above| _ = paths.remove(above));
            }
        }
        Ok(paths.into_iter().collect())
    }

    async fn find_old_names(&mut self, work: &'a Work) -> io::Result<()> {
        // The list of vacated names lacks those that a rename replaces. Somebody else's link or rename raises the ctime.
        let wanted = work.items.iter().flat_map(|item| &item.names);
        for name in wanted.chain(&work.vacated).collect::<BTreeSet<_>>() {
            if self.find(name.0).await?.is_some()
                && let Some(attr) = self.tree.entry(&self.current(name)).await?
                && let Some(item) = self.items.get(&attr.inode)
                && (work.vacated.contains(name) || item.is_unchanged(&self.without_own_changes(attr)))
            {
                self.note_name(attr.inode, self.current(name));
            }
        }
        Ok(())
    }

    /// Notes that an inode has a vacated name.
    fn note_name(&mut self, inode: InodeId, name: Name) {
        let keeps =
            |item: &&Item| item.attr.nlink > 0 && item.names.iter().any(|own| self.current(own) == name);
        if self.items.get(&inode).is_some_and(|item| !keeps(item)) {
            self.old_names.entry(inode).or_default().push(name);
        }
    }

    /// One inode may need the name or the directory of another. Returns the refusals.
    async fn in_rounds(&mut self, mut left: Vec<&'a Item>) -> Vec<String> {
        loop {
            let (count, mut errors, mut obstacles) = (left.len(), Vec::new(), BTreeMap::new());
            for item in std::mem::take(&mut left) {
                let error = match self.one(item).await {
                    Ok(None) => continue,
                    Ok(Some(obstacle)) => {
                        obstacles.insert(item.attr.inode, obstacle);
                        io::Error::other(TAKEN)
                    }
                    Err(error) => error,
                };
                errors.push(error);
                left.push(item);
            }
            let mut has_advanced = left.len() < count;
            if !has_advanced {
                for cycle in plan::cycles(&obstacles) {
                    has_advanced |= self.shorten(&cycle, &obstacles).await.is_ok();
                }
            }
            if !has_advanced {
                let mut refused = Vec::new();
                for (item, error) in left.iter().zip(&errors) {
                    refused.push(self.refusal(item, error).await);
                }
                return refused;
            }
        }
    }

    /// Gives one of the items that wait for each other its name, in exchange for its old one. No file is without a name
    /// meanwhile, and none is moved unless all can be restored.
    async fn shorten(
        &mut self,
        cycle: &[InodeId],
        obstacles: &BTreeMap<InodeId, Obstacle>,
    ) -> io::Result<()> {
        for id in cycle {
            let (path, _) = self.find(*id).await?.ok_or_else(|| io::Error::other(REMOVED))?;
            self.fill(self.items[id], &path).await?;
        }
        // A directory stays in its parent, so both names of one are there.
        let is_directory = |obstacle: &&Obstacle| self.items[&obstacle.1].attr.kind == FileKind::Directory;
        let waits = || cycle.iter().map(|id| &obstacles[id]);
        let (old, id) = waits().find(is_directory).or(waits().next()).expect("a cycle has members");
        let (wanted, other) = &obstacles[id];
        for (name, inode) in [(old, id), (wanted, other)] {
            self.tree
                .entry(name)
                .await?
                .filter(|attr| attr.inode == *inode)
                .ok_or_else(|| io::Error::other(CHANGED))?;
        }
        self.touching(&[*id, *other], async |tree| tree.rename(old, wanted, Rename::Exchange).await).await?;
        self.forget_name(*id, old);
        self.forget_name(*other, wanted);
        self.note_name(*other, old.clone());
        self.changed.extend([(*id, Some(wanted.clone())), (*other, Some(old.clone()))]);
        Ok(())
    }

    async fn refusal(&self, item: &Item, error: &io::Error) -> String {
        let path =
            self.shown(item.attr.inode, item.names.first().map(|name| self.current(name)).as_ref()).await;
        let path = path.as_ref().map_or(&item.path[..], |path| path.as_os_str().as_bytes());
        let copy = item.contents.as_ref().map(|contents| self.source.join(path_of(&contents.file)));
        let copy = copy.map(|copy| format!("; its saved bytes are in {}", escape_path(&copy)));
        format!("{}: {error}{}", escape(path), copy.unwrap_or_default())
    }

    /// Restores an item, unless another one is in its way.
    async fn one(&mut self, item: &'a Item) -> io::Result<Option<Obstacle>> {
        let id = item.attr.inode;
        let mut found = self.find(id).await?.filter(|(_, attr)| attr.kind == item.attr.kind);
        if found.is_none() && !item.can_be_created() {
            return Err(io::Error::other(REMOVED));
        }
        let (mut missing, mut obstacle) = (Vec::new(), None);
        for name in item.names.iter().map(|name| self.current(name)) {
            match (self.occupant(item, &name).await?, &found) {
                ((_, Some(attr)), Some((_, own))) if attr.inode == own.inode => {}
                ((Occupant::Nothing | Occupant::Doomed, _), _) => missing.push(name),
                ((Occupant::Leaving, Some(attr)), _) => obstacle = Some((name, attr.inode)),
                // Somebody may have done the same work again.
                ((Occupant::Other, Some(attr)), None) if attr.kind == item.attr.kind => {
                    found = Some((self.tree.path(&name).await?, attr))
                }
                _ => return Err(io::Error::other(TAKEN)),
            }
        }
        if obstacle.is_some() {
            return Ok(obstacle);
        }
        let (inode, mut temporary) = match (found, missing.first()) {
            (Some((path, attr)), _) => {
                // Somebody else may have moved it.
                if !self.fill(item, &path).await? && !missing.is_empty() && !self.old_names.contains_key(&id)
                {
                    return Err(io::Error::other(CHANGED));
                }
                (attr.inode, None)
            }
            (None, Some(name)) => {
                let temporary = plan::temporary_name(id, name);
                (self.create(item, &temporary).await?, Some(temporary))
            }
            (None, None) => return Err(io::Error::other(REMOVED)),
        };
        for name in missing {
            self.give_name((item, inode), &name, temporary.take()).await?;
            self.changed.insert(id, Some(name));
        }
        self.progress.note(id, Stage::Done(inode)).map(|()| None)
    }

    /// Gives the inode at `path` the item's bytes and attributes. `false` if it has them, and somebody else has changed it.
    async fn fill(&mut self, item: &'a Item, path: &Path) -> io::Result<bool> {
        let (id, body) = (item.attr.inode, self.body(item));
        let mut found = body.compare(path).await?;
        found.attr = self.without_own_changes(found.attr);
        let begun = match self.progress.of(id) {
            Some(Stage::Filled(inode)) if *inode == found.attr.inode => return Ok(true),
            Some(Stage::Begun(state)) if id == found.attr.inode => Some(state),
            _ => None,
        };
        let step = plan::step(item, &found, begun).map_err(io::Error::other)?;
        if step != Step::Keep && begun.is_none() {
            self.progress.note(id, Stage::Begun(found.state.clone()))?;
        }
        if !self.is_dry {
            self.touching(&[id], async |_| body.apply(step, path, found.state.size).await).await?;
        }
        if step != Step::Keep {
            self.progress.note(id, Stage::Filled(id))?;
            if item.contents.is_some() || item.sets_permissions || item.sets_mtime || !item.xattrs.is_empty()
            {
                self.changed.entry(id).or_default();
            }
        }
        Ok(step != Step::Keep)
    }

    async fn create(&mut self, item: &'a Item, temporary: &Name) -> io::Result<InodeId> {
        if self.is_dry {
            self.tree.pretend(temporary, Some(item.attr));
            return Ok(item.attr.inode);
        }
        let path = self.tree.path(temporary).await?;
        self.tree.remove(&path).await?;
        if let Err(error) = self.body(item).create(&path).await {
            return self.tree.remove(&path).await.and(Err(error));
        }
        let inode = self.client.symlink_metadata(&path).await?.0.inode;
        self.progress.note(item.attr.inode, Stage::Filled(inode))?;
        Ok(inode)
    }

    /// Moves the inode's temporary name or one that it was to lose, or else adds a link.
    async fn give_name(
        &mut self,
        (item, inode): (&Item, InodeId),
        name: &Name,
        temporary: Option<Name>,
    ) -> io::Result<()> {
        let id = item.attr.inode;
        // Writing its bytes has taken time.
        let (occupant, replaced) = self.occupant(item, name).await?;
        let mode = if occupant == Occupant::Doomed { Rename::Replace } else { Rename::NoReplace };
        let old = temporary.or_else(|| self.old_names.get(&id)?.last().cloned());
        let source = old.clone().unwrap_or_else(|| plan::temporary_name(id, name));
        let (client, is_dry) = (self.client, self.is_dry);
        let moving = async |tree: &mut Tree<'a>| {
            // An earlier run may have left a new inode under its temporary name.
            let is_there = tree.entry(&source).await?.is_some_and(|attr| attr.inode == inode);
            match (is_there, &old) {
                (true, _) => {}
                (false, Some(_)) => return Err(io::Error::other(CHANGED)),
                (false, None) if is_dry => tree.pretend(&source, Some(Attr { inode, ..item.attr })),
                (false, None) => {
                    let (at, _) = tree.find(inode).await?.ok_or_else(|| io::Error::other(REMOVED))?;
                    let link = tree.path(&source).await?;
                    tree.remove(&link).await?;
                    client.hard_link(at, &link).await?;
                }
            }
            tree.rename(&source, name, mode).await
        };
        let touched: Vec<_> = replaced.map(|attr| attr.inode).into_iter().chain([inode]).collect();
        self.touching(&touched, moving).await?;
        self.forget_name(id, &source);
        replaced.into_iter().for_each(|attr| self.forget_name(attr.inode, name));
        Ok(())
    }

    fn forget_name(&mut self, inode: InodeId, name: &Name) {
        self.old_names.entry(inode).and_modify(|names| names.retain(|old| old != name));
    }

    /// Makes a change that raises the ctimes of these inodes. Those that were unchanged, and whose old names are still to be
    /// judged by that, count as unchanged afterwards.
    async fn touching(
        &mut self,
        inodes: &[InodeId],
        change: impl AsyncFnOnce(&mut Tree<'a>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut unchanged = Vec::new();
        for inode in inodes.iter().filter(|inode| self.old_names.contains_key(inode)) {
            let found = self.tree.find(*inode).await?.map(|(_, attr)| self.without_own_changes(attr));
            unchanged.extend(found.filter(|attr| self.items[inode].is_unchanged(attr)));
        }
        change(&mut self.tree).await?;
        for before in unchanged {
            if let Some((_, after)) =
                self.tree.find(before.inode).await?.filter(|(_, after)| after.ctime > before.ctime)
            {
                self.progress.note_touch(after.inode, after.ctime)?;
            }
        }
        Ok(())
    }

    /// With the saved ctime, if only restores have changed the inode since.
    fn without_own_changes(&self, attr: Attr) -> Attr {
        let saved =
            self.items.get(&attr.inode).filter(|_| self.progress.touch(attr.inode) == Some(attr.ctime));
        saved.map_or(attr, |item| Attr { ctime: item.attr.ctime, ..attr })
    }

    async fn occupant(&self, item: &Item, name: &Name) -> io::Result<(Occupant, Option<Attr>)> {
        let Some(attr) = self.tree.entry(name).await? else { return Ok((Occupant::Nothing, None)) };
        let is_vacated = self.old_names.get(&attr.inode).is_some_and(|names| names.contains(name));
        let own = self.items.get(&attr.inode).map(|own| plan::Own {
            item: own,
            is_vacated,
            is_done: self.is_done(attr.inode),
        });
        Ok((plan::occupant(item, &self.without_own_changes(attr), own), Some(attr)))
    }

    /// An item's path for the user, by this name if it has one.
    async fn shown(&self, id: InodeId, name: Option<&Name>) -> Option<PathBuf> {
        match name {
            Some(name) => self.tree.shown(name).await.ok(),
            None => self.tree.shown_inode(self.progress.inode(id)).await.ok(),
        }
    }

    /// A saved name in the directory that stands for its own.
    fn current(&self, (parent, name): &Name) -> Name {
        (self.progress.inode(*parent), name.clone())
    }

    async fn find(&self, saved: InodeId) -> io::Result<Option<(PathBuf, Attr)>> {
        self.tree.find(self.progress.inode(saved)).await
    }

    fn is_done(&self, item: InodeId) -> bool {
        matches!(self.progress.of(item), Some(Stage::Done(_)))
    }

    fn body(&self, item: &'a Item) -> Body<'a> {
        Body { client: self.client, source: self.source, item }
    }
}
