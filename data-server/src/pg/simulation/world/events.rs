//! What the events do, and which events the replicas' outputs cause.

use super::*;
use crate::pg::simulation::masks;
use protocol::data_call::Versioning;

impl World {
    pub(super) fn handle(&mut self, event: Event) {
        if let Some(server) = self.receiver(&event) {
            let until = self.nodes[&server].paused_until;
            if until > self.now {
                let delay = until - self.now;
                return self.at(delay, event);
            }
        }
        self.note_event(&event);
        match event {
            Event::Tick(server) => {
                let credit = self.recovery_credit;
                self.with_all(server, |replica, cx| {
                    replica.handle_tick(cx);
                    if replica.wants_credit() {
                        replica.handle_credit(cx, credit);
                    }
                    if replica.is_scrubbing() || replica.is_verifying() {
                        replica.handle_scrub_credit(cx, 20_000);
                    }
                });
                self.at(100, Event::Tick(server));
            }
            Event::Heartbeat(server) => self.heartbeat(server),
            Event::HeartbeatArrives { server, incarnation, sent } => {
                if self.meta.heartbeat(self.now, server, incarnation) {
                    let (delay, epoch) = (self.rng.latency(), self.meta.epoch);
                    self.at(delay, Event::Lease { server, incarnation, sent, epoch });
                } else if self.nodes[&server].incarnation == incarnation {
                    self.at(5, Event::Register(server));
                }
            }
            Event::Lease { server, incarnation, sent, epoch } => {
                let node = self.node(server);
                if node.incarnation == incarnation && node.alive {
                    node.leases.push((sent, epoch));
                    node.settle_leases();
                    if node.map_epoch < epoch {
                        self.send_map(server);
                    }
                    self.with_all(server, |replica, cx| replica.handle_tick(cx));
                }
            }
            Event::Register(server) => self.register(server),
            Event::Map { server, incarnation, epoch, views } => {
                self.take_map(server, incarnation, epoch, views);
            }
            Event::ClientMap { client, map } => self.tell_client(client, map),
            Event::Deliver { from, to, pg, link, message, payload } => {
                if self.links.get(&pair(from, to)).copied().unwrap_or(0) == link {
                    self.ensure(to, pg);
                    self.cover(to, pg, coverage::name_of(&message));
                    self.with(to, pg, |replica, cx| replica.handle_message(cx, from, message, payload));
                }
            }
            Event::LinkUp { a, b } => {
                self.cut.remove(&pair(a, b));
                self.with_all(a, |replica, cx| replica.handle_link(cx, b, true));
                self.with_all(b, |replica, cx| replica.handle_link(cx, a, true));
            }
            Event::Written(server, incarnation) => {
                let node = self.node(server);
                if node.incarnation == incarnation {
                    node.write_scheduled = false;
                    let upto = node.store.submitted();
                    node.store.set_written(upto);
                    self.progress(server);
                }
            }
            Event::Durable(server, incarnation) => {
                let node = self.node(server);
                if node.incarnation == incarnation {
                    node.sync_scheduled = false;
                    let upto = node.store.least_kept(false);
                    node.store.set_durable(upto);
                    // What is not written yet is synced once it is.
                    if upto < node.sync_wanted {
                        node.sync_scheduled = true;
                        self.at(5, Event::Durable(server, incarnation));
                    }
                    self.progress(server);
                }
            }
            Event::Room(server, incarnation) => {
                let node = self.node(server);
                if node.incarnation == incarnation {
                    node.room_scheduled = false;
                    node.store.busy = false;
                    self.with_all(server, |replica, cx| replica.handle_room(cx));
                }
            }
            Event::Propose { from, pg, version, change } => {
                let before = self.meta.epoch;
                let known: Vec<PgId> = self.meta.groups.keys().copied().collect();
                self.meta.propose(from, pg, version, &change);
                if self.meta.epoch != before {
                    self.check_change(pg, &change);
                    let born = self.meta.groups.keys().find(|pg| !known.contains(pg)).copied();
                    born.into_iter().for_each(|child| self.check_split(pg, child));
                }
                self.publish(before);
            }
            Event::MetaTick => {
                let before = self.meta.epoch;
                self.meta.tick(self.now);
                self.answer_reinstatements();
                self.publish(before);
                self.at(100, Event::MetaTick);
            }
            Event::Restart(server) => self.start(server),
            Event::Forget(server) => {
                let before = self.meta.epoch;
                self.meta.forget(server);
                self.publish(before);
            }
            Event::Request { server, pg, client, attempt, body, versioning, payload } => {
                self.cover(server, pg, coverage::name_of_request(&body));
                let versioning = versioning.or_else(|| self.accept_referral((client, attempt), &body));
                let is_synced = matches!(body, DataRequest::Write { .. }) && attempt.is_multiple_of(7);
                let versioning = match versioning {
                    None if is_synced => Some(Versioning::Synced(None)),
                    Some(Versioning::Stamp(stamp)) if is_synced => Some(Versioning::Synced(Some(stamp))),
                    other => other,
                };
                let node = self.node(server);
                if !node.alive {
                    return;
                }
                let Some(replica) = node.replicas.get(&pg) else {
                    let response = Err(DataError::NotPrimary { version: 0 });
                    return self.at(1, Event::Answer { client, attempt, response, payload: Bytes::new() });
                };
                node.last_token += 1;
                let token = RequestToken(node.last_token);
                if let DataRequest::Write { request, .. } | DataRequest::Zero { request, .. } = &body {
                    node.requests.insert(token, *request);
                }
                if matches!(body, DataRequest::Sync { .. }) {
                    node.syncs.insert(token, (pg, replica.position().sequence));
                }
                node.tokens.insert(token, (client, attempt));
                let (body, payload, mask) = masks::widen(body, payload);
                self.with(server, pg, |replica, cx| {
                    replica.handle_request(cx, token, (body, versioning), payload, mask)
                });
            }
            Event::Answer { client: snapshots::CLIENT, attempt, response, payload } => {
                let (response, payload) =
                    self.follow_referral((snapshots::CLIENT, attempt), (response, payload));
                self.answer_snapshots(attempt, response, &payload);
            }
            Event::ClientStep(_) if self.rest_of_clients() > 0 => self.at(self.rest_of_clients(), event),
            Event::ClientStep(snapshots::CLIENT) => self.step_snapshots(),
            Event::Answer { client, attempt, response, payload } => {
                if self.faults.split && matches!(response, Err(DataError::NotPrimary { .. })) {
                    let map = Rc::new(self.meta.map());
                    self.tell_client(client, map);
                }
                let (response, payload) = self.follow_referral((client, attempt), (response, payload));
                match self.clients.answer(client, attempt, self.now, response, &payload) {
                    Ok(delay) => self.at(delay, Event::ClientStep(client)),
                    Err(problem) => self.problem = Some(problem),
                }
            }
            Event::ClientStep(client) => self.client_step(client),
            Event::Fault => self.fault(),
            Event::Cold(event) => self.handle_cold(event),
        }
    }

