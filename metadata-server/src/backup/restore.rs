//! Directories of metadata servers, made from a backup.
//!
//! ```text
//! rows of the backup ──► state file, at revision raise(r) and zxid (raise(epoch), 1)
//!   transaction 1        generation; numbers raised; data servers down; members of groups uncertain
//!   one per session      ends as by expiry: fenced; its locks, holds, pins and replies go
//!   one per 256 files    files in chunks are cut at their size
//! state file ──► copied for every server; record with bound voters, empty log behind the state
//! ```
//!
//! Everything is made in `DIR/restoring` of each directory and then renamed into place, the record last. While that
//! name exists no server starts on the directory.

use super::BackupError;
use super::builder::{Builder, Built};
use super::encryption::BackupFile;
use super::format::Summary;
use super::inventory::Inventory;
use super::succession::Succession;
use crate::disk_layer::{RowSink, StateFile};
use crate::quorum::storage::{self, RESTORING};
use crate::quorum::{LogOptions, SnapshotSink, StorageOptions};
use crate::state::history::History;
use crate::state::key;
use crate::state::layers::StoreError;
use crate::state::machine::Machine;
use crate::state::record::encode;
use bytes::{BufMut, Bytes, BytesMut};
use protocol::history::{Mark, Memory};
use protocol::identity::ClusterId;
use protocol::map::{Generation, RESTORE_RAISES};
use protocol::meta::BackupHead;
use protocol::{DataServerId, MetadataServerId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use zab::{DataUuid, Membership, PeerId, Record, SnapshotRef};

/// Directories that a membership remembers as removed.
const REMOVED_MAX: usize = 64;
/// 2026-01-01 in seconds since 1970, from where on numbers are handed out to restores by the clock.
const CLOCK_FROM: i64 = 1_767_225_600;

/// The first format of the state that records a reprieve.
const REPRIEVE_FORMAT: u32 = 12;

/// One server's directory.
#[derive(Clone, Debug)]
pub struct Home {
    /// Where.
    pub dir: PathBuf,
    /// Where the server listens.
    pub address: SocketAddr,
}

/// What is to be made.
#[derive(Clone, Debug)]
pub struct Restore {
    /// The backup.
    pub file: PathBuf,
    /// The cluster that the certificates are of.
    pub cluster: ClusterId,
    /// The voters of the restored cluster.
    pub homes: BTreeMap<MetadataServerId, Home>,
    /// Data servers that are gone for good: no group waits for them.
    pub lost: BTreeSet<DataServerId>,
    /// Set aside what is in the directories.
    pub replace: bool,
    /// The time.
    pub now: Timestamp,
}

/// What was made.
#[derive(Clone, Debug)]
pub struct Restored {
    /// The backup.
    pub backup: Summary,
    /// The new life.
    pub generation: Generation,
    /// Where its state ends.
    pub revision: u64,
    /// Sessions that ended.
    pub sessions: u64,
    /// Files in chunks that were cut at their size.
    pub files: u64,
    /// Where what was in the directories is now.
    pub set_aside: Vec<PathBuf>,
}

impl Restored {
    /// Advice about [`Succession::REPRIEVE_S`], unless the backup's state is too old to record a reprieve.
    pub fn reprieve_advice(&self) -> Option<&'static str> {
        (self.backup.head.state_format >= REPRIEVE_FORMAT)
            .then_some("If there is a newer backup, restore it within a day, and before any file is changed.")
    }
}

/// A number larger than any that came from `number` in an earlier life: by 2⁴⁰ at least, and beyond 2²⁸ per second
/// since 2026, so that also the same backup, restored a second time, leads to others.
///
/// 2⁴⁰ is what the clock gives in 68 minutes. So the numbers of a cluster that was restored less long ago may lead to
/// ones ahead of the clock; there the age of the backup makes the difference.
pub fn raise(number: u64, backup: &BackupHead, now: Timestamp) -> u64 {
    let since = |start: i64| {
        let seconds = u64::try_from(now.seconds.saturating_sub(start)).unwrap_or(0);
        seconds.min(1 << 31) << 28
    };
    let least = number.saturating_add(RESTORE_RAISES).saturating_add(since(backup.taken.seconds));
    least.max(since(CLOCK_FROM))
}

impl Restore {
    /// The name of the subdirectory that keeps a server from starting while its state is being replaced.
    pub const MARKER: &str = RESTORING;

    /// Makes the directories.
    ///
    /// # Errors
    /// The backup is none, damaged, of another cluster or a newer version; a directory is in use; the disk. Nothing in
    /// the directories has changed then, unless it says that what was made could not be put into its place.
    pub fn run(&self) -> Result<Restored, BackupError> {
        self.run_with_maintenance(&BTreeSet::new())
    }

    /// As [`run`](Self::run). These hosts are in maintenance afterwards, so that their data servers are waited for however long
    /// they take.
    ///
    /// # Errors
    /// As there, or one of them has no data server.
    pub(crate) fn run_with_maintenance(&self, hosts: &BTreeSet<String>) -> Result<Restored, BackupError> {
        self.run_within(Succession::default(), hosts)
    }

