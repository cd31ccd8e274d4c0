//! What a client remembers of how far the groups' orders went when it was answered, and carries to members that are not
//! primary ([`ReadFloor::at`](crate::data::ReadFloor)). Pure.

use crate::data::DataReply;
use crate::id::{MapEpoch, PgId};
use crate::replication::Position;
use std::collections::BTreeMap;

/// One end per group that answered, with the newest fence that its primary was shown: only that primary stops what
/// fenced sessions still have on their way, so no other member is asked before (DESIGN 5).
#[derive(Debug, Default)]
pub struct GroupEnds(BTreeMap<PgId, (MapEpoch, Position)>);

impl GroupEnds {
    /// What to carry to members of the group; `None` before its primary answered somebody who knew of this fence.
    pub fn of(&self, pg: PgId, fence: MapEpoch) -> Option<Position> {
        self.0.get(&pg).filter(|(known, _)| *known >= fence).map(|(_, at)| *at)
    }

    /// Takes in the answer to a request that showed this fence.
    pub fn note(&mut self, pg: PgId, fence: MapEpoch, reply: &DataReply) {
        let (at, by_primary) = match reply {
            DataReply::Data { at, member, .. } => (*at, member.is_none()),
            DataReply::Written { at, .. } => (*at, true),
            _ => return,
        };
        if !by_primary && !self.0.contains_key(&pg) {
            return;
        }
        let (known, end) = self.0.entry(pg).or_default();
        if by_primary {
            *known = fence.max(*known);
        }
        // Who takes over may lack what nobody was told of: only its primary may say that the order ends earlier.
        let shorter = by_primary && at.version > end.version;
        let sequence = if shorter { at.sequence } else { end.sequence.max(at.sequence) };
        *end = Position { version: end.version.max(at.version), sequence };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::PoolId;

    const PG: PgId = PgId { pool: PoolId(1), seed: 0 };

    fn answer(version: u64, sequence: u64, member: Option<u64>) -> DataReply {
        DataReply::Data {
            crc: 0,
            at: Position { version, sequence },
            member: member.map(MapEpoch),
            changed: 0,
            placed: None,
            leased: false,
        }
    }

    #[test]
    fn members_are_asked_once_the_primary_was_shown_the_fence() {
        let mut ends = GroupEnds::default();
        ends.note(PG, MapEpoch(3), &answer(5, 10, Some(9)));
        assert_eq!(ends.of(PG, MapEpoch(0)), None, "no primary has answered");
        ends.note(PG, MapEpoch(3), &answer(5, 10, None));
        assert_eq!(ends.of(PG, MapEpoch(3)), Some(Position { version: 5, sequence: 10 }));
        assert_eq!(ends.of(PG, MapEpoch(4)), None);
    }

    #[test]
    fn an_end_goes_back_only_where_a_newer_primary_says_so() {
        let mut ends = GroupEnds::default();
        ends.note(PG, MapEpoch(0), &answer(5, 10, None));
        ends.note(PG, MapEpoch(0), &answer(6, 7, Some(9)));
        let end = |ends: &GroupEnds| ends.of(PG, MapEpoch(0)).map(|at| (at.version, at.sequence));
        assert_eq!(end(&ends), Some((6, 10)), "a member says nothing of what was lost");
        ends.note(PG, MapEpoch(0), &answer(5, 12, None));
        assert_eq!(end(&ends), Some((6, 12)), "a late answer of an older primary");
        ends.note(PG, MapEpoch(0), &answer(7, 9, None));
        assert_eq!(end(&ends), Some((7, 9)));
    }
}
