//! What a server's driver does: starts and ends its process, and carries out the outputs of peer and core.
//! The counterpart of `metadata-server/src/quorum/driver` and `node.rs`.

use bytes::Bytes;
use metadata_server::core::Action;
use metadata_server::quorum::stream::DiskOperation;
use metadata_server::state::key;
use metadata_server::state::txn::Txn as StateTxn;
use protocol::call::{Notice, Reply};
use protocol::{SessionId, channel_kind};
use zab::{Output, PeerId, Role, Zxid};

use super::admin::ADMINISTRATORS;
use super::mounts::Inbound;
use super::network::Packet;
use super::server::{BootError, Moment, Running, Token};
use super::world::{Happening, World};
use crate::simulation::describe::describe;
use crate::simulation::history::{Event, Txn};

/// What a transaction is reckoned to take beside its bytes.
const TXN_BYTES: u64 = 64;

/// A transaction as the invariants know it.
fn value_of(zxid: Zxid, txn: &Bytes) -> u64 {
    let mut hash = 0xcbf2_9ce4_8422_2325 ^ zxid.counter;
    for byte in txn.iter() {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
    }
    hash
}

impl World {
    // ---- life ---------------------------------------------------------------------------------------------------

    pub(crate) fn boot(&mut self, id: PeerId) -> Result<(), String> {
        if self.server(id).running.is_some() || self.server(id).is_gone {
            return Ok(());
        }
        let (time, seed) = (self.time, self.rng.next());
        if self.is_chaos && self.rng.chance(50) {
            // The power may fail again while the log is read and cut.
            let operations = self.rng.below(12);
            self.server(id).disk.fail_power_after(operations);
        }
        match self.server(id).boot(time, seed) {
            Ok(()) => {}
            Err(BootError::Storage(error)) if self.is_chaos => {
                self.log(|| format!("{id} does not start: {error}"));
                if !self.server(id).disk.has_power() {
                    self.lose_power(id);
                }
                let after = self.rng.between(1, 2_000);
                self.schedule_in(after, Happening::Restart { server: id });
                return Ok(());
            }
            Err(BootError::Storage(error)) => return Err(format!("{id} does not start: {error}")),
            Err(BootError::Broken(what)) => return Err(format!("{id} does not start: {what}")),
        }
        let Some(running) = &self.server(id).running else { return Ok(()) };
        let (progress, record) = (running.core.machine().progress(), running.peer.record().clone());
        self.server(id).is_damaged = record.needs_sync;
        let applied = Zxid::new(progress.zab_epoch, progress.counter);
        self.log(|| {
            format!("{id} starts from {applied}{}", if record.needs_sync { ", damaged" } else { "" })
        });
        self.mix(applied.counter << 8 | u64::from(id.0));
        self.counts.boots += 1;
        self.start_gateway(id);
        self.restored(id, applied)?;
        self.oracle.state(id, progress.revision, progress.digest)?;
        self.step(id, |_, _| ())
    }

    /// A server continues from a state that ends at `applied`.
    pub(crate) fn restored(&mut self, id: PeerId, applied: Zxid) -> Result<(), String> {
        let base = self.base;
        let history = self.committed.iter().copied().filter(|txn| txn.zxid > base && txn.zxid <= applied);
        let history = history.collect();
        self.checker.restored(id, history)
    }

    /// The process is gone; what it wrote is in the page cache.
    pub(crate) fn kill(&mut self, id: PeerId) {
        let incarnation = self.server(id).incarnation;
        let server = self.server(id);
        if let Some(running) = server.running.take() {
            server.left = running.memberships();
        }
        server.is_paused = false;
        server.inbox.clear();
        self.stop_gateway(id);
        for other in self.ids() {
            self.network.reset(id, other);
            self.network.reset(other, id);
            if other != id && self.rng.chance(500) {
                let (incarnation, after) = (self.server(other).incarnation, self.rng.between(1, 300));
                self.schedule_in(after, Happening::PeerLost { server: other, incarnation, peer: id });
            }
        }
        let mine = |link: &super::network::Connection| link.server == id && !link.is_lost;
        let lost: Vec<u64> =
            self.network.connections.iter().filter(|(_, link)| mine(link)).map(|(c, _)| *c).collect();
        for connection in lost {
            self.break_connection(connection);
        }
        self.log(|| format!("{id} ends (incarnation {incarnation})"));
    }

