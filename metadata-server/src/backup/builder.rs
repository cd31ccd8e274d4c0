//! Adds transactions to a stopped state as a leader would: those of a salvaged log, or those that begin a generation.

use super::BackupError;
use super::fork::Fork;
use super::succession::Succession;
use crate::cluster::{access, history, machines, settings};
use crate::disk_layer::{DiskLayer, StateFile};
use crate::quorum::CheckpointJob;
use crate::state::history::Aftermath;
use crate::state::key::{self, Key};
use crate::state::layers::{Disk, StoreError, View, Writes};
use crate::state::machine::Machine;
use crate::state::prep::{PrepError, load};
use crate::state::record::Inode;
use crate::tree::files::Prep;
use crate::tree::sessions;
use crate::tree::znode;
use bytes::Bytes;
use protocol::map::Generation;
use protocol::meta::BackupHead;
use protocol::{DataServerId, InodeId, SessionId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use zab::Zxid;

/// Files cut by one transaction.
const FILES_AT_ONCE: usize = 256;
/// Changes are written to the state file when they reach this many bytes.
const CHECKPOINT_BYTES: usize = 8 << 20;

/// Where checkpoints go.
pub(super) trait Storage {
    type Disk: Disk;

    fn store(&mut self, writes: Arc<Writes>, zxid: Zxid) -> Result<Self::Disk, StoreError>;
}

impl Storage for StateFile {
    type Disk = DiskLayer;

    fn store(&mut self, writes: Arc<Writes>, zxid: Zxid) -> Result<DiskLayer, StoreError> {
        Box::new(self.checkpoint(writes, zxid)).run().map_err(|error| StoreError(error.to_string()))?;
        self.view()
    }
}

impl Storage for BTreeMap<Key, Bytes> {
    type Disk = Self;

    fn store(&mut self, writes: Arc<Writes>, _: Zxid) -> Result<Self, StoreError> {
        for (row, value) in writes.iter() {
            match value {
                Some(value) => self.insert(row.clone(), value.clone()),
                None => self.remove(row),
            };
        }
        Ok(self.clone())
    }
}

/// A state that was made.
#[derive(Clone, Debug)]
pub(super) struct Built {
    pub(super) zxid: Zxid,
    pub(super) revision: u64,
    pub(super) generation: Generation,
    pub(super) sessions: u64,
    pub(super) files: u64,
}

pub(super) struct Builder<S: Storage> {
    pub(super) machine: Machine<S::Disk>,
    pub(super) file: S,
    pub(super) zxid: Zxid,
    pub(super) now: Timestamp,
}

impl<S: Storage> Builder<S> {
    /// The state has the rows of `backup`, and its raised progress. `hosts` go into maintenance.
    pub(super) fn begin_generation(
        &mut self,
        (succession, backup): (&Succession, &BackupHead),
        lost: &BTreeSet<DataServerId>,
        hosts: &BTreeSet<String>,
    ) -> Result<Built, BackupError> {
        let (map, now) = (self.machine.map().clone(), self.now);
        let fork = Fork::find(&self.machine.committed(), &map)?;
        let aftermath = Aftermath {
            awaited: succession.awaited.clone(),
            revoked: succession.revoked.clone(),
            rolled_back: fork.rolled_back.clone(),
        };
        let raise = |number| succession.raise(number, backup, now);
        let generation =
            self.transact(|prep| prep.begin_generation(succession.generation(backup), lost, raise))?;
        self.transact(|prep| history::begin_aftermath(prep, &aftermath))?;
        if let Some(authority) = &succession.authority {
            self.transact(|prep| access::replace_authority(prep, authority))?;
        }
        if let Some(recipient) = &succession.backup_recipient {
            self.transact(|prep| settings::rows::keep_recipient(prep, recipient))?;
        }
        if !hosts.is_empty() {
            self.transact(|prep| hosts.iter().try_for_each(|host| machines::maintain(prep, host, true)))?;
        }
        let (sessions, files) = (self.end_sessions()?, self.cut_files(|file| fork.foreign_from(&map, file))?);
        self.transact(|prep| history::set_reprieve(prep, succession.reprieve_s))?;
        self.checkpoint()?;
        Ok(Built { zxid: self.zxid, revision: self.machine.progress().revision, generation, sessions, files })
    }

    fn transact<T>(
        &mut self,
        decide: impl FnOnce(&mut Prep<'_>) -> Result<T, PrepError>,
    ) -> Result<T, BackupError> {
        let refused = |(error, _): (PrepError, _)| StoreError(error.to_string());
        let (txn, value) = self.machine.prepare(self.now, decide).map_err(refused)?;
        let next = Zxid { counter: self.zxid.counter + 1, ..self.zxid };
        self.apply(next, &txn.encode())?;
        Ok(value)
    }

    pub(super) fn apply(&mut self, zxid: Zxid, txn: &[u8]) -> Result<(), BackupError> {
        self.machine.apply(zxid, txn).map_err(|error| StoreError(error.to_string()))?;
        self.zxid = zxid;
        if self.machine.checkpoint_bytes() > CHECKPOINT_BYTES { self.checkpoint() } else { Ok(()) }
    }

    pub(super) fn checkpoint(&mut self) -> Result<(), BackupError> {
        let (writes, _) = self.machine.freeze();
        self.machine.thaw(self.file.store(writes, self.zxid)?);
        Ok(())
    }

    /// The numbers in a table's keys, from `from` on, at most `limit`.
    fn numbers(&self, table: u8, from: u64, limit: usize) -> Result<Vec<u64>, StoreError> {
        let mut start = vec![table];
        start.extend_from_slice(&from.to_be_bytes());
        let rows = self.machine.committed().scan(&start, &[table + 1], limit)?;
        Ok(rows.iter().filter_map(|(row, _)| key::number_at(row, 1)).collect())
    }

    /// Every session ends as if it had been silent. What it owned goes, however much that is.
    fn end_sessions(&mut self) -> Result<u64, BackupError> {
        let mut ended = 0;
        while let Some(session) = self.numbers(key::SESSION, 0, 1)?.first().copied() {
            self.transact(|prep| sessions::end_session(prep, SessionId(session), true))?;
            ended += 1;
        }
        while let Some(session) = self.numbers(key::ENDING, 0, 1)?.first().copied() {
            self.transact(|prep| sessions::go_on_ending(prep, SessionId(session)))?;
        }
        for table in [key::ZNODE_SESSION, key::ORPHANING] {
            while let Some(session) = self.numbers(table, 0, 1)?.first().copied() {
                self.transact(|prep| znode::end_ephemerals(prep, SessionId(session)))?;
            }
        }
        // Watchers have seen events that the backup lacks, and are told of a gap.
        while !self.transact(|prep| znode::trim_events(prep, 0))? {}
        Ok(ended)
    }

    fn cut_files(&mut self, foreign_from: impl Fn(&Inode) -> Option<u64>) -> Result<u64, BackupError> {
        let (mut from, mut files) = (0, 0);
        loop {
            let inodes = self.numbers(key::INODE, from, FILES_AT_ONCE)?;
            let Some(last) = inodes.last() else { return Ok(files) };
            from = last + 1;
            let mut cuts = Vec::new();
            for id in inodes.into_iter().map(InodeId) {
                let found: Option<Inode> = load(&self.machine.committed(), &key::inode(id))?;
                cuts.extend(found.filter(|inode| inode.chunked).map(|inode| (id, foreign_from(&inode))));
            }
            if cuts.is_empty() {
                continue;
            }
            files += cuts.len() as u64;
            self.transact(|prep| {
                cuts.iter().try_for_each(|(id, foreign)| match foreign {
                    Some(offset) => prep.disown_objects(*id, *offset),
                    None => prep.cut_at_size(*id),
                })
            })?;
        }
    }
}
