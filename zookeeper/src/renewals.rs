//! Reports of active sessions to the leader, and their confirmation.
//!
//! A confirmed report proves that its sessions live for their timeouts from the moment at which it was made: that leader has
//! renewed them since, and any later one starts their clocks anew.

use protocol::SessionId;
use std::collections::{BTreeSet, VecDeque};

/// Most sessions in one report.
const HEARD_MAX: usize = 16_384;
/// Most reports that await their confirmation. Older ones are of no use any more.
const ROUNDS_MAX: usize = 256;

#[derive(Debug)]
struct Round {
    number: u64,
    at: u64,
    sessions: Vec<SessionId>,
}

#[derive(Debug, Default)]
pub(crate) struct Renewals {
    /// Not reported yet.
    heard: BTreeSet<SessionId>,
    /// No later than the next report.
    now: u64,
    rounds: VecDeque<Round>,
}

impl Renewals {
    pub(crate) fn note_heard(&mut self, session: SessionId, now: u64) {
        self.heard.insert(session);
        self.now = now;
    }

    pub(crate) fn has_report(&self) -> bool {
        !self.heard.is_empty()
    }

    /// The next report. It awaits its confirmation under `number`.
    pub(crate) fn report(&mut self, number: u64) -> Vec<SessionId> {
        let sessions: Vec<_> = std::iter::from_fn(|| self.heard.pop_first()).take(HEARD_MAX).collect();
        if self.rounds.len() == ROUNDS_MAX {
            self.rounds.pop_front();
        }
        self.rounds.push_back(Round { number, at: self.now, sessions: sessions.clone() });
        sessions
    }

    /// The reports up to `number` are confirmed. Returns their sessions, and when each was renewed.
    pub(crate) fn confirm(&mut self, number: u64) -> Vec<(SessionId, u64)> {
        let confirmed = std::iter::from_fn(|| self.rounds.pop_front_if(|round| round.number <= number));
        confirmed
            .flat_map(|Round { at, sessions, .. }| sessions.into_iter().map(move |one| (one, at)))
            .collect()
    }

    /// The unconfirmed reports may be lost, and are made again.
    pub(crate) fn repeat(&mut self, now: u64) {
        self.heard.extend(self.rounds.drain(..).flat_map(|round| round.sessions));
        self.now = now;
    }
}