    /// As [`run`](Self::run), as the successor of a known cluster.
    ///
    /// # Errors
    /// As there, or an awaited host has no data server.
    pub fn run_as(&self, succession: Succession) -> Result<Restored, BackupError> {
        self.run_within(succession, &BTreeSet::new())
    }

    /// Whether a restore has begun to replace the state in `dir`, and has not ended.
    pub fn is_interrupted(dir: &Path) -> bool {
        dir.join(RESTORING).exists()
    }

    fn run_within(
        &self,
        mut succession: Succession,
        hosts: &BTreeSet<String>,
    ) -> Result<Restored, BackupError> {
        let backup = BackupFile::open(&self.file)?.verify(&succession.keys)?;
        let witnessed = Inventory::with_keys(&self.file, &succession.keys)?.witnessed;
        if backup.head.cluster != self.cluster.0 {
            let found = ClusterId(backup.head.cluster).to_string();
            return Err(BackupError::ForeignCluster { found, expected: self.cluster.to_string() });
        }
        let locks = self.lock_homes()?;
        let marks = self.homes.values().map(|home| Memory::open(&home.dir, self.cluster).get());
        succession.seen = marks.fold(succession.seen.max(witnessed), Mark::max);
        // What an interrupted run left stays until one succeeds: the state may be set aside already, and without that
        // name the server would start as a new one.
        let mut made: Vec<PathBuf> = self.homes.values().map(|home| home.dir.join(RESTORING)).collect();
        made.retain(|dir| !dir.exists());
        let prepared = self.prepare(&backup, (&succession, hosts));
        if prepared.is_err() {
            for dir in made {
                // What is left of it only keeps the servers from starting, which a second attempt ends.
                let _ = fs::remove_dir_all(dir);
            }
        }
        let Built { generation, revision, sessions, files, .. } = prepared?;
        let mut set_aside = Vec::new();
        for home in self.homes.values() {
            Memory::write(&home.dir, self.cluster, History::default().mark(generation, revision))
                .map_err(BackupError::io("write in", &home.dir))?;
            set_aside.extend(commit(&home.dir)?);
        }
        drop(locks);
        Ok(Restored { backup, generation, revision, sessions, files, set_aside })
    }

    /// Makes everything beside what is there.
    fn prepare(
        &self,
        backup: &Summary,
        plan: (&Succession, &BTreeSet<String>),
    ) -> Result<Built, BackupError> {
        let mut uuids = BTreeMap::new();
        for id in self.homes.keys() {
            let uuid = protocol::random_bytes();
            uuids.insert(PeerId(id.0), DataUuid(u128::from_le_bytes(uuid)));
        }
        let state = protocol::random_bytes();
        let state = u64::from_le_bytes(state).max(1);
        let mut made: Option<(PathBuf, Built)> = None;
        for (id, home) in &self.homes {
            let dir = home.dir.join(RESTORING);
            fresh_dir(&dir)?;
            let path = storage::state_path(&dir, state);
            let built = match &made {
                None => build(&self.file, &path, &self.lost, plan, self.now)?,
                Some((from, built)) => {
                    fs::copy(from, &path).map_err(BackupError::io("write", &path))?;
                    let copy = File::open(&path).map_err(BackupError::io("open", &path))?;
                    copy.sync_all().map_err(BackupError::io("sync", &path))?;
                    built.clone()
                }
            };
            self.make_record(PeerId(id.0), &dir, &uuids, backup, &built, state)?;
            made.get_or_insert((path, built));
        }
        made.map(|(_, built)| built)
            .ok_or_else(|| make(&self.file, &"there is no metadata server to restore to"))
    }

    /// Nobody uses the directories, nor will before this ends.
    fn lock_homes(&self) -> Result<Vec<File>, BackupError> {
        let mut locks = Vec::new();
        for Home { dir, .. } in self.homes.values() {
            fs::create_dir_all(dir).map_err(BackupError::io("create", dir))?;
            locks.push(storage::take_lock(dir).map_err(|error| make(dir, &error))?);
            let in_use = storage::is_in_use(dir).map_err(BackupError::io("list", dir))?;
            if in_use && !self.replace {
                return Err(BackupError::NotEmpty { path: dir.clone() });
            }
        }
        Ok(locks)
    }

