//! Servers that are about to stop. Mounts commit their deferred work first, and defer none until the cluster can commit again.
//!
//! No machine knows whether the others stop too, so each one asks.

use super::fleet::reply;
use super::flow::{Flow, Step};
use super::{Core, Turn};
use crate::cluster::machines::{self, CLUSTER_S, MACHINE_S, Shutdown};
use crate::state::layers::Disk;
use crate::tree::leases::holders;
use protocol::call::Notice;
use protocol::fleet::{self, Reply};
use protocol::identity::Role;
use protocol::map::ClusterMap;
use protocol::meta::MetaError;
use protocol::version::ACCIDENTS;

/// Most mounts in one reply.
const NAMED_MAX: usize = 16;
/// The time between two looks at all groups, in milliseconds.
const LOOK_EVERY_MS: u64 = 1_000;

fn takes_writes(map: &ClusterMap) -> bool {
    map.pgs.iter().all(|(pg, config)| {
        let up = config
            .certain()
            .filter(|member| map.data_servers.get(&member.server).is_some_and(|info| info.up));
        map.pools.get(&pg.pool).is_none_or(|pool| up.count() >= pool.min_size as usize)
    })
}

impl<D: Disk, T> Core<D, T> {
    pub(super) fn is_stop_planned(&self, now: i64) -> bool {
        let found = Shutdown::load(&self.machine.committed()).ok().flatten();
        found.is_some_and(|shutdown| shutdown.is_planned(now, self.machine.map()))
    }
}

impl<D: Disk, T> Turn<'_, D, T> {
    pub(super) fn prepare_shutdown(&mut self, asker: Role, what: fleet::Shutdown) -> Flow {
        let (now, is_upgraded) = (self.now.wall.seconds, self.core.machine.cluster_version() >= ACCIDENTS);
        let refuse = |why: &str| Err(MetaError::Refused(why.to_owned()));
        self.core.leader.lineage.check()?;
        match what {
            fleet::Shutdown::Machine if asker == Role::Client => {
                return refuse("only servers announce their stop");
            }
            fleet::Shutdown::Machine if !is_upgraded => self
                .core
                .leader
                .leases
                .pause_write_behind_until(self.now.ms + MACHINE_S.unsigned_abs() * 1000),
            fleet::Shutdown::Machine => self.propose(|prep| machines::begin_shutdown(prep, now, false)).1?,
            _ if asker != Role::Admin => return refuse("only administrators stop the cluster"),
            _ if !is_upgraded => return refuse("run 'zabfs upgrade finish' first, or unmount everything"),
            fleet::Shutdown::Cluster => self.propose(|prep| machines::begin_shutdown(prep, now, true)).1?,
            _ => {
                return self.end_shutdown().and_then(|()| self.settle(Step::Answer(reply(Reply::Done))));
            }
        }
        let mounts = self.recall_deferred_work()?;
        self.settle(Step::Answer(reply(Reply::Deferring(mounts))))
    }

    /// A stale session is not asked: that would end it.
    fn recall_deferred_work(&mut self) -> Result<Vec<(protocol::meta::ClientInfo, bool)>, MetaError> {
        let (found, mut mounts) = (holders(&self.core.machine.proposed()), Vec::new());
        for session in self.core.stored(found)? {
            let is_stale = self.core.leader.mounts.is_stale(session);
            if !is_stale {
                self.notify(session, Notice::ReturnWriteBehind(None));
            }
            mounts.extend(
                self.core.leader.clocks.get(&session).map(|clock| (clock.session.info.clone(), is_stale)),
            );
        }
        mounts.sort_by_key(|(_, is_stale)| *is_stale);
        mounts.truncate(NAMED_MAX);
        Ok(mounts)
    }

    fn end_shutdown(&mut self) -> Result<(), MetaError> {
        self.propose(|prep| {
            machines::end_shutdown(prep);
            Ok(())
        })
        .1
    }

    pub(super) fn tend_shutdown(&mut self) {
        if self.now.ms < self.core.leader.shutdown_at {
            return;
        }
        self.core.leader.shutdown_at = self.now.ms + LOOK_EVERY_MS;
        let found = Shutdown::load(&self.core.machine.proposed());
        let Ok(Some(shutdown)) = self.core.stored(found) else { return };
        let map = self.core.machine.map();
        self.core.charge(map.pgs.len() / 8);
        // A failure is tried again.
        let now = self.now.wall.seconds;
        if shutdown.has_lapsed(now, map) && (takes_writes(map) || now - shutdown.asked_at > CLUSTER_S) {
            _ = self.end_shutdown();
        } else {
            _ = self.recall_deferred_work();
        }
    }

    pub(super) fn shutdown_warnings(&self) -> Vec<String> {
        let warning = "a stop of the cluster is prepared, so mounts defer no work until all data servers have restarted: 'zabfs cluster stop --cancel' ends that";
        Vec::from_iter(self.core.is_stop_planned(self.now.wall.seconds).then(|| warning.to_owned()))
    }
}
