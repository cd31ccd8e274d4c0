//! The extended attributes that were read under a lease on their inode's body.

use super::Cache;
use protocol::InodeId;
use std::collections::BTreeMap;
use std::time::Duration;

/// Most bytes of one inode's names and values; further ones are not kept.
const BYTES_MAX: usize = 16 << 10;
/// Estimated bytes of a name or value, beside its own.
const OVERHEAD: usize = 48;

#[derive(Default)]
pub(super) struct CachedXattrs {
    /// That of the body in which they were read.
    tenure: u64,
    names: Option<Vec<Vec<u8>>>,
    /// `None` for one that is absent.
    values: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    pub(super) bytes: usize,
}

impl Cache {
    /// Equal numbers before and after extended attributes were read mean that they are still current.
    pub(crate) fn xattr_tenure(&self, now: Duration, inode: InodeId) -> Option<u64> {
        self.body(now, inode).map(|body| body.tenure)
    }

    fn xattrs(&self, now: Duration, inode: InodeId) -> Option<&CachedXattrs> {
        let body = self.body(now, inode)?;
        body.xattrs.as_deref().filter(|xattrs| xattrs.tenure == body.tenure)
    }

    pub(crate) fn xattr_names(&self, now: Duration, inode: InodeId) -> Option<Vec<Vec<u8>>> {
        if self.lacks_xattrs(now, inode) { Some(Vec::new()) } else { self.xattrs(now, inode)?.names.clone() }
    }

    /// `Some(None)` if it is absent.
    pub(crate) fn xattr(&self, now: Duration, inode: InodeId, name: &[u8]) -> Option<Option<Vec<u8>>> {
        if self.lacks_xattrs(now, inode) {
            Some(None)
        } else {
            self.xattrs(now, inode)?.values.get(name).cloned()
        }
    }

    pub(crate) fn note_xattr_names(&mut self, inode: InodeId, tenure: u64, names: &[Vec<u8>]) {
        let bytes = names.iter().map(|name| OVERHEAD + name.len()).sum();
        self.note_xattrs(inode, (tenure, bytes), |xattrs| xattrs.names = Some(names.to_vec()));
    }

    pub(crate) fn note_xattr(&mut self, inode: InodeId, tenure: u64, name: &[u8], value: Option<&[u8]>) {
        let bytes = 2 * OVERHEAD + name.len() + value.map_or(0, <[u8]>::len);
        self.note_xattrs(inode, (tenure, bytes), |xattrs| {
            xattrs.values.insert(name.to_vec(), value.map(<[u8]>::to_vec));
        });
    }

    fn note_xattrs(
        &mut self,
        inode: InodeId,
        (tenure, bytes): (u64, usize),
        add: impl FnOnce(&mut CachedXattrs),
    ) {
        let has_room = self.bytes < self.bytes_max;
        self.edit(inode, |entry| {
            let Some(body) = entry.body.as_mut().filter(|body| has_room && body.tenure == tenure) else {
                return;
            };
            body.xattrs.take_if(|xattrs| xattrs.tenure != tenure);
            let new = || CachedXattrs { tenure, bytes: size_of::<CachedXattrs>(), ..CachedXattrs::default() };
            let xattrs = body.xattrs.get_or_insert_with(|| Box::new(new()));
            if xattrs.bytes + bytes <= BYTES_MAX {
                xattrs.bytes += bytes;
                add(xattrs);
            }
        });
    }
}
