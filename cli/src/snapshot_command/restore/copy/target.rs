//! A directory of the cluster that takes the steps of a whole copy. It follows no symbolic link.

use super::as_path;
use anyhow::{Context as _, Result, bail, ensure};
use backup::import::set_attributes;
use backup::step::{Node, Step, TreePath};
use fs_client::client::{Dir, File, OpenOptions};
use protocol::EntryName;
use std::path::Path;

pub(super) struct Target {
    top: Dir,
    /// The directory that was asked for last.
    last: Option<(Vec<EntryName>, Dir)>,
    path: TreePath,
    file: Option<File>,
}

impl Target {
    pub(super) fn new(top: Dir) -> Self {
        Self { top, last: None, path: TreePath::default(), file: None }
    }

    pub(super) async fn apply(&mut self, step: Step) -> Result<()> {
        let Step::Item(_, path) = step else {
            let path = self.path.clone();
            return self.change(&path, step).await.with_context(|| format!("at {path}"));
        };
        self.path = path;
        Ok(())
    }

    async fn change(&mut self, path: &TreePath, step: Step) -> Result<()> {
        let (parent, name) = self.parent(path).await?;
        match step {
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

    async fn file(&mut self, parent: &Dir, name: &Path) -> Result<&File> {
        let file = match self.file.take() {
            Some(file) => file,
            None => parent.open(name, OpenOptions::new().write(true).follow_symlink(false)).await?,
        };
        Ok(self.file.insert(file))
    }
}