    /// The power is gone: what was not synced may be too.
    pub(crate) fn lose_power(&mut self, id: PeerId) {
        if self.server(id).running.is_some() {
            let pending = self.server(id).running.as_ref().map_or(0, |running| running.pending.len());
            if pending > 0 && self.rng.chance(700) {
                // It fails while the next group is written, at any of its operations.
                let operations = self.rng.below(8);
                let count = self.rng.between(1, pending as u64) as usize;
                self.server(id).disk.fail_power_after(operations);
                if let Some(running) = &mut self.server(id).running {
                    // Whatever it says, nobody hears it.
                    let _ = running.sync(count);
                }
            }
            self.kill(id);
        }
        let World { servers, rng, .. } = self;
        servers.get_mut(&id).expect("a server of this world").disk.power_cycle(rng);
        self.log(|| format!("{id} lost its power"));
    }

    pub(crate) fn resume(
        &mut self,
        id: PeerId,
        incarnation: u64,
        is_suspend: bool,
        since: u64,
    ) -> Result<(), String> {
        let time = self.time;
        let server = self.server(id);
        if server.incarnation != incarnation || !server.is_paused {
            return Ok(());
        }
        server.is_paused = false;
        if is_suspend {
            server.clocks.suspended += time - since;
        }
        self.log(|| format!("{id} resumes"));
        if self.rng.chance(500) {
            // A client's request may be the first thing that it sees after its sleep.
            let inbox = std::mem::take(&mut self.server(id).inbox);
            let is_request = |happening: &Happening| matches!(happening, Happening::Request { .. });
            let (requests, others): (Vec<_>, Vec<_>) = inbox.into_iter().partition(is_request);
            self.server(id).inbox = requests.into_iter().chain(others).collect();
        }
        self.work_off(id)?;
        if self.server(id).is_paused {
            return Ok(());
        }
        self.step(id, |running, moment| running.peer.handle_tick(moment.tick))
    }

    /// Takes up what has waited for a paused or busy server, until that is busy again.
    pub(crate) fn work_off(&mut self, id: PeerId) -> Result<(), String> {
        while !self.server(id).is_paused && !self.server(id).inbox.is_empty() {
            let idle_at = self.server(id).idle_at();
            if idle_at > self.time {
                self.schedule(idle_at, Happening::Idle { server: id });
                break;
            }
            let happening = self.server(id).inbox.pop_front().expect("it is not empty");
            self.happen_now(happening)?;
        }
        Ok(())
    }

    // ---- steps --------------------------------------------------------------------------------------------------

    /// Calls into a running server, does what it asks for and checks it.
    pub(crate) fn step(&mut self, id: PeerId, call: impl FnOnce(&mut Running, Moment)) -> Result<(), String> {
        let time = self.time;
        let server = self.server(id);
        let moment = server.moment(time);
        let Some(mut running) = server.running.take() else { return Ok(()) };
        let before = running.core.work();
        call(&mut running, moment);
        let result = self.settle(id, &mut running, moment);
        let took_ns = running.core.work().saturating_sub(before) * self.shape.row_ns();
        running.busy_until_ns = running.busy_until_ns.max(time * 1_000_000) + took_ns;
        self.counts.cold_reads += running.cache.take_misses();
        let failure = running.failure.take();
        self.server(id).running = Some(running);
        result?;
        if let Some(why) = failure {
            self.log(|| format!("{id}'s storage failed: {why}"));
            self.kill(id);
            let after = self.rng.between(100, 3_000);
            self.schedule_in(after, Happening::Restart { server: id });
            return Ok(());
        }
        self.schedule_tick(id);
        self.start_sync(id);
        self.checkpoint_if_due(id);
        Ok(())
    }

