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
pub struct Clock {
    /// The replicated record.
    pub session: Session,
    /// When it was last heard of.
    pub heard: u64,
    /// Its expiry has been proposed, or it is stale.
    pub expiring: bool,
    /// Sequences whose replies are stored.
    pub replies: BTreeSet<u64>,
}

impl Clock {
    /// Whether a client with this certificate opened the session with `nonce`. The nonces of data servers' sessions
    /// are no secret, so they prove nothing.
    pub fn is_of(&self, certificate: &str, nonce: u128) -> bool {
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
