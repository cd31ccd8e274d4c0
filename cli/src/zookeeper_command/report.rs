//! Progress and problems of a walk through many znodes or files.

use crate::progress::Progress;
use protocol::text::escape;
use std::fmt::Display;
use std::time::{Duration, Instant};

/// Shorter walks show no progress.
const QUIET_FOR: Duration = Duration::from_secs(1);

pub(super) struct Report {
    /// What is being done, as in "checked".
    verb: &'static str,
    started: Instant,
    progress: Progress,
    done: u64,
    /// Entries that are known and not done. More appear as the walk goes on.
    left: u64,
    problems: u64,
}

impl Report {
    pub(super) fn new(verb: &'static str) -> Self {
        Self { verb, started: Instant::now(), progress: Progress::new(), done: 0, left: 0, problems: 0 }
    }

    /// `found` more entries are known, and `done` more are dealt with.
    pub(super) fn advance(&mut self, found: usize, done: usize) {
        self.done += done as u64;
        self.left = (self.left + found as u64).saturating_sub(done as u64);
        if self.started.elapsed() >= QUIET_FOR {
            let message = format!("{} {}, at least {} to go", self.verb, self.done, self.left);
            self.progress.show_share(self.done, self.done + self.left, &message);
        }
    }

    /// Prints something that makes the command fail.
    pub(super) fn problem(&mut self, path: &(impl AsRef<[u8]> + ?Sized), cause: impl Display) {
        self.problems += 1;
        self.warn(path, cause);
    }

    pub(super) fn warn(&self, path: &(impl AsRef<[u8]> + ?Sized), text: impl Display) {
        self.progress.eprint(&format!("{}: {text}", escape(path)));
    }

    pub(super) fn problems(&self) -> u64 {
        self.problems
    }

    pub(super) fn done(&self) -> u64 {
        self.done
    }

    /// Replaces the progress bar by a summary.
    pub(super) fn end(self, summary: &str) {
        self.progress.end(summary);
    }
}
