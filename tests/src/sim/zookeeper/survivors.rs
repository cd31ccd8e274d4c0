//! In a cluster that has healed, the leader is killed beside busy clients.

use crate::sim::rounds::HEALING_MS;
use crate::sim::world::{Happening, World};

/// A client's last confirmed renewal is at most so much older than a third of its timeout: its pause, a tick and a round trip.
const RENEWAL_LAG_MS: u64 = 900;

impl World {
    /// The clients of the other servers keep their connections, for as long as their renewals allow.
    pub(crate) fn demand_unbroken_connections(&mut self) -> Result<(), String> {
        if self.shape.zookeeper_clients == 0 {
            return Ok(());
        }
        let (end, before) = (self.time + HEALING_MS, Vec::from_iter(self.zookeeper.completed()));
        self.is_busy_time = true;
        while self.leader().is_none()
            || self.zookeeper.completed().zip(&before).any(|(now, before)| now == *before)
        {
            self.wait(end, "not every ZooKeeper client was served")?;
        }
        let (Some(leader), killed_at, snapshots) = (self.leader(), self.time, self.counts.installs) else {
            return Ok(());
        };
        let mut survivors = Vec::new();
        for (id, client) in &self.zookeeper.clients {
            let socket = client.connection.as_ref().filter(|own| own.is_established).map(|own| own.socket);
            let is_elsewhere =
                |socket: &u64| self.zookeeper.sockets.get(socket).is_some_and(|open| open.server != leader);
            let safe_until = killed_at + client.timeout_ms / 3 - RENEWAL_LAG_MS;
            survivors.extend(socket.filter(is_elsewhere).map(|socket| (*id, socket, safe_until)));
        }
        self.kill(leader);
        self.schedule_in(1_000, Happening::Restart { server: leader });
        while survivors.iter().any(|(.., until)| self.time < *until) && self.counts.installs == snapshots {
            for (id, socket, _) in survivors.iter().filter(|(.., until)| self.time < *until) {
                if self.zookeeper.clients[id].connection.as_ref().is_none_or(|own| own.socket != *socket) {
                    return Err(format!(
                        "ZooKeeper client {id} lost its connection with the leader {leader}"
                    ));
                }
            }
            self.run_until(self.time + 10)?;
        }
        self.zookeeper.history.counts.survivors += survivors.len() as u64;
        self.demand_liveness()
    }
}
