//! Requests that wait for bytes of a stripe. They hold up no other request, and are judged anew with those bytes at hand.

use super::Turn;
use crate::pg::cold::{Failure, Gather, Goal, Permit, Stripe, encloses, indices};
use crate::pg::group::Group;
use crate::pg::primary::Request;
use crate::pg::primary::order::{Judged, refuse};
use crate::pg::types::{RequestToken, Tick};
use bytes::Bytes;
use protocol::data::DataError;
use protocol::replication::GroupObject;
use std::ops::Range;
use std::sync::Arc;

/// Units of a stripe that are needed.
pub(in crate::pg::primary) struct Want {
    pub(super) chunk: GroupObject,
    pub(super) stripe: Stripe,
    pub(super) units: Range<usize>,
}

/// The outcome of a [`Want`]. Stripes are immutable, so its bytes never become stale.
#[derive(Clone, Debug)]
pub(super) struct Fetched {
    stripe: Arc<Stripe>,
    span: Range<u32>,
    result: Result<Bytes, DataError>,
}

impl Fetched {
    /// A failure counts only while the record names the same fragments: replaced ones may have been deleted.
    pub(super) fn get(&self, stripe: &Stripe, bytes: &Range<u32>) -> Option<Judged<Bytes>> {
        match &self.result {
            _ if self.stripe.id != stripe.id || !encloses(&self.span, bytes) => None,
            Ok(data) => Some(Ok(data.slice(indices(bytes, self.span.start)))),
            Err(error) => (self.stripe.fragments == stripe.fragments).then(|| Err(error.clone().into())),
        }
    }
}

/// The most fetched bytes that a request keeps. One attempt needs at most three ranges of 1 MiB.
const CARRIED_BYTES_MAX: usize = 4 << 20;

/// What a request keeps from one attempt to the next.
#[derive(Clone, Debug, Default)]
pub(in crate::pg) struct Carried {
    pub(super) fetched: Vec<Fetched>,
    /// The change of allocated bytes by a cut that it has applied beforehand.
    pub(super) allocated: i64,
    /// Held by the one trim of this server that may turn coded bytes into replicas.
    pub(super) trim_permit: Option<Arc<()>>,
}

#[derive(Debug)]
pub(super) struct Fetch {
    chunk: GroupObject,
    gather: Gather,
}

impl Fetch {
    pub(super) fn new(chunk: GroupObject, stripe: Stripe, goal: Goal) -> Self {
        Self { chunk, gather: Gather::new(stripe, goal) }
    }

    pub(super) fn of(Want { chunk, stripe, units }: Want) -> Self {
        Self::new(chunk, stripe, Goal::Units(units))
    }

    pub(super) fn poll(&mut self, t: &mut Turn<'_, '_>) -> Option<Result<Vec<Bytes>, DataError>> {
        let result = self.gather.poll(t.g, t.cx.now)?;
        if self.gather.has_found_damage {
            t.p.cold.audit.suspect(self.chunk);
        }
        let key = t.g.copy.key(self.chunk);
        Some(result.map_err(|failure| match failure {
            // Without the lease, a successor may have replaced the fragments.
            Failure::Lost if t.g.has_primary_lease(t.cx) => {
                DataError::Corrupt(format!("too few fragments of {key} are left"))
            }
            _ => DataError::Unavailable(format!("{key} waits for the data servers that hold its fragments")),
        }))
    }

    pub(super) fn poll_units(&mut self, t: &mut Turn<'_, '_>) -> Option<Fetched> {
        let result = self.poll(t)?.map(|mut buffers| buffers.remove(0));
        let Gather { stripe, goal: Goal::Units(units), .. } = &self.gather else {
            unreachable!("units were wanted")
        };
        Some(Fetched { stripe: stripe.clone(), span: stripe.span(units), result })
    }
}

#[derive(Debug, Default)]
pub(in crate::pg::primary) struct Fetches(Vec<(Fetch, Request, Permit)>);

impl Fetches {
    pub(in crate::pg::primary) fn park(&mut self, g: &mut Group, now: Tick, want: Want, request: Request) {
        let permit = g.cold.permit(want.stripe.span(&want.units).len());
        let Some(permit) = permit.filter(|_| self.0.len() < g.settings.queue_max) else {
            return refuse(g, request.token, DataError::Overloaded);
        };
        let mut fetch = Fetch::of(want);
        // This sends the first calls. A failure shows again at the next poll.
        fetch.gather.poll(g, now);
        self.0.push((fetch, request, permit));
    }

    pub(in crate::pg::primary) fn take_all(&mut self) -> impl Iterator<Item = RequestToken> {
        self.0.drain(..).map(|(_, request, _)| request.token)
    }
}

pub(super) fn pump(t: &mut Turn<'_, '_>) {
    for (mut fetch, mut request, permit) in std::mem::take(&mut t.p.cold.fetches.0) {
        let Some(newest) = fetch.poll_units(t) else {
            t.p.cold.fetches.0.push((fetch, request, permit));
            continue;
        };
        let (fetched, mut bytes) = (&mut request.carried.fetched, 0);
        fetched.insert(0, newest);
        fetched.retain(|one| {
            bytes += one.span.len();
            bytes <= CARRIED_BYTES_MAX
        });
        drop(permit);
        t.p.admit(t.g, t.cx, request);
    }
}
