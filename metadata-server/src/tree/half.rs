//! Owns the leader memory of the namespace's features, and tells each of the events that concern it.

use crate::cluster::interface::Visit;
use crate::replica::{AnyReplica, ClientId, Half, Loan, TrimFailed};
use crate::state::open::OpenTable;
use crate::state::{SessionKind, StoreError};
use crate::tree::activity::Activities;
use crate::tree::check::Audit;
use crate::tree::context::Slices;
use crate::tree::coordination::{Leftovers, Watchers};
use crate::tree::leases::{self, LEASES_MAX_DEFAULT, Leases};
use crate::tree::locks::Inquiries;
use crate::tree::object::Downloads;
use crate::tree::purge::Purger;
use crate::tree::sessions::Mounts;
use crate::tree::snapshot::Snapshots;
use crate::tree::znode::Znodes;
use crate::tree::{Context, Step};
use protocol::SessionId;
use protocol::data::DataReply;
use protocol::meta::Push;
use zab::Zxid;

/// The memory of each feature, whose fields only that feature sees.
#[derive(Default)]
pub(crate) struct Features {
    pub(crate) inquiries: Inquiries,
    pub(crate) snapshots: Snapshots,
    pub(crate) downloads: Downloads,
    pub(crate) znodes: Znodes,
    pub(crate) watchers: Watchers,
    pub(crate) leftovers: Leftovers,
    pub(crate) purger: Purger,
    pub(crate) audit: Audit,
    pub(crate) activities: Activities,
}

impl Half for Features {
    type Context<'a> = Context<'a>;
}

crate :: replica::parts!(Features: downloads: Downloads, znodes: Znodes, watchers: Watchers, purger: Purger);

#[derive(Default)]
pub(crate) struct TreeHalf {
    pub(crate) features: Features,
    pub(crate) leases: Leases,
    pub(crate) mounts: Mounts,
    pub(crate) slices: Slices,
    /// Steps of jobs that the caller of [`Self::run`] has to queue.
    pub(crate) waits: Vec<(Zxid, Step)>,
}

impl TreeHalf {
    /// The memory of a new leader.
    pub(crate) fn lead(replica: &mut AnyReplica<'_>, now: u64) -> Result<Self, StoreError> {
        let clients = replica.clocks.iter().filter(|(_, clock)| clock.session.kind == SessionKind::Client);
        replica.machine.open = OpenTable::new(clients.map(|(id, _)| *id));
        let mut half = Self { leases: Leases::inheriting(now, &replica.clocks), ..Self::default() };
        half.mounts.load_stale_sessions(replica, &mut half.leases)?;
        half.features.znodes = Znodes::load(&replica.machine.committed(), now)?;
        Ok(half)
    }

    /// Handles one event.
    pub(crate) fn run<V>(
        &mut self,
        (Loan { replica, quorum, now, has_held_requests }, servers): Visit<'_>,
        work: impl FnOnce(&mut Features, &mut Context<'_>) -> V,
    ) -> V {
        let Self { features, leases, mounts, slices, waits } = self;
        assert!(waits.is_empty(), "the steps of the last event are queued");
        let leases_max = replica.options.leases_max.unwrap_or(LEASES_MAX_DEFAULT);
        let mut cx = Context {
            replica,
            quorum,
            now,
            servers,
            leases,
            leases_max,
            mounts,
            slices,
            waits,
            blocked: None,
            has_held_requests,
        };
        let value = work(features, &mut cx);
        features.znodes.wake_lanes(leases);
        value
    }
}

impl Features {
    /// The leader has applied a transaction that opened or ended these sessions. Returns how many of them were evicted.
    pub(crate) fn handle_applied(
        &mut self,
        cx: &mut Context<'_>,
        mut sessions: Vec<SessionId>,
        pushes: Vec<(SessionId, Push)>,
    ) -> u64 {
        sessions.retain(|id| !cx.replica.clocks.contains_key(id));
        let mut evictions = 0;
        for id in &sessions {
            self.activities.forget(*id);
            cx.mounts.forget(*id);
            evictions += u64::from(cx.leases.forget_recalls(cx.now.ms, *id));
            cx.replica.machine.open.forget(*id);
        }
        leases::send_pushes(cx, pushes);
        for id in sessions {
            cx.replica.attached.remove(&id);
            leases::reset_leases(cx, id, false);
        }
        leases::wake_applied(cx);
        self.watchers.announce_coordination(cx);
        if cx.replica.machine.has_new_events() {
            self.znodes.announce_events(cx);
        }
        evictions
    }

    pub(crate) fn handle_disconnected(&mut self, client: ClientId) {
        self.znodes.forget_client(client);
        self.watchers.forget_client(client);
    }

    /// Data servers have answered the calls of this number, or have not.
    pub(crate) fn handle_data_replies(
        &mut self,
        cx: &mut Context<'_>,
        number: u64,
        result: Result<Vec<DataReply>, TrimFailed>,
    ) {
        match self.purger.awaits(number) {
            true => self.purger.trimmed(cx, number, result),
            false => self.snapshots.snapshot_calls_ended(cx, number, result),
        }
    }
}
