//! When the sessions of ZooKeeper's clients expire. Pure; times are milliseconds of the leader's clock.

use protocol::SessionId;
use protocol::znode::forward::Tag;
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
    /// The connection that speaks for it, and the lowest sequence number that this leader has not had.
    next: Tag,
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
    pub(super) fn start(&mut self, now: u64, session: SessionId, timeout_ms: u32, connection: u64) {
        if !self.is_ending(session) {
            self.sessions.insert(
                session,
                Clock { timeout_ms, heard: Some(now), next: Tag { connection, sequence: 0 } },
            );
        }
    }

    pub(super) fn heard(&mut self, now: u64, session: SessionId) {
        if let Some(Clock { heard: Some(heard), .. }) = self.sessions.get_mut(&session) {
            *heard = now.max(*heard);
        }
    }

    pub(super) fn count(&self) -> usize {
        self.sessions.len()
    }

    /// Notes a request. `false` if it has come before. Those of other connections, and of ended sessions, have no effect anyway.
    pub(super) fn admit(&mut self, session: SessionId, tag: Tag) -> bool {
        match self.sessions.get_mut(&session).filter(|clock| clock.next.connection == tag.connection) {
            Some(clock) if tag.sequence < clock.next.sequence => false,
            Some(clock) => {
                clock.next.sequence = tag.sequence + 1;
                true
            }
            None => true,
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
        clocks.start(0, SESSION, 1_000, 1);
        clocks.heard(400, SESSION);
        assert_eq!([clocks.expire(1_000), clocks.expire(1_900)], [[], []]);
        assert_eq!(clocks.expire(1_901), [SESSION]);
        clocks.heard(2_000, SESSION);
        clocks.start(2_000, SESSION, 1_000, 1);
        assert!(clocks.is_ending(SESSION) && clocks.expire(2_100).is_empty());
    }

    #[test]
    fn a_pause_of_the_leader_expires_nobody() {
        let mut clocks = Clocks::new(0);
        clocks.start(0, SESSION, 1_000, 1);
        assert_eq!(clocks.expire(60_000), []);
    }
}