    fn make_record(
        &self,
        id: PeerId,
        dir: &Path,
        uuids: &BTreeMap<PeerId, DataUuid>,
        backup: &Summary,
        built: &Built,
        state: u64,
    ) -> Result<(), BackupError> {
        let mut membership = Membership::bound(uuids.iter().map(|(id, uuid)| (*id, *uuid)));
        // Larger than that of any membership before.
        membership.version = built.zxid.epoch;
        membership.addresses =
            self.homes.iter().map(|(id, home)| (PeerId(id.0), home.address.to_string())).collect();
        let old = backup.head.directories.iter().rev().take(REMOVED_MAX);
        membership.removed = old.rev().map(|uuid| DataUuid(*uuid)).collect();
        let record = Record {
            accepted_epoch: built.zxid.epoch,
            current_epoch: built.zxid.epoch,
            snapshot: Some(SnapshotRef { id: state, zxid: built.zxid }),
            log_start: built.zxid,
            // Never used before: files of an old log may lie where this directory is copied to.
            log_generation: built.zxid.epoch,
            ..Record::fresh(uuids[&id], membership)
        };
        let options = StorageOptions { cluster: self.cluster.0, server: id, log: LogOptions::default() };
        storage::create_from_snapshot(dir, &options, record).map_err(|error| make(dir, &error))
    }
}

fn make(path: &Path, why: &dyn std::fmt::Display) -> BackupError {
    BackupError::Make { path: path.to_owned(), why: why.to_string() }
}

/// Makes the state file at `path`, durable.
fn build(
    file: &Path,
    path: &Path,
    lost: &BTreeSet<DataServerId>,
    (succession, hosts): (&Succession, &BTreeSet<String>),
    now: Timestamp,
) -> Result<Built, BackupError> {
    let failed = |error: &dyn std::fmt::Display| make(path, error);
    let mut reader = BackupFile::open(file)?.read(&succession.keys)?;
    let head = reader.head().clone();
    let (zxid, progress) = succession.first_progress(&head, now);
    let mut sink = RowSink::for_format(path, head.state_format).map_err(|e| failed(&e))?;
    while let Some(block) = reader.next_block()? {
        sink.write(block).map_err(|e| failed(&e))?;
    }
    sink.write(row(&key::system("progress"), &encode(&progress))).map_err(|e| failed(&e))?;
    Box::new(sink).finish(zxid).map_err(|e| failed(&e))?;
    let file = StateFile::open(path).map_err(StoreError::from)?;
    let machine = Machine::open(file.view()?)?;
    if !machine.is_formed() {
        return Err(failed(&"the backup holds no cluster: it has no pool"));
    }
    Builder { machine, file, zxid, now }.begin_generation((succession, &head), lost, hosts)
}

fn row(key: &[u8], value: &[u8]) -> Bytes {
    let mut row = BytesMut::new();
    row.put_u32_le(key.len() as u32);
    row.put_u32_le(value.len() as u32);
    row.put_slice(key);
    row.put_slice(value);
    row.freeze()
}

/// Makes the directory, or empties it: its name never vanishes.
fn fresh_dir(dir: &Path) -> Result<(), BackupError> {
    fs::create_dir_all(dir).map_err(BackupError::io("create", dir))?;
    for entry in fs::read_dir(dir).map_err(BackupError::io("list", dir))? {
        let path = entry.map_err(BackupError::io("list", dir))?.path();
        fs::remove_file(&path).map_err(BackupError::io("remove", &path))?;
    }
    Ok(())
}

/// Puts what was made into its place. Says where what was there is now.
fn commit(home: &Path) -> Result<Option<PathBuf>, BackupError> {
    let restoring = home.join(RESTORING);
    sync_dir(&restoring)?;
    // The name that keeps the server from starting, before anything moves.
    sync_dir(home)?;
    let mut aside = None;
    for name in own_names(home)? {
        let to = match &aside {
            Some(to) => to,
            None => aside.insert(set_aside_dir(home)?),
        };
        rename(&home.join(&name), &to.join(&name))?;
    }
    if let Some(aside) = &aside {
        sync_dir(aside)?;
    }
    let mut made = own_names(&restoring)?;
    // The record makes the rest count.
    made.sort_by_key(|name| name == "record");
    for name in made {
        rename(&restoring.join(&name), &home.join(&name))?;
    }
    sync_dir(home)?;
    fs::remove_dir_all(&restoring).map_err(BackupError::io("remove", &restoring))?;
    sync_dir(home)?;
    Ok(aside)
}

fn own_names(dir: &Path) -> Result<Vec<String>, BackupError> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).map_err(BackupError::io("list", dir))? {
        let entry = entry.map_err(BackupError::io("list", dir))?;
        names.extend(
            entry
                .file_name()
                .into_string()
                .ok()
                .filter(|name| storage::is_own(name) || name == crate::superseded::MARKER),
        );
    }
    Ok(names)
}

fn set_aside_dir(home: &Path) -> Result<PathBuf, BackupError> {
    let mut number = 1;
    loop {
        let dir = home.join(format!("before-restore-{number}"));
        match fs::create_dir(&dir) {
            Ok(()) => return Ok(dir),
            Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => number += 1,
            Err(error) => return Err(BackupError::io("create", &dir)(error)),
        }
    }
}

fn rename(from: &Path, to: &Path) -> Result<(), BackupError> {
    fs::rename(from, to).map_err(BackupError::io("rename", from))
}

fn sync_dir(dir: &Path) -> Result<(), BackupError> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(BackupError::io("sync", dir))
}
