//! The first transaction of a new cluster.

use super::Prep;
use crate::cluster::interface::create_default_pool;
use crate::state::{Counters, Result};
use crate::tree::quota::{self, Ledger, Phase};
use protocol::{Attr, FileKind, InodeId};

impl Prep<'_> {
    /// Makes the root directory (owned by root, 0755) and the pool `data` with `size` replicas.
    pub fn bootstrap(&mut self, size: u32) -> Result<()> {
        let attr = Attr {
            inode: InodeId::ROOT,
            kind: FileKind::Directory,
            mode: 0o755,
            nlink: 2,
            uid: 0,
            gid: 0,
            rdev: 0,
            size: 0,
            blocks: 0,
            atime: self.time,
            mtime: self.time,
            ctime: self.time,
            btime: self.time,
        };
        let root = self.inode_record(attr, InodeId::ROOT);
        self.put_inode(&root);
        self.put_counters(&Counters::default());
        create_default_pool(self, size);
        quota::put_ledger(self, Ledger { phase: Phase::Complete, quotas: 0 });
        Ok(())
    }
}
