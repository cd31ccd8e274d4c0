//! `manifest.json`: whose work a directory holds, and what a restore needs to know of it (`docs/internals/FORMATS.md`).

use protocol::{Attr, InodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

pub(super) const FILE: &str = "manifest.json";
const VERSION: u32 = 1;

/// A directory, and a name in it.
pub(super) type Name = (InodeId, Vec<u8>);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Manifest {
    version: u32,
    pub(super) cluster: String,
    pub(super) mountpoint: String,
    /// The mount was [exclusive](crate::exclusive).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) exclusive: bool,
    /// `None` until all files are on stable storage.
    pub(super) work: Option<Work>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Work {
    pub(super) items: Vec<Item>,
    /// The names that the dropped changes remove or move.
    pub(super) vacated: BTreeSet<Name>,
}

/// An inode as the dropped changes would have left it. The fields are those of `core::behind::Unsent`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Item {
    /// For people.
    pub(super) path: Vec<u8>,
    pub(super) attr: Attr,
    pub(super) names: Vec<Name>,
    pub(super) sets_permissions: bool,
    pub(super) sets_mtime: bool,
    pub(super) xattrs: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    pub(super) creation: Option<Vec<u8>>,
    pub(super) contents: Option<Contents>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Contents {
    /// Below the manifest's directory.
    pub(super) file: Vec<u8>,
    pub(super) size: u64,
    /// The starts and ends of what is saved; `None` if all is.
    pub(super) ranges: Option<Vec<(u64, u64)>>,
    /// The mount was extending the file. The end of its session settles the size, which changes the times.
    pub(super) was_growing: bool,
    /// The newest revision of its contents that the mount had seen.
    pub(super) revision: Option<u64>,
}

impl Manifest {
    pub(super) fn new(cluster: String, mountpoint: String, exclusive: bool) -> Self {
        Self { version: VERSION, cluster, mountpoint, exclusive, work: None }
    }

    pub(super) fn read(directory: &Path) -> io::Result<Self> {
        let manifest: Self = serde_json::from_slice(&std::fs::read(directory.join(FILE))?)?;
        match manifest.version {
            VERSION => Ok(manifest),
            version => Err(io::Error::other(format!("a later release wrote it, in version {version}"))),
        }
    }

    /// Replaces it in one step.
    pub(super) fn write(&self, directory: &Path) -> io::Result<()> {
        let next = directory.join("manifest.new");
        let mut file = File::create(&next)?;
        file.write_all(&serde_json::to_vec(self)?)?;
        file.sync_all()?;
        std::fs::rename(next, directory.join(FILE))?;
        File::open(directory)?.sync_all()
    }
}
