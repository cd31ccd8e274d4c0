//! What a driver calls on a replica for cold data.

use super::Shared;
use crate::pg::primary::cold::{self, Turn};
use crate::pg::types::{Context, Tick};
use crate::pg::{Replica, Role};
use protocol::DataServerId;
use protocol::cold::PoolReport;
use protocol::cold::fragment::{Refusal, Request, Response};
use protocol::data::DataError;
use protocol::replication::GroupObject;

/// A group does one piece of background work per lane at a time, and only when the driver starts it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    /// Counts stripes, and looks for chunks that need a job.
    Scan,
    /// Has holders check their fragments.
    Audit,
    /// Writes and deletes fragments.
    Job,
}

/// The most urgent work is the least.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// A stripe lacks fragments, and can lose so many more.
    Rebuild(u8),
    /// Keeping track of stripes, and deleting fragments.
    Upkeep,
    /// Conversion for a group with a member that is nearly full.
    Hurried,
    Move,
    Conversion,
    Scrub,
}

impl Replica {
    /// Without this call, the replica codes nothing and cannot read stripes.
    pub(crate) fn share_cold(&mut self, shared: &Shared) {
        self.group.cold = shared.clone();
    }

    /// Whether it has had a stripe record since it was loaded.
    pub(crate) fn has_stripes(&self) -> bool {
        self.group.copy.has_stripes
    }

    fn as_primary<T>(&mut self, cx: &mut Context<'_>, act: impl FnOnce(&mut Turn<'_, '_>) -> T) -> Option<T> {
        if self.is_paused() {
            return None;
        }
        let Role::Primary(primary) = &mut self.role else { return None };
        Some(act(&mut Turn { p: primary, g: &mut self.group, cx }))
    }

    /// The work that it would start in a lane.
    pub(crate) fn wanted_cold(&self, lane: Lane, now: Tick) -> Option<Urgency> {
        let Role::Primary(primary) = &self.role else { return None };
        cold::wanted(primary, &self.group, lane, now)
    }

    /// New fragments get their ids from `random`.
    pub(crate) fn start_cold(&mut self, cx: &mut Context<'_>, lane: Lane, random: u128) {
        self.as_primary(cx, |turn| turn.start(lane, random));
        self.handle_cold(cx);
    }

    pub(crate) fn is_busy_in(&self, lane: Lane) -> bool {
        matches!(&self.role, Role::Primary(primary) if primary.cold.is_busy_in(lane))
    }

    /// A task of this group has ended.
    pub(crate) fn handle_cold(&mut self, cx: &mut Context<'_>) {
        self.as_primary(cx, |turn| turn.p.advance(turn.g, turn.cx));
    }

    pub(in crate::pg) fn tick_cold(&mut self, cx: &mut Context<'_>) {
        let Some(layout) = self.group.cold.layout(self.group.copy.pg.pool) else { return };
        if let Some((_, policy)) = layout.wanted().filter(|_| !matches!(self.role, Role::Outside))
            && let Err(error) = self.group.copy.sample_age(cx, policy.after_s)
        {
            self.group.note("recording the age of chunks", error);
        }
        self.as_primary(cx, |turn| turn.follow());
    }

    /// Adds the group to its pool's report, if this server leads it.
    pub(crate) fn report_cold(&self, report: &mut PoolReport) {
        if let Role::Primary(primary) = &self.role {
            cold::report(primary, &self.group, report);
        }
    }

    /// Answers a request about orphans or unreadable chunks. `asker` is `None` for an administrator.
    pub(crate) fn answer_cold(
        &mut self,
        cx: &mut Context<'_>,
        asker: Option<DataServerId>,
        request: &Request,
    ) -> Response {
        let answer = self.as_primary(cx, |turn| cold::answer(turn, asker, request));
        answer.unwrap_or_else(|| Err(Refusal::Unavailable("this server is not the primary".into())))
    }

    /// The bytes that a chunk's file counts, and that are in stripes instead of its object.
    pub(crate) fn coded_bytes(&mut self, cx: &mut Context<'_>, chunk: GroupObject) -> Result<u64, DataError> {
        let version = self.version();
        self.as_primary(cx, |turn| cold::coded_bytes(turn, chunk))
            .unwrap_or(Err(DataError::NotPrimary { version }))
    }
}
