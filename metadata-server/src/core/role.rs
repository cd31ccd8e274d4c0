//! What a change of role, and an applied transaction, mean for everything else.

use super::flow::Asker;
use super::leader::LeaderMemory;
use super::znode::Znodes;
use super::{Action, Core, Now, Output, Turn};
use crate::state::key;
use crate::state::layers::{Disk, StoreError, View};
use crate::state::machine::Applied;
use crate::state::open::OpenTable;
use crate::state::prep::load;
use crate::state::record::{Session, SessionKind};
use protocol::call::Notice;
use protocol::map::MapDelta;
use protocol::meta::{MetaError, Push};
use protocol::{SessionId, identity};
use std::cell::LazyCell;
use zab::{Role, Zxid, mutant};

impl<D: Disk, T> Core<D, T> {
    pub(super) fn change_role(&mut self, role: Role, now: Now) {
        tracing::info!("the role in the metadata quorum is now {role:?}");
        self.role = role;
        let void = std::mem::take(&mut self.reads);
        self.give_up(void.into_values().map(|(asker, _)| asker));
        self.drop_backlog();
        if self.is_leader()
            && let Err(error) = self.become_leader(now)
        {
            self.fail(error.to_string());
        }
    }

    fn become_leader(&mut self, now: Now) -> Result<(), StoreError> {
        self.last_proposed = self.applied_zxid();
        let sessions = self.sessions()?;
        let clients: Vec<SessionId> =
            sessions.iter().filter(|(_, s)| s.kind == SessionKind::Client).map(|(id, _)| *id).collect();
        self.machine.open = OpenTable::new(clients);
        self.leader = LeaderMemory::new(now.ms, sessions);
        self.load_stale_sessions()?;
        self.load_lineage()?;
        self.leader.znodes = Znodes::load(&self.machine.committed(), now.ms)?;
        // Changes wait for every session to reassert its leases, also for idle ones.
        let callers = self.clients.iter().filter(|(_, client)| client.makes_calls);
        self.outputs.extend(callers.map(|(id, _)| Action::Notice { client: *id, notice: Notice::Leading }));
        self.tick_at = now.ms;
        self.planner.begin();
        self.purger.begin();
        Ok(())
    }

    fn sessions(&self) -> Result<Vec<(SessionId, Session)>, StoreError> {
        let (from, to) = ([key::SESSION], [key::SESSION + 1]);
        let mut sessions = Vec::new();
        for (key, _) in self.machine.committed().scan(&from, &to, usize::MAX)? {
            if let (Some(id), Some(session)) =
                (key::number_at(&key, 1), load(&self.machine.committed(), &key)?)
            {
                sessions.push((SessionId(id), session));
            }
        }
        Ok(sessions)
    }

    pub(super) fn stop_leading(&mut self) {
        if !mutant!("speculation-outlives-the-role") {
            self.machine.drop_proposals();
        }
        // Who is told so asks the next leader; nobody is told where that is, as nobody knows yet.
        self.role = Role::Looking;
        let waiters = std::mem::take(&mut self.waiters);
        let reads = std::mem::take(&mut self.reads);
        self.give_up(waiters.into_iter().map(|(_, asker, _)| asker));
        self.give_up(reads.into_values().map(|(asker, _)| asker));
        self.drop_backlog();
        self.attached.clear();
        self.leader = LeaderMemory::default();
        // Other metadata servers elect a leader over theirs.
        let others = self.clients.iter().filter(|(_, c)| c.peer.role != identity::Role::Metadata);
        let why = "this metadata server does not lead any more";
        self.outputs.extend(others.map(|(client, _)| Action::Output(Output::Close { client: *client, why })));
    }

    fn drop_backlog(&mut self) {
        self.turns.paused = None;
        let held = std::mem::take(&mut self.turns.held);
        self.give_up(held.into_iter().map(|(asker, _)| asker));
    }

    fn give_up(&mut self, askers: impl IntoIterator<Item = Asker<T>>) {
        for asker in askers {
            let response = Err(MetaError::NotLeader { leader: None });
            match asker {
                Asker::Client { token, is_call, .. } => self.answer(token, is_call, response),
                Asker::Joiner(number) => self.outputs.push_back(Action::Admit { number, response }),
                Asker::Planner | Asker::Purger => {}
            }
        }
    }

    fn publish_map(&mut self, delta: &MapDelta) {
        self.planner.wake();
        let Some(change) = self.machine.take_map_change() else { return };
        // Data servers alone turn away whom it blocks, and thousands may be on the list.
        let others = LazyCell::new(|| MapDelta { blocked: None, ..delta.clone() });
        let for_data = LazyCell::new(|| change.encode());
        let for_others = LazyCell::new(|| change.clone().without_blocked().encode());
        let subscribed = self.clients.iter().filter(|(_, c)| c.is_subscribed);
        let subscribed: Vec<_> = subscribed
            .map(|(id, c)| (*id, c.peer.role == identity::Role::Data, c.prefers_map_changes))
            .collect();
        self.charge(subscribed.len() * (1 + delta.pgs.len() / 64));
        for (client, is_data, prefers_changes) in subscribed {
            if prefers_changes {
                let notice = Notice::MapChange(if is_data { for_data.clone() } else { for_others.clone() });
                self.outputs.push_back(Action::Notice { client, notice });
            } else {
                self.push(client, Push::Map(if is_data { delta.clone() } else { others.clone() }));
            }
        }
    }

    /// Keeps the session clocks in step with the committed sessions.
    fn update_clocks(&mut self, changed: &[SessionId], now: Now) -> Result<(), StoreError> {
        for id in changed {
            let session = load::<Session>(&self.machine.committed(), &key::session(*id))?;
            match session {
                Some(session) if !self.leader.clocks.contains_key(id) => {
                    self.leader.add(now.ms, *id, session);
                }
                Some(_) => {}
                None => {
                    self.leader.clocks.remove(id);
                    self.leader.activities.forget(*id);
                    self.leader.mounts.forget(*id);
                    self.evictions += u64::from(self.leader.recalls.forget(now.ms, *id));
                    self.machine.open.forget(*id);
                }
            }
        }
        Ok(())
    }
}

impl<D: Disk, T> Turn<'_, D, T> {
    pub(super) fn apply(&mut self, zxid: Zxid, txn: &[u8]) {
        let result = match self.core.machine.apply(zxid, txn) {
            Ok(applied) => self.after_apply(applied).map_err(|e| e.to_string()),
            Err(error) => Err(error.to_string()),
        };
        if let Err(why) = result {
            self.core.fail(why);
        }
    }

    fn after_apply(&mut self, applied: Applied) -> Result<(), StoreError> {
        self.core.check_version();
        self.quorum.set_election_timeout(self.core.machine.election_timeout());
        if self.core.is_leader() {
            self.core.update_clocks(&applied.sessions, self.now)?;
            self.send_pushes(applied.pushes);
            for id in &applied.sessions {
                if !self.core.leader.clocks.contains_key(id) {
                    self.core.attached.remove(id);
                    self.reset_leases(*id, false);
                }
            }
            self.wake_applied();
            self.announce_coordination();
            if self.core.machine.has_new_events() {
                self.announce_events();
            }
        }
        if let Some(delta) = applied.map {
            self.core.publish_map(&delta);
        }
        if applied.purge {
            self.core.purger.wake();
        }
        self.ring();
        self.core.serve_behind(self.now.ms);
        Ok(())
    }
}
