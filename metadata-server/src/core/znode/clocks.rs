//! When the sessions of ZooKeeper's clients expire. Pure; times are milliseconds of the leader's clock.

use protocol::SessionId;
use std::collections::BTreeMap;

/// Most sessions.
const SESSIONS_MAX: usize = 65_536;
/// Most sessions that expire in one tick.
const EXPIRED_AT_ONCE: usize = 256;
/// A longer gap between two ticks is the leader's own pause, and counts against no session.
const TICK_GAP_MS: u64 = 1_000;
/// Servers report the sessions that they have heard this late at most.
const REPORT_DELAY_MS: u64 = 500;

#[derive(Debug)]
struct Clock {
    timeout_ms: u32,
    /// `None` once the session is being ended.
    heard: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Clocks {
    sessions: BTreeMap<SessionId, Clock>,
    last_tick: u64,
}

impl Clocks {
    pub(super) fn new(now: u64) -> Self {
        Self { last_tick: now, ..Self::default() }
    }

    pub(super) fn is_full(&self) -> bool {
        self.sessions.len() >= SESSIONS_MAX
    }

    /// A session was opened or resumed. That does not call off its end.
    pub(super) fn start(&mut self, now: u64, session: SessionId, timeout_ms: u32) {
        if !self.is_ending(session) {
            self.sessions.insert(session, Clock { timeout_ms, heard: Some(now) });
        }
    }

    pub(super) fn heard(&mut self, now: u64, session: SessionId) {
        if let Some(Clock { heard: Some(heard), .. }) = self.sessions.get_mut(&session) {
            *heard = now.max(*heard);
        }
    }

    pub(super) fn is_ending(&self, session: SessionId) -> bool {
        self.sessions.get(&session).is_some_and(|clock| clock.heard.is_none())
    }

    pub(super) fn remove(&mut self, session: SessionId) {
        self.sessions.remove(&session);
    }

    /// The sessions to end now. Each is named once.
    pub(super) fn expire(&mut self, now: u64) -> Vec<SessionId> {
        let gap = now.saturating_sub(std::mem::replace(&mut self.last_tick, now));
        let mut expired = Vec::new();
        for (session, clock) in &mut self.sessions {
            let Some(heard) = &mut clock.heard else { continue };
            if gap > TICK_GAP_MS {
                *heard = now.min(*heard + gap);
            }
            if now > *heard + u64::from(clock.timeout_ms) + REPORT_DELAY_MS && expired.len() < EXPIRED_AT_ONCE
            {
                clock.heard = None;
                expired.push(*session);
            }
        }
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SESSION: SessionId = SessionId(3);

    #[test]
    fn a_silent_session_expires_once_and_is_not_revived() {
        let mut clocks = Clocks::new(0);
        clocks.start(0, SESSION, 1_000);
        clocks.heard(400, SESSION);
        assert_eq!([clocks.expire(1_000), clocks.expire(1_900)], [[], []]);
        assert_eq!(clocks.expire(1_901), [SESSION]);
        clocks.heard(2_000, SESSION);
        clocks.start(2_000, SESSION, 1_000);
        assert!(clocks.is_ending(SESSION) && clocks.expire(2_100).is_empty());
    }

    #[test]
    fn a_pause_of_the_leader_expires_nobody() {
        let mut clocks = Clocks::new(0);
        clocks.start(0, SESSION, 1_000);
        assert_eq!(clocks.expire(60_000), []);
    }
}
