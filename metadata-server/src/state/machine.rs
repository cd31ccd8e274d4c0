//! The state machine of one server: layers, progress, and the committed cluster map kept decoded.

use super::key::{self, Key};
use super::layers::{Disk, Layers, StoreError, View, Writes};
use super::open::OpenTable;
use super::parts::{Entry, Parts};
use super::prep::{PrepError, load};
use super::record::{Counters, FORMAT_VERSION, FORMAT_VERSION_OLDEST, Progress, encode};
use super::rows::Changes;
use super::txn::{Row, Txn, Wire};
use super::work::Work;
use crate::cluster::settings::{self, rows};
use crate::tree::coordination::Announcements;
use crate::tree::files::{Paused, Prep};
use crate::tree::znode::{CommitRows, EventLog};
use bytes::Bytes;
use protocol::crc32c::crc32c;
use protocol::map::{ClusterMap, DataServerInfo, MapDelta, PgConfig, Pool};
use protocol::map_change::MapChange;
use protocol::meta::Push;
use protocol::version::OLDEST;
use protocol::{DataServerId, MapEpoch, PgId, PoolId, SessionId, Timestamp};
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, LazyLock};

/// Seconds that one leader's clock may be ahead of the next one's before the first is taken for wrong.
pub(crate) const AHEAD_MAX_S: i64 = 24 * 3600;
/// A clock that shows an earlier second since 1970 was never set: there was no zabfs before November 2025.
const RIGHT_CLOCKS_FROM_S: i64 = 1_761_955_200;

/// Several times what it takes to propose the rows between two heralds.
const HERALD_MS: u64 = 400;

/// See the module.
pub struct Machine<D: ?Sized> {
    /// Of the committed state.
    progress: Progress,
    /// Of the last checkpoint that was begun.
    frozen_revision: u64,
    /// Revision and time of the newest proposal, or of the committed state if there is none.
    proposed: (u64, Timestamp),
    /// The revisions and rows of the proposals under way, oldest first. Bounded as what the quorum has in flight is.
    under_way: VecDeque<(u64, usize)>,
    /// The rows that they write.
    rows_under_way: usize,
    parts: Parts,
    map: ClusterMap,
    /// The committed setting, in milliseconds.
    election_timeout: Option<u64>,
    /// The committed setting.
    buffer_bytes: usize,
    events: EventLog,
    /// The committed protocol version of the cluster.
    version: u16,
    /// Of the transaction that was applied last.
    commit_rows: CommitRows,
    /// False while no session can have had a write-behind lease, which saves looking for one.
    has_write_behind: bool,
    announcements: Announcements,
    map_change: Option<MapChange>,
    /// Leader memory; empty elsewhere.
    pub open: OpenTable,
    /// The last field, so that a reference can erase `D`.
    layers: Layers<D>,
}

/// Why there is no transaction, and the pushes that must go out all the same.
pub type Refusal = (PrepError, Vec<(SessionId, Push)>);

/// What applying a transaction means for the world outside.
#[derive(Debug, Default)]
pub struct Applied {
    /// To be sent by the leader.
    pub pushes: Vec<(SessionId, Push)>,
    /// The change of the map, if it changed.
    pub map: Option<MapDelta>,
    /// Sessions that were opened or ended.
    pub sessions: Vec<SessionId>,
    /// Whether the purge queue changed.
    pub purge: bool,
}

/// Why a transaction in the log cannot be applied: the log is not what this server's version wrote, or the
/// state is not what the log continues. Nothing may be guessed here; the server stops.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// It does not decode.
    #[error("transaction {0} does not decode: it was written by a newer version, or memory is damaged")]
    Undecodable(zab::Zxid),
    /// It is not the next one.
    #[error(
        "transaction {zxid} has revision {found} where {expected} follows: the log does not continue this state"
    )]
    Gap {
        /// Where.
        zxid: zab::Zxid,
        /// Its revision.
        found: u64,
        /// The state's next revision.
        expected: u64,
    },
}

