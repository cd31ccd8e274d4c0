//! Changes of the [history](crate::state::history).

use super::version::cluster_version;
use super::{Prep, Result};
use crate::state::history::{Aftermath, History, Term, Witness, acceptance_key};
use crate::state::key::Key;
use crate::state::record::encode;
use protocol::DataServerId;
use protocol::version::ACCIDENTS;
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

    /// An awaited host is back.
    pub(crate) fn end_awaiting(&mut self, host: &str) -> Result<()> {
        let mut aftermath = Aftermath::load(&self.draft)?;
        aftermath.awaited.remove(host);
        self.maintain(host, false)?;
        self.put_if_upgraded(Aftermath::key(), &aftermath)
    }
}
