//! A stream of buffered appends: the data servers get the next round while the leader commits the size of the last.

use super::Contents;
use super::commit::Commit;
use super::write::{Job, Round};
use crate::engine::files::Node;
use protocol::{Errno, FileView};
use std::rc::Rc;

/// After so many rounds the gate is released, for those of this session who wait for it.
const CONTINUED_MAX: usize = 32;

impl Contents {
    /// Commits a buffered `job` that is written past the size, and the rounds that continue it. Under the exclusive gate and
    /// an extending lease without a reservation, so a crash cuts what is not committed. `job` becomes what is left to do.
    pub(super) async fn commit_stream(
        self: &Rc<Self>,
        node: &Node,
        view: &FileView,
        job: &mut Job,
    ) -> Result<Round, Errno> {
        for _ in 0..CONTINUED_MAX {
            let end = job.range.end(0);
            let Some(mut runs) = self.files.continue_round(node, end) else { break };
            let mut next = Job::buffered(end, runs.remove(0), runs, job.generation);
            let committing = async {
                let committed = self.commit(node, job, Commit::Chunks { view, end }).await;
                if committed == Ok(Round::Done) {
                    self.files.advance_round(node);
                }
                committed
            };
            let writing = self.write_parts(view, end, (next.data.clone(), &next.rest), next.generation);
            let (committed, (allocated, written)) = tokio::join!(committing, writing);
            next.allocated = allocated;
            if committed? == Round::Again {
                job.append(next);
                return Ok(Round::Again);
            }
            *job = next;
            if let Err(failure) = written {
                return Round::after(failure);
            }
        }
        self.commit(node, job, Commit::Chunks { view, end: job.range.end(0) }).await
    }
}
