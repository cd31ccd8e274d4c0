//! Bringing saved work into the cluster, through the client library.
//!
//! An inode gets its bytes and attributes first, and its names once those are durable. No name is removed.

mod body;
mod plan;
mod progress;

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
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// What a restore has done, or would do.
#[derive(Debug, Default)]
#[non_exhaustive]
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
    source: &'a Path,
    items: BTreeMap<InodeId, &'a Item>,
    progress: Progress,
    is_dry: bool,
    /// The names that items have and were to lose.
    old_names: BTreeMap<InodeId, Vec<&'a Name>>,
    /// The items that this run has changed, with their paths.
    changed: BTreeMap<InodeId, PathBuf>,
}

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
        let unremoved = self.unremoved().await?;
        self.client.sync_all().await?;
        Ok(Restored { paths: self.changed.into_values().collect(), refused, unremoved })
    }

    /// The user will remove these paths, so none of them holds restored work.
    async fn unremoved(&self) -> io::Result<Vec<PathBuf>> {
        let mut paths = BTreeSet::new();
        for (inode, names) in &self.old_names {
            for name in names.iter().filter(|_| self.items[inode].attr.nlink == 0 || self.is_done(*inode)) {
                paths.insert(self.path(name).await?);
            }
        }
        let restored = self.items.values().filter(|item| self.is_done(item.attr.inode));
        for name in restored.flat_map(|item| &item.names) {
            if !paths.is_empty()
                && let Ok(path) = self.path(name).await
            {
                path.ancestors().for_each(|above| _ = paths.remove(above));
            }
        }
        Ok(paths.into_iter().collect())
    }

    async fn find_old_names(&mut self, work: &'a Work) -> io::Result<()> {
        for name in &work.vacated {
            if let Some((parent, _)) = self.find(name.0).await?
                && let Some(attr) = self.stat(&parent.join(path_of(&name.1))).await?
                && self
                    .items
                    .get(&attr.inode)
                    .is_some_and(|item| item.attr.nlink == 0 || !item.names.contains(name))
            {
                self.old_names.entry(attr.inode).or_default().push(name);
            }
        }
        Ok(())
    }

    /// One inode may need the name or the directory of another. Returns the refusals.
    async fn in_rounds(&mut self, mut left: Vec<&'a Item>) -> Vec<String> {
        loop {
            let (count, mut refused) = (left.len(), Vec::new());
            for item in std::mem::take(&mut left) {
                if let Err(error) = self.one(item).await {
                    refused.push(self.refusal(item, &error).await);
                    left.push(item);
                }
            }
            if left.len() == count {
                return refused;
            }
        }
    }

    async fn refusal(&self, item: &Item, error: &io::Error) -> String {
        let path = match item.names.first() {
            Some(name) => self.path(name).await.ok(),
            None => self.find(item.attr.inode).await.ok().flatten().map(|(path, _)| path),
        };
        let path = path.as_ref().map_or(&item.path[..], |path| path.as_os_str().as_bytes());
        let copy = item.contents.as_ref().map(|contents| self.source.join(path_of(&contents.file)));
        let copy = copy.map(|copy| format!("; its saved bytes are in {}", escape_path(&copy)));
        format!("{}: {error}{}", escape(path), copy.unwrap_or_default())
    }

    async fn one(&mut self, item: &'a Item) -> io::Result<()> {
        let id = item.attr.inode;
        let mut found = self.find(id).await?.filter(|(_, attr)| attr.kind == item.attr.kind);
        if found.is_none() && !item.can_be_created() {
            return Err(io::Error::other(REMOVED));
        }
        let mut missing = Vec::new();
        for name in &item.names {
            let path = self.path(name).await?;
            match (self.occupant(item, &path).await?, &found) {
                ((_, Some(attr)), Some((_, own))) if attr.inode == own.inode => {}
                ((Occupant::Nothing | Occupant::Doomed, _), _) => missing.push((name, path)),
                // Somebody may have done the same work again.
                ((Occupant::Other, Some(attr)), None) if attr.kind == item.attr.kind => {
                    found = Some((path, attr))
                }
                _ => return Err(io::Error::other(TAKEN)),
            }
        }
        let temporary = format!(".zabfs-rescue-{id}");
        let (mut at, inode) = match (found, missing.first()) {
            (Some((path, attr)), _) => {
                // Somebody else may have moved it.
                if !self.fill(item, &path).await? && !missing.is_empty() && !self.old_names.contains_key(&id)
                {
                    return Err(io::Error::other(CHANGED));
                }
                (path, attr.inode)
            }
            (None, Some((_, path))) => self.create(item, path.with_file_name(&temporary)).await?,
            (None, None) => return Err(io::Error::other(REMOVED)),
        };
        for (name, path) in missing {
            self.give_name(item, &at, (name, &path), &temporary).await?;
            self.changed.insert(id, path.clone());
            at = path;
        }
        self.progress.note(id, Stage::Done(inode))
    }

    /// Gives the inode at `path` the item's bytes and attributes. `false` if it has them, and somebody else has changed it.
    async fn fill(&mut self, item: &'a Item, path: &Path) -> io::Result<bool> {
        let (id, body) = (item.attr.inode, self.body(item));
        let found = body.compare(path).await?;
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
            body.apply(step, path, found.state.size).await?;
        }
        if step != Step::Keep {
            self.progress.note(id, Stage::Filled(id))?;
            if item.contents.is_some() || item.sets_permissions || item.sets_mtime || !item.xattrs.is_empty()
            {
                self.changed.insert(id, path.to_owned());
            }
        }
        Ok(step != Step::Keep)
    }

    async fn create(&mut self, item: &'a Item, temporary: PathBuf) -> io::Result<(PathBuf, InodeId)> {
        if self.is_dry {
            return Ok((temporary, item.attr.inode));
        }
        self.remove(&temporary).await?;
        if let Err(error) = self.body(item).create(&temporary).await {
            return self.remove(&temporary).await.and(Err(error));
        }
        let inode = self.client.symlink_metadata(&temporary).await?.0.inode;
        self.progress.note(item.attr.inode, Stage::Filled(inode))?;
        Ok((temporary, inode))
    }

    /// Moves a name that the inode `at` a path was to lose, or else adds a link.
    async fn give_name(
        &mut self,
        item: &Item,
        at: &Path,
        (name, path): (&Name, &Path),
        temporary: &str,
    ) -> io::Result<()> {
        // Writing its bytes has taken time.
        let (occupant, replaced) = self.occupant(item, path).await?;
        let mode = if occupant == Occupant::Doomed { Rename::Replace } else { Rename::NoReplace };
        let old = self.old_names.get(&item.attr.inode).and_then(|names| names.last());
        let source = match old {
            Some(old) => self.path(old).await?,
            None if self.is_dry || at.ends_with(temporary) => at.to_owned(),
            None => {
                let link = path.with_file_name(temporary);
                self.remove(&link).await?;
                self.client.hard_link(at, &link).await?;
                link
            }
        };
        if !self.is_dry {
            if old.is_some() && self.stat(&source).await?.is_none_or(|attr| attr.inode != item.attr.inode) {
                return Err(io::Error::other(CHANGED));
            }
            self.client.rename_with(source, self.client, path, mode).await?;
        }
        self.old_names.get_mut(&item.attr.inode).and_then(Vec::pop);
        if let Some(names) = replaced.and_then(|attr| self.old_names.get_mut(&attr.inode)) {
            names.retain(|old| *old != name);
        }
        Ok(())
    }

    /// Only for the restore's temporary names.
    async fn remove(&self, path: &Path) -> io::Result<()> {
        match self.stat(path).await?.map(|attr| attr.kind) {
            Some(FileKind::Directory) => Ok(self.client.remove_dir(path).await?),
            Some(_) => Ok(self.client.remove_file(path).await?),
            None => Ok(()),
        }
    }

    async fn occupant(&self, item: &Item, path: &Path) -> io::Result<(Occupant, Option<Attr>)> {
        let would_have_left = |inode| self.is_dry && self.old_names.get(&inode).is_some_and(Vec::is_empty);
        let attr = self.stat(path).await?.filter(|attr| !would_have_left(attr.inode));
        let judge = |attr| plan::occupant(item, &attr, self.items.get(&attr.inode).copied());
        Ok((attr.map_or(Occupant::Nothing, judge), attr))
    }

    async fn path(&self, (parent, name): &Name) -> io::Result<PathBuf> {
        let unborn = || self.changed.get(parent).filter(|_| self.is_dry).cloned();
        let parent = self.find(*parent).await?.map(|(path, _)| path).or_else(unborn);
        Ok(parent.ok_or_else(|| io::Error::other("its directory is not in the cluster"))?.join(path_of(name)))
    }

    async fn find(&self, saved: InodeId) -> io::Result<Option<(PathBuf, Attr)>> {
        let inode = self.progress.inode(saved);
        let Some(path) = self.client.path_of(inode).await? else { return Ok(None) };
        let attr = self.stat(&path).await?.filter(|attr| attr.inode == inode);
        Ok(attr.map(|attr| (path, attr)))
    }

    async fn stat(&self, path: &Path) -> io::Result<Option<Attr>> {
        match self.client.symlink_metadata(path).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            found => Ok(Some(found?.0)),
        }
    }

    fn is_done(&self, item: InodeId) -> bool {
        matches!(self.progress.of(item), Some(Stage::Done(_)))
    }

    fn body(&self, item: &'a Item) -> Body<'a> {
        Body { client: self.client, source: self.source, item }
    }
}