    fn settle(&mut self, id: PeerId, running: &mut Running, moment: Moment) -> Result<(), String> {
        self.note_proposals(id, running)?;
        loop {
            if let Some(output) = running.peer.poll_output() {
                self.carry_out(id, running, moment, output)?;
                self.note_proposals(id, running)?;
            } else if let Some(read) = running.peer.poll_archive_read() {
                let (incarnation, after) = (self.server(id).incarnation, self.rng.between(0, 30));
                self.schedule_in(after, Happening::ArchiveRead { server: id, incarnation, read });
            } else if let Some(action) = running.core.poll_action() {
                self.carry_out_action(id, action)?;
            } else if self.drive_gateway(id, running, moment)? {
                self.note_proposals(id, running)?;
            } else {
                break;
            }
        }
        let peer = &running.peer;
        peer.validate().map_err(|rule| format!("{peer}: it does not hold that {rule}"))?;
        if peer.counters().refused_truncations > 0 {
            return Err(format!("{peer}: a leader asked it to forget committed transactions"));
        }
        Ok(())
    }

    fn note_proposals(&mut self, id: PeerId, running: &mut Running) -> Result<(), String> {
        let mut proposed = Vec::new();
        for (zxid, txn) in std::mem::take(&mut running.proposals) {
            let value = value_of(zxid, &txn);
            self.counts.proposals += 1;
            self.log(|| format!("{id} proposes {zxid}"));
            self.checker.observe(&Event::Broadcast { node: id, txn: Txn { zxid, value } })?;
            let time = self.time;
            for session in ended_sessions(&mut proposed, &txn, |id| self.mounts.is_closing(id))? {
                if self.mounts.is_closing(session) {
                    self.oracle.closing(session);
                }
                if running.core.is_condemned(session) {
                    self.counts.late_mounts += 1;
                    self.oracle.closing(session);
                }
                self.oracle.session_ending(session, time);
            }
        }
        Ok(())
    }

    fn schedule_tick(&mut self, id: PeerId) {
        let time = self.time;
        let server = self.server(id);
        let clocks = server.clocks;
        let incarnation = server.incarnation;
        let Some(running) = &mut server.running else { return };
        let core = running.core.next_deadline().map(|ms| ms + clocks.suspended);
        let deadline = [running.peer.next_deadline(), core].into_iter().flatten().min();
        let Some(at) = deadline.map(|deadline| clocks.when(deadline).max(time + 1)) else { return };
        if running.tick_at.is_none_or(|scheduled| scheduled > at || scheduled <= time) {
            running.tick_at = Some(at);
            self.schedule(at, Happening::Tick { server: id, incarnation });
        }
    }

    pub(crate) fn tick(&mut self, id: PeerId, incarnation: u64) -> Result<(), String> {
        let time = self.time;
        let server = self.server(id);
        if server.incarnation != incarnation {
            return Ok(());
        }
        if let Some(running) = &mut server.running {
            running.tick_at = running.tick_at.filter(|at| *at > time);
        }
        self.step(id, |running, moment| {
            running.peer.handle_tick(moment.tick);
            if running.core.next_deadline().is_some_and(|at| at <= moment.now.ms) {
                let (core, mut quorum) = running.split(moment.tick);
                core.handle_tick(&mut quorum, moment.now);
            }
        })
    }

    pub(crate) fn receive(&mut self, packet: Packet) -> Result<(), String> {
        if !self.network.arrives(&packet) {
            return Ok(());
        }
        let Packet { from, to, message, .. } = packet;
        let kind = message.kind();
        if let Some(running) = &self.server(to).running {
            let phase = running.peer.to_string().split(' ').nth(3).unwrap_or_default().to_owned();
            self.counts.coverage.seen(kind, &phase);
        }
        if !matches!(kind, "Heartbeat" | "Ack") {
            self.log(|| format!("{from} -> {to} {}", describe(&message.body)));
        }
        self.step(to, |running, moment| running.peer.handle_message(from, message, moment.tick))
    }

    pub(crate) fn peer_lost(&mut self, id: PeerId, incarnation: u64, peer: PeerId) -> Result<(), String> {
        if self.server(id).incarnation != incarnation {
            return Ok(());
        }
        self.step(id, |running, moment| running.peer.handle_peer_disconnected(peer, moment.tick))
    }

    // ---- outputs ------------------------------------------------------------------------------------------------

