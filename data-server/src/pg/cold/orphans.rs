//! A holder's search for fragments that no record names: their deletion or their job was cut short.
//!
//! Only a primary's answer or the removal of the pool makes a fragment an orphan. Any other outcome keeps it. While a stripe
//! of its chunk is short, the primary records it as loose instead, and sees whether it is a lacking one.

use super::holder::{self, Held};
use crate::pg::types::{PgStore, Tick};
use crate::store::StoreError;
use protocol::cold::fragment::{FragmentId, Reply, Request, Response};
use protocol::map::ClusterMap;
use protocol::{DataServerId, ObjectId, PgId, PoolId};
use std::collections::BTreeMap;

const PAGE: usize = 64;
const DAY_MS: u64 = 86_400_000;
const RETRY_MS: u64 = 1000;
/// So many fragments without an answer are asked about again. With more, the whole pass is repeated.
const UNANSWERED_MAX: usize = 4096;

/// Fragments of one group, for its primary.
pub(crate) struct Question {
    pub(crate) primary: DataServerId,
    pg: PgId,
    held: Vec<Held>,
}

impl Question {
    pub(crate) fn request(&self) -> Request {
        Request::Orphans {
            pg: self.pg,
            fragments: self.held.iter().map(|held| (held.id, held.chunk)).collect(),
        }
    }
}

/// Begins with a pass, and makes another each day.
#[derive(Debug, Default)]
pub(crate) struct OrphanSweep {
    not_before: Tick,
    after: Option<Held>,
    /// This pass goes through these instead of the store.
    repeated: Option<Vec<Held>>,
    unanswered: Vec<Held>,
    /// Passes in a row that have left some.
    retries: u32,
    /// Fragments to be deleted.
    pub(crate) orphans: BTreeMap<PoolId, Vec<FragmentId>>,
}

impl OrphanSweep {
    pub(crate) fn is_due(&self, now: Tick) -> bool {
        self.not_before <= now
    }

    /// The questions about the next page. Each is to be answered before the next call.
    pub(crate) fn next(
        &mut self,
        now: Tick,
        store: &mut dyn PgStore,
        map: &ClusterMap,
    ) -> Result<Vec<Question>, StoreError> {
        let page = match &mut self.repeated {
            Some(left) => left.split_off(left.len().saturating_sub(PAGE)),
            None => holder::list(store, self.after, PAGE)?,
        };
        self.after = page.last().copied();
        if page.is_empty() {
            let left = std::mem::take(&mut self.unanswered);
            self.not_before =
                Tick(now.0 + if left.is_empty() { DAY_MS } else { RETRY_MS << self.retries.min(12) });
            self.retries = if left.is_empty() { 0 } else { self.retries + 1 };
            self.repeated = (1..UNANSWERED_MAX).contains(&left.len()).then_some(left);
        }
        let mut questions = BTreeMap::new();
        for held @ Held { pool, id, chunk } in page {
            let group = map.locate(ObjectId { pool, inode: chunk.inode, chunk: chunk.chunk });
            match group.map(|(pg, config)| (pg, config.primary)) {
                Some((pg, Some(primary))) => {
                    questions.entry(pg).or_insert(Question { primary, pg, held: Vec::new() }).held.push(held)
                }
                Some(_) => self.ask_again(&[held]),
                None if map.removed_pools.contains(&pool) => self.orphans.entry(pool).or_default().push(id),
                // A newer backup of the metadata may know its pool.
                None => {}
            }
        }
        Ok(questions.into_values().collect())
    }

    pub(crate) fn handle_answer(&mut self, question: &Question, response: &Response) {
        let Ok(Reply::Fragments(orphans)) = response else { return self.ask_again(&question.held) };
        for held in question.held.iter().filter(|held| orphans.contains(&held.id)) {
            self.orphans.entry(held.pool).or_default().push(held.id);
        }
    }

    fn ask_again(&mut self, held: &[Held]) {
        self.unanswered.extend(held.iter().take(UNANSWERED_MAX - self.unanswered.len()));
    }
}
