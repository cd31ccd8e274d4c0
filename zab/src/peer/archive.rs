//! The calls of a driver that keeps an [archive](crate::archive).

use super::{Peer, State};
use crate::{ArchiveRead, Entry, PeerId, Tick, Zxid};

impl Peer {
    /// Says that the driver can read the history after `start`. From the first call on, followers no longer hold compaction
    /// back, and [`poll_archive_read`](Self::poll_archive_read) is to be called whenever [`poll_output`](Self::poll_output) is.
    pub fn set_archive_start(&mut self, start: Zxid) {
        self.core.archive_start = Some(start);
        if let State::Leading(leader) = &mut self.state {
            leader.end_outrun_sessions(&mut self.core);
        }
    }

    /// Leader: the history of a follower for which a snapshot was asked, as the last positions of its epochs, newest first.
    pub fn archived_tails(&mut self, to: PeerId, session: u64) -> Vec<Zxid> {
        match &mut self.state {
            State::Leading(leader) => leader.archived_tails(to, session),
            _ => Vec::new(),
        }
    }

    /// Leader: no snapshot is needed after all. `common` is the smaller end of the newest epoch that the archive shares with
    /// the follower's [tails](Self::archived_tails).
    pub fn sync_from_archive(&mut self, to: PeerId, session: u64, common: Zxid) {
        if let State::Leading(leader) = &mut self.state {
            leader.sync_from_archive(&mut self.core, to, session, common);
        }
    }

    /// Leader: what to read next. One read per follower is outstanding.
    pub fn poll_archive_read(&mut self) -> Option<ArchiveRead> {
        match &mut self.state {
            State::Leading(leader) => leader.poll_archive_read(&self.core),
            _ => None,
        }
    }

    /// Leader: some of the entries that were asked for, from the first on. None at all say that the archive cannot be read
    /// there, and the follower joins again.
    pub fn handle_archive_read(&mut self, read: ArchiveRead, entries: Vec<Entry>, now: Tick) {
        self.observe(now);
        if let State::Leading(leader) = &mut self.state {
            leader.handle_archive_read(&mut self.core, read, entries);
            self.settle();
        }
    }

    /// Leader: the followers that need the archive, each with the position after which it does.
    pub fn archive_pins(&self) -> Vec<(PeerId, Zxid)> {
        match &self.state {
            State::Leading(leader) => leader.archive_pins(&self.core),
            _ => Vec::new(),
        }
    }
}
