//! A directory of the cluster that takes steps. It follows no symbolic link.
//!
//! Neither links nor directories cross the boundary of a quota, so there is a staging directory for each quota in the tree.

use super::as_path;
use anyhow::{Context as _, Result, bail, ensure};
use backup::import::{set_attributes, system_time};
use backup::step::{Node, Phase, Step, TreePath};
use fs_client::client::{Dir, File, OpenOptions, Rename, SetAttributes};
use protocol::EntryName;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::SystemTime;

pub(super) struct Target {
    top: Dir,
    /// The name of the staging directories.
    name: String,
    /// By the inode of the directory that each is in.
    stagings: BTreeMap<u64, Staging>,
    /// Where each number is staged.
    staged: BTreeMap<u64, Dir>,
    /// The inodes of the directories with a quota.
    quotas: BTreeSet<u64>,
    /// The directory that was asked for last.
    last: Option<(Vec<EntryName>, Dir)>,
    path: TreePath,
    file: Option<File>,
}

struct Staging {
    directory: Dir,
    parent: Dir,
    /// That of the parent before.
    modified: SystemTime,
}

impl Target {
    pub(super) fn new(top: Dir, name: String, quotas: BTreeSet<u64>) -> Self {
        let (stagings, staged) = Default::default();
        Self { top, name, stagings, staged, quotas, last: None, path: TreePath::default(), file: None }
    }

    pub(super) async fn apply(&mut self, step: Step) -> Result<()> {
        let Step::Item(position, path) = step else {
            let path = self.path.clone();
            return self.change(&path, step).await.with_context(|| format!("at {path}"));
        };
        self.path = path;
        while position.phase >= Phase::Update
            && let Some((_, Staging { parent, modified, .. })) = self.stagings.pop_first()
        {
            parent.remove_dir_all(&self.name).await?;
            parent.set_attributes(".", SetAttributes::new().modified(modified)).await?;
        }
        Ok(())
    }

    async fn change(&mut self, path: &TreePath, step: Step) -> Result<()> {
        let (parent, name) = self.parent(path).await?;
        match step {
            Step::Expect { size, mtime, .. } => {
                let found = parent.symlink_metadata(name).await?;
                ensure!(
                    (found.size(), found.modified()) == (size, system_time(mtime)),
                    "it is being written; stop its writers first"
                );
            }
            Step::Keep(number) => {
                parent.hard_link_to(name, &self.stage(path, number).await?, number.to_string()).await?
            }
            Step::Stage(number) => {
                parent
                    .rename_with(
                        name,
                        &self.stage(path, number).await?,
                        number.to_string(),
                        Rename::NoReplace,
                    )
                    .await?
            }
            Step::Remove if parent.symlink_metadata(name).await?.is_dir() => {
                parent.remove_dir_all(name).await?
            }
            Step::Remove => parent.remove_file(name).await?,
            Step::Make(Node::File) => {
                self.file = Some(
                    parent.open(name, OpenOptions::new().write(true).create_new(true).mode(0o600)).await?,
                )
            }
            Step::Make(Node::Directory) => parent.create_dir_with_mode(name, 0o700).await?,
            Step::Make(Node::Symlink(target)) => parent.symlink(as_path(&target), name).await?,
            Step::Make(Node::Special { format, device }) => {
                parent.create_special(name, format, device).await?
            }
            Step::Unstage(number) => {
                self.staged
                    .get(&number)
                    .context("it was not staged")?
                    .rename_with(number.to_string(), &parent, name, Rename::NoReplace)
                    .await?
            }
            Step::LinkKept(number) => {
                self.staged
                    .get(&number)
                    .context("it was not staged")?
                    .hard_link_to(number.to_string(), &parent, name)
                    .await?
            }
            Step::Link(first) => {
                let (from, first) = self.parent(&first).await?;
                from.hard_link_to(first, &parent, name).await?;
            }
            Step::Resize(size) => self.file(&parent, name).await?.set_len(size).await?,
            Step::Write { offset, bytes } => self.file(&parent, name).await?.write_at(offset, bytes).await?,
            Step::Hole { offset, length } => {
                self.file(&parent, name).await?.punch_hole(offset, length).await?
            }
            Step::Attributes(mut attributes) => {
                if let Some(file) = self.file.take() {
                    file.close().await?;
                }
                attributes.take_properties();
                if !set_attributes(&parent, name, &attributes).await? {
                    eprintln!(
                        "zabfs: warning: the extended attributes of the symbolic link {path} are not restored"
                    );
                }
            }
            other => bail!("this release cannot restore {other:?}"),
        }
        Ok(())
    }

    async fn parent<'a>(&mut self, path: &'a TreePath) -> Result<(Dir, &'a Path)> {
        let Some((name, above)) = path.0.split_last() else { return Ok((self.top.clone(), Path::new("."))) };
        let mut directory = self.top.clone();
        match self.last.take().filter(|(last, _)| last == above) {
            Some((_, last)) => directory = last,
            None => {
                for name in above.iter().map(|name| as_path(name.as_bytes())) {
                    let (found, below) =
                        (directory.symlink_metadata(name).await?, directory.open_dir(name).await?);
                    ensure!(
                        below.metadata(".").await?.ino() == found.ino(),
                        "a directory above it was replaced meanwhile"
                    );
                    directory = below;
                }
            }
        }
        self.last = Some((above.to_vec(), directory.clone()));
        Ok((directory, as_path(name.as_bytes())))
    }

    /// The staging directory for a path: in the nearest directory above it that has a quota, or else at the top.
    async fn stage(&mut self, path: &TreePath, number: u64) -> Result<Dir> {
        let (mut parent, mut directory) = (self.top.clone(), self.top.clone());
        for name in
            path.0.iter().take(if self.quotas.is_empty() { 0 } else { path.0.len().saturating_sub(1) })
        {
            directory = directory.open_dir(as_path(name.as_bytes())).await?;
            if self.quotas.contains(&directory.metadata(".").await?.ino()) {
                parent = directory.clone();
            }
        }
        let found = parent.metadata(".").await?;
        let directory = match self.stagings.entry(found.ino()) {
            Entry::Occupied(made) => made.get().directory.clone(),
            Entry::Vacant(place) => {
                parent.create_dir_with_mode(&self.name, 0o700).await?;
                let directory = parent.open_dir(&self.name).await?;
                place.insert(Staging { directory, parent, modified: found.modified() }).directory.clone()
            }
        };
        self.staged.insert(number, directory.clone());
        Ok(directory)
    }

    async fn file(&mut self, parent: &Dir, name: &Path) -> Result<&File> {
        let file = match self.file.take() {
            Some(file) => file,
            None => parent.open(name, OpenOptions::new().write(true).follow_symlink(false)).await?,
        };
        Ok(self.file.insert(file))
    }
}
