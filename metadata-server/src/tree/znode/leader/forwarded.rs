//! The leader executes forwarded requests, ends sessions, sweeps and trims the event log.

use super::Znodes;
use super::lanes::{HANDSHAKES, SWEEPS, Work};
use crate::state::{StoreError, View, key};
use crate::tree::znode::log::EVENT_BYTES_MAX;
use crate::tree::znode::milliseconds;
use crate::tree::znode::prep::ephemerals::end_ephemerals;
use crate::tree::znode::prep::log::trim_events;
use crate::tree::znode::prep::session::{execute_forwarded, put_receipt};
use crate::tree::znode::prep::sweep::sweep_znodes;
use crate::tree::znode::record::export;
use crate::tree::{Context, leases};
use protocol::call::Reply;
use protocol::meta::MetaError;
use protocol::znode::forward::{Answer, Batch, Request, Tag};
use protocol::{MetadataServerId, SessionId};
use zab::PeerId;

/// Work that waits for a lease is woken. In case that is lost, it is also retried after this many milliseconds.
const RETRY_MS: u64 = 500;
/// Work that found the quorum overloaded, or needs another transaction, goes on after this many.
const CONTINUE_MS: u64 = 2;
/// Most ended sessions whose ephemeral znodes are being deleted at once.
const ORPHANING_MAX: usize = 64;

/// A change of more znodes waits behind the other large ones.
const LIGHT_MAX: usize = 64;

/// A server has forwarded far more requests than it may have outstanding.
#[derive(Debug, thiserror::Error)]
#[error("too many forwarded ZooKeeper requests wait at the leader")]
pub struct Overrun;

impl Znodes {
    /// Takes the requests of the ZooKeeper clients of server `from`. With a backlog they wait for the next tick.
    pub(crate) fn take_forwarded(
        &mut self,
        cx: &mut Context<'_>,
        from: MetadataServerId,
        batch: Batch,
        had_backlog: bool,
    ) -> Result<(), Overrun> {
        self.renewal = None;
        batch.heard.iter().for_each(|session| self.clocks.heard(cx.now.ms, *session));
        if !batch.requests.is_empty() && !self.lanes.has_room_for(from) {
            return Err(Overrun);
        }

        for (tag, request) in batch.requests {
            let lane = match &request {
                Request::Change { session, .. } | Request::Close(session) => {
                    if !self.clocks.admit(*session, tag) {
                        continue;
                    }
                    *session
                }
                Request::Renew if cx.quorum.lease_valid() => {
                    self.renewal = Some(tag);
                    continue;
                }
                Request::Renew if self.lanes.merge_renewal(from, tag) => continue,
                Request::Report(figures) => {
                    self.figures.insert(from, (cx.now.ms, (**figures).clone()));
                    continue;
                }
                _ => HANDSHAKES,
            };
            self.enqueue(cx, lane, Work::forwarded(from, tag, request));
        }
        // Whatever has waited goes first, at the next tick.
        if !had_backlog {
            self.run_lanes(cx, false);
            self.run_lanes(cx, true);
        }
        Ok(())
    }

    fn enqueue(&mut self, cx: &mut Context<'_>, lane: SessionId, work: Work) {
        let is_bulk = match &work {
            Work::Forwarded { request: Request::Change { ops, .. }, .. } => ops.len() > LIGHT_MAX,
            Work::Forwarded { request: Request::Close(session), .. } | Work::End(session) => {
                let prefix = key::prefix1(key::EPHEMERAL, session.0);
                let rows =
                    cx.replica.machine.proposed().scan(&prefix, &key::prefix_end(&prefix), LIGHT_MAX + 1);
                cx.replica.stored(rows).is_ok_and(|rows| rows.len() > LIGHT_MAX)
            }
            Work::Forwarded { .. } | Work::Sweep => false,
        };
        self.lanes.push(lane, work, is_bulk);
    }

    /// Runs one item of each lane in turn, while there is budget.
    pub(crate) fn run_lanes(&mut self, cx: &mut Context<'_>, is_bulk: bool) {
        while cx.slices.may_work(cx.replica)
            && let Some(lane) = self.lanes.next_ready(is_bulk)
        {
            self.run_item(cx, lane);
        }
    }

    /// `false` if the paused preparation is no lane's.
    pub(crate) fn resume_lane(&mut self, cx: &mut Context<'_>) -> bool {
        self.lanes.unfinished.take().map(|lane| self.run_item(cx, lane)).is_some()
    }

