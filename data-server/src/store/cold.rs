//! Blocks that a read would have to wait for.

use super::{core::Core, object::Run, types::BLOCK_BYTES};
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

    /// Returns when they are.
    pub(crate) fn wait(&self) {
        self.request();
        for run in &self.runs {
            // Whoever reads it is told what is wrong.
            let _ = self.core.extents.read(run.end() - 1, &mut [0; BLOCK_BYTES]);
        }
    }
}
