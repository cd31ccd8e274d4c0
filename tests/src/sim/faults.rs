//! What goes wrong with metadata servers, their networks and their clients.

use zab::PeerId;

use super::actor::Actor;
use super::mounts::Caching;
use super::server::Server;
use super::world::{DATA_SERVERS, Happening, World};

impl World {
    /// One fault, and the appointment for the next.
    pub(crate) fn fault(&mut self) -> Result<(), String> {
        if !self.is_chaos {
            return Ok(());
        }
        self.counts.faults += 1;
        let wait = self.rng.between(1, 2 * self.shape.fault_every_ms);
        self.schedule_in(wait, Happening::Fault);
        if self.rng.chance(200) {
            self.mount_fault();
            return Ok(());
        }
        if let Some(losses) = self.shape.losses
            && self.rng.chance(750)
        {
            return self.data_fault(losses);
        }
        let ids = self.ids();
        let victim = match self.leader() {
            // Leaders are where it hurts.
            Some(leader) if self.rng.chance(400) => leader,
            _ => self.rng.pick(&ids),
        };
        if self.shape.caching != Caching::Strict && self.rng.chance(60) {
            return self.report_low_disk_space(victim);
        }
        match self.rng.below(100) {
            0..8 => self.end_and_restart(victim, false),
            8..18 => self.end_and_restart(victim, true),
            18..21 => {
                let with_power = self.rng.chance(700);
                ids.iter().for_each(|id| self.end_and_restart(*id, with_power));
            }
            21..25 => self.desert_leader(),
            25..33 => self.pause(victim),
            33..41 => self.isolate(victim),
            41..47 => self.block_some(),
            47..52 => self.cut_off_actors(victim),
            52..55 => self.cut_off_one_actor(),
            55..58 => {
                let other = self.rng.pick(&ids);
                self.network.reset(victim, other);
            }
            58..62 => self.stall_disk(victim),
            62..65 => self.slow_down_disk(victim),
            65..69 => self.spoil_disk(victim),
            69..75 => {
                let operations = self.rng.below(20);
                self.log(|| format!("{victim}'s power will fail after {operations} operations"));
                self.server(victim).disk.fail_power_after(operations);
            }
            75..79 => self.flip_a_bit(victim),
            79..80 => self.lose_directory(victim),
            80..81 => self.lose_state(victim),
            81..83 => {
                return self.step(victim, |running, moment| match moment.tick % 2 {
                    0 => running.peer.step_down(moment.tick),
                    // To a successor that has all there is, if there is one.
                    _ => _ = running.peer.hand_over(moment.tick),
                });
            }
            83..88 => self.set_wall_clock(victim),
            88..91 => self.break_connections(),
            91..93 => self.end_an_actor(),
            93..95 => self.freeze_leader(),
            95..97 => self.bring_to_the_brink(),
            _ => {
                let incarnation = self.server(victim).incarnation;
                self.schedule_in(0, Happening::CheckpointDue { server: victim, incarnation });
            }
        }
        Ok(())
    }

    fn restart_later(&mut self, id: PeerId) {
        let after = self.rng.pick(&[1, 50, 500, 2_000, 20_000]);
        let after = self.rng.between(1, after);
        self.schedule_in(after, Happening::Restart { server: id });
    }

    fn end_and_restart(&mut self, id: PeerId, by_power: bool) {
        if self.server(id).running.is_none() {
            return;
        }
        if by_power {
            self.lose_power(id);
        } else {
            self.kill(id);
        }
        self.restart_later(id);
    }

    /// The leader of a change ends in the middle of it.
    pub(crate) fn end_of_leader(&mut self, id: PeerId, incarnation: u64) {
        if self.is_chaos && self.server(id).incarnation == incarnation {
            let by_power = self.rng.chance(500);
            self.end_and_restart(id, by_power);
        }
    }

    /// Everybody but the leader restarts at once and cannot hear it any more, while it may hold a lease.
    fn desert_leader(&mut self) {
        let Some(leader) = self.leader() else { return };
        if self.rng.chance(700) {
            self.split_actors(leader);
        }
        for id in self.ids().into_iter().filter(|id| *id != leader) {
            self.network.block(leader, id);
            self.network.block(id, leader);
            if self.server(id).running.is_some() {
                self.kill(id);
                let after = self.rng.between(1, 5);
                self.schedule_in(after, Happening::Restart { server: id });
            }
        }
        self.reconnect_later();
    }

