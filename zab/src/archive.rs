//! The *archive*: committed history before the start of the log, which the driver keeps on disk and reads on request.
//!
//! A leader whose driver has one serves followers from it, and keeps nothing in memory for them. Followers cannot tell.

use std::collections::VecDeque;

use crate::{Entry, PeerId, Zxid};

/// A request for entries of the archive, answered by [`Peer::handle_archive_read`](crate::Peer::handle_archive_read).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ArchiveRead {
    /// The follower.
    pub to: PeerId,
    /// Its session.
    pub session: u64,
    /// The first entry directly follows this position.
    pub after: Zxid,
    /// No entry lies beyond this position, which is committed and on disk.
    pub upto: Zxid,
}

/// Entries of the archive on their way to one follower. At most one answer of the driver is held.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backlog {
    entries: VecDeque<Entry>,
    is_awaited: bool,
}

impl Backlog {
    /// Whether the driver is to be asked now.
    pub(crate) fn ask(&mut self) -> bool {
        self.entries.is_empty() && !std::mem::replace(&mut self.is_awaited, true)
    }

    /// Takes the driver's answer, unless it does not continue the history from `sent`.
    pub(crate) fn fill(&mut self, sent: Zxid, entries: Vec<Entry>) -> Result<(), ()> {
        entries
            .iter()
            .try_fold(sent, |last, entry| entry.zxid.follows(last).then_some(entry.zxid))
            .ok_or(())?;
        *self = Backlog { entries: entries.into(), is_awaited: false };
        if self.entries.is_empty() { Err(()) } else { Ok(()) }
    }

    /// As many entries as fit into `bytes_max`, and at least one if there is one.
    pub(crate) fn take(&mut self, bytes_max: u64) -> Vec<Entry> {
        let mut bytes = 0;
        let fitting = self.entries.iter().take_while(|entry| {
            bytes += entry.bytes();
            bytes <= bytes_max
        });
        let count = fitting.count().max(1).min(self.entries.len());
        self.entries.drain(..count).collect()
    }
}
