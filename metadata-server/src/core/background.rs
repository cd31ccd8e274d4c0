//! The chores of a leader: what it does ten times a second without being asked.

use super::Turn;
use crate::cluster::map;
use crate::state::key;
use crate::state::layers::{Disk, View};
use crate::tree::sessions;
use protocol::SessionId;

/// How often clocks are looked at, in milliseconds.
const TICK_MS: u64 = 100;
/// Most ended sessions that get a further transaction in one tick.
const RELEASES_MAX: usize = 16;

impl<D: Disk, T> Turn<'_, D, T> {
    /// Goes on with the round of chores, or begins one that is due. Not leading any more is no failure: the next leader does it.
    pub(super) fn do_chores(&mut self) {
        let chores: [fn(&mut Self); 21] = [
            |turn| _ = turn.form_cluster(),
            Self::record_term,
            Self::expire,
            |turn| _ = turn.watch_space(),
            Self::end_stale_sessions,
            Self::watch_data_servers,
            Self::watch_disks,
            Self::watch_recalls,
            Self::release,
            Self::tend_znodes,
            Self::tend_change_log,
            Self::tend_totals,
            Self::tend_trash,
            Self::tend_snapshots,
            Self::audit,
            Self::grow,
            Self::tend_aftermath,
            Self::tend_shutdown,
            Self::expire_complaints,
            Self::take_out,
            Self::tend_journal,
        ];
        if self.now.ms < self.core.tick_at {
            return;
        }
        if self.core.leader.lineage.outdated().is_some() {
            self.core.tick_at = self.now.ms + TICK_MS;
            return;
        }
        while let Some(chore) = chores.get(self.core.leader.next_chore) {
            if self.core.is_turn_over() {
                return;
            }
            self.core.leader.next_chore += 1;
            if self.core.leader.next_chore == chores.len() {
                self.core.tick_at = self.now.ms + TICK_MS;
            }
            chore(self);
        }
        self.core.leader.next_chore = 0;
    }

    fn expire(&mut self) {
        for session in self.core.leader.expired(self.now.ms) {
            if self.core.is_turn_over() {
                self.core.leader.expiry_failed(session);
                continue;
            }
            let ended = self.keep_silent(session).and_then(|is_kept| {
                if is_kept {
                    return Ok(());
                }
                tracing::info!("session {session} was silent for its timeout and ends");
                self.end_session_and_note(session, "it was silent for its timeout")
            });
            if let Err(error) = ended {
                tracing::warn!("session {session} cannot be ended now: {error}; trying again");
                self.core.leader.expiry_failed(session);
            }
        }
    }

    /// Goes on with the ends of sessions that owned more than fits into one transaction.
    fn release(&mut self) {
        let rows = self.core.machine.proposed().scan(&[key::ENDING], &[key::ENDING + 1], RELEASES_MAX);
        let Ok(rows) = self.core.stored(rows) else { return };
        for session in rows.iter().filter_map(|(row, _)| key::number_at(row, 1)).map(SessionId) {
            if let (_, Err(error)) = self.propose(|prep| sessions::go_on_ending(prep, session)) {
                tracing::debug!("what session {session} owned is released later: {error}");
            }
            if self.core.is_turn_over() {
                return;
            }
        }
    }

    fn take_out(&mut self) {
        let core = &mut *self.core;
        let overdue = core.leader.overdue(self.now.ms, core.machine.map(), core.config.down_out_ms);
        if overdue.is_empty() || core.is_stop_planned(self.now.wall.seconds) {
            return;
        }
        let spared = core.servers_in_maintenance();
        for server in overdue.into_iter().filter(|server| !spared.contains(server)) {
            tracing::warn!("data server {server} stays away: its groups are copied to others");
            if let (_, Err(error)) = self.propose(|prep| map::set_in(prep, server, false, true)) {
                tracing::warn!("data server {server} cannot be taken out now: {error}; trying again");
            }
        }
    }
}