    fn pause(&mut self, id: PeerId) {
        let since = self.time;
        let server = self.server(id);
        if server.running.is_none() || server.is_paused {
            return;
        }
        server.is_paused = true;
        let incarnation = server.incarnation;
        let longest = self.rng.pick(&[100, 1_000, 15_000]);
        let (pause, is_suspend) = (self.rng.between(1, longest), self.rng.chance(500));
        if self.rng.chance(300) {
            self.split_actors(id);
        }
        self.log(|| format!("{id} pauses for {pause} ms{}", if is_suspend { ", suspended" } else { "" }));
        self.schedule_in(pause, Happening::Resume { server: id, incarnation, is_suspend, since });
    }

    /// The leader stands still for longer than sessions last. Some actors reach nobody else: what they ask is the first
    /// thing that it sees when it goes on.
    fn freeze_leader(&mut self) {
        let Some(leader) = self.leader() else { return };
        let (since, incarnation) = (self.time, self.server(leader).incarnation);
        self.server(leader).is_paused = true;
        let (pause, is_suspend) = (self.rng.between(5_000, 15_000), self.rng.chance(500));
        self.log(|| format!("{leader} freezes for {pause} ms"));
        for actor in self.parties() {
            if self.rng.chance(500) {
                self.ids()
                    .into_iter()
                    .filter(|id| *id != leader)
                    .for_each(|id| self.network.cut_off(actor, id));
            }
        }
        self.schedule_in(pause, Happening::Resume { server: leader, incarnation, is_suspend, since });
        let after = pause + self.rng.between(1, 1_000);
        self.schedule_in(after, Happening::Reconnect);
    }

    /// A client comes back when the end of its session is proposed and cannot commit, as all disks are slow.
    fn bring_to_the_brink(&mut self) {
        let clients: Vec<(u32, u64)> = self
            .actors
            .values()
            .filter_map(|actor| match actor {
                Actor::Client(client) => Some((client.id, client.timeout_ms())),
                _ => None,
            })
            .chain(self.mounts.session_timeouts())
            .collect();
        let (actor, timeout_ms) = self.rng.pick(&clients);
        self.log(|| format!("actor {actor} is brought to the brink"));
        for server in self.ids() {
            self.network.cut_off(actor, server);
        }
        // It was heard up to a third of the timeout ago, and gets half a second more.
        let stall = timeout_ms * 2 / 3 + 400;
        self.schedule_in(stall, Happening::DisksStall { until: self.time + timeout_ms + 2_500 });
        let back = self.rng.between(timeout_ms * 2 / 3 + 500, timeout_ms + 1_000);
        self.schedule_in(back, Happening::Reconnect);
    }

    pub(crate) fn all_disks_stall(&mut self, until: u64) {
        if !self.is_chaos {
            return;
        }
        for id in self.ids() {
            self.server(id).stalled_until = until;
            self.schedule(until, Happening::Unstall { server: id });
        }
    }

    fn isolate(&mut self, id: PeerId) {
        let direction = self.rng.below(3);
        self.log(|| format!("{id} is cut off, kind {direction}"));
        if self.rng.chance(400) {
            self.split_actors(id);
        }
        for other in self.ids() {
            if direction != 1 {
                self.network.block(id, other);
            }
            if direction != 2 {
                self.network.block(other, id);
            }
        }
        self.reconnect_later();
    }

    fn block_some(&mut self) {
        for from in self.ids() {
            for to in self.ids() {
                if self.rng.chance(250) {
                    self.log(|| format!("{from} no longer reaches {to}"));
                    self.network.block(from, to);
                }
            }
        }
        self.reconnect_later();
    }

    /// Half of the actors reach only `server`, the others everybody else: who asks a leader that was deposed meets
    /// those who ask its successor.
    fn split_actors(&mut self, server: PeerId) {
        for actor in self.parties() {
            let stays = self.rng.chance(500);
            for other in self.ids().into_iter().filter(|other| (*other == server) != stays) {
                self.network.cut_off(actor, other);
            }
        }
        self.reconnect_later();
    }

    fn cut_off_actors(&mut self, server: PeerId) {
        for actor in self.parties() {
            if self.rng.chance(500) {
                self.log(|| format!("actor {actor} no longer reaches {server}"));
                self.network.cut_off(actor, server);
            }
        }
        self.reconnect_later();
    }

    /// One client or data server reaches nobody, perhaps for so long that its session ends.
    fn cut_off_one_actor(&mut self) {
        let actor = self.rng.pick(&self.parties());
        self.log(|| format!("actor {actor} no longer reaches anybody"));
        for server in self.ids() {
            self.network.cut_off(actor, server);
        }
        let after = self.rng.between(1, 30_000);
        self.schedule_in(after, Happening::Reconnect);
    }

    /// A client ends and begins anew, with nothing remembered.
    fn end_an_actor(&mut self) {
        let clients: Vec<u32> = self.actors.keys().copied().filter(|id| *id < DATA_SERVERS).collect();
        let client = self.rng.pick(&clients);
        self.log(|| format!("client {client} ends and begins anew"));
        if let Some(connection) = self.links.remove(&client) {
            self.break_connection(connection);
        }
        if let Some(Actor::Client(client)) = self.actors.get_mut(&client) {
            client.forget(self.time, &mut self.oracle);
        }
        self.schedule_in(1, Happening::Actor { actor: client });
    }

