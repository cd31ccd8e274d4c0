//! One start of a data server: its store and its replicas. The counterpart of `data_server::driver`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use data_server::driver::{Access, DiskWatch, fences_of, view_of};
use data_server::pg::{Context, Me, Output, Replica, RequestToken, Settings, Tick, stored_groups};
use data_server::store::{Op, Progress, SimDisk, Store, StoreConfig, StoreError, Threads, Transaction};
use protocol::data::DataError;
use protocol::map::ClusterMap;
use protocol::meta::MetaRequest;
use protocol::{DataServerId, PgId, StoreUuid};

use super::Parcel;
use super::server::TIMEOUT_MS;
use crate::sim::actor::Wish;
use crate::sim::world::DATA_SERVERS;

/// Bytes that a group may copy, and scrub, per tick.
const CREDIT_BYTES: i64 = 32 << 10;
/// A request's token is its client, and below that its call.
const CALL_BITS: u32 = 32;

/// See the module.
pub(super) struct Groups {
    pub(super) me: Me,
    pub(super) store: Store,
    pub(super) replicas: BTreeMap<PgId, Replica>,
    pub(super) map: ClusterMap,
    /// By this server's clock.
    pub(super) now: Tick,
    pub(super) lease_until: Tick,
    pub(super) primary_lease_until: Tick,
    /// For other data servers and clients.
    pub(super) wishes: Vec<Wish>,
    /// For the metadata leader: the last one of each group.
    pub(super) proposals: VecDeque<(PgId, MetaRequest)>,
    pub(super) needs_map: bool,
    /// A group waits to hear how far the store has come.
    pub(super) needs_progress: bool,
    without_room: BTreeSet<PgId>,
    /// Present once the disk completes writes but no syncs, which lasts until the end of this start.
    pub(super) hung_syncs: Option<DiskWatch>,
}

/// Logs so short, and pieces so small, that a few calls reach their ends.
fn settings() -> Settings {
    Settings {
        retry_ms: 500,
        drop_after_ms: u64::from(TIMEOUT_MS) / 2,
        grace_ms: u64::from(TIMEOUT_MS) + 1_000,
        window_ops: 4,
        log_max: 24,
        log_trim: 4,
        fill_piece_bytes: 16 << 10,
        ..Settings::default()
    }
}

impl Groups {
    pub(super) fn open(server: DataServerId, disk: &SimDisk) -> Result<Self, StoreError> {
        let config = StoreConfig {
            capacity_bytes: Some(1 << 30),
            large_write_bytes: 16 << 10,
            index_cache_bytes: 1 << 20,
            journal_segment_bytes: 256 << 10,
            extent_file_bytes: 1 << 20,
            ..StoreConfig::default()
        };
        let store = Store::open_on(Arc::new(disk.clone()), config, Threads::None)?;
        let me = Me {
            server,
            store: StoreUuid(u128::from_be_bytes(store.uuid())),
            incarnation: store.incarnation(),
        };
        let held = stored_groups(&mut Access::new(&store))?;
        let mut groups = Self {
            me,
            store,
            replicas: BTreeMap::new(),
            map: ClusterMap::default(),
            now: Tick(0),
            lease_until: Tick(0),
            primary_lease_until: Tick(0),
            wishes: Vec::new(),
            proposals: VecDeque::new(),
            needs_map: true,
            needs_progress: false,
            without_room: BTreeSet::new(),
            hung_syncs: None,
        };
        held.into_iter().try_for_each(|pg| groups.ensure(pg))?;
        Ok(groups)
    }

    /// Every group that this server is in, or holds, sees the map.
    pub(super) fn show_map(&mut self) -> Result<(), StoreError> {
        let fences = fences_of(&self.map);
        let is_in =
            |pg: &&PgId| self.replicas.contains_key(pg) || self.map.pgs[pg].member(self.me.server).is_some();
        for pg in self.map.pgs.keys().filter(is_in).copied().collect::<Vec<_>>() {
            let Some(view) = view_of(&self.map, pg, &fences) else { continue };
            self.ensure(pg)?;
            self.step(pg, |replica, cx| replica.handle_view(cx, view))?;
        }
        Ok(())
    }

    pub(super) fn receive(&mut self, from: u32, parcel: Parcel, payload: Bytes) -> Result<(), StoreError> {
        match parcel {
            Parcel::Peer { pg, message } => {
                self.ensure(pg)?;
                let from = DataServerId(from - DATA_SERVERS);
                self.step(pg, |replica, cx| replica.handle_message(cx, from, message, payload))
            }
            Parcel::Request { call, pg, request, versioning } => {
                let token = RequestToken(u64::from(from) << CALL_BITS | call);
                if self.replicas.contains_key(&pg) {
                    return self.step(pg, |replica, cx| {
                        replica.handle_request(cx, token, (request, versioning), payload, None)
                    });
                }
                let response = Err(DataError::NotPrimary { version: 0 });
                self.carry_out(pg, Output::Reply { token, response, payload: Bytes::new() })
            }
            Parcel::NotReinstated(asked) => {
                self.step(asked.pg, |replica, cx| replica.handle_not_reinstated(cx, asked))
            }
            Parcel::Reply { .. } => Ok(()),
        }
    }

