//! Which groups have to hear that the store has come further. Under scattered writes every group waits for the next sync,
//! and only one or two for a write.

use crate::store::Ticket;
use protocol::PgId;
use std::collections::{BTreeMap, BTreeSet};

/// At most one entry per group.
#[derive(Debug, Default)]
pub(super) struct Unsettled {
    /// The last transaction of each group, until it is durable.
    last: BTreeMap<PgId, Ticket>,
    /// Those of them that were not told yet that it is written.
    unwritten: BTreeSet<PgId>,
    durable: u64,
}

impl Unsettled {
    /// The group waits for this transaction.
    pub(super) fn note(&mut self, pg: PgId, ticket: Ticket) {
        let last = self.last.entry(pg).or_insert(ticket);
        *last = ticket.max(*last);
        self.unwritten.insert(pg);
    }

    /// The store has come so far. Returns the groups to which that may be news.
    pub(super) fn advance(&mut self, written: u64, durable: u64) -> Vec<PgId> {
        let concerned = if std::mem::replace(&mut self.durable, durable) == durable {
            self.unwritten.iter().copied().collect()
        } else {
            let all = self.last.keys().copied().collect();
            self.last.retain(|_, ticket| ticket.0 > durable);
            all
        };
        self.unwritten.retain(|pg| self.last.get(pg).is_some_and(|ticket| ticket.0 > written));
        concerned
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_hears_of_writes_until_its_own_is_done_and_then_of_syncs() {
        let [one, other] = [1, 2].map(PgId::from_u64);
        let mut unsettled = Unsettled::default();
        unsettled.note(one, Ticket(1));
        unsettled.note(other, Ticket(3));
        unsettled.note(other, Ticket(2));
        assert_eq!(unsettled.advance(2, 0), [one, other]);
        assert_eq!(unsettled.advance(3, 0), [other]);
        assert_eq!(unsettled.advance(4, 0), []);
        assert_eq!(unsettled.advance(4, 2), [one, other]);
        assert_eq!(unsettled.advance(4, 3), [other]);
        assert_eq!(unsettled.advance(4, 4), []);
    }
}