    fn break_connections(&mut self) {
        for connection in self.links.values().copied().collect::<Vec<_>>() {
            if self.rng.chance(400) {
                self.break_connection(connection);
            }
        }
    }

    fn reconnect_later(&mut self) {
        let longest = self.rng.pick(&[500, 3_000, 20_000]);
        let after = self.rng.between(1, longest);
        self.schedule_in(after, Happening::Reconnect);
    }

    fn stall_disk(&mut self, id: PeerId) {
        let until = self.time + self.rng.between(1, 6_000);
        self.server(id).stalled_until = until;
        self.log(|| format!("{id}'s disk stalls until {until}"));
        self.schedule(until, Happening::Unstall { server: id });
    }

    fn slow_down_disk(&mut self, id: PeerId) {
        let (until, ms) = (self.time + self.rng.between(1, 30_000), self.rng.between(200, 900));
        self.server(id).slow = (until, ms);
        self.log(|| format!("{id}'s disk takes {ms} ms for a sync until {until}"));
    }

    /// The disk is full, or refuses everything, until the server was restarted a few times.
    fn spoil_disk(&mut self, id: PeerId) {
        let is_full = self.rng.chance(500);
        self.log(|| format!("{id}'s disk {}", if is_full { "is full" } else { "refuses everything" }));
        if is_full {
            self.server(id).disk.set_full(true);
        } else {
            self.server(id).disk.set_broken(true);
        }
        let after = self.rng.between(1, 10_000);
        self.schedule_in(after, Happening::Repaired { server: id });
    }

    /// The disk is below the server's reserve for a while. As the leader, it then grants no write-behind lease.
    fn report_low_disk_space(&mut self, id: PeerId) -> Result<(), String> {
        self.log(|| format!("{id}'s disk is nearly full"));
        let after = self.rng.between(1, 15_000);
        self.schedule_in(after, Happening::Repaired { server: id });
        if self.server(id).is_paused {
            return Ok(());
        }
        self.step(id, |running, _| running.core.handle_disk(0))
    }

    pub(crate) fn repaired(&mut self, id: PeerId) {
        if let Some(running) = &mut self.server(id).running {
            running.core.handle_disk(u64::MAX);
        }
        self.server(id).disk.set_full(false);
        self.server(id).disk.set_broken(false);
    }

    /// Whether losing what `id` acknowledged leaves it in a majority of the others, whatever membership may come to
    /// count again.
    pub(crate) fn can_lose(&self, id: PeerId) -> bool {
        let formed =
            self.servers[&id].running.as_ref().is_some_and(|r| r.stream.record().membership.is_bound());
        let living = self.servers.values().filter(|server| !server.is_gone);
        formed
            && living.flat_map(Server::memberships).all(|membership| {
                let rest = membership.voters.iter().filter(|(voter, _)| **voter != id);
                let whole = rest.filter(|(voter, uuid)| self.is_whole_directory(**voter, **uuid)).count();
                whole > membership.voters.len() / 2 || !membership.is_bound()
            })
    }

    fn flip_a_bit(&mut self, id: PeerId) {
        if !self.can_lose(id) {
            return;
        }
        self.lose_power(id);
        let World { servers, rng, .. } = self;
        let server = servers.get_mut(&id).expect("a server of this world");
        let flipped = server.disk.flip_bit(rng, |name| name.starts_with("log-") || name == "record");
        if let Some((name, at)) = flipped {
            server.is_damaged = true;
            self.log(|| format!("{id}: a bit of {name} at {at} flips"));
        }
        self.restart_later(id);
    }

    /// The state turns out to be damaged. Log and record are whole.
    fn lose_state(&mut self, id: PeerId) {
        if !self.can_lose(id) {
            return;
        }
        self.kill(id);
        let server = self.server(id);
        server.images.clear();
        server.has_lost_state = true;
        server.is_damaged = true;
        self.log(|| format!("{id}'s state is damaged"));
        self.restart_later(id);
    }

    /// A directory is lost: the id remains, everything else is new. It learns, and votes again when it was replaced.
    fn lose_directory(&mut self, id: PeerId) {
        if !self.can_lose(id) {
            return;
        }
        self.empty(id);
        self.restart_later(id);
    }

    fn set_wall_clock(&mut self, id: PeerId) {
        let offset = self.rng.between(0, 200_000) as i64 - 100_000;
        self.server(id).clocks.wall_offset = offset;
        self.log(|| format!("{id}'s wall clock is set off by {offset} s"));
    }
}
