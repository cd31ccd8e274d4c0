//! Bounds the work between two moments at which the driver can hear and answer the other servers.
//!
//! Work is counted in rows, and so are waits for the disk. A tick has one budget, and so has everything that is handed in between two ticks.

use super::Replica;
use crate::state::Disk;

/// A budget that takes a server about 10 ms.
pub const TURN_ROWS_DEFAULT: u64 = 16_384;
pub(crate) const TURN_MICROSECONDS: u64 = 10_000;
/// No more work begins while so many budgets of rows are proposed and not applied: they may all commit at once.
const UNDER_WAY_BUDGETS: u64 = 2;

impl<D: Disk + ?Sized> Replica<D> {
    pub(crate) fn is_turn_over(&self) -> bool {
        self.machine.work().total().saturating_sub(self.turn_began) >= self.options.turn_rows
    }

    /// Counts work in memory.
    pub(crate) fn charge(&self, rows: usize) {
        self.machine.work().add(rows);
    }

    pub(crate) fn renew_budget(&mut self) {
        self.turn_began = self.machine.work().total();
    }

    pub(crate) fn is_congested(&self) -> bool {
        self.machine.rows_under_way() as u64 > self.options.turn_rows.saturating_mul(UNDER_WAY_BUDGETS)
    }
}
