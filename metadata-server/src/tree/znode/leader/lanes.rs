//! Work on znodes that has not become a transaction yet, in order per session. Pure.
//!
//! A lane exists while it has work. It is in one of two queues, by the size of its first item, so that small changes do not
//! wait for all large ones. When that item cannot be proposed, the lane is parked until it is woken or its time has come.

use protocol::call::QueueTicket;
use protocol::znode::Op;
use protocol::znode::forward::{OUTSTANDING_BYTES_MAX, OUTSTANDING_MAX, Request, Tag};
use protocol::{MetadataServerId, SessionId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The lane of handshakes, which never wait for a lease.
pub(super) const HANDSHAKES: SessionId = SessionId(0);
/// The lane of containers and znodes with a time to live.
pub(super) const SWEEPS: SessionId = SessionId(u64::MAX);
/// A server may have so many times its own limits parked: it forgets the requests of connections that it has closed.
const SLACK: usize = 4;
/// How far back a renewal looks for the one before it.
const MERGE_DISTANCE_MAX: usize = 256;

#[derive(Debug)]
pub(super) enum Work {
    Forwarded {
        from: MetadataServerId,
        tag: Tag,
        request: Request,
        bytes: usize,
    },
    /// Ends a session, or goes on with its ephemeral znodes.
    End(SessionId),
    Sweep,
}

impl Work {
    pub(super) fn forwarded(from: MetadataServerId, tag: Tag, request: Request) -> Self {
        let bytes =
            if let Request::Change { ops, .. } = &request { ops.iter().map(Op::bytes).sum() } else { 0 };
        Self::Forwarded { from, tag, request, bytes }
    }

    /// The server that it counts against, and its bytes.
    fn load(&self) -> Option<(MetadataServerId, usize)> {
        if let Self::Forwarded { from, bytes, .. } = self { Some((*from, *bytes)) } else { None }
    }
}

#[derive(Debug, Default)]
struct Lane {
    /// Each with whether it is large.
    work: VecDeque<(Work, bool)>,
    /// Its place among the calls that wait for a lease.
    ticket: Option<QueueTicket>,
    /// While it is parked: when it goes on.
    due: Option<u64>,
    /// When its first item became that, by the count of such items.
    since: u64,
}

#[derive(Debug, Default)]
pub(super) struct Lanes {
    lanes: BTreeMap<SessionId, Lane>,
    due: BTreeSet<(u64, SessionId)>,
    /// Those that can run: with a small first item, and with a large one.
    ready: [VecDeque<SessionId>; 2],
    /// The one whose preparation has paused.
    pub(super) unfinished: Option<SessionId>,
    /// Requests and bytes by the server that forwarded them.
    loads: BTreeMap<MetadataServerId, (usize, usize)>,
    items: u64,
}

impl Lanes {
    pub(super) fn has_room_for(&self, server: MetadataServerId) -> bool {
        let (requests, bytes) = self.loads.get(&server).copied().unwrap_or_default();
        requests < SLACK * OUTSTANDING_MAX && bytes < SLACK * OUTSTANDING_BYTES_MAX
    }

    pub(super) fn has_work(&self, id: SessionId) -> bool {
        self.lanes.contains_key(&id)
    }

    pub(super) fn has_ready(&self) -> bool {
        self.ready.iter().any(|queue| !queue.is_empty())
    }

    pub(super) fn push(&mut self, id: SessionId, work: Work, is_bulk: bool) {
        self.count(&work, 1);
        let lane = self.lanes.entry(id).or_default();
        lane.work.push_back((work, is_bulk));
        if lane.work.len() == 1 {
            self.schedule(id);
        }
    }

    /// Has a waiting renewal of that server confirm this later one too, so that renewals do not pile up before handshakes.
    /// False if there is none, or the server has made another request of its own since.
    pub(super) fn merge_renewal(&mut self, server: MetadataServerId, later: Tag) -> bool {
        let waiting = self.lanes.get_mut(&HANDSHAKES).into_iter().flat_map(|lane| lane.work.iter_mut().rev());
        let last = waiting.take(MERGE_DISTANCE_MAX).find(|(work, _)| {
            matches!(work, Work::Forwarded { from, tag, .. } if (*from, tag.connection) == (server, later.connection))
        });
        let Some((Work::Forwarded { tag, request: Request::Renew, .. }, _)) = last else { return false };
        tag.sequence = tag.sequence.max(later.sequence);
        true
    }

    /// The lane whose turn it is. The caller [takes](Self::take) its first item.
    pub(super) fn next_ready(&mut self, is_bulk: bool) -> Option<SessionId> {
        self.ready[usize::from(is_bulk)].pop_front()
    }

    /// The first item of a lane, and its ticket. [`Self::schedule`] or [`Self::put_back`] follows.
    pub(super) fn take(&mut self, id: SessionId) -> ((Work, bool), Option<QueueTicket>) {
        let lane = self.lanes.get_mut(&id).expect("a lane in a queue exists");
        assert!(lane.due.is_none(), "a parked lane does not run");
        let (item, ticket) = (lane.work.pop_front().expect("a lane has work"), lane.ticket.take());
        self.count(&item.0, -1);
        (item, ticket)
    }

    /// Queues a lane, or removes it if it has no work.
    pub(super) fn schedule(&mut self, id: SessionId) {
        self.items += 1;
        self.lanes.entry(id).and_modify(|lane| lane.since = self.items);
        self.queue(id);
    }

    fn queue(&mut self, id: SessionId) {
        match self.lanes.get(&id).and_then(|lane| lane.work.front()) {
            Some((_, is_bulk)) => self.ready[usize::from(*is_bulk)].push_back(id),
            None => _ = self.lanes.remove(&id),
        }
    }

    /// Puts back what was just taken, to be tried again at `due`; without that it is unfinished.
    pub(super) fn put_back(&mut self, id: SessionId, item: (Work, bool), due: Option<u64>) {
        self.count(&item.0, 1);
        let lane = self.lanes.get_mut(&id).expect("its work was just taken");
        lane.work.push_front(item);
        lane.due = due;
        match due {
            Some(due) => _ = self.due.insert((due, id)),
            None => self.unfinished = Some(id),
        }
    }

    pub(super) fn set_ticket(&mut self, id: SessionId, ticket: QueueTicket) {
        self.lanes.entry(id).and_modify(|lane| lane.ticket = Some(ticket));
    }

    pub(super) fn wake(&mut self, id: SessionId) {
        let Some(lane) = self.lanes.get_mut(&id) else { return };
        if let Some(due) = &mut lane.due {
            self.due.remove(&(std::mem::take(due), id));
            self.due.insert((0, id));
        }
    }

    pub(super) fn next_deadline(&self) -> Option<u64> {
        self.due.first().map(|(due, _)| *due)
    }

    /// Queues the parked lanes whose time has come. There may be room for few, so the one that has waited longest is the first.
    pub(super) fn release_due(&mut self, now: u64) {
        let mut released: Vec<_> =
            self.due.extract_if(..=(now, SWEEPS), |_| true).map(|(_, id)| id).collect();
        released.sort_by_key(|id| self.lanes.get(id).map(|lane| lane.since));
        for id in released {
            self.lanes.entry(id).and_modify(|lane| lane.due = None);
            self.queue(id);
        }
    }

    fn count(&mut self, work: &Work, sign: isize) {
        if let Some((server, bytes)) = work.load() {
            let load = self.loads.entry(server).or_default();
            *load = (load.0.strict_add_signed(sign), load.1.strict_add_signed(sign * bytes as isize));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lanes_that_find_no_room_get_it_in_turn() {
        let (mut lanes, ids) = (Lanes::default(), [1, 2, 3].map(SessionId));
        ids.repeat(2).into_iter().for_each(|id| lanes.push(id, Work::Sweep, false));
        let mut served = Vec::new();
        for now in 0..6 {
            lanes.release_due(now);
            let first = lanes.next_ready(false).expect("work is left");
            lanes.take(first);
            lanes.schedule(first);
            served.push(first);
            while let Some(id) = lanes.next_ready(false) {
                let (item, _) = lanes.take(id);
                lanes.put_back(id, item, Some(now + 1));
            }
        }
        assert_eq!(served, ids.repeat(2));
    }

    #[test]
    fn a_waiting_renewal_stands_for_its_servers_later_ones() {
        let (mut lanes, [server, other]) = (Lanes::default(), [1, 2].map(MetadataServerId));
        let own = |sequence| Tag { connection: 7, sequence };
        assert!(!lanes.merge_renewal(server, own(1)));
        lanes.push(HANDSHAKES, Work::forwarded(server, own(1), Request::Renew), false);
        assert!(lanes.merge_renewal(server, own(2)) && !lanes.merge_renewal(other, own(9)));
        lanes.push(HANDSHAKES, Work::forwarded(server, own(3), Request::Close(HANDSHAKES)), false);
        assert!(!lanes.merge_renewal(server, own(4)), "it would overtake that request");
        assert!(matches!(lanes.take(HANDSHAKES).0.0, Work::Forwarded { tag, .. } if tag == own(2)));
    }
}