    /// The server whose pause delays the event.
    pub(super) fn receiver(&self, event: &Event) -> Option<DataServerId> {
        match event {
            Event::Tick(server)
            | Event::Heartbeat(server)
            | Event::Lease { server, .. }
            | Event::Map { server, .. }
            | Event::Deliver { to: server, .. }
            | Event::Written(server, _)
            | Event::Durable(server, _)
            | Event::Room(server, _)
            | Event::Request { server, .. } => Some(*server),
            _ => None,
        }
    }

    pub(super) fn output(&mut self, server: DataServerId, pg: PgId, output: Output) {
        if self.trace {
            println!("{} server {server} {pg}: {output:?}", self.now);
        }
        self.note_output(server, pg, &output);
        let incarnation = self.nodes[&server].incarnation;
        match output {
            Output::Send { to, message, payload } => self.send(server, to, pg, message, payload),
            Output::Reply { token, response, .. } if token == known::ASKED_HERE => self.said = Some(response),
            Output::Reply { token, response, payload } => {
                if token.0 >= known::FIRST_WRITE_TOKEN {
                    self.known_answers.insert(token.0, response.clone());
                }
                self.check_reply(server, pg, &response);
                if let Ok(DataReply::Written { written, .. }) = response {
                    if written.sequence == 0 {
                        self.check_synced_write(server, pg, token);
                    }
                    self.check_acknowledged(server, pg, token);
                }
                if let Some((pg, head)) = self.node(server).syncs.remove(&token)
                    && response.is_ok()
                {
                    self.check_sync(server, pg, head);
                }
                if let Some((client, attempt)) = self.node(server).tokens.remove(&token)
                    && !self.rng.chance(5)
                {
                    let delay = self.rng.latency();
                    self.at(delay, Event::Answer { client, attempt, response, payload });
                }
            }
            Output::Propose { version, change } => {
                if !self.is_lonely(server) && !self.rng.chance(50) {
                    let delay = self.rng.latency();
                    self.at(delay, Event::Propose { from: server, pg, version, change });
                }
            }
            Output::RequestDurable(ticket) => {
                let delay = 2 + self.rng.below(20) + self.slowness(server);
                let node = self.node(server);
                node.sync_wanted = node.sync_wanted.max(ticket.0);
                if !node.sync_scheduled {
                    node.sync_scheduled = true;
                    self.at(delay, Event::Durable(server, incarnation));
                }
            }
            Output::WaitRoom => {
                let node = self.node(server);
                if !node.room_scheduled {
                    node.room_scheduled = true;
                    self.at(10, Event::Room(server, incarnation));
                }
            }
            Output::FetchMap => self.send_map(server),
            Output::Copied { whole, .. } => self.copied += u64::from(whole),
            Output::CorruptBlock => {}
            Output::Born { pg, ticket } => self.begin(server, pg, ticket),
            Output::Removed => {
                self.node(server).replicas.remove(&pg);
                if !self.faults.split {
                    self.ensure(server, pg);
                }
            }
            // As the driver does: the process ends, and the disk is of no more use.
            Output::Fatal(_) if self.nodes[&server].store.has_failed() => self.destroy(server),
            Output::Fatal(error) => self.problem = Some(format!("server {server} stopped: {error}")),
        }
    }

    pub(super) fn send(
        &mut self,
        from: DataServerId,
        to: DataServerId,
        pg: PgId,
        message: PeerMessage,
        payload: Bytes,
    ) {
        let key = pair(from, to);
        let silent = self.silent.get(&(from, to)).is_some_and(|until| *until > self.now);
        if self.cut.contains(&key) || silent || (self.rng.chance(1) && !self.is_lossless) {
            return;
        }
        let payload = self.damaged_on_the_way(&message, payload);
        let link = self.links.get(&key).copied().unwrap_or(0);
        // First in, first out.
        let wanted = self.now + self.rng.latency();
        let arrival = self.arrival.entry((from, to)).or_default();
        *arrival = wanted.max(*arrival);
        let delay = *arrival - self.now;
        self.at(delay, Event::Deliver { from, to, pg, link, message, payload });
    }
}
