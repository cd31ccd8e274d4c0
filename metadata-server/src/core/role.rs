//! What a change of role, and an applied transaction, mean for everything else.

use super::flow::Asker;
use super::{Core, Turn};
use crate::cluster::{map, settings};
use crate::replica::{Client, ClientId, Message, Now};
use crate::state::machine::Applied;
use crate::state::{Disk, StoreError};
use crate::tree::context::Slices;
use crate::tree::half::TreeHalf;
use protocol::call::Notice;
use protocol::identity;
use protocol::meta::MetaError;
use zab::{Role, Zxid};

impl<D: Disk, T> Core<D, T> {
    pub(super) fn change_role(&mut self, role: Role, now: Now) {
        tracing::info!("the role in the metadata quorum is now {role:?}");
        self.replica.role = role;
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
        self.replica.lead(now.ms)?;
        self.cluster.lead(&mut self.replica)?;
        self.tree = TreeHalf::lead(&mut self.replica, now.ms)?;
        self.scheduler.restart_chores();
        // Changes wait for every session to reassert its leases, also for idle ones.
        self.tell_all(
            |client| client.makes_calls,
            |client| Message::Notice { client, notice: Notice::Leading },
        );
        Ok(())
    }

    pub(super) fn stop_leading(&mut self) {
        self.replica.stop_leading();
        let waiters = std::mem::take(&mut self.waiters);
        let reads = std::mem::take(&mut self.reads);
        self.give_up(waiters.into_iter().map(|(_, asker, _)| asker));
        self.give_up(reads.into_values().map(|(asker, _)| asker));
        self.drop_backlog();
        self.cluster.stop_leading();
        self.tree = TreeHalf::default();
        // Other metadata servers elect a leader over theirs.
        let why = "this metadata server does not lead any more";
        self.tell_all(
            |client| client.peer.role != identity::Role::Metadata,
            |client| Message::Close { client, why },
        );
    }

    fn tell_all(&mut self, is_meant: impl Fn(&Client) -> bool, message: impl Fn(ClientId) -> Message) {
        let meant = self.replica.clients.iter().filter(|(_, client)| is_meant(client));
        for client in meant.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.replica.send(message(client));
        }
    }

    fn drop_backlog(&mut self) {
        self.tree.slices = Slices::default();
        let held = std::mem::take(&mut self.held);
        self.give_up(held.into_iter().map(|(asker, _)| asker));
    }

    fn give_up(&mut self, askers: impl IntoIterator<Item = Asker<T>>) {
        for asker in askers {
            self.respond(asker, Err(MetaError::NotLeader { leader: None }));
        }
    }
}

impl<D: Disk, T> Turn<'_, D, T> {
    pub(super) fn apply(&mut self, zxid: Zxid, txn: &[u8]) {
        let result = match self.core.replica.machine.apply(zxid, txn) {
            Ok(applied) => self.after_apply(applied).map_err(|e| e.to_string()),
            Err(error) => Err(error.to_string()),
        };
        if let Err(why) = result {
            self.core.fail(why);
        }
    }

    fn after_apply(&mut self, applied: Applied) -> Result<(), StoreError> {
        settings::check_version(&mut self.core.replica);
        self.quorum.set_election_timeout(self.core.replica.machine.election_timeout());
        if self.core.is_leader() {
            self.core.replica.update_clocks(&applied.sessions, self.now.ms)?;
            self.core.evictions +=
                self.in_tree(|features, cx| features.handle_applied(cx, applied.sessions, applied.pushes));
        }
        if let Some(delta) = applied.map {
            self.in_cluster(|_, cx| map::publish_map(cx, &delta));
        }
        if applied.purge {
            self.core.tree.features.purger.wake();
        }
        self.ring();
        self.core.serve_behind(self.now.ms);
        Ok(())
    }
}
