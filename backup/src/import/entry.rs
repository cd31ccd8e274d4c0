//! One entry of a mirror, or of a restored tree.

use super::origin::{self, Origin};
use crate::local::{Handle, LOST_AND_FOUND, MARK_XATTR, RESERVED, Tree, is_local_xattr};
use crate::step::{Attributes, Node, TreePath};
use anyhow::Result;
use fs_client::snapshot::portable::{self, MANIFEST_XATTR, Manifest};
use protocol::snapshot::Property;
use protocol::znode::Lifetime;
use protocol::{EntryName, Timestamp};
use rustix::fs::{self, FileType, Stat};
use std::sync::Arc;

pub(super) struct Entry {
    pub(super) path: TreePath,
    pub(super) handle: Arc<Handle>,
    pub(super) stat: Stat,
    pub(super) node: Node,
    pub(super) attributes: Attributes,
    pub(super) properties: Vec<Property>,
    pub(super) has_bad_properties: bool,
    origin: Origin,
    /// The manifest of a restored inode, and the number of its other extended attributes.
    manifest: Option<(bytes::Bytes, usize)>,
}

impl Entry {
    pub(super) fn read(tree: &mut Tree, origin: Origin, path: &TreePath) -> Result<Self> {
        let (handle, mut xattrs) = (tree.get(path)?, Vec::new());
        let stat = handle.stat()?;
        let node = match FileType::from_raw_mode(stat.st_mode) {
            FileType::RegularFile => Node::File,
            FileType::Directory => Node::Directory,
            FileType::Symlink => {
                Node::Symlink(fs::readlinkat(&handle.0, "", Vec::new())?.into_bytes().into())
            }
            special => {
                let (major, minor) = (fs::major(stat.st_rdev), fs::minor(stat.st_rdev));
                Node::Special {
                    format: special.as_raw_mode(),
                    device: (minor & 0xff) | major << 8 | (minor & !0xff) << 12,
                }
            }
        };
        for name in handle.xattr_names()?.into_iter().filter(|name| !is_local_xattr(name, path)) {
            xattrs.extend(handle.xattr(&name)?.map(|value| (name.into(), value.into())));
        }
        let [atime, mtime] = [(stat.st_atime, stat.st_atime_nsec), (stat.st_mtime, stat.st_mtime_nsec)]
            .map(|(seconds, part)| Timestamp { seconds, nanoseconds: part as u32 });
        let mut attributes = Attributes {
            uid: stat.st_uid,
            gid: stat.st_gid,
            mode: stat.st_mode & 0o7777,
            atime,
            mtime,
            xattrs,
        };
        let mut manifest = None;
        if origin == Origin::Restored {
            manifest = attributes.take_xattr(MANIFEST_XATTR).map(|value| (value, attributes.xattrs.len()));
            attributes.take_xattr(MARK_XATTR);
        }
        let properties = attributes.take_properties();
        let (has_bad_properties, properties) = (properties.is_none(), properties.unwrap_or_default());
        Ok(Self {
            path: path.clone(),
            handle,
            stat,
            node,
            attributes,
            properties,
            has_bad_properties,
            origin,
            manifest,
        })
    }

    /// What a backup program has dropped of this inode, which has these entries.
    pub(super) fn gaps(&self, tree: &mut Tree, entries: &[TreePath]) -> Vec<String> {
        let Some((manifest, xattrs)) = &self.manifest else {
            let has_extra = self.origin == Origin::Restored
                && self.node == Node::File
                && !self.attributes.xattrs.is_empty();
            return Vec::from_iter(
                has_extra
                    .then(|| format!("it has extended attributes that the backup lacks; {}", origin::EXTRA)),
            );
        };
        let mut found = Manifest {
            xattrs: *xattrs as u64,
            entries: entries.len() as u64,
            unusual: 0,
            bytes: 0,
            owners: 0,
            origin: None,
        };
        // An entry that cannot be read is named by itself.
        for path in entries {
            let Ok(stat) = tree.get(path).and_then(|handle| Ok(handle.stat()?)) else { continue };
            found.owners = found.owners.wrapping_add(portable::owner(stat.st_uid, stat.st_gid));
            match FileType::from_raw_mode(stat.st_mode) {
                FileType::RegularFile => found.bytes = found.bytes.wrapping_add(stat.st_size as u64),
                FileType::Directory => {}
                _ => {
                    let has_xattrs = Self::read(tree, self.origin, path)
                        .is_ok_and(|entry| !entry.attributes.xattrs.is_empty());
                    found.unusual += u64::from(has_xattrs || stat.st_nlink > 1);
                }
            }
        }
        origin::gaps(manifest, &found)
    }

    /// Whether it is a directory of a restored tree that has not been given its attributes.
    pub(super) fn lacks_manifest(&self) -> bool {
        self.origin == Origin::Restored && self.node == Node::Directory && self.manifest.is_none()
    }

    /// A directory's entries, without those that belong to the mirror or its disk.
    pub(super) fn children(&self) -> Result<Vec<TreePath>> {
        let mut names = if self.node == Node::Directory { self.handle.names()? } else { Vec::new() };
        let is_unused = |name: &[u8]| {
            self.handle.child(name).is_ok_and(|found| {
                found.kind() == Ok(FileType::Directory) && found.names().unwrap_or_default().is_empty()
            })
        };
        names.retain(|name| {
            !self.path.0.is_empty()
                || self.origin == Origin::Restored
                || !(RESERVED.contains(&&name[..]) || (name == LOST_AND_FOUND && is_unused(name)))
        });
        names.sort();
        names.into_iter().map(|name| Ok(self.path.join(&EntryName::new(name)?))).collect()
    }

    pub(super) fn name(&self) -> &std::path::Path {
        super::file::as_path(self.path.0.last().map_or(b".", EntryName::as_bytes))
    }

    pub(super) fn size(&self) -> u64 {
        if self.node == Node::File { self.stat.st_size as u64 } else { 0 }
    }

    pub(super) fn pool(&self) -> Option<&str> {
        self.properties
            .iter()
            .find_map(|property| if let Property::Pool(name) = property { Some(&name[..]) } else { None })
    }

    pub(super) fn is_ephemeral(&self) -> bool {
        self.properties
            .iter()
            .any(|property| matches!(property, Property::Znode { lifetime: Lifetime::Ephemeral, .. }))
    }
}
