//! Who may change nothing any more.
//!
//! The map remembers the sessions that were fenced last. A client shows with each operation the newest fence that it was
//! told of; a living one is told with every heartbeat. So whoever shows an older one than the map remembers may have been
//! fenced and forgotten, and has to show a newer one first, which a dead session never can.

use std::collections::BTreeMap;

use protocol::data::DataError;
use protocol::data_call::{STAMP_FLOORS, stamp_floor_key};
use protocol::{InodeId, MapEpoch, SessionId};

/// What a cluster map says about fenced sessions.
#[derive(Debug, Default)]
pub struct Fences {
    blocked: BTreeMap<SessionId, MapEpoch>,
    /// Sessions before this one are fenced, too: a restored backup ended them.
    sessions_from: SessionId,
    /// Of those that were fenced before this epoch `blocked` may lack some.
    complete_from: MapEpoch,
    stamp_floors: BTreeMap<SessionId, MapEpoch>,
}

impl Fences {
    /// Of a map that remembers at most `max` fenced sessions and forgets the oldest first.
    pub fn new(mut blocked: BTreeMap<SessionId, MapEpoch>, sessions_from: SessionId, max: usize) -> Self {
        let stamp_floors = blocked.split_off(&STAMP_FLOORS);
        let is_full = blocked.len() >= max;
        let complete_from = blocked.values().min().copied().filter(|_| is_full).unwrap_or_default();
        Self { blocked, sessions_from, complete_from, stamp_floors }
    }

    /// Whether the map says that the session was fenced.
    pub fn names(&self, session: SessionId) -> bool {
        session < self.sessions_from || self.blocked.contains_key(&session)
    }

    /// The stamp under which a change of this file saves, if it shows `stamp`.
    pub(super) fn raise(&self, file: InodeId, stamp: Option<u64>) -> Option<u64> {
        stamp.max(self.stamp_floors.get(&stamp_floor_key(file)).map(|floor| floor.0))
    }

    /// Whether a session that knows of the fence `shown` may change something.
    ///
    /// # Errors
    /// It was fenced, or may have been: then it has to ask the metadata cluster.
    pub fn judge(&self, session: SessionId, shown: MapEpoch) -> Result<(), DataError> {
        if self.names(session) {
            return Err(DataError::Fenced);
        }
        if shown < self.complete_from {
            let why = "the client has not heard of the metadata cluster for so long that its session may have ended";
            return Err(DataError::Unavailable(why.to_owned()));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_was_forgotten_has_to_show_a_newer_fence() {
        let blocked = BTreeMap::from([(SessionId(7), MapEpoch(40)), (SessionId(5), MapEpoch(50))]);
        let fences = Fences::new(blocked.clone(), SessionId(3), 3);
        assert_eq!(fences.judge(SessionId(2), MapEpoch(60)), Err(DataError::Fenced));
        assert_eq!(fences.judge(SessionId(7), MapEpoch(60)), Err(DataError::Fenced));
        assert_eq!(fences.judge(SessionId(6), MapEpoch(0)), Ok(()), "nobody was forgotten yet");
        let fences = Fences::new(blocked, SessionId(3), 2);
        assert!(matches!(fences.judge(SessionId(6), MapEpoch(39)), Err(DataError::Unavailable(_))));
        assert_eq!(fences.judge(SessionId(6), MapEpoch(40)), Ok(()));
    }

    #[test]
    fn a_stamp_floor_raises_stamps_and_counts_as_no_session() {
        let fences = Fences::new([(stamp_floor_key(InodeId(7)), MapEpoch(40))].into(), SessionId(0), 1);
        assert_eq!(
            [None, Some(9), Some(50)].map(|stamp| fences.raise(InodeId(7), stamp)),
            [40, 40, 50].map(Some)
        );
        assert_eq!(fences.raise(InodeId(8), None), None);
        assert_eq!(fences.judge(SessionId(7), MapEpoch(0)), Ok(()));
    }
}
