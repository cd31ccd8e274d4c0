//! Serving followers from the [archive](crate::archive).

use super::Leader;
use crate::core::Core;
use crate::session::Stage;
use crate::{ArchiveRead, Entry, PeerId, Zxid};

impl Leader {
    pub(crate) fn archived_tails(&mut self, to: PeerId, session: u64) -> Vec<Zxid> {
        match self.snapshotting(to, session).map(|session| &session.stage) {
            Some(Stage::Snapshotting { tails, .. }) => tails.clone(),
            _ => Vec::new(),
        }
    }

    pub(crate) fn sync_from_archive(&mut self, core: &mut Core, to: PeerId, id: u64, common: Zxid) {
        let Some((epoch, session)) = self.epoch().zip(self.snapshotting(to, id)) else { return };
        session.sync_from(core, to, epoch, common);
    }

    pub(crate) fn poll_archive_read(&mut self, core: &Core) -> Option<ArchiveRead> {
        self.sessions.iter_mut().find_map(|(to, session)| {
            let after = session.ask_archive(core)?;
            Some(ArchiveRead { to: *to, session: session.id, after, upto: core.delivered })
        })
    }

    pub(crate) fn handle_archive_read(&mut self, core: &mut Core, read: ArchiveRead, entries: Vec<Entry>) {
        let session = self.sessions.get_mut(&read.to).filter(|session| session.id == read.session);
        if session.is_some_and(|session| session.take_archived(read.after, entries).is_err()) {
            self.end_session(core, read.to);
        }
    }

    pub(crate) fn archive_pins(&self, core: &Core) -> Vec<(PeerId, Zxid)> {
        let pins = self.sessions.iter().filter_map(|(id, session)| Some((*id, session.pin()?)));
        pins.filter(|(_, pin)| *pin < core.log.start()).collect()
    }
}
