//! Changes of the [history](crate::state::history).

use super::version::cluster_version;
use super::{Prep, Result};
use crate::state::history::{Aftermath, History, Reprieve, Term, Witness, acceptance_key};
use crate::state::key::{self, Key};
use crate::state::layers::View;
use crate::state::record::encode;
use protocol::access::machine_of;
use protocol::history::store::{ROSTER_MAX, has_passed};
use protocol::map::DataServerInfo;
use protocol::version::ACCIDENTS;
use protocol::{DataServerId, SessionId};
use serde::Serialize;

impl Prep<'_> {
    /// A cluster whose upgrade is unfinished does without the row.
    fn put_if_upgraded(&mut self, key: Key, row: &impl Serialize) -> Result<()> {
        if cluster_version(&self.draft)? >= ACCIDENTS {
            self.draft.put(key, encode(row));
        }
        Ok(())
    }

    pub(crate) fn begin_term(&mut self, id: u64) -> Result<()> {
        let mut history = History::load(&self.draft)?;
        history.add_term(Term { revision: self.revision, id, inode: self.counters()?.next_inode });
        self.put_if_upgraded(History::key(), &history)
    }

    pub(crate) fn record_acceptance(&mut self, server: DataServerId) -> Result<()> {
        let revision = self.revision;
        self.put_if_upgraded(acceptance_key(server), &revision)
    }

    pub(crate) fn record_witness(&mut self, witness: Witness) -> Result<()> {
        let mut history = History::load(&self.draft)?;
        history.witness = Some(witness);
        self.put_if_upgraded(History::key(), &history)
    }

    /// Part of a restore: revokes the lost machines, and puts the others into maintenance.
    pub(crate) fn begin_aftermath(&mut self, aftermath: &Aftermath) -> Result<()> {
        aftermath.awaited.iter().try_for_each(|host| self.maintain(host, true))?;
        aftermath.revoked.iter().try_for_each(|name| self.set_revoked(name, true))?;
        self.put_if_upgraded(Aftermath::key(), aftermath)
    }

    /// A copy of the store that lacks this mark counts as older from now on.
    pub(crate) fn advance_start(&mut self, server: DataServerId, mark: u64) -> Result<()> {
        match self.load(&key::map_start(server))? {
            Some(before) if has_passed(&[mark], before) => {
                self.put_if_upgraded(key::map_start(server), &mark)
            }
            _ => Ok(()),
        }
    }

    /// Enters the servers that the restored backup does not know as down, so that groups wait for them too.
    pub(crate) fn await_later_servers(&mut self, roster: &[(DataServerId, DataServerInfo)]) -> Result<()> {
        let (mut aftermath, mut is_changed) = (Aftermath::load(&self.draft)?, false);
        for (server, info) in roster.iter().take(ROSTER_MAX) {
            if aftermath.revoked.iter().any(|name| machine_of(name) == Some(&info.host))
                || self.draft.get(&key::map_server(*server))?.is_some()
                || self.draft.get(&key::map_removed(*server, info.store))?.is_some()
            {
                continue;
            }
            let info = DataServerInfo { up: false, session: SessionId(0), failure: None, ..info.clone() };
            self.draft.put(key::map_server(*server), encode(&info));
            self.place_server(*server, Some(&info), false)?;
            if cluster_version(&self.draft)? >= ACCIDENTS {
                self.maintain(&info.host, true)?;
            }
            aftermath.awaited.insert(info.host);
            is_changed = true;
        }
        if is_changed {
            self.rebuild_crush()?;
            self.put_if_upgraded(Aftermath::key(), &aftermath)?;
        }
        Ok(())
    }

    /// The last transaction of a restore. 0 ends the reprieve.
    pub(crate) fn set_reprieve(&mut self, seconds: u32) -> Result<()> {
        if seconds == 0 {
            self.draft.delete(Reprieve::key());
            return Ok(());
        }
        let until = self.time.seconds + i64::from(seconds);
        self.put_if_upgraded(Reprieve::key(), &Reprieve { through: self.revision, until, seconds })
    }

    /// An awaited host is back.
    pub(crate) fn end_awaiting(&mut self, host: &str) -> Result<()> {
        let mut aftermath = Aftermath::load(&self.draft)?;
        aftermath.awaited.remove(host);
        self.maintain(host, false)?;
        self.put_if_upgraded(Aftermath::key(), &aftermath)
    }
}
