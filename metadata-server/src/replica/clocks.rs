//! When each session was last heard, in milliseconds of the monotonic clock. A new leader starts all clocks anew.

use super::Replica;
use crate::state::{Disk, Session, SessionKind, StoreError, View, key, load};
use protocol::SessionId;
use protocol::meta::MetaError;
use std::collections::{BTreeMap, BTreeSet};

/// A pause of the server's own clock longer than this is not counted against anybody: the server, not its
/// clients, was away.
const TICK_GAP_MS: u64 = 1_000;
/// Sessions are given this much longer than they count themselves.
const EXPIRY_MARGIN_MS: u64 = 500;
/// Most sessions that end in one tick. A rack of clients dies at once, and a leader that is busy with them for as long as an
/// election timeout is replaced by one that begins anew.
const EXPIRED_AT_ONCE: usize = 16;

/// One session's clock.
#[derive(Debug)]
pub(crate) struct Clock {
    /// The replicated record.
    pub(crate) session: Session,
    /// When it was last heard of.
    pub(crate) heard: u64,
    /// Its expiry has been proposed, or it is stale.
    pub(crate) expiring: bool,
    /// Sequences whose replies are stored.
    pub(crate) replies: BTreeSet<u64>,
}

impl Clock {
    /// Whether a client with this certificate opened the session with `nonce`. The nonces of data servers' sessions
    /// are no secret, so they prove nothing.
    pub(crate) fn is_of(&self, certificate: &str, nonce: u128) -> bool {
        let session = &self.session;
        session.kind == SessionKind::Client && session.nonce == nonce && session.certificate == certificate
    }
}

pub(crate) type Clocks = BTreeMap<SessionId, Clock>;

/// A session was opened.
pub(crate) fn start_clock(clocks: &mut Clocks, now: u64, id: SessionId, session: Session) {
    clocks.insert(id, Clock { session, heard: now, expiring: false, replies: BTreeSet::new() });
}

/// A session was heard of.
pub(crate) fn note_heard(clocks: &mut Clocks, now: u64, id: SessionId) {
    if let Some(clock) = clocks.get_mut(&id) {
        clock.heard = clock.heard.max(now);
    }
}

/// Sessions to expire now; each is named once until [`expiry_failed`].
pub(crate) fn expired(clocks: &mut Clocks, last_tick: &mut u64, now: u64) -> Vec<SessionId> {
    let gap = now.saturating_sub(*last_tick);
    if gap > TICK_GAP_MS {
        for clock in clocks.values_mut() {
            clock.heard += gap;
        }
    }
    *last_tick = now;
    let is_due = |clock: &Clock| {
        let limit = u64::from(clock.session.timeout_ms) + EXPIRY_MARGIN_MS;
        !clock.expiring && now.saturating_sub(clock.heard) > limit
    };
    let due = clocks.iter().filter(|(_, clock)| is_due(clock));
    let mut due: Vec<(bool, SessionId)> =
        due.map(|(id, clock)| (clock.session.kind == SessionKind::Client, *id)).collect();
    // Data servers first: everybody waits for their groups.
    due.sort_unstable();
    let expired: Vec<SessionId> = due.into_iter().take(EXPIRED_AT_ONCE).map(|(_, id)| id).collect();
    for id in &expired {
        if let Some(clock) = clocks.get_mut(id) {
            clock.expiring = true;
        }
    }
    expired
}

/// An expiry could not be proposed: try again at the next tick.
pub(crate) fn expiry_failed(clocks: &mut Clocks, id: SessionId) {
    if let Some(clock) = clocks.get_mut(&id) {
        clock.expiring = false;
    }
}

/// A new leader's clocks: every session was just heard of, as nobody knows better.
pub(crate) fn inherit_clocks(now: u64, sessions: impl IntoIterator<Item = (SessionId, Session)>) -> Clocks {
    let mut clocks = Clocks::new();
    for (id, session) in sessions {
        start_clock(&mut clocks, now, id, session);
    }
    clocks
}

