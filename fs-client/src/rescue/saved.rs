//! Finding the saved work on this machine. All of it blocks.

use super::manifest::{self, Manifest};
use super::saving::{check_owner, default_directories, delete};
use protocol::text::{escape, escape_path};
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// One directory of saved work.
#[derive(Debug)]
pub struct Saved {
    pub(super) path: PathBuf,
    /// Release 0.1.2 wrote none.
    pub(super) manifest: io::Result<Manifest>,
}

impl Saved {
    /// `None` unless a mount of this user or of root has made the directory.
    pub fn at(path: &Path) -> Option<Self> {
        let path = std::path::absolute(path).ok()?;
        let path = path.read_link().ok().filter(|target| target.is_absolute()).unwrap_or(path);
        check_owner(&path).ok()?;
        let manifest = Manifest::read(&path);
        let has_list =
            || std::fs::read(path.join("changes.txt")).is_ok_and(|list| list.starts_with(b"# A zabfs mount"));
        (manifest.is_ok() || has_list()).then_some(Self { path, manifest })
    }

    /// What this user's mounts have saved, also in `directories`; oldest first.
    pub fn all(directories: &[PathBuf]) -> Vec<Self> {
        let defaults = default_directories();
        let parents = directories.iter().chain(&defaults).filter(|parent| check_owner(parent).is_ok());
        let entries = parents.flat_map(std::fs::read_dir).flatten().flatten();
        let (mut all, mut seen): (Vec<_>, _) =
            (entries.filter_map(|entry| Self::at(&entry.path())).collect(), BTreeSet::new());
        all.retain(|saved| seen.insert(saved.path.canonicalize().ok()));
        all.sort_by_cached_key(Self::time);
        all
    }

    /// A sentence for each of those that belongs to `cluster`.
    pub fn reminders(directories: &[PathBuf], cluster: Option<&str>) -> Vec<String> {
        let remind = |saved: Self| {
            saved.cluster().filter(|own| cluster.is_none_or(|cluster| cluster == *own))?;
            Some(format!(
                "the mount on {} has saved uncommitted work on this machine, as {}; see 'zabfs rescue list'",
                escape(saved.mountpoint()?),
                escape_path(saved.name())
            ))
        };
        Self::all(directories).into_iter().filter_map(remind).collect()
    }

    /// The directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Its last component.
    pub fn name(&self) -> &Path {
        self.path.file_name().unwrap_or_default().as_ref()
    }

    /// The id of its cluster.
    pub fn cluster(&self) -> Option<&str> {
        Some(&self.manifest.as_ref().ok()?.cluster)
    }

    /// Where its mount was.
    pub fn mountpoint(&self) -> Option<&str> {
        Some(&self.manifest.as_ref().ok()?.mountpoint)
    }

    /// Whether its mount was exclusive, so that a successor may have gone on without this work.
    pub fn is_exclusive(&self) -> bool {
        self.manifest.as_ref().is_ok_and(|manifest| manifest.exclusive)
    }

    /// When it was saved.
    pub fn time(&self) -> SystemTime {
        let modified = |name| self.path.join(name).metadata().and_then(|file| file.modified()).ok();
        ["changes.txt", manifest::FILE].into_iter().find_map(modified).unwrap_or(SystemTime::UNIX_EPOCH)
    }

    /// How many files have saved bytes; `None` if it cannot be restored.
    pub fn files(&self) -> Option<usize> {
        let work = self.manifest.as_ref().ok()?.work.as_ref()?;
        Some(work.items.iter().filter(|item| item.contents.is_some()).count())
    }

    /// Deletes the directory.
    pub fn delete(self) -> io::Result<()> {
        delete(&self.path)
    }
}
