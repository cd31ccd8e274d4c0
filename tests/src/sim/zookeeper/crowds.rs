//! Sessions with many ephemeral znodes, which die together.

use protocol::call::{Reply, Request};
use protocol::znode::{Acl, Lifetime, Op};

use crate::sim::rounds::HEALING_MS;
use crate::sim::world::World;

/// Ephemeral znodes that one multi creates.
pub(super) const MULTI: usize = 100;

impl World {
    /// Opens a session for each size, which creates so many ephemeral znodes and is left to expire.
    pub(crate) fn gather_crowds(&mut self, sizes: &[usize]) -> Result<(), String> {
        if self.shape.zookeeper_clients == 0 {
            return Ok(());
        }
        for size in sizes {
            self.at_console("a crowd does not gather", |world, console| {
                let parent = format!("/crowd-{}", console.connection);
                world.zookeeper.history.crowds.insert(parent.clone(), 0);
                let multi = vec![create(&format!("{parent}/e"), Lifetime::Ephemeral); MULTI];
                let calls = [vec![create(&parent, Lifetime::Persistent)]]
                    .into_iter()
                    .chain(vec![multi; size / MULTI]);
                for (sequence, ops) in (1..).zip(calls) {
                    let request = Request::ChangeZnodes { sequence, low_water: sequence, ops };
                    if !matches!(console.call(world, request)?, Some(Reply::ZnodesChanged(Ok(_)))) {
                        return Ok(false);
                    }
                }
                Ok(true)
            })?;
        }
        Ok(())
    }

    /// In a cluster that has healed, the end of large sessions deposes no leader.
    pub(crate) fn demand_harmless_burst(&mut self) -> Result<(), String> {
        let leaders = self.counts.leaders;
        self.gather_crowds(&[1_200, 300])?;
        let end = self.time + HEALING_MS;
        while self.zookeeper.history.crowds.values().any(|count| *count > 0) {
            self.wait(end, "ephemeral znodes are left")?;
        }
        if self.counts.leaders > leaders {
            return Err("a burst of work deposed the leader".to_owned());
        }
        Ok(())
    }
}

fn create(path: &str, lifetime: Lifetime) -> Op {
    let is_sequential = lifetime == Lifetime::Ephemeral;
    Op::Create { path: path.into(), data: None, acl: Acl::open(), lifetime, is_sequential }
}
