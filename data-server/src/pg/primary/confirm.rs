//! Requests that arrive while the server has no [primary lease](protocol::failover).
//!
//! The primary may have been replaced, so it holds each request until every member that counts has processed a message that
//! was sent after the request arrived. A successor is one of those members, and refuses this configuration before it serves.
//! So a slow or absent metadata leader costs a round trip, and stops nothing before the session ends.

use std::collections::VecDeque;

use bytes::Bytes;
use protocol::data::DataError;
use protocol::replication::StreamBody;

use super::order::refuse;
use super::peer::{Peer, Stage};
use super::{Primary, Request};
use crate::pg::group::Group;
use crate::pg::types::Context;

/// Held requests, numbered in order of arrival.
#[derive(Debug, Default)]
pub(super) struct Unconfirmed {
    requests: VecDeque<(u64, Request)>,
    last: u64,
}

impl Unconfirmed {
    pub(super) fn take_all(&mut self) -> impl Iterator<Item = Request> {
        self.requests.drain(..).map(|(_, request)| request)
    }
}

/// How far one member has confirmed the held requests.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Confirmation {
    confirmed: u64,
    /// The last request before the message in flight, and that message's index on the link.
    asked: Option<(u64, u64)>,
}

impl Confirmation {
    /// The member has processed the link's messages up to this index.
    pub(super) fn processed(&mut self, index: u64) {
        if let Some((number, _)) = self.asked.take_if(|(_, asked)| *asked <= index) {
            self.confirmed = number;
        }
    }

    /// What was in flight is void.
    pub(super) fn restart(&mut self) {
        self.asked = None;
    }

    pub(super) fn is_pending(&self) -> bool {
        self.asked.is_some()
    }
}

impl Primary {
    pub(in crate::pg) fn handle_request(&mut self, g: &mut Group, cx: &mut Context<'_>, request: Request) {
        let held = &self.unconfirmed.requests;
        // A primary that does not serve refuses at once.
        if !self.serves(g, cx) || (held.is_empty() && g.has_primary_lease(cx)) {
            self.admit(g, cx, request);
        } else if held.len() >= g.settings.queue_max {
            refuse(g, request.token, DataError::Overloaded);
        } else {
            self.unconfirmed.last += 1;
            self.unconfirmed.requests.push_back((self.unconfirmed.last, request));
        }
        self.advance(g, cx);
    }

    /// Admits what is confirmed, by the members or by a new lease, and asks the members about the rest.
    pub(super) fn pump_confirmations(&mut self, g: &mut Group, cx: &mut Context<'_>) {
        if self.unconfirmed.requests.is_empty() {
            return;
        }
        let last = self.unconfirmed.last;
        let needed = self.peers.values().filter(|peer| peer.needed()).map(|peer| peer.confirmation.confirmed);
        let by_members = needed.min();
        let confirmed = by_members.filter(|_| !g.has_primary_lease(cx)).unwrap_or(last);
        while let Some((_, request)) =
            self.unconfirmed.requests.pop_front_if(|(number, _)| *number <= confirmed)
        {
            self.admit(g, cx, request);
        }
        let is_due = |peer: &&mut Peer| {
            let Confirmation { confirmed: known, asked } = peer.confirmation;
            confirmed < last
                && peer.needed()
                && peer.stage == Stage::Streaming
                && known < last
                && asked.is_none()
        };
        for peer in self.peers.values_mut().filter(is_due) {
            let index = peer.stream(g, StreamBody::Sync, Bytes::new());
            peer.confirmation.asked = Some((last, index));
        }
    }
}
