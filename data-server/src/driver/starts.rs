//! The marks of a store's starts, and when the last one [advances](protocol::history::store). Pure.

use crate::pg::Tick;
use crate::store::Op;
use protocol::history::store::advance;
use protocol::map::ClusterMap;

pub(super) const KEY: &[u8] = b"starts";
/// Between two advances of a store that is written to. Each is a commit of the metadata.
const INTERVAL_MS: u64 = 60_000;

pub(super) fn record(marks: &[u64]) -> Op {
    Op::PutMeta { key: KEY.to_vec(), value: marks.iter().flat_map(|mark| mark.to_le_bytes()).collect() }
}

/// Public for simulations. `written` is any number that changes with each write to the store's groups.
#[derive(Clone, Debug, Default)]
pub struct Starts {
    marks: Vec<u64>,
    /// At the last advance that the leader has recorded.
    written: u64,
    due: Tick,
    servers_up: usize,
}

impl Starts {
    /// With the durable marks of a store that has just started.
    pub fn new(marks: Vec<u64>, written: u64, now: Tick) -> Self {
        Self { marks, written, due: Tick(now.0 + INTERVAL_MS), servers_up: 0 }
    }

    /// For a registration.
    pub fn marks(&self) -> Vec<u64> {
        self.marks.clone()
    }

    /// It is due at once when another server has gone, as groups then rely on fewer stores.
    pub fn is_due(&mut self, map: &ClusterMap, written: u64, now: Tick) -> bool {
        let up = map.data_servers.values().filter(|info| info.up).count();
        if up < std::mem::replace(&mut self.servers_up, up) {
            self.due = now;
        }
        self.is_behind(written) && now >= self.due
    }

    pub(super) fn is_behind(&self, written: u64) -> bool {
        written != self.written
    }

    /// It has to be durable before [`Self::advance`].
    pub fn next_record(&self) -> Op {
        let mut next = self.clone();
        next.advance();
        record(&next.marks)
    }

    /// Returns the mark for the leader.
    pub fn advance(&mut self) -> u64 {
        self.marks.last_mut().map_or(0, |mark| {
            *mark = advance(*mark);
            *mark
        })
    }

    /// The leader has the mark.
    pub fn recorded(&mut self, written: u64, now: Tick) {
        (self.written, self.due) = (written, Tick(now.0 + INTERVAL_MS));
    }
}
