//! In a healed cluster all data servers but one die. What that one writes from then on rots, and it starts again.

use data_server::store::BLOCK_BYTES;

use super::Losses;
use super::faults::BAD;
use super::groups::Groups;
use super::server::End;
use crate::sim::world::World;

const FILE: &str = "extents.00000";

impl World {
    /// None of those writes was acknowledged, so nothing may be lost.
    pub(crate) fn demand_rollbacks(&mut self) -> Result<(), String> {
        if self.shape.losses != Some(Losses::OneBadMachine) || self.rng.chance(500) {
            return Ok(());
        }
        self.give_work();
        let before = self.survivors_extents()?;
        for id in (1..=self.shape.data_servers).filter(|id| *id != BAD) {
            self.end_data_server(id, End::Killed)?;
            self.with_data_server(id, "stays away", |server, stage| {
                server.away_until = stage.time + stage.rng.between(5_000, 20_000);
                Ok(())
            })?;
        }
        self.run_until(self.time + 2_000)?;
        self.is_busy_time = false;
        let after = self.survivors_extents()?;
        self.with_data_server(BAD, "has its last writes rot", |server, _| {
            let blocks = before.chunks(BLOCK_BYTES).zip(after.chunks(BLOCK_BYTES)).enumerate();
            let written = blocks.filter(|(_, (old, new))| old != new);
            written.for_each(|(block, _)| server.disk.flip(FILE, block * BLOCK_BYTES, 1));
            Ok(())
        })?;
        self.demand_whole_groups()
    }

    fn survivors_extents(&mut self) -> Result<Vec<u8>, String> {
        let mut bytes = Vec::new();
        self.with_data_server(BAD, "makes a checkpoint", |server, stage| {
            server.drive(stage, Groups::checkpoint)?;
            bytes = server.disk.live(FILE);
            Ok(())
        })?;
        Ok(bytes)
    }
}