impl<D: Disk> Machine<D> {
    /// The state that `disk` holds. Refuses formats that this version does not read.
    pub fn open(disk: D) -> Result<Self, StoreError> {
        let layers = Layers::new(disk);
        let state = layers.committed();
        let format: u32 = load(&state, &key::system("format_version"))?.unwrap_or(FORMAT_VERSION);
        if format > FORMAT_VERSION {
            return Err(StoreError(format!(
                "it has format {format} and this version reads formats up to {FORMAT_VERSION}: install a newer zabfs"
            )));
        }
        if format < FORMAT_VERSION_OLDEST {
            return Err(StoreError(format!(
                "it has format {format}, which only versions before the first release wrote and this one does not read: \
                 copy the files with the version that wrote it into a new cluster"
            )));
        }
        let progress: Progress = load(&state, &key::system("progress"))?.unwrap_or_default();
        let (map, version) = (load_map(&state)?, settings::recorded_version(&state)?);
        let has_write_behind = !state.scan(&[key::RESERVED], &[key::RESERVED + 1], 1)?.is_empty();
        let proposed = (progress.revision, progress.time);
        let (under_way, election_timeout) = (VecDeque::new(), settings::election_timeout_ms(&state)?);
        let (buffer_bytes, events) = (settings::buffer_bytes(&state)?, EventLog::load(&state)?);
        Ok(Self {
            layers,
            buffer_bytes,
            events,
            progress,
            frozen_revision: progress.revision,
            proposed,
            under_way,
            rows_under_way: 0,
            parts: Parts::default(),
            election_timeout,
            map,
            version,
            commit_rows: CommitRows::default(),
            has_write_behind,
            announcements: Announcements::default(),
            map_change: None,
            open: OpenTable::default(),
        })
    }

    /// Ends a checkpoint. Returns what was frozen, because freeing it takes a while.
    pub fn thaw(&mut self, disk: D) -> Option<Arc<Writes>> {
        self.layers.thaw(disk)
    }
}

impl<D: Disk + ?Sized> Machine<D> {
    /// Position and digest of the committed state.
    pub fn progress(&self) -> Progress {
        self.progress
    }

    /// The committed map.
    pub fn map(&self) -> &ClusterMap {
        &self.map
    }

    /// The cluster's committed protocol version.
    pub(crate) fn cluster_version(&self) -> u16 {
        self.version.max(OLDEST)
    }

    /// The committed setting in milliseconds, if it is set, or the longer time that a very large transaction takes.
    pub(crate) fn election_timeout(&self) -> Option<u64> {
        self.election_timeout.max(self.patience())
    }

    /// Milliseconds that servers wait for each other from the heralds of a very large transaction until the next small one.
    pub(crate) fn patience(&self) -> Option<u64> {
        (self.parts.firsts >= 3).then_some(self.parts.firsts * HERALD_MS)
    }

    /// What requests of ZooKeeper's clients stay below.
    pub(crate) fn buffer_bytes(&self) -> usize {
        self.buffer_bytes
    }

    pub(crate) fn event_log(&self) -> &EventLog {
        &self.events
    }

    pub(crate) fn work(&self) -> &Work {
        self.layers.work()
    }

    /// The rows of the proposals that are not applied yet.
    pub(crate) fn rows_under_way(&self) -> usize {
        self.rows_under_way
    }

    /// Whether the cluster has its root and its first pool.
    pub fn is_formed(&self) -> bool {
        !self.map.pools.is_empty()
    }

    /// Inodes in use.
    pub fn inodes(&self) -> u64 {
        load::<Counters>(&self.layers.committed(), &key::system("counters"))
            .ok()
            .flatten()
            .map_or(0, |c| c.inodes)
    }

