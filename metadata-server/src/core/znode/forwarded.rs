//! The leader executes forwarded requests, ends sessions, sweeps and trims the event log.

use super::lanes::{HANDSHAKES, SWEEPS, Work};
use crate::core::broadcast::Broadcast;
use crate::core::{Core, Now, Turn};
use crate::state::key;
use crate::state::layers::{Disk, StoreError, View};
use crate::tree::znode::{self, EVENT_BYTES_MAX, export, milliseconds};
use protocol::call::Reply;
use protocol::meta::MetaError;
use protocol::znode::forward::{Answer, Batch, Request, Tag};
use protocol::{MetadataServerId, SessionId};
use zab::{PeerId, Role};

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
#[non_exhaustive]
pub struct Overrun;

impl<D: Disk, T> Core<D, T> {
    /// Requests of the ZooKeeper clients of server `from`, which may be this one. They are dropped unless this server
    /// leads the batch's epoch.
    ///
    /// # Errors
    /// Nothing of the batch was taken. Its connections have to be closed.
    pub fn handle_forwarded(
        &mut self,
        from: MetadataServerId,
        batch: Batch,
        quorum: &mut impl Broadcast,
        now: Now,
    ) -> Result<(), Overrun> {
        if self.is_failed || self.role != (Role::Leading { epoch: batch.epoch }) {
            return Ok(());
        }
        let znodes = &mut self.leader.znodes;
        znodes.renewal = None;
        batch.heard.iter().for_each(|session| znodes.clocks.heard(now.ms, *session));
        if !batch.requests.is_empty() && !znodes.lanes.has_room_for(from) {
            return Err(Overrun);
        }
        let had_backlog = self.has_backlog();
        let mut turn = self.turn(quorum, now);
        for (tag, request) in batch.requests {
            let lane = match &request {
                Request::Change { session, .. } | Request::Close(session) => {
                    if !turn.core.leader.znodes.clocks.admit(*session, tag) {
                        continue;
                    }
                    *session
                }
                Request::Renew if turn.quorum.lease_valid() => {
                    turn.core.leader.znodes.renewal = Some(tag);
                    continue;
                }
                Request::Renew if turn.core.leader.znodes.lanes.merge_renewal(from, tag) => continue,
                Request::Report(figures) => {
                    turn.core.leader.znodes.figures.insert(from, (now.ms, (**figures).clone()));
                    continue;
                }
                // It must not be told that a session goes on which is about to end.
                Request::Resume { session, .. } if turn.core.leader.znodes.clocks.is_ending(*session) => {
                    *session
                }
                _ => HANDSHAKES,
            };
            turn.enqueue(lane, Work::forwarded(from, tag, request));
        }
        // Whatever has waited goes first, at the next tick.
        if !had_backlog {
            turn.run_lanes(false);
            turn.run_lanes(true);
        }
        Ok(())
    }

    /// The [renewal](Request::Renew) of the last batch, if the leader's lease confirms it. It goes back to the batch's server.
    pub fn take_renewal(&mut self) -> Option<Tag> {
        self.leader.znodes.renewal.take()
    }

    /// At the leader.
    pub(crate) fn zookeeper_sessions(&self) -> u64 {
        self.leader.znodes.clocks.count() as u64
    }
}