    fn carry_out(
        &mut self,
        id: PeerId,
        running: &mut Running,
        moment: Moment,
        output: Output,
    ) -> Result<(), String> {
        self.mix(self.time << 8 | u64::from(id.0));
        match output {
            Output::Append { entries, token } => {
                running.pending.push_back(DiskOperation::Append { entries, token });
            }
            Output::Truncate { after, token } => {
                running.pending.push_back(DiskOperation::Truncate { after, token });
            }
            Output::SaveRecord { record, token } => {
                running.pending.push_back(DiskOperation::SaveRecord { record: Box::new(record), token });
            }
            Output::ProbeDisk { token } => running.pending.push_back(DiskOperation::Probe { token }),
            Output::InstallSnapshot { snapshot, record, token } => {
                running.installing.push_back((token, snapshot));
                running.pending.push_back(DiskOperation::SaveRecord { record: Box::new(record), token });
            }
            Output::PurgeLog { upto } => running.pending.push_back(DiskOperation::Purge { upto }),
            Output::Send { to, message } => {
                self.mix(message.kind().len() as u64 | u64::from(to.0) << 32);
                for (at, packet) in self.network.send(id, to, message, self.time, &mut self.rng) {
                    self.schedule(at, Happening::Packet(packet));
                }
            }
            Output::Deliver { zxid, txn } => self.deliver(id, running, moment, zxid, &txn)?,
            Output::RoleChanged { role } => self.role_changed(id, running, moment, role)?,
            Output::ReadReady { request, zxid } => {
                if running.core.applied_zxid().max(running.given) < zxid {
                    return Err(format!("{id}: read {request} is ready at {zxid}, which was not applied"));
                }
                let (core, mut quorum) = running.split(moment.tick);
                core.handle_read_ready(request, &mut quorum, moment.now);
            }
            // Everybody can be reached from the beginning.
            Output::MembershipChanged { .. } => {}
            Output::NeedSnapshot { to, session, at_least } => {
                if !self.sync_from_archive(running, to, session) {
                    self.send_snapshot(id, running, moment, to, session, at_least);
                }
            }
            Output::StopSnapshot { to, session } => {
                if running.sending.get(&to) == Some(&session) {
                    running.sending.remove(&to);
                }
            }
        }
        Ok(())
    }

    fn deliver(
        &mut self,
        id: PeerId,
        running: &mut Running,
        moment: Moment,
        zxid: Zxid,
        txn: &Bytes,
    ) -> Result<(), String> {
        running.given = zxid;
        running.applied_bytes += txn.len() as u64 + TXN_BYTES;
        if zxid > self.base {
            let known = Txn { zxid, value: value_of(zxid, txn) };
            if self.committed.last().is_none_or(|last| last.zxid < zxid) {
                self.committed.push(known);
                self.counts.committed += 1;
                self.mix(known.value);
                let time = self.time;
                self.counts.parts += u64::from(txn.first() == Some(&0));
                for session in
                    ended_sessions(&mut self.committed_parts, txn, |id| self.mounts.is_closing(id))?
                {
                    self.mounts.session_ended(session, time);
                    self.oracle.session_ended(session, time)?;
                }
            }
            self.checker.delivered(id, known)?;
        }
        let (core, mut quorum) = running.split(moment.tick);
        let before = core.machine().progress();
        core.handle_applied(zxid, txn, &mut quorum, moment.now);
        self.gateway_applied(id, running, moment)?;
        let progress = running.core.machine().progress();
        if progress.revision > before.revision && progress.time <= before.time {
            return Err(format!("{zxid} is of {:?}, after {:?}", progress.time, before.time));
        }
        self.oracle.state(id, progress.revision, progress.digest)
    }

    fn role_changed(
        &mut self,
        id: PeerId,
        running: &mut Running,
        moment: Moment,
        role: Role,
    ) -> Result<(), String> {
        let summary = running.peer.to_string();
        self.log(|| format!("{summary}: now {role:?}"));
        if matches!(running.role, Role::Leading { .. }) {
            running.core.handle_lost_proposals();
        }
        running.role = role;
        running.core.handle_role_changed(role, moment.now);
        self.gateway_role_changed(id, running, moment);
        if let Role::Leading { epoch } = role {
            let incarnation = self.server(id).incarnation;
            self.counts.leaders += 1;
            if let Some((other, _)) = self.leaders.insert(epoch, (id, incarnation)) {
                return Err(format!("{other} and then {id} were established in epoch {epoch}"));
            }
            self.checker.observe(&Event::Established { node: id, incarnation, epoch })?;
        }
        Ok(())
    }