impl<D: Disk + ?Sized> Replica<D> {
    pub(crate) fn sessions(&self) -> Result<Vec<(SessionId, Session)>, StoreError> {
        let (from, to) = ([key::SESSION], [key::SESSION + 1]);
        let mut sessions = Vec::new();
        for (key, _) in self.machine.committed().scan(&from, &to, usize::MAX)? {
            if let (Some(id), Some(session)) =
                (key::number_at(&key, 1), load(&self.machine.committed(), &key)?)
            {
                sessions.push((SessionId(id), session));
            }
        }
        Ok(sessions)
    }

    /// Keeps the clocks in step with the committed sessions.
    pub(crate) fn update_clocks(&mut self, changed: &[SessionId], now: u64) -> Result<(), StoreError> {
        for id in changed {
            match load::<Session>(&self.machine.committed(), &key::session(*id))? {
                Some(session) if !self.clocks.contains_key(id) => {
                    start_clock(&mut self.clocks, now, *id, session)
                }
                Some(_) => {}
                None => _ = self.clocks.remove(id),
            }
        }
        Ok(())
    }

    /// Whether a session may be renewed. One whose end is proposed may not.
    pub(crate) fn goes_on(&mut self, session: SessionId) -> Result<bool, MetaError> {
        let record = self.machine.proposed().get(&key::session(session));
        Ok(self.stored(record)?.is_some())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use protocol::meta::ClientInfo;
    use protocol::{DataServerId, Timestamp};

    pub(crate) fn session(timeout_ms: u32) -> Session {
        Session {
            nonce: 7,
            timeout_ms,
            certificate: "client".into(),
            info: ClientInfo::default(),
            kind: SessionKind::Client,
            opened: Timestamp::default(),
        }
    }

    #[test]
    fn a_silent_session_expires_once() {
        let (mut clocks, mut tick) = (inherit_clocks(0, [(SessionId(1), session(1000))]), 0);
        assert!(expired(&mut clocks, &mut tick, 1000).is_empty());
        note_heard(&mut clocks, 1000, SessionId(1));
        for now in (1100..=2500).step_by(100) {
            assert!(expired(&mut clocks, &mut tick, now).is_empty(), "at {now}");
        }
        assert_eq!(expired(&mut clocks, &mut tick, 2600), [SessionId(1)]);
        assert!(expired(&mut clocks, &mut tick, 2700).is_empty());
    }

    #[test]
    fn many_sessions_end_a_few_at_a_time() {
        let data = Session { kind: SessionKind::Data(DataServerId(1)), ..session(1000) };
        let clients = (1..=40).map(|id| (SessionId(id), session(1000)));
        let (mut clocks, mut tick) = (inherit_clocks(0, clients.chain([(SessionId(99), data)])), 0);
        assert!(expired(&mut clocks, &mut tick, 1000).is_empty());
        let ended = [1600, 1700, 1800, 1900].map(|now| expired(&mut clocks, &mut tick, now));
        assert_eq!(ended.each_ref().map(Vec::len), [16, 16, 9, 0]);
        assert_eq!(ended[0][0], SessionId(99), "everybody waits for its groups");
    }

    #[test]
    fn a_pause_of_the_server_is_not_held_against_its_clients() {
        let (mut clocks, mut tick) = (inherit_clocks(0, [(SessionId(1), session(1000))]), 0);
        assert!(expired(&mut clocks, &mut tick, 100).is_empty());
        assert!(expired(&mut clocks, &mut tick, 60_000).is_empty(), "the server slept for a minute");
    }

    #[test]
    fn a_session_answers_to_its_own_client_only() {
        let server = Session { kind: SessionKind::Data(DataServerId(1)), ..session(1000) };
        let clocks = inherit_clocks(0, [(SessionId(1), server), (SessionId(2), session(1000))]);
        let owned =
            |certificate, nonce| Vec::from_iter(clocks.values().map(|clock| clock.is_of(certificate, nonce)));
        assert_eq!(owned("client", 7), [false, true], "not the data server's, whose nonce is known");
        assert_eq!(owned("another", 7), [false; 2]);
        assert_eq!(owned("client", 8), [false; 2]);
    }
}
