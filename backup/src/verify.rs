//! Comparing a local directory with all of a snapshot, which comes as the steps from nothing.

use crate::local::{Handle, LOST_AND_FOUND, MARK_XATTR, RESERVED, Tree, is_local_xattr};
use crate::receive::state::read_fidelity;
use crate::step::{Attributes, Node, Step, TreePath};
use anyhow::{Result, bail, ensure};
use protocol::snapshot::PROPERTIES_XATTR;
use protocol::text::escape;
use rustix::fs::{self, FileType, OFlags, SeekFrom};
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

const READ_BYTES: u64 = 1 << 20;

/// See the module. It changes nothing.
pub struct Verifier {
    tree: Tree,
    path: TreePath,
    has_failed: bool,
    without_properties: u64,
    /// The target has extended attributes, and every file was given its properties.
    keeps_properties: bool,
    /// The current file, and how far it is compared.
    file: Option<(File, u64)>,
    /// The snapshot's names in the directories whose attributes have not come yet.
    names: BTreeMap<TreePath, BTreeSet<Vec<u8>>>,
}

impl Verifier {
    /// Opens the directory.
    pub fn open(path: &Path) -> Result<Self> {
        let tree = Tree::open(path)?;
        Ok(Self {
            keeps_properties: tree.top.xattr(MARK_XATTR)?.is_some()
                && read_fidelity(&tree.top)?.has_properties,
            tree,
            path: TreePath::default(),
            has_failed: false,
            without_properties: 0,
            file: None,
            names: BTreeMap::new(),
        })
    }

    /// Takes the next step. Returns the first difference of each path, for people.
    pub fn check(&mut self, step: Step) -> Option<String> {
        if let Step::Item(position, path) = step {
            if position.offset == 0 {
                (self.path, self.has_failed, self.file) = (path, false, None);
            }
            return None;
        }
        if let (Step::Make(_) | Step::Link(_), Some((name, above))) = (&step, self.path.0.split_last()) {
            self.names.entry(TreePath(above.to_vec())).or_default().insert(name.as_bytes().to_vec());
        }
        let difference = (!self.has_failed).then(|| self.compare(step).err())??;
        self.has_failed = true;
        Some(format!("{}: {difference:#}", self.path))
    }

    /// The files so far that lack properties which the target cannot store, or was never sent. That is no difference.
    pub fn without_properties(&self) -> u64 {
        self.without_properties
    }

    fn compare(&mut self, step: Step) -> Result<()> {
        match (step, &mut self.file) {
            (Step::Make(node), _) => {
                let found = self.tree.get(&self.path)?;
                ensure!(found.is(&node)?, "it is another kind of file, or leads elsewhere");
                self.file = (node == Node::File)
                    .then(|| found.open(OFlags::RDONLY))
                    .transpose()?
                    .map(|file| (file, u64::MAX));
            }
            (Step::Link(first), _) => {
                let (one, other) = (self.tree.get(&first)?.stat()?, self.tree.get(&self.path)?.stat()?);
                ensure!(
                    (one.st_dev, one.st_ino) == (other.st_dev, other.st_ino),
                    "it is no hard link of {first}"
                );
            }
            (Step::Resize(size), Some((file, compared))) => {
                let found = file.metadata()?.len();
                ensure!(found == size, "it has {found} bytes instead of {size}");
                *compared = 0;
            }
            (Step::Write { offset, bytes }, Some((file, compared))) => {
                check_zeros(file, *compared, offset)?;
                let mut found = vec![0; bytes.len()];
                file.read_exact_at(&mut found, offset)?;
                ensure!(found == bytes, "its contents differ after byte {offset}");
                *compared = offset + bytes.len() as u64;
            }
            (Step::Attributes(wanted), file) => {
                if let Some((file, compared)) = file.take() {
                    let size = file.metadata()?.len();
                    ensure!(compared < u64::MAX || size == 0, "it has {size} bytes instead of 0");
                    check_zeros(&file, compared, size)?;
                }
                let found = self.tree.get(&self.path)?;
                self.compare_entries(&found)?;
                self.compare_attributes(&found, &wanted)?;
            }
            _ => bail!("the steps are not those of a whole snapshot"),
        }
        Ok(())
    }

    fn compare_entries(&mut self, found: &Handle) -> Result<()> {
        let wanted = self.names.remove(&self.path).unwrap_or_default();
        if found.kind()? == FileType::Directory {
            let is_own =
                |name: &[u8]| self.path.0.is_empty() && (name == LOST_AND_FOUND || RESERVED.contains(&name));
            if let Some(name) = found.names()?.iter().find(|name| !wanted.contains(*name) && !is_own(name)) {
                bail!("it has {}, which the snapshot lacks", escape(name));
            }
        }
        Ok(())
    }

    /// What only root can set is compared only for root.
    fn compare_attributes(&mut self, file: &Handle, wanted: &Attributes) -> Result<()> {
        let (found, kind, is_root) = (file.stat()?, file.kind()?, rustix::process::geteuid().is_root());
        let ignored = match kind {
            FileType::Symlink => 0o7777,
            _ if is_root => 0,
            FileType::Directory => 0o6500,
            _ => 0o6000,
        };
        let mode = found.st_mode & 0o7777;
        ensure!(mode | ignored == wanted.mode | ignored, "its mode is {mode:o} instead of {:o}", wanted.mode);
        ensure!(!is_root || (found.st_uid, found.st_gid) == (wanted.uid, wanted.gid), "it has another owner");
        ensure!(found.st_mtime == wanted.mtime.seconds, "it has another modification time");
        let counts =
            |name: &[u8]| !is_local_xattr(name, &self.path) && (is_root || name.starts_with(b"user."));
        let mut names: BTreeSet<_> = file.xattr_names()?.into_iter().collect();
        if wanted.xattrs.iter().any(|(name, _)| name == PROPERTIES_XATTR) {
            let stored = file.xattr(PROPERTIES_XATTR)?;
            let is_due = self.keeps_properties && matches!(kind, FileType::RegularFile | FileType::Directory);
            ensure!(stored.is_some() || !is_due, "it lacks its S3 headers, quota, flags or other properties");
            self.without_properties += u64::from(stored.is_none());
            ensure!(
                stored.as_deref() != Some(crate::properties::LOST),
                "its S3 headers or other properties are too large for this file system, so no repair helps; XFS holds 64 KiB"
            );
        }
        names.extend(
            wanted.xattrs.iter().map(|(name, _)| name.to_vec()).filter(|name| name != PROPERTIES_XATTR),
        );
        for name in names.iter().filter(|name| counts(name)) {
            let value = wanted.xattrs.iter().find(|(wanted, _)| wanted == name).map(|(_, value)| &value[..]);
            ensure!(file.xattr(name)?.as_deref() == value, "its extended attribute {} differs", escape(name));
        }
        Ok(())
    }
}

pub(crate) fn check_zeros(file: &File, mut offset: u64, end: u64) -> Result<()> {
    while offset < end {
        offset = match fs::seek(file, SeekFrom::Data(offset)) {
            Err(Errno::NXIO) => end,
            found => found?.min(end),
        };
        let mut found = vec![0; (end - offset).min(READ_BYTES) as usize];
        file.read_exact_at(&mut found, offset)?;
        ensure!(found.iter().all(|byte| *byte == 0), "its contents differ after byte {offset}");
        offset += found.len() as u64;
    }
    Ok(())
}
