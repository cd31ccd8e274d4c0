//! Establishing an epoch: discovery, and synchronization of the quorum.

use super::{Leader, Phase};
use crate::core::Core;
use crate::session::{Session, Stage};
use crate::{Output, PeerId, Role};

impl Leader {
    pub(super) fn choose_epoch(&mut self, core: &mut Core) {
        if !self.is_quorum(core, |_| true) {
            return;
        }
        let voters = self.sessions.iter().filter(|(peer, session)| core.is_voter(**peer, session.uuid));
        let promised = voters.map(|(_, session)| session.accepted_epoch).max().unwrap_or(0);
        let epoch = promised.max(core.record.accepted_epoch).max(core.epoch_floor) + 1;
        core.record.accepted_epoch = epoch;
        core.record.accepted_leader = Some(core.id());
        core.epoch_floor = epoch;
        self.phase = Phase::Choosing { epoch, token: core.save_record() };
    }

    pub(super) fn announce_epoch(&mut self, core: &mut Core, epoch: u64) {
        self.phase = Phase::Collecting { epoch };
        for (peer, session) in &mut self.sessions {
            session.ask_for_promise(core, *peer, epoch, false);
        }
    }

    /// Whether a promise came from a voter whose history is newer than ours: elections only choose, this proves.
    pub(super) fn is_behind_quorum(&self, core: &Core) -> bool {
        let ours = (core.record.current_epoch, core.log.last());
        self.sessions.iter().any(|(peer, session)| match &session.stage {
            Stage::Promised { current_epoch, last, .. } => {
                self.counts(core, *peer, session) && (*current_epoch, *last) > ours
            }
            _ => false,
        })
    }

    pub(super) fn fix_history(&mut self, core: &mut Core, epoch: u64) {
        if !self.is_quorum(core, Session::is_promised) {
            return;
        }
        core.record.current_epoch = epoch;
        self.progress_at = core.now;
        self.phase = Phase::Synchronizing { epoch, token: core.save_record() };
        let ready: Vec<PeerId> =
            self.sessions.iter().filter(|(_, session)| session.is_promised()).map(|(id, _)| *id).collect();
        for peer in ready {
            self.start_sync(core, peer, epoch);
        }
    }

    pub(super) fn start_sync(&mut self, core: &mut Core, peer: PeerId, epoch: u64) {
        let Some(session) = self.sessions.get_mut(&peer) else { return };
        if session.start_sync(core, peer, epoch) {
            let at_least = core.log.start();
            core.emit(Output::NeedSnapshot { to: peer, session: session.id, at_least });
        }
    }

    pub(super) fn establish(&mut self, core: &mut Core, epoch: u64) {
        self.inherits_at = None;
        if !self.is_quorum(core, |session| session.synced) {
            return;
        }
        // Zab, phase 2: a quorum adopted this history, so all of it is committed. It is on our disk: the election
        // waited for that. After a loss of power it may be millions of transactions.
        core.advance_commit_in_turns(core.log.last());
        if core.commit < core.log.last() {
            self.progress_at = core.now;
            self.inherits_at = Some(core.now.saturating_add(1));
            return;
        }
        self.phase = Phase::Established { epoch };
        core.forget_hint();
        self.hello_at = core.now.saturating_add(core.config.election_timeout_ms);
        core.report(Role::Leading { epoch });
    }
}