    /// The committed state.
    pub fn committed(&self) -> impl View + '_ {
        self.layers.committed()
    }

    /// The state with every proposal.
    pub fn proposed(&self) -> impl View + '_ {
        self.layers.proposed()
    }

    /// Whether committed or proposed state may have write-behind leases.
    pub(crate) fn has_write_behind(&self) -> bool {
        self.has_write_behind
    }

    /// Whether proposals are under way.
    pub fn has_proposals(&self) -> bool {
        self.proposed.0 > self.progress.revision
    }

    /// Whether an uncommitted change stands on `key`.
    pub fn is_speculative(&self, key: &[u8]) -> bool {
        self.layers.is_speculative(key)
    }

    /// Whether a checkpoint would differ from the last. A transaction that changes no row still raises the revision, which a backup
    /// waits for.
    pub(crate) fn needs_checkpoint(&self) -> bool {
        self.checkpoint_bytes() > 0 || self.progress.revision > self.frozen_revision
    }

    /// Bytes that a checkpoint would write.
    pub fn checkpoint_bytes(&self) -> usize {
        self.layers.committed_bytes()
    }

    /// What time it is by a clock of the leader. It never goes back, but for this: a server whose clock was ahead by days
    /// dated something, and the clock at hand is one that may be right. Otherwise time would stand still until that date.
    pub fn time(&self, clock: Timestamp) -> Timestamp {
        let last = self.proposed.1;
        let was_ahead = last.seconds.saturating_sub(clock.seconds) > AHEAD_MAX_S;
        if was_ahead && clock.seconds > RIGHT_CLOCKS_FROM_S { clock } else { last.next().max(clock) }
    }

    /// Makes the next transaction. `clock` is the leader's; time never goes back. On refusal the pushes that
    /// must go out all the same come with the error.
    pub fn prepare<T>(
        &self,
        clock: Timestamp,
        decide: impl FnOnce(&mut Prep<'_>) -> Result<T, PrepError>,
    ) -> Result<(Txn, T), Refusal> {
        let whole = self.prepare_slice(clock, None, u64::MAX, decide);
        whole.unwrap_or_else(|_| unreachable!("a slice without a limit does not pause"))
    }

    /// As [`Self::prepare`], but `decide` may pause after `rows` of work. It is called again to go on, and nothing may be
    /// proposed meanwhile.
    pub(crate) fn prepare_slice<T>(
        &self,
        clock: Timestamp,
        paused: Option<Box<Paused>>,
        rows: u64,
        decide: impl FnOnce(&mut Prep<'_>) -> Result<T, PrepError>,
    ) -> Result<Result<(Txn, T), Refusal>, Box<Paused>> {
        let view = self.layers.proposed();
        let next = self.time(clock);
        let mut prep = Prep::new(&view, &self.open, self.proposed.0 + 1, next);
        prep.begin_slice(paused, self.work(), rows);
        Ok(match decide(&mut prep) {
            Ok(value) => {
                // An older state rises with its first transaction here. Every server of the quorum speaks that version.
                let raised =
                    if self.version < OLDEST { settings::raise_version(&mut prep, OLDEST) } else { Ok(()) };
                raised.and_then(|()| prep.finish()).map(|txn| (txn, value)).map_err(|e| (e, Vec::new()))
            }
            Err(error) => Err((error, prep.into_paused()?)),
        })
    }

    /// The transaction was proposed: later ones build on it.
    pub fn speculate(&mut self, txn: Txn, _wire: Bytes) {
        self.has_write_behind |= txn.writes.keys().any(|row| row.first() == Some(&key::RESERVED));
        self.proposed = (txn.revision, txn.time);
        self.rows_under_way += txn.writes.len();
        self.under_way.push_back((txn.revision, txn.writes.len()));
        self.layers.take_proposal(txn.revision, txn.writes);
    }

    /// The role ended: proposals that did not commit so far are no longer ours.
    pub fn drop_proposals(&mut self) {
        self.layers.drop_speculative();
        (self.under_way, self.rows_under_way) = (VecDeque::new(), 0);
        self.proposed = (self.progress.revision, self.progress.time);
        self.open = OpenTable::default();
    }

    /// Applies a committed transaction: the only way in which committed state changes.
    /// An empty one is the quorum's own business and moves only the position.
    pub fn apply(&mut self, zxid: zab::Zxid, bytes: &[u8]) -> Result<Applied, ApplyError> {
        self.commit_rows.clear();
        self.announcements = Announcements::default();
        let whole;
        let bytes = match self.parts.take(bytes) {
            Entry::Plain => bytes,
            Entry::Incomplete => return Ok(Applied::default()),
            Entry::Last(joined) => {
                whole = joined;
                &whole
            }
            Entry::Stray => return Err(ApplyError::Undecodable(zxid)),
        };
        if bytes.is_empty() {
            self.progress = Progress { zab_epoch: zxid.epoch, counter: zxid.counter, ..self.progress };
            return Ok(Applied::default());
        }
        let undecodable = |_| ApplyError::Undecodable(zxid);
        let txn: Wire<'_> = postcard::from_bytes(bytes).map_err(undecodable)?;
        let skips_from = txn.rows.last().filter(|(row, _)| *row == [key::SKIP]).and_then(|(_, value)| *value);
        let expected = self.progress.revision + 1;
        let is_skip = txn.revision > expected
            && decode(skips_from).map_err(undecodable)? == Some(self.progress.revision);
        if txn.revision != expected && !is_skip {
            return Err(ApplyError::Gap { zxid, found: txn.revision, expected });
        }
        let applied = self.consequences(&txn.rows).map_err(undecodable)?;
        self.note_settings(&txn.rows).map_err(undecodable)?;
        while let Some((_, rows)) = self.under_way.pop_front_if(|(revision, _)| *revision <= txn.revision) {
            self.rows_under_way -= rows;
        }
        self.progress = Progress {
            zab_epoch: zxid.epoch,
            counter: zxid.counter,
            revision: txn.revision,
            time: txn.time,
            digest: chain(self.progress.digest, bytes),
        };
        if self.proposed.0 < txn.revision {
            self.proposed = (txn.revision, txn.time);
        }
        self.commit_rows.note(&txn.rows);
        self.announcements = Announcements::of(&txn.rows);
        for &(row, value) in &txn.rows {
            self.has_write_behind |= row.first() == Some(&key::RESERVED);
            match (row, value) {
                (&[key::NEW_EVENTS, index], Some(events)) => {
                    self.layers.commit(txn.revision, self.events.append(txn.revision, index, events));
                }
                _ if key::is_transient(row) => {}
                _ => self.layers.commit_row(txn.revision, row, value),
            }
        }
        if let Some(delta) = applied.map.clone() {
            self.map_change = Some(MapChange::new(&self.map, &delta));
            self.map.apply(delta).expect("the map follows the same transactions");
        }
        Ok(Applied { pushes: txn.pushes, ..applied })
    }

    /// Whether the transaction that was applied last has events of znodes.
    pub(crate) fn has_new_events(&self) -> bool {
        self.commit_rows.has_events()
    }

    /// What that transaction means for ZooKeeper's clients.
    pub(crate) fn take_commit(
        &mut self,
        server: Option<&zookeeper::Server>,
    ) -> Result<Option<zookeeper::Commit>, StoreError> {
        self.commit_rows.take(server)
    }

    /// What that transaction means for sessions that coordinate.
    pub(crate) fn take_announcements(&mut self) -> Announcements {
        std::mem::take(&mut self.announcements)
    }

    /// The last change of the map.
    pub(crate) fn take_map_change(&mut self) -> Option<MapChange> {
        self.map_change.take()
    }

    /// Keeps the settings decoded that every turn needs.
    fn note_settings(&mut self, rows: &[Row<'_>]) -> Result<(), protocol::frame::DecodeError> {
        static ROWS: LazyLock<[Key; 3]> = LazyLock::new(|| {
            use protocol::settings::{ELECTION_TIMEOUT, ZOOKEEPER_MAX_BUFFER};
            [settings::row(), rows::row(ELECTION_TIMEOUT), rows::row(ZOOKEEPER_MAX_BUFFER)]
        });
        let [version, timeout, buffer] = &*ROWS;
        for &(row, value) in rows {
            if row == version {
                self.version = postcard::from_bytes(value.unwrap_or_default())?;
            } else if row == timeout {
                self.election_timeout =
                    decode::<String>(value)?.as_deref().and_then(protocol::settings::milliseconds);
            } else if row == buffer {
                self.buffer_bytes = settings::parse_buffer(decode::<String>(value)?);
            }
        }
        Ok(())
    }

    /// Writes what is kept in memory between checkpoints.
    fn close_layer(&mut self) {
        self.layers.commit_row(0, &key::system("progress"), Some(&encode(&self.progress)));
        if let Some((row, head)) = self.events.take_head() {
            self.layers.commit_row(0, &row, Some(&head));
        }
        self.frozen_revision = self.progress.revision;
    }

    /// As [`Self::freeze`], without a copy of the rows. The caller frees them.
    pub(crate) fn freeze_rows(&mut self) -> Arc<Changes> {
        self.close_layer();
        self.layers.freeze_rows()
    }

    /// Starts a checkpoint: what to write, ending exactly at the current progress.
    pub fn freeze(&mut self) -> (Arc<Writes>, Progress) {
        self.close_layer();
        (self.layers.freeze(), self.progress)
    }

    /// Whether a checkpoint is under way.
    pub(crate) fn is_freezing(&self) -> bool {
        self.layers.is_freezing()
    }

    fn consequences(&self, rows: &[Row<'_>]) -> Result<Applied, protocol::frame::DecodeError> {
        let mut applied = Applied::default();
        let mut delta = unchanged(self.map.epoch);
        for &(key, value) in rows {
            match key.first() {
                Some(&key::SESSION) => applied.sessions.extend(key::number_at(key, 1).map(SessionId)),
                Some(&key::PURGE | &key::MEASURE) => applied.purge = true,
                Some(&key::PG | &key::MAP) => map_change(&self.map, &mut delta, key, value)?,
                Some(&key::SYSTEM) if &key[1..] == b"map_epoch" => {
                    delta.to = decode(value)?.unwrap_or(delta.to);
                }
                _ => {}
            }
        }
        applied.map = (delta.to > delta.from).then_some(delta);
        Ok(applied)
    }
}

fn set<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => drop(map.insert(key, value)),
        None => drop(map.remove(&key)),
    }
}

fn decode<T: DeserializeOwned>(value: Option<&[u8]>) -> Result<Option<T>, protocol::frame::DecodeError> {
    value.map(postcard::from_bytes).transpose()
}

/// Digest of everything up to and including `bytes`.
fn chain(digest: u64, bytes: &[u8]) -> u64 {
    let sum = u64::from(crc32c(bytes)) << 32 | bytes.len() as u64;
    (digest.rotate_left(17) ^ sum).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// The whole map out of its tables.
fn load_map(state: &dyn View) -> Result<ClusterMap, StoreError> {
    let epoch: MapEpoch = load(state, &key::system("map_epoch"))?.unwrap_or_default();
    let mut rows = state.scan(&[key::MAP], &[key::MAP + 1], usize::MAX)?;
    rows.extend(state.scan(&[key::PG], &[key::PG + 1], usize::MAX)?);
    let mut map = ClusterMap::default();
    let mut delta = unchanged(map.epoch);
    for (key, value) in rows {
        map_change(&map, &mut delta, &key, Some(&value))
            .map_err(|e| StoreError(format!("the record under key {key:02x?} does not decode: {e}")))?;
    }
    // Whatever the epoch is: an empty map takes this as its first change.
    delta.to = MapEpoch(1);
    map.apply(delta).expect("it starts at the epoch of the empty map");
    map.epoch = epoch;
    map.generation = load(state, &key::system("generation"))?.unwrap_or_default();
    Ok(map)
}

/// A change of nothing.
fn unchanged(epoch: MapEpoch) -> MapDelta {
    MapDelta {
        from: epoch,
        to: epoch,
        data_servers: None,
        pools: None,
        crush: None,
        pgs: Vec::new(),
        blocked: None,
        removed_pools: None,
        overrides: Vec::new(),
    }
}

/// Adds what one row of the map's tables says.
fn map_change(
    map: &ClusterMap,
    delta: &mut MapDelta,
    key: &[u8],
    value: Option<&[u8]>,
) -> Result<(), protocol::frame::DecodeError> {
    if key[0] == key::PG {
        if let (Some(id), Some(config)) = (key::number_at(key, 1), decode::<PgConfig>(value)?) {
            delta.pgs.push((PgId::from_u64(id), config));
        }
        return Ok(());
    }
    let id = key::number_at(key, 2).unwrap_or_default();
    match key.get(1) {
        Some(&key::MAP_SERVER) => {
            let servers = delta.data_servers.get_or_insert_with(|| map.data_servers.clone());
            set(servers, DataServerId(id as u32), decode::<DataServerInfo>(value)?);
        }
        Some(&key::MAP_POOL) => {
            let pools = delta.pools.get_or_insert_with(|| map.pools.clone());
            set(pools, PoolId(id as u32), decode::<Pool>(value)?);
        }
        Some(&key::MAP_POOL_REMOVED) => {
            delta.removed_pools.get_or_insert_with(|| map.removed_pools.clone()).insert(PoolId(id as u32));
        }
        Some(&key::MAP_OVERRIDE) => {
            delta.overrides.push((PgId::from_u64(id), decode(value)?.unwrap_or_default()));
        }
        Some(&key::MAP_BLOCKED) => {
            let blocked = delta.blocked.get_or_insert_with(|| map.blocked.clone());
            set(blocked, SessionId(id), decode::<MapEpoch>(value)?);
        }
        Some(&key::MAP_CRUSH) => {
            delta.crush = value.map(|text| String::from_utf8_lossy(text).into_owned());
        }
        _ => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    #[test]
    fn time_goes_back_only_from_a_date_that_was_wrong() {
        let mut machine = Machine::open(BTreeMap::<Key, Bytes>::new()).expect("an empty state");
        let at = |seconds| Timestamp { seconds, nanoseconds: 0 };
        let (day, today) = (24 * 3600, 1_800_000_000);
        machine.proposed.1 = at(today);
        assert_eq!(machine.time(at(today + 5)), at(today + 5));
        assert_eq!(machine.time(at(today - day)), at(today).next(), "clocks differ");
        assert_eq!(machine.time(at(5)), at(today).next(), "a clock that was never set");
        machine.proposed.1 = at(today + 365 * day);
        assert_eq!(machine.time(at(today)), at(today));
    }
}
