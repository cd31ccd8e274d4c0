//! What both roles of a replica share: the configuration, the local copy, and what is to be done outside.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use protocol::DataServerId;
use protocol::data::{DataError, DataReply};
use protocol::failover::UNRESPONSIVE_MS;
use protocol::map::PgConfig;
use protocol::replication::{GroupObject, PeerMessage, Position, Unit};

use super::copy::{How, LocalCopy};
use super::lost::Payloads;
use super::stats::Stats;
use super::types::{Context, GroupView, Me, Output, RequestToken, Settings, Tick};
use crate::store::StoreError;

#[derive(Debug)]
pub(super) struct Group {
    pub(super) me: Me,
    pub(super) settings: Settings,
    pub(super) view: GroupView,
    pub(super) copy: LocalCopy,
    pub(super) stats: Stats,
    pub(super) payloads: Payloads,
    pub(super) outputs: VecDeque<Output>,
    /// The store is busy: nothing is submitted until it has room.
    pub(super) stalled: bool,
    /// See [`super::Replica::set_primary_lease`].
    pub(super) primary_lease_until: Tick,
    /// Servers to which this one has no link.
    pub(super) disconnected: BTreeSet<DataServerId>,
    pub(super) cold: super::cold::Shared,
}

impl Group {
    pub(super) fn config(&self) -> &PgConfig {
        &self.view.config
    }

    pub(super) fn version(&self) -> u64 {
        self.view.config.version
    }

    pub(super) fn has_primary_lease(&self, cx: &Context<'_>) -> bool {
        cx.now < self.primary_lease_until
    }

    /// For how long a replaced primary may go on answering by itself.
    pub(super) fn predecessor_ms(&self) -> u64 {
        self.settings.grace_ms.min(UNRESPONSIVE_MS)
    }

    pub(super) fn is_unreachable(&self, server: DataServerId) -> bool {
        self.disconnected.contains(&server)
    }

    /// For how long a member may keep the group waiting. One that is reachable may only have a slow disk.
    pub(super) fn member_timeout_ms(&self, server: DataServerId) -> u64 {
        let timeout = self.settings.drop_after_ms;
        if self.is_unreachable(server) { timeout.min(UNRESPONSIVE_MS) } else { timeout }
    }

    /// A split is executed here and the configuration that follows from it is not there yet.
    pub(super) fn is_undivided(&self) -> bool {
        self.copy.pg_num > self.config().pg_num
    }

    pub(super) fn send(&mut self, to: DataServerId, message: PeerMessage, payload: Bytes) {
        self.outputs.push_back(Output::Send { to, message, payload });
    }

    /// Answers a client, who learns how far the group's order goes here.
    pub(super) fn answer(&mut self, token: RequestToken, mut reply: DataReply, payload: Bytes) {
        let now = Position { version: self.version(), sequence: self.copy.head().sequence };
        if let DataReply::Data { at, .. } | DataReply::Written { at, .. } = &mut reply {
            *at = now;
        }
        self.outputs.push_back(Output::Reply { token, response: Ok(reply), payload });
    }

    pub(super) fn refuse_as_not_primary(&mut self, token: RequestToken) {
        let response = Err(DataError::NotPrimary { version: self.version() });
        self.outputs.push_back(Output::Reply { token, response, payload: Bytes::new() });
    }

    /// Takes note of an error that no caller handles better.
    pub(super) fn note(&mut self, doing: &str, error: StoreError) {
        match error {
            StoreError::Busy => self.stall(),
            StoreError::Corrupt { key, block } => {
                self.outputs.push_back(Output::CorruptBlock);
                tracing::warn!("block {block} of {key} is corrupt on this server (found while {doing})");
            }
            error @ (StoreError::Failed(_) | StoreError::Damaged(_)) => {
                self.outputs.push_back(Output::Fatal(error));
            }
            error => tracing::error!("placement group {}: could not go on {doing}: {error}", self.copy.pg),
        }
    }

    /// Nothing more is submitted until the store has room.
    pub(super) fn stall(&mut self) {
        if !self.stalled {
            self.stalled = true;
            self.outputs.push_back(Output::WaitRoom);
        }
    }

    /// Requests durability of everything so far.
    pub(super) fn request_durable(&mut self) {
        let ticket = self.copy.want_durable();
        self.outputs.push_back(Output::RequestDurable(ticket));
    }

    /// Executes operations that are ordered: space is no reason to refuse them.
    pub(super) fn ordered<'a>(&self, skip: &'a BTreeSet<GroupObject>) -> How<'a> {
        let trim = Some((self.settings.log_max, self.settings.log_trim));
        How { skip, fill: None, use_reserve: true, trim }
    }
}

/// Whether an operation on `unit` concerns `other`.
pub(super) fn touches(unit: Unit, other: Unit) -> bool {
    match (unit, other) {
        (Unit::Object(a), Unit::Object(b)) => a == b,
        (Unit::Inode(a), Unit::Inode(b)) => a == b,
        (Unit::Inode(inode), Unit::Object(object)) | (Unit::Object(object), Unit::Inode(inode)) => {
            object.inode == inode
        }
        (Unit::Group, _) | (_, Unit::Group) => true,
    }
}