    fn carry_out_action(&mut self, id: PeerId, action: Action<Token>) -> Result<(), String> {
        match action {
            Action::Answer { token: (connection, call, true), response } => {
                let response = match response {
                    Ok(Reply::Meta(reply)) => Ok(reply),
                    Ok(other) => return Err(format!("{id} answers a plain request with {other:?}")),
                    Err(error) => Err(error),
                };
                self.answer_plainly(connection, call, response);
            }
            Action::Answer { token: (connection, _, _), response } if connection > ADMINISTRATORS => {
                if connection == self.awaited.0 {
                    self.awaited.1 = Some(response);
                }
            }
            Action::Answer { token: (connection, _, _), response: Ok(Reply::NotReinstated(asked)) } => {
                self.refuse_reinstatement(connection, asked);
            }
            Action::Answer { token: (connection, call @ 1.., _), response }
                if self.links.values().any(|link| *link == connection) =>
            {
                self.send_to_actor(
                    connection,
                    Happening::Compared { connection, call, response: Box::new(response) },
                );
            }
            Action::Answer { token: (connection, call, _), response } => {
                self.log(|| format!("{id} answers call {call} over {connection}: {response:?}"));
                let renews_leases = matches!(response, Ok(Reply::Renewed(_)));
                self.send_to_mount(connection, Inbound::answer(call, &response, renews_leases));
            }
            Action::Notice { client, notice } => {
                self.log(|| format!("{id} notifies over {client}: {notice:?}"));
                if matches!(notice, Notice::ReturnWriteBehind(_)) {
                    self.mounts.count_recall();
                }
                self.send_to_mount(client, Inbound::push(channel_kind::NOTICES, &notice));
            }
            Action::AskDataServers(calls) => return self.trim(id, calls),
            Action::Push { client, push } if self.is_mount_link(client) => {
                self.send_to_mount(client, Inbound::push(channel_kind::PUSH, &push));
            }
            Action::Push { client, push } => {
                self.send_to_actor(client, Happening::Pushed { connection: client, push });
            }
            Action::Close { client, .. } => self.break_connection(client),
            Action::Fatal(why) => return Err(format!("{id} stops: {why}")),
            Action::Backup { .. } | Action::BackupNext { .. } | Action::Admit { .. } => {
                return Err("nobody makes backups or joins here".to_owned());
            }
        }
        Ok(())
    }

    fn answer_plainly(&mut self, connection: u64, call: u64, response: protocol::meta::MetaResponse) {
        if connection > ADMINISTRATORS {
            self.administrator_answered(&response);
        } else if self.is_mount_link(connection) {
            self.send_to_mount(connection, Inbound::answer(call, &response, false));
        } else {
            self.send_to_actor(
                connection,
                Happening::Response { connection, call, response: Box::new(response) },
            );
        }
    }
}

/// The sessions that an entry of the log ends. `parts` collects a transaction that takes several.
fn ended_sessions(
    parts: &mut Vec<u8>,
    entry: &[u8],
    is_closing: impl Fn(SessionId) -> bool,
) -> Result<Vec<SessionId>, String> {
    let txn = match *entry {
        // A change of the membership.
        [] => return Ok(Vec::new()),
        [0, a, b, c, d, ref part @ ..] => {
            if [a, b] == [0, 0] {
                parts.clear();
            }
            parts.extend(part);
            if u16::from_be_bytes([a, b]) + 1 < u16::from_be_bytes([c, d]) {
                return Ok(Vec::new());
            }
            parts
        }
        _ => entry,
    };
    let txn = StateTxn::decode(txn).map_err(|error| format!("a transaction does not decode: {error}"))?;
    let ended = txn.writes.iter().filter(|(k, v)| k.first() == Some(&key::SESSION) && v.is_none());
    let ended: Vec<SessionId> = ended.filter_map(|(k, _)| key::number_at(k, 1)).map(SessionId).collect();
    // Only commands leave in peace: what another client sent is fenced, and a data server is down.
    let is_down = txn.writes.keys().any(|k| k.starts_with(&[key::MAP, key::MAP_SERVER]));
    let is_fenced = |id: &SessionId| txn.writes.get(&key::map_blocked(*id)).is_some_and(Option::is_some);
    match ended.iter().find(|id| !is_fenced(id) && !is_down && !is_closing(**id)) {
        Some(id) => Err(format!("session {id} ends without a fence")),
        None => Ok(ended),
    }
}
