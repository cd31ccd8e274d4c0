//! Blocks that a read would have to wait for.

use super::{
    core::Core,
    direct::DirectReads,
    object::Run,
    types::{BLOCK_BYTES, ObjectKey},
};
use std::sync::Arc;

/// Runs of blocks that were not in memory. The last block of a run stands for all of it.
pub(crate) struct ColdBlocks {
    pub(super) core: Arc<Core>,
    pub(super) runs: Vec<Run>,
}

impl ColdBlocks {
    /// Has the disk begin to read them.
    pub(crate) fn request(&self) {
        self.runs.iter().for_each(|run| self.core.extents.will_need(run.start, run.len));
    }

    /// Whether they are in memory by now. It does not wait.
    pub(crate) fn have_arrived(&self) -> bool {
        self.runs.iter().all(|run| !self.core.extents.are_cold(run.end() - 1, 1))
    }

    /// Returns when one read of exactly their range needs no disk.
    pub(crate) fn fetch(&self, key: ObjectKey, offset: u64, len: usize) {
        if self
            .core
            .version(key, offset, len)
            .and_then(|version| DirectReads::fetch(&self.core, version))
            .is_none()
        {
            self.wait();
        }
    }

    /// Returns when they are in memory.
    pub(crate) fn wait(&self) {
        self.request();
        for run in &self.runs {
            // Whoever reads it is told what is wrong.
            let _ = self.core.extents.read(run.end() - 1, &mut [0; BLOCK_BYTES]);
        }
    }
}
