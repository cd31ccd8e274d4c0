//! What the committed state was at each revision, read from the first server that applied it.

use std::collections::{BTreeMap, BTreeSet};

use protocol::SessionId;
use protocol::znode::{Id, Read, Reading};
use zookeeper::{Commit, Host};

use super::{COUNTER, MEMBERS, ZooKeeperCounts};

#[derive(Default)]
pub(super) struct History {
    pub(super) is_exported: bool,
    pub(super) counts: ZooKeeperCounts,
    revision: u64,
    /// The counter's version from each revision on at which its data changed.
    pub(super) counter: BTreeMap<u64, i32>,
    /// The children of [`MEMBERS`] likewise.
    pub(super) members: BTreeMap<u64, Vec<String>>,
    /// The parents of [crowds](super::crowds), and how many children each has.
    pub(super) crowds: BTreeMap<String, usize>,
    live: BTreeSet<SessionId>,
    /// The revision at which each session ended.
    pub(super) ended: BTreeMap<SessionId, u64>,
    /// Until when a session must not expire, in simulated time. Absent once its client has asked to close it.
    pub(super) promised: BTreeMap<SessionId, u64>,
    /// The counter's versions whose writes were acknowledged.
    pub(super) acknowledged: BTreeSet<i32>,
    /// Writes of the counter whose results were lost.
    pub(super) increments_in_doubt: u64,
}

impl History {
    pub(super) fn has_sessions(&self) -> bool {
        !self.live.is_empty()
    }

    pub(super) fn applied(
        &mut self,
        commit: Option<&Commit>,
        host: &dyn Host,
        time: u64,
    ) -> Result<(), String> {
        if host.revision() <= self.revision {
            return Ok(());
        }
        self.revision = host.revision();
        self.is_exported = host.is_exported();
        for &(session, connection) in commit.iter().flat_map(|commit| &commit.sessions) {
            self.session_changed(session, connection.is_some(), time)?;
        }
        let read = |read| host.read(SessionId::default(), &[Id::superuser()], &read);
        for (path, before) in self.crowds.clone() {
            let Ok(Reading::Stat(stat)) = read(Read::Stat(path.clone())) else { continue };
            match stat.num_children as usize {
                0 if before > 0 => {
                    self.counts.dispersed += before as u64;
                    self.crowds.remove(&path);
                }
                count if count == before || count == before + super::crowds::MULTI => {
                    _ = self.crowds.insert(path, count)
                }
                count => return Err(format!("{path} has {count} children after {before}")),
            }
        }
        if let Ok(Reading::Stat(stat)) = read(Read::Stat(COUNTER.into())) {
            self.counter.insert(stat.mzxid, stat.version);
        }
        let Ok(Reading::Children(names, stat)) = read(Read::Children(MEMBERS.into())) else { return Ok(()) };
        let is_live = |name: &&String| name.parse().is_ok_and(|id| self.live.contains(&SessionId(id)));
        if let Some(name) = names.iter().find(|name| !is_live(name)) {
            return Err(format!(
                "the ephemeral znode of session {name} outlives it at revision {}",
                self.revision
            ));
        }
        let before = self.members.values().next_back().into_iter().flatten();
        if let Some(name) = before.filter(is_live).find(|name| !names.contains(name)) {
            return Err(format!(
                "the ephemeral znode of the live session {name} is gone at revision {}",
                self.revision
            ));
        }
        self.members.insert(stat.pzxid, names);
        Ok(())
    }

    fn session_changed(&mut self, session: SessionId, is_live: bool, time: u64) -> Result<(), String> {
        if self.ended.contains_key(&session) {
            return Err(format!("ZooKeeper session {session} changes after its end"));
        }
        if is_live {
            self.live.insert(session);
            return Ok(());
        }
        self.live.remove(&session);
        self.ended.insert(session, self.revision);
        match self.promised.remove(&session) {
            Some(until) if time < until => Err(format!("ZooKeeper session {session} expired before {until}")),
            promised => {
                self.counts.expired += u64::from(promised.is_some());
                Ok(())
            }
        }
    }

    pub(super) fn judge_counter(&self) -> Result<(), String> {
        let version = self.counter.values().next_back().map_or(0, |version| *version as u64);
        let (certain, doubtful) = (self.acknowledged.len() as u64, self.increments_in_doubt);
        if (certain..=certain + doubtful).contains(&version) {
            return Ok(());
        }
        Err(format!(
            "the counter is {version} after {certain} increments, and {doubtful} more without a result"
        ))
    }
}
