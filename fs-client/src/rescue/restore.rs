//! Bringing saved work into the cluster, through the client library. It can be repeated.

use super::manifest::{Contents, FILE, Item};
use super::plan::{CHANGED, Occupant, Original, Step, step};
use super::saved::Saved;
use crate::client::{Client, File, OpenOptions, Rename, SetAttributes};
use futures_util::future::LocalBoxFuture;
use protocol::text::{escape, escape_path};
use protocol::{Attr, FileKind, InodeId};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const PIECE_BYTES: u64 = 1 << 20;

/// What a restore has done.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Restored {
    /// Files whose saved bytes are in the cluster now.
    pub files: usize,
    /// A sentence for each inode that was left as it is.
    pub refused: Vec<String>,
    /// The dropped changes that a restore never makes.
    pub unrepeated: Vec<String>,
}

impl Saved {
    /// Restores all that it can, durably. `client` belongs to [this cluster](Self::cluster).
    pub fn restore<'a>(&'a self, client: &'a Client) -> LocalBoxFuture<'a, io::Result<Restored>> {
        Box::pin(async move {
            let by_hand = |why| {
                io::Error::other(format!("{why}; copy its files by hand from {}", escape_path(&self.path)))
            };
            let mut manifest = self
                .manifest
                .as_ref()
                .map_err(|error| by_hand(format!("cannot read {FILE}: {error}")))?
                .clone();
            let work = manifest
                .work
                .as_mut()
                .ok_or_else(|| by_hand("its mount has not finished saving it".to_owned()))?;
            let pending = work.items.iter().map(|item| (item.attr.inode, item.attr)).collect();
            let mut restore = Restore { client, source: &self.path, pending, created: BTreeMap::new() };
            let restored =
                Restored { unrepeated: work.unrepeated.clone(), ..restore.all(&mut work.items).await };
            // So that another attempt does not take these changes for somebody else's.
            manifest.write(&self.path)?;
            client.sync_all().await?;
            Ok(restored)
        })
    }
}

struct Restore<'a> {
    client: &'a Client,
    source: &'a Path,
    /// The saved attributes of the inodes that are not restored.
    pending: BTreeMap<InodeId, Attr>,
    /// The directories that stand for those whose creation was dropped.
    created: BTreeMap<InodeId, InodeId>,
}

fn path_of(bytes: &[u8]) -> &Path {
    OsStr::from_bytes(bytes).as_ref()
}