    fn run_item(&mut self, cx: &mut Context<'_>, lane: SessionId) {
        let (item, ticket) = self.lanes.take(lane);
        if let Work::Forwarded { request: Request::Resume { session, .. }, .. } = item.0
            && lane == HANDSHAKES
            && self.clocks.is_ending(session)
        {
            // Its client must not be told that the session goes on, so it waits for the end.
            self.lanes.push(session, item.0, item.1);
            return self.lanes.schedule(lane);
        }
        cx.replica.precedence.is_lane = true;
        let result = self.attempt(cx, &item.0);
        cx.replica.precedence.is_lane = false;
        // An earlier wake-up must not count for the wait that may begin now.
        self.wake_lanes(cx.leases);
        let (now, lanes) = (cx.now.ms, &mut self.lanes);
        match &result {
            Ok(true) => lanes.schedule(lane),
            _ if cx.slices.is_paused() => {
                lanes.put_back(lane, item, None);
                return ticket.into_iter().for_each(|ticket| lanes.set_ticket(lane, ticket));
            }
            Ok(false) | Err(MetaError::Overloaded) => lanes.put_back(lane, item, Some(now + CONTINUE_MS)),
            Err(error) => {
                if !matches!(error, MetaError::Busy | MetaError::NotLeader { .. }) {
                    tracing::warn!("work on znodes failed and is tried again: {error}; run `zabfs fsck`");
                }
                lanes.put_back(lane, item, Some(now + RETRY_MS));
            }
        }
        let place = match leases::queue_or_leave(cx, lane, ticket, result.as_ref().err()) {
            Some(Reply::Queued(queued)) => Some(queued.ticket),
            _ => ticket.filter(|_| matches!(result, Err(MetaError::Overloaded))),
        };
        place.into_iter().for_each(|ticket| self.lanes.set_ticket(lane, ticket));
    }

    /// Proposes the next transaction of `work`. `false` if it needs another.
    fn attempt(&mut self, cx: &mut Context<'_>, work: &Work) -> Result<bool, MetaError> {
        match work {
            Work::Forwarded { from, tag, request, .. } => {
                let is_answered = self.execute_forwarded(cx, *tag, request)?;
                if *from != cx.replica.config.id {
                    cx.quorum.expedite(PeerId(from.0));
                }
                Ok(is_answered)
            }
            Work::End(session) => {
                let (is_done, _) = cx.propose_in_slices(None, |prep| end_ephemerals(prep, *session))?;
                self.clocks.remove(*session);
                Ok(is_done)
            }
            Work::Sweep => cx.propose(sweep_znodes),
        }
    }

    fn execute_forwarded(
        &mut self,
        cx: &mut Context<'_>,
        tag: Tag,
        request: &Request,
    ) -> Result<bool, MetaError> {
        let is_refused = matches!(request, Request::Open { .. }) && self.clocks.is_full();
        let growth_max = cx.replica.room.growth_max();
        let answer = cx.propose_in_slices(None, |prep| match is_refused {
            true => Ok(Some(put_receipt(prep, tag, Answer::Expired))),
            false => execute_forwarded(prep, tag, request, growth_max),
        });
        let (answer, clocks) = (answer?.0, &mut self.clocks);
        match (request, &answer) {
            (
                Request::Open { timeout_ms, .. } | Request::Resume { timeout_ms, .. },
                Some(Answer::Session(session)),
            ) => {
                clocks.start(cx.now.ms, *session, *timeout_ms, tag.connection);
            }
            (Request::Close(session), None | Some(Answer::Closed)) => clocks.remove(*session),
            _ => {}
        }
        Ok(answer.is_some())
    }

    /// The leader's periodic work.
    pub(crate) fn tend_znodes(&mut self, cx: &mut Context<'_>) {
        for session in self.clocks.expire(cx.now.ms) {
            tracing::info!("ZooKeeper session {:#x} was silent for its timeout and ends", session.0);
            self.enqueue(cx, session, Work::End(session));
        }
        if cx.replica.machine.patience().is_some() && !cx.replica.machine.has_proposals() {
            // Any small transaction ends it. If this one is refused, the next tick tries again.
            let _ = cx.propose(|_| Ok(()));
        }
        let export = export(&cx.replica.machine.proposed());
        let Ok(Some(export)) = cx.replica.stored(export) else { return };
        // Rows from before an upgrade go when the blocks behind them do.
        let (most, kept) = match cx.replica.machine.event_log().trimmed_through() {
            0 => (EVENT_BYTES_MAX, EVENT_BYTES_MAX / 16 * 15),
            _ => (1, 1),
        };
        if export.event_bytes > most {
            // If it is refused, the next tick tries again.
            let _ = cx.propose(|prep| trim_events(prep, kept));
        }
        let due = due_work(cx);
        for (lane, work) in cx.replica.stored(due).unwrap_or_default() {
            if !self.lanes.has_work(lane) {
                self.enqueue(cx, lane, work);
            }
        }
    }
}

fn due_work(cx: &Context<'_>) -> Result<Vec<(SessionId, Work)>, StoreError> {
    let state = cx.replica.machine.proposed();
    let orphaning = state.scan(&[key::ORPHANING], &[key::ORPHANING + 1], ORPHANING_MAX)?;
    let sessions = orphaning.iter().filter_map(|(row, _)| key::number_at(row, 1)).map(SessionId);
    let mut due: Vec<_> = sessions.map(|session| (session, Work::End(session))).collect();
    let now = milliseconds(cx.replica.machine.time(cx.now.wall));
    let first = state.scan(&[key::SWEEP], &[key::SWEEP + 1], 1)?;
    if first
        .first()
        .and_then(|(row, _)| key::number_at(row, 1))
        .is_some_and(|at| i128::from(at) <= now.into())
    {
        due.push((SWEEPS, Work::Sweep));
    }
    Ok(due)
}
