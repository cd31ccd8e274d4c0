//! The session of a client of data servers, and its map. The client goes on while it reaches no metadata server, however
//! long: that its session has ended is for data servers to notice.

use protocol::map::ClusterMap;
use protocol::meta::{MetaError, MetaReply, MetaRequest, MetaResponse, Push};
use protocol::{MapEpoch, SessionId};

use crate::sim::actor::{Link, Stage};

const TIMEOUT_MS: u32 = 4_000;

/// What an answer of a metadata server means to the session's owner.
pub(super) enum Heard {
    Nothing,
    /// The map is as new as the leader's was at this time, or later.
    Map {
        asked_at: u64,
    },
    Expired,
    /// To a call of its own.
    Answer(Box<MetaResponse>),
}

/// See the module.
pub(crate) struct Session {
    pub(crate) link: Link,
    nonce: u128,
    pub(super) id: Option<SessionId>,
    pub(super) fence: MapEpoch,
    heartbeat_at: u64,
    pub(super) map: ClusterMap,
}

impl Session {
    pub(super) fn new() -> Self {
        Self {
            link: Link::new(2_500),
            nonce: 1,
            id: None,
            fence: MapEpoch(0),
            heartbeat_at: u64::MAX,
            map: ClusterMap::default(),
        }
    }

    pub(super) fn is_attached(&self) -> bool {
        self.link.is_up && self.id.is_some()
    }

    pub(super) fn wakes_at(&self) -> u64 {
        let waits_until = self.link.gives_up_at().unwrap_or(self.heartbeat_at);
        if self.link.is_up { waits_until } else { self.link.retry_at }
    }

    pub(super) fn keep(&mut self, stage: &mut Stage<'_>) {
        if self.link.gives_up_at().is_some_and(|at| at <= stage.time) {
            self.link.drop_connection(stage);
        }
        let nonce = self.nonce;
        if !self.link.is_up && self.link.retry_at <= stage.time {
            self.link.connect(stage);
            let open = MetaRequest::OpenSession { nonce, timeout_ms: TIMEOUT_MS, info: Default::default() };
            let attach = |session| MetaRequest::Attach { session, nonce, open: Vec::new() };
            self.link.send(self.id.map_or(open, attach), stage);
        } else if self.link.is_up && self.link.waiting.is_empty() && self.heartbeat_at <= stage.time {
            self.link.send(MetaRequest::Heartbeat { low_water: 1 }, stage);
        }
    }

    pub(super) fn answered(&mut self, call: u64, response: MetaResponse, stage: &mut Stage<'_>) -> Heard {
        let Some(asked_at) = self.link.waiting.remove(&call) else { return Heard::Nothing };
        match response {
            Ok(MetaReply::Session { session, fence, .. }) => {
                (self.id, self.fence) = (Some(session), self.fence.max(fence));
                self.heartbeat_at = stage.time + u64::from(TIMEOUT_MS) / 4;
                self.link.send(MetaRequest::SubscribeMap { known: self.map.epoch }, stage);
            }
            Ok(MetaReply::Map(map)) => {
                self.map = map;
                return Heard::Map { asked_at };
            }
            Ok(MetaReply::Unchanged) => {}
            Err(MetaError::NotLeader { leader }) => self.link.not_leader(leader.map(|(id, _)| id.0), stage),
            Err(MetaError::SessionExpired) => {
                self.expired(stage);
                return Heard::Expired;
            }
            Err(MetaError::NotAttached | MetaError::Overloaded) => self.link.drop_connection(stage),
            other => return Heard::Answer(Box::new(other)),
        }
        Heard::Nothing
    }

    pub(crate) fn pushed(&mut self, push: &Push) {
        if let Push::Map(delta) = push {
            // A gap is closed after the next heartbeat.
            let _ = self.map.apply(delta.clone());
        }
    }

    /// What it had sent may still arrive.
    pub(super) fn expired(&mut self, stage: &mut Stage<'_>) {
        self.id = None;
        self.nonce += 1;
        self.link.drop_connection(stage);
    }
}
