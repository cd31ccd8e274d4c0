//! What the node plugin knows, on the node's disk: kubelet does not repeat it after a restart of the plugin.
//!
//! ```text
//! DIR/volumes/KEY/volume.json      a staged volume
//! DIR/volumes/KEY/mount.json       who has started its mount, and how
//! DIR/volumes/KEY/targets/KEY      one of its publications
//! DIR/volumes/KEY/tls/             the certificate of its mount
//! DIR/volumes/KEY/mount/           its mountpoint
//! DIR/volumes/KEY/scratch/         where a read-only bind mount is prepared
//! ```
//!
//! Nothing here is removed recursively: a mount may be below it.

use crate::access::IDENTITY_FILES;
use crate::mounter::address::Address;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha1::{Digest as _, Sha1};
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

const VOLUME_FILE: &str = "volume.json";
const MOUNT_FILE: &str = "mount.json";
/// The end of a name that its key shows.
const SHOWN_MAX: usize = 40;

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Credentials {
    /// `None` for the driver's own cluster.
    pub(super) servers: Option<Vec<String>>,
    pub(super) files: BTreeMap<String, String>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Staged {
    pub(super) id: String,
    pub(super) staging: PathBuf,
    /// In the cluster.
    pub(super) directory: String,
    pub(super) options: Vec<String>,
    /// From the volume's own Secret.
    pub(super) credentials: Option<Credentials>,
    /// Its access mode is for one node.
    #[serde(default)]
    pub(super) is_exclusive: bool,
}

impl Staged {
    /// The name of its exclusive mount. Two volumes may have one directory.
    pub(super) fn lock_name(&self) -> String {
        key(self.id.as_bytes())
    }

    pub(super) fn is_snapshot(&self) -> bool {
        self.directory.split('/').any(|name| name == ".snap")
    }
}

/// A volume's latest mount. One that a driver without exclusive mounts has started has no such record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Started {
    pub(super) mounter: Address,
    pub(super) is_exclusive: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Pod {
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) uid: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Published {
    pub(super) target: PathBuf,
    pub(super) is_read_only: bool,
    pub(super) pod: Option<Pod>,
    /// No other target may have the volume meanwhile.
    #[serde(default)]
    pub(super) is_for_one_pod: bool,
}

/// A file name for any text. It is readable for the names that the controller gives.
fn key(text: &[u8]) -> String {
    let plain =
        text.iter().rev().take_while(|byte| byte.is_ascii_alphanumeric() || **byte == b'-').take(SHOWN_MAX);
    let shown = String::from_utf8_lossy(&text[text.len() - plain.count()..]);
    format!("{shown}.{}", hex_simd::encode_to_string(&Sha1::digest(text)[..12], hex_simd::AsciiCase::Lower))
}

pub(super) fn missing_is_none<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Replaces a private file in one step.
fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(path.parent().expect("it is in a directory"))?;
    file.write_all(bytes)?;
    file.as_file().sync_data()?;
    file.persist(path).map(drop).map_err(|error| error.error)
}

fn read<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    missing_is_none(fs::read(path))?.map(|bytes| Ok(serde_json::from_slice(&bytes)?)).transpose()
}

fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    missing_is_none(fs::read_dir(dir))?.into_iter().flatten().map(|entry| Ok(entry?.path())).collect()
}

/// The records of one volume.
#[derive(Clone, Debug)]
pub(super) struct Records(PathBuf);

impl Records {
    pub(super) fn of(dir: &Path, volume_id: &str) -> Self {
        Self(dir.join("volumes").join(key(volume_id.as_bytes())))
    }

    pub(super) fn all(dir: &Path) -> io::Result<Vec<Self>> {
        Ok(entries(&dir.join("volumes"))?.into_iter().map(Self).collect())
    }

    pub(super) fn mountpoint(&self) -> PathBuf {
        self.0.join("mount")
    }

    pub(super) fn scratch(&self) -> PathBuf {
        self.0.join("scratch")
    }

    pub(super) fn identity(&self) -> PathBuf {
        self.0.join("tls")
    }

    fn targets(&self) -> PathBuf {
        self.0.join("targets")
    }

    fn target_file(&self, target: &Path) -> PathBuf {
        self.targets().join(key(target.as_os_str().as_bytes()))
    }

    pub(super) fn staged(&self) -> io::Result<Option<Staged>> {
        read(&self.0.join(VOLUME_FILE))
    }

    pub(super) fn stage(&self, staged: &Staged) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        // A recursive call would look at a mountpoint that exists.
        for dir in [self.mountpoint(), self.scratch(), self.identity(), self.targets()] {
            match fs::create_dir(dir) {
                Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
                _ => {}
            }
        }
        write(&self.0.join(VOLUME_FILE), &serde_json::to_vec(staged)?)
    }

    pub(super) fn started(&self) -> io::Result<Option<Started>> {
        read(&self.0.join(MOUNT_FILE))
    }

    pub(super) fn start(&self, started: &Started) -> io::Result<()> {
        write(&self.0.join(MOUNT_FILE), &serde_json::to_vec(started)?)
    }

    pub(super) fn set_identity(&self, files: &BTreeMap<String, String>) -> io::Result<()> {
        // `ca.pem` comes last, since it shows that the copy has followed a rotation.
        for name in IDENTITY_FILES.into_iter().rev() {
            let path = self.identity().join(name);
            if fs::read_to_string(&path).ok().as_ref() != Some(&files[name]) {
                write(&path, files[name].as_bytes())?;
            }
        }
        Ok(())
    }

    /// Fails while something is mounted.
    pub(super) fn unstage(&self) -> io::Result<()> {
        for dir in [self.mountpoint(), self.scratch()] {
            missing_is_none(fs::remove_dir(dir))?;
        }
        for dir in [self.identity(), self.targets(), self.0.clone()] {
            entries(&dir)?.iter().try_for_each(fs::remove_file)?;
            missing_is_none(fs::remove_dir(dir))?;
        }
        Ok(())
    }

    pub(super) fn published_at(&self, target: &Path) -> io::Result<Option<Published>> {
        read(&self.target_file(target))
    }

    pub(super) fn published(&self) -> io::Result<Vec<Published>> {
        let is_complete =
            |path: &PathBuf| !path.file_name().unwrap_or_default().as_bytes().starts_with(b".tmp");
        entries(&self.targets())?
            .into_iter()
            .filter(is_complete)
            .filter_map(|path| read(&path).transpose())
            .collect()
    }

    pub(super) fn publish(&self, published: &Published) -> io::Result<()> {
        write(&self.target_file(&published.target), &serde_json::to_vec(published)?)
    }

    pub(super) fn unpublish(&self, target: &Path) -> io::Result<()> {
        missing_is_none(fs::remove_file(self.target_file(target))).map(drop)
    }
}