    pub(super) fn tick(&mut self) -> Result<(), StoreError> {
        self.step_all(|replica, cx| {
            replica.handle_tick(cx);
            if replica.wants_credit() {
                replica.handle_credit(cx, CREDIT_BYTES);
            }
            if replica.is_scrubbing() || replica.is_verifying() {
                replica.handle_scrub_credit(cx, CREDIT_BYTES);
            }
        })
    }

    pub(super) fn scrub(&mut self) -> Result<(), StoreError> {
        self.step_all(|replica, cx| _ = replica.handle_scrub_start(cx, true))
    }

    /// The disk completes the next thing that it was asked for: writes before syncs.
    pub(super) fn turn_disk(&mut self) -> Result<(), StoreError> {
        if !self.store.step_write() && self.store.is_owed() && self.hung_syncs.is_none() {
            self.store.step_sync()?;
        }
        self.tell_progress()
    }

    /// Why the server gives up a disk whose syncs hang, once it does. Writes keep succeeding meanwhile, as those of
    /// a real server's history record do.
    pub(super) fn watch_hung_syncs(&mut self) -> Option<String> {
        let watch = self.hung_syncs.as_mut()?;
        let ops = vec![Op::PutMeta { key: b"written".to_vec(), value: Bytes::from_static(b"1") }];
        if self.store.submit(&Transaction { ops, use_reserve: true }).is_ok() {
            self.store.step_write();
            // For the sync with which a checkpoint begins.
            self.store.request_durable(self.store.last_ticket());
        }
        watch.check(self.now, &self.store)
    }

    pub(super) fn checkpoint(&mut self) -> Result<(), StoreError> {
        if self.hung_syncs.is_some() {
            return Ok(());
        }
        self.store.checkpoint()?;
        self.tell_progress()?;
        std::mem::take(&mut self.without_room)
            .into_iter()
            .try_for_each(|pg| self.step(pg, Replica::handle_room))
    }

    fn tell_progress(&mut self) -> Result<(), StoreError> {
        let Progress { written, durable, failed } = self.store.progress().borrow().clone();
        failed.map_or(Ok(()), |why| Err(StoreError::Failed(why)))?;
        self.needs_progress = false;
        self.step_all(|replica, cx| replica.handle_progress(cx, written, durable))
    }

    fn ensure(&mut self, pg: PgId) -> Result<(), StoreError> {
        if !self.replicas.contains_key(&pg) {
            self.replicas.insert(pg, Replica::load(pg, self.me, settings(), &mut Access::new(&self.store))?);
        }
        Ok(())
    }

    fn step_all(&mut self, event: impl Fn(&mut Replica, &mut Context<'_>)) -> Result<(), StoreError> {
        let groups: Vec<PgId> = self.replicas.keys().copied().collect();
        groups.into_iter().try_for_each(|pg| self.step(pg, &event))
    }

    fn step(
        &mut self,
        pg: PgId,
        event: impl FnOnce(&mut Replica, &mut Context<'_>),
    ) -> Result<(), StoreError> {
        let Some(replica) = self.replicas.get_mut(&pg) else { return Ok(()) };
        let (now, lease_until, store) = (self.now, self.lease_until, &mut Access::new(&self.store));
        replica.set_primary_lease(self.primary_lease_until);
        event(replica, &mut Context { now, lease_until, unix_s: now.0 / 1000, store });
        let outputs: Vec<Output> = std::iter::from_fn(|| replica.poll_output()).collect();
        outputs.into_iter().try_for_each(|output| self.carry_out(pg, output))
    }

    fn carry_out(&mut self, pg: PgId, output: Output) -> Result<(), StoreError> {
        match output {
            // There are links to those only that the map calls up.
            Output::Send { to, message, payload } => {
                if self.map.data_servers.get(&to).is_some_and(|info| info.up) {
                    self.wishes.push(Wish::Post(
                        DATA_SERVERS + to.0,
                        Box::new(Parcel::Peer { pg, message }),
                        payload,
                    ));
                }
            }
            Output::Reply { token, response, payload } => {
                let reply = Parcel::Reply { call: token.0 % (1 << CALL_BITS), response };
                self.wishes.push(Wish::Post((token.0 >> CALL_BITS) as u32, Box::new(reply), payload));
            }
            Output::Propose { version, change } => {
                let request = MetaRequest::ProposePg { pg, version, change };
                match self.proposals.iter_mut().find(|(other, _)| *other == pg) {
                    Some((_, earlier)) => *earlier = request,
                    None => self.proposals.push_back((pg, request)),
                }
            }
            Output::RequestDurable(ticket) => {
                self.store.request_durable(ticket);
                self.needs_progress = true;
            }
            Output::WaitRoom => _ = self.without_room.insert(pg),
            Output::FetchMap => self.needs_map = true,
            Output::Born { pg, ticket } => {
                let born =
                    Replica::load_newborn((pg, ticket), self.me, settings(), &mut Access::new(&self.store))?;
                self.replicas.insert(pg, born);
                if let Some(view) = view_of(&self.map, pg, &fences_of(&self.map)) {
                    self.step(pg, |replica, cx| replica.handle_view(cx, view))?;
                }
            }
            Output::Removed => _ = self.replicas.remove(&pg),
            Output::Fatal(error) => return Err(error),
            Output::CorruptBlock | Output::Copied { .. } => {}
        }
        Ok(())
    }
}
