//! Comparing and writing the bytes and attributes of one inode.

use super::path_of;
use super::plan::{Found, State, Step, permissions};
use crate::client::{Client, File, Metadata, OpenOptions, SetAttributes, SetXattr};
use crate::rescue::manifest::{Contents, Item};
use protocol::crc32c::crc32c;
use protocol::{Attr, FileKind};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

pub(super) struct Body<'a> {
    pub(super) client: &'a Client,
    /// The saved directory.
    pub(super) source: &'a Path,
    pub(super) item: &'a Item,
}

impl Body<'_> {
    /// Of the inode at `path`, which is of the item's kind.
    pub(super) async fn compare(&self, path: &Path) -> io::Result<Found> {
        let (mut state, mut saved, mut agrees) = (State::default(), Vec::new(), true);
        if let (FileKind::Symlink, Some(target)) = (self.item.attr.kind, &self.item.creation) {
            agrees = self.client.read_link(path).await?.as_os_str() == path_of(target).as_os_str();
        }
        if let Some(contents) = &self.item.contents {
            let file = self.open(path, OpenOptions::new().read(true)).await?;
            let found = file.metadata().await?.0;
            state.size = found.size;
            if found.size < contents.size {
                agrees = !contents.is_cut_off(&self.client.truncations_of(found.inode).await?);
            }
            for piece in self.pieces(contents)? {
                let (offset, bytes) = piece?;
                let mut found = file.read_at(offset, bytes.len()).await?.to_vec();
                agrees &= bytes.starts_with(&found);
                found.resize(bytes.len(), 0);
                state.pieces.push(crc32c(&found));
                saved.push(crc32c(&bytes));
            }
        }
        for (name, _) in self.xattrs()? {
            state.xattrs.push(unless_absent(self.client.xattr(path, path_of(name)).await)?);
        }
        // Last, so that it shows a change that was made meanwhile.
        let attr = self.client.symlink_metadata(path).await?.0;
        Ok(Found { attr, state: State { permissions: permissions(&attr), ..state }, saved, agrees })
    }

    /// Durably, and in place, which keeps its links and other attributes.
    pub(super) async fn apply(&self, step: Step, path: &Path, size: u64) -> io::Result<()> {
        if let Some(contents) = &self.item.contents {
            let options =
                OpenOptions::new().read(true).write(step == Step::Update).append(step == Step::Append);
            let file = self.open(path, options).await?;
            match step {
                Step::Update => self.overwrite(&file, contents, size).await?,
                Step::Append => {
                    for piece in self
                        .pieces(&Contents { ranges: Some(vec![(size, contents.size)]), ..contents.clone() })?
                    {
                        file.append(piece?.1).await?;
                    }
                }
                Step::Keep => {}
            }
            file.sync().await?;
            file.close().await?;
        }
        if step == Step::Keep { Ok(()) } else { self.set_attributes(path, step == Step::Update).await }
    }

    pub(super) async fn create(&self, path: &Path) -> io::Result<()> {
        let Attr { kind, mode, rdev, .. } = self.item.attr;
        match kind {
            FileKind::File => {
                self.open(path, OpenOptions::new().write(true).create_new(true).mode(0o600))
                    .await?
                    .close()
                    .await?
            }
            FileKind::Directory => self.client.create_dir_with_mode(path, mode).await?,
            FileKind::Symlink => {
                self.client.symlink(path_of(self.item.creation.as_deref().unwrap_or_default()), path).await?
            }
            _ => self.client.create_special(path, kind.mode_bits() | mode, rdev).await?,
        }
        self.apply(Step::Update, path, 0).await
    }

    pub(super) async fn set_mtime(&self, path: &Path) -> io::Result<()> {
        let time = SetAttributes::new().modified(Metadata(self.item.attr).modified());
        Ok(self.client.set_symlink_attributes(path, time).await?)
    }

    /// Unless it `is_unchanged`, only those that the dropped changes set.
    async fn set_attributes(&self, path: &Path, is_unchanged: bool) -> io::Result<()> {
        let Item { attr, sets_permissions, sets_mtime, creation, .. } = self.item;
        let set_permissions = async || {
            let differs = permissions(&self.client.symlink_metadata(path).await?.0) != permissions(attr);
            if !(differs && (is_unchanged || *sets_permissions)) {
                return Ok(());
            }
            let owned = SetAttributes::new().uid(attr.uid).gid(attr.gid);
            let all = if attr.kind == FileKind::Symlink { owned } else { owned.permissions(attr.mode) };
            self.client.set_symlink_attributes(path, all).await
        };
        set_permissions().await?;
        // After the owner, whose change drops a file's capabilities.
        for (name, value) in self.xattrs()? {
            match value {
                Some(value) => {
                    self.client.set_xattr(path, path_of(name), value.clone(), SetXattr::Either).await?
                }
                None => _ = unless_absent(self.client.remove_xattr(path, path_of(name)).await)?,
            }
        }
        // An ACL changes the mode.
        set_permissions().await?;
        if *sets_mtime || creation.is_some() { self.set_mtime(path).await } else { Ok(()) }
    }

    async fn overwrite(&self, file: &File, contents: &Contents, size: u64) -> io::Result<()> {
        let (pieces, wanted) = (self.pieces(contents)?, self.item.size_after(size));
        if size > wanted {
            file.set_len(wanted).await?;
        }
        for piece in pieces {
            let (offset, bytes) = piece?;
            let is_hole = offset >= size
                && offset + (bytes.len() as u64) < wanted
                && bytes.iter().all(|byte| *byte == 0);
            if !is_hole {
                file.write_at(offset, bytes).await?;
            }
        }
        Ok(())
    }

    /// The library's calls would follow a symbolic link.
    fn xattrs(&self) -> io::Result<impl Iterator<Item = &(Vec<u8>, Option<Vec<u8>>)>> {
        if self.item.attr.kind == FileKind::Symlink && !self.item.xattrs.is_empty() {
            return Err(io::Error::other("a symbolic link's extended attributes cannot be restored"));
        }
        Ok(self.item.xattrs.iter())
    }

    async fn open(&self, path: &Path, options: OpenOptions) -> io::Result<File> {
        Ok(self.client.open(path, options.follow_symlink(false)).await?)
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
        Ok(contents.pieces().map(move |(start, end)| {
            let mut bytes = vec![0; (end - start) as usize];
            file.read_exact_at(&mut bytes, start).map(|()| (start, bytes))
        }))
    }
}

fn unless_absent<T>(xattr: crate::client::Result<T>) -> io::Result<Option<T>> {
    match xattr {
        Err(error) if error.errno() == libc::ENODATA => Ok(None),
        result => Ok(Some(result?)),
    }
}