impl<D: Disk, T> Turn<'_, D, T> {
    fn enqueue(&mut self, lane: SessionId, work: Work) {
        let is_bulk = match &work {
            Work::Forwarded { request: Request::Change { ops, .. }, .. } => ops.len() > LIGHT_MAX,
            Work::Forwarded { request: Request::Close(session), .. } | Work::End(session) => {
                let prefix = key::prefix1(key::EPHEMERAL, session.0);
                let rows =
                    self.core.machine.proposed().scan(&prefix, &key::prefix_end(&prefix), LIGHT_MAX + 1);
                self.core.stored(rows).is_ok_and(|rows| rows.len() > LIGHT_MAX)
            }
            Work::Forwarded { .. } | Work::Sweep => false,
        };
        self.core.leader.znodes.lanes.push(lane, work, is_bulk);
    }

    /// Runs one item of each lane in turn, while there is budget.
    pub(crate) fn run_lanes(&mut self, is_bulk: bool) {
        while self.core.may_work()
            && let Some(lane) = self.core.leader.znodes.lanes.next_ready(is_bulk)
        {
            self.run_item(lane);
        }
    }

    /// `false` if the paused preparation is no lane's.
    pub(crate) fn resume_lane(&mut self) -> bool {
        self.core.leader.znodes.lanes.unfinished.take().map(|lane| self.run_item(lane)).is_some()
    }

    fn run_item(&mut self, lane: SessionId) {
        let (item, ticket) = self.core.leader.znodes.lanes.take(lane);
        self.core.turns.precedence.is_lane = true;
        let result = self.attempt(&item.0);
        self.core.turns.precedence.is_lane = false;
        let (now, lanes) = (self.now.ms, &mut self.core.leader.znodes.lanes);
        match &result {
            Ok(true) => lanes.schedule(lane),
            _ if self.core.turns.paused.is_some() => {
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
        let place = match self.queue_or_leave(lane, ticket, result.as_ref().err()) {
            Some(Reply::Queued(queued)) => Some(queued.ticket),
            _ => ticket.filter(|_| matches!(result, Err(MetaError::Overloaded))),
        };
        place.into_iter().for_each(|ticket| self.core.leader.znodes.lanes.set_ticket(lane, ticket));
    }

    /// Proposes the next transaction of `work`. `false` if it needs another.
    fn attempt(&mut self, work: &Work) -> Result<bool, MetaError> {
        match work {
            Work::Forwarded { from, tag, request, .. } => {
                let is_answered = self.execute_forwarded(*tag, request)?;
                if *from != self.core.config.id {
                    self.quorum.expedite(PeerId(from.0));
                }
                Ok(is_answered)
            }
            Work::End(session) => {
                let (is_done, _) =
                    self.propose_in_slices(None, |prep| znode::end_ephemerals(prep, *session)).1?;
                self.core.leader.znodes.clocks.remove(*session);
                Ok(is_done)
            }
            Work::Sweep => self.propose(|prep| znode::sweep_znodes(prep)).1,
        }
    }

    fn execute_forwarded(&mut self, tag: Tag, request: &Request) -> Result<bool, MetaError> {
        let is_refused = matches!(request, Request::Open { .. }) && self.core.leader.znodes.clocks.is_full();
        let growth_max = self.core.room.growth_max();
        let (_, answer) = self.propose_in_slices(None, |prep| match is_refused {
            true => Ok(Some(znode::put_receipt(prep, tag, Answer::Expired))),
            false => znode::execute_forwarded(prep, tag, request, growth_max),
        });
        let (answer, clocks) = (answer?.0, &mut self.core.leader.znodes.clocks);
        match (request, &answer) {
            (
                Request::Open { timeout_ms, .. } | Request::Resume { timeout_ms, .. },
                Some(Answer::Session(session)),
            ) => {
                clocks.start(self.now.ms, *session, *timeout_ms, tag.connection);
            }
            (Request::Close(session), None | Some(Answer::Closed)) => clocks.remove(*session),
            _ => {}
        }
        Ok(answer.is_some())
    }

    /// The leader's periodic work.
    pub(crate) fn tend_znodes(&mut self) {
        for session in self.core.leader.znodes.clocks.expire(self.now.ms) {
            tracing::info!("ZooKeeper session {:#x} was silent for its timeout and ends", session.0);
            self.enqueue(session, Work::End(session));
        }
        if self.core.machine.patience().is_some() && !self.core.machine.has_proposals() {
            // Any small transaction ends it. If this one is refused, the next tick tries again.
            let _ = self.propose(|_| Ok(()));
        }
        let export = export(&self.core.machine.proposed());
        let Ok(Some(export)) = self.core.stored(export) else { return };
        // Rows from before an upgrade go when the blocks behind them do.
        let (most, kept) = match self.core.machine.event_log().trimmed_through() {
            0 => (EVENT_BYTES_MAX, EVENT_BYTES_MAX / 16 * 15),
            _ => (1, 1),
        };
        if export.event_bytes > most {
            // If it is refused, the next tick tries again.
            let _ = self.propose(|prep| znode::trim_events(prep, kept));
        }
        let due = self.due_work();
        for (lane, work) in self.core.stored(due).unwrap_or_default() {
            if !self.core.leader.znodes.lanes.has_work(lane) {
                self.enqueue(lane, work);
            }
        }
    }

    fn due_work(&self) -> Result<Vec<(SessionId, Work)>, StoreError> {
        let state = self.core.machine.proposed();
        let orphaning = state.scan(&[key::ORPHANING], &[key::ORPHANING + 1], ORPHANING_MAX)?;
        let sessions = orphaning.iter().filter_map(|(row, _)| key::number_at(row, 1)).map(SessionId);
        let mut due: Vec<_> = sessions.map(|session| (session, Work::End(session))).collect();
        let now = milliseconds(self.core.machine.time(self.now.wall));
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
}