impl Restore<'_> {
    /// In rounds, because one inode may need the name or the directory of another.
    async fn all(&mut self, items: &mut [Item]) -> Restored {
        let mut left: Vec<_> = items.iter_mut().filter(|item| item.attr.nlink > 0).collect();
        left.sort_by_key(|item| item.path.len());
        let mut restored = Restored::default();
        loop {
            let count = left.len();
            restored.refused.clear();
            for item in std::mem::take(&mut left) {
                match self.one(item).await {
                    Ok(()) => {
                        self.pending.remove(&item.attr.inode);
                        restored.files += usize::from(item.contents.is_some());
                    }
                    Err(error) => {
                        let copy =
                            item.contents.as_ref().map(|contents| self.source.join(path_of(&contents.file)));
                        let copy =
                            copy.map(|copy| format!("; its saved bytes are in {}", escape_path(&copy)));
                        restored.refused.push(format!(
                            "{}: {error}{}",
                            escape(&item.path),
                            copy.unwrap_or_default()
                        ));
                        left.push(item);
                    }
                }
            }
            if left.len() == count {
                return restored;
            }
        }
    }

    async fn one(&mut self, item: &mut Item) -> io::Result<()> {
        let found = self.find(item.attr.inode).await?.filter(|(_, attr)| attr.kind == item.attr.kind);
        let is_whole = item.contents.as_ref().is_none_or(|contents| contents.ranges.is_none());
        let original = match &found {
            Some((_, attr)) if attr.ctime <= item.attr.ctime => Original::Unchanged,
            Some(_) => Original::Changed,
            None if item.creation.is_some() && is_whole => Original::Unborn,
            None => Original::Removed,
        };
        let has_links = |attr: &Attr| attr.kind != FileKind::Directory && attr.nlink > 1;
        let path = match (&item.name, &found) {
            (name, Some((path, attr))) if name.is_none() || has_links(attr) => path.clone(),
            (Some((parent, name)), _) => {
                let parent = self.find(*self.created.get(parent).unwrap_or(parent)).await?;
                parent
                    .ok_or_else(|| io::Error::other("its directory is not in the cluster"))?
                    .0
                    .join(path_of(name))
            }
            (None, _) => return Err(io::Error::other("it is no longer in the cluster")),
        };
        item.path = path.as_os_str().as_bytes().to_vec();
        match step(original, self.occupant(&path, item).await?) {
            Step::Refuse(why) => return Err(io::Error::other(why)),
            Step::Compare if self.is_equal(&path, item).await? => {}
            Step::Compare if original == Original::Changed && self.complete(&path, item).await? => {}
            Step::Compare => return Err(io::Error::other(CHANGED)),
            Step::Create { replaces: false } => self.create(&path, item).await?,
            Step::Create { replaces: true } => self.replace(&path, item).await?,
            change => {
                if let (Step::Move { replaces }, Some((from, _))) = (change, &found) {
                    let mode = if replaces { Rename::Replace } else { Rename::NoReplace };
                    self.client.rename_with(from, self.client, &path, mode).await?;
                }
                let updated = self.update(&path, item).await;
                item.attr.ctime = self.stat(&path).await?.map_or(item.attr.ctime, |attr| attr.ctime);
                updated?;
            }
        }
        if item.attr.kind == FileKind::Directory
            && let Some(attr) = self.stat(&path).await?
        {
            self.created.insert(item.attr.inode, attr.inode);
        }
        Ok(())
    }

    async fn stat(&self, path: &Path) -> io::Result<Option<Attr>> {
        match self.client.symlink_metadata(path).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            found => Ok(Some(found?.0)),
        }
    }

    async fn find(&self, inode: InodeId) -> io::Result<Option<(PathBuf, Attr)>> {
        let Some(path) = self.client.path_of(inode).await? else { return Ok(None) };
        let attr = self.stat(&path).await?.filter(|attr| attr.inode == inode);
        Ok(attr.map(|attr| (path, attr)))
    }

    async fn occupant(&self, path: &Path, item: &Item) -> io::Result<Occupant> {
        let Some(attr) = self.stat(path).await? else { return Ok(Occupant::Nothing) };
        Ok(match self.pending.get(&attr.inode) {
            _ if attr.inode == item.attr.inode => Occupant::Itself,
            Some(saved) if saved.nlink > 0 => Occupant::Leaving,
            Some(saved)
                if attr.ctime <= saved.ctime
                    && ![attr.kind, item.attr.kind].contains(&FileKind::Directory) =>
            {
                Occupant::Doomed
            }
            _ => Occupant::Other,
        })
    }

    /// A file gets its name when it is complete.
    async fn create(&self, path: &Path, item: &Item) -> io::Result<()> {
        let Attr { kind, mode, rdev, .. } = item.attr;
        let attributes = attributes_of(&item.attr).modified(crate::client::Metadata(item.attr).modified());
        match kind {
            FileKind::File => {
                let file = self.client.create_unnamed(path.parent().unwrap_or(path), 0o600).await?;
                self.fill(&file, item).await?;
                file.set_attributes(attributes).await?;
                file.link(self.client, path).await?;
                return Ok(file.close().await?);
            }
            FileKind::Directory => self.client.create_dir_with_mode(path, mode).await?,
            FileKind::Symlink => {
                self.client.symlink(path_of(item.creation.as_deref().unwrap_or_default()), path).await?
            }
            _ => self.client.create_special(path, kind.mode_bits() | mode, rdev).await?,
        }
        Ok(self.client.set_symlink_attributes(path, attributes).await?)
    }

    async fn replace(&self, path: &Path, item: &Item) -> io::Result<()> {
        let beside = path.with_file_name(format!(".zabfs-rescue-{}", item.attr.inode));
        if self.stat(&beside).await?.is_some() {
            self.client.remove_file(&beside).await?;
        }
        self.create(&beside, item).await?;
        // The copy has taken time.
        if self.occupant(path, item).await? != Occupant::Doomed {
            self.client.remove_file(&beside).await?;
            return Err(io::Error::other(CHANGED));
        }
        Ok(self.client.rename(&beside, path).await?)
    }

    /// In place, which keeps its links and extended attributes.
    async fn update(&self, path: &Path, item: &Item) -> io::Result<()> {
        if !self.is_equal(path, item).await? {
            let file = self.client.open(path, OpenOptions::new().write(true).follow_symlink(false)).await?;
            self.fill(&file, item).await?;
            file.close().await?;
        }
        let permissions = |attr: Attr| (attr.uid, attr.gid, attr.mode);
        if self.stat(path).await?.map(permissions) != Some(permissions(item.attr)) {
            self.client.set_symlink_attributes(path, attributes_of(&item.attr)).await?;
        }
        Ok(())
    }

    /// Appends the rest to a file that ends within the saved bytes, and agrees with them so far. `false` for any other.
    async fn complete(&self, path: &Path, item: &Item) -> io::Result<bool> {
        let Some(contents) = item.contents.as_ref().filter(|contents| contents.was_growing) else {
            return Ok(false);
        };
        let start = match contents.ranges.as_deref() {
            None => 0,
            Some([(start, end)]) if *end == contents.size => *start,
            Some(_) => return Ok(false),
        };
        let file =
            self.client.open(path, OpenOptions::new().read(true).append(true).follow_symlink(false)).await?;
        let size = file.metadata().await?.size();
        let part = |range| Contents { ranges: Some(vec![range]), ..contents.clone() };
        if !(start..contents.size).contains(&size) || !self.has(&file, &part((start, size))).await? {
            return Ok(false);
        }
        for piece in self.pieces(&part((size, contents.size)))? {
            file.append(piece?.1).await?;
        }
        file.sync().await?;
        Ok(true)
    }

    async fn fill(&self, file: &File, item: &Item) -> io::Result<()> {
        let Some(contents) = &item.contents else { return Ok(()) };
        let size = file.metadata().await?.size();
        for piece in self.pieces(contents)? {
            let (offset, bytes) = piece?;
            if offset < size || bytes.iter().any(|byte| *byte != 0) {
                file.write_at(offset, bytes).await?;
            }
        }
        if contents.ranges.is_none() || size < contents.size {
            file.set_len(contents.size).await?;
        }
        Ok(file.sync().await?)
    }

    async fn is_equal(&self, path: &Path, item: &Item) -> io::Result<bool> {
        let Some(attr) = self.stat(path).await?.filter(|attr| attr.kind == item.attr.kind) else {
            return Ok(false);
        };
        if let (FileKind::Symlink, Some(target)) = (attr.kind, &item.creation) {
            return Ok(self.client.read_link(path).await? == path_of(target));
        }
        let Some(contents) = &item.contents else { return Ok(true) };
        if contents.ranges.is_none() && attr.size != contents.size {
            return Ok(false);
        }
        let file = self.client.open(path, OpenOptions::new().read(true).follow_symlink(false)).await?;
        self.has(&file, contents).await
    }

    async fn has(&self, file: &File, contents: &Contents) -> io::Result<bool> {
        for piece in self.pieces(contents)? {
            let (offset, bytes) = piece?;
            if file.read_at(offset, bytes.len()).await? != bytes {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The saved bytes, with their offsets.
    fn pieces(
        &self,
        contents: &Contents,
    ) -> io::Result<impl Iterator<Item = io::Result<(u64, Vec<u8>)>> + use<>> {
        let file = std::fs::File::open(self.source.join(path_of(&contents.file)))?;
        if file.metadata()?.len() != contents.size {
            return Err(io::Error::other("its saved copy no longer has the size that it was saved with"));
        }
        let ranges = contents.ranges.clone().unwrap_or_else(|| vec![(0, contents.size)]);
        let pieces = ranges.into_iter().flat_map(|(start, end)| {
            (start..end).step_by(PIECE_BYTES as usize).map(move |offset| (offset, end))
        });
        Ok(pieces.map(move |(offset, end)| {
            let mut bytes = vec![0; PIECE_BYTES.min(end - offset) as usize];
            file.read_exact_at(&mut bytes, offset).map(|()| (offset, bytes))
        }))
    }
}

fn attributes_of(attr: &Attr) -> SetAttributes {
    let owned = SetAttributes::new().uid(attr.uid).gid(attr.gid);
    if attr.kind == FileKind::Symlink { owned } else { owned.permissions(attr.mode) }
}
