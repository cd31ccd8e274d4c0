//! Work on znodes that has not become a transaction yet, in order per session. Pure.
//!
//! A lane exists while it has work. When its first item cannot be proposed, the lane is parked until it is woken or its
//! time has come.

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

#[derive(Debug)]
pub(super) enum Work {
    Forwarded {
        from: MetadataServerId,
        tag: Tag,
        request: Request,
    },
    /// Ends a session, or goes on with its ephemeral znodes.
    End(SessionId),
    Sweep,
}

impl Work {
    /// The server that it counts against, and its bytes.
    fn load(&self) -> Option<(MetadataServerId, usize)> {
        let Self::Forwarded { from, request, .. } = self else { return None };
        let acl_bytes =
            |acl: &[protocol::znode::Acl]| acl.iter().map(|entry| entry.id.id.len() + 12).sum::<usize>();
        let bytes = |op: &Op| match op {
            Op::Create { path, data, acl, .. } => {
                path.len() + data.as_ref().map_or(0, |data| data.len()) + acl_bytes(acl)
            }
            Op::SetData { path, data, .. } => path.len() + data.as_ref().map_or(0, |data| data.len()),
            Op::SetAcl { path, acl, .. } => path.len() + acl_bytes(acl),
            Op::Delete { path, .. } | Op::Check { path, .. } => path.len(),
            _ => 0,
        };
        let ops = if let Request::Change { ops, .. } = request { &ops[..] } else { &[] };
        Some((*from, ops.iter().map(|op| bytes(op) + 8).sum()))
    }
}

#[derive(Debug, Default)]
struct Lane {
    work: VecDeque<Work>,
    /// Its place among the calls that wait for a lease.
    ticket: Option<QueueTicket>,
    /// While it is parked: when it goes on.
    due: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Lanes {
    lanes: BTreeMap<SessionId, Lane>,
    due: BTreeSet<(u64, SessionId)>,
    /// Requests and bytes by the server that forwarded them.
    loads: BTreeMap<MetadataServerId, (usize, usize)>,
}

impl Lanes {
    pub(super) fn has_room_for(&self, server: MetadataServerId) -> bool {
        let (requests, bytes) = self.loads.get(&server).copied().unwrap_or_default();
        requests < SLACK * OUTSTANDING_MAX && bytes < SLACK * OUTSTANDING_BYTES_MAX
    }

    pub(super) fn has_work(&self, id: SessionId) -> bool {
        self.lanes.contains_key(&id)
    }

    /// Appends work. `false` if the lane is parked.
    pub(super) fn push(&mut self, id: SessionId, work: Work) -> bool {
        self.count(&work, 1);
        let lane = self.lanes.entry(id).or_default();
        lane.work.push_back(work);
        lane.due.is_none()
    }

    /// Takes the first item of a lane that is not parked, and its ticket. A lane without one is removed.
    pub(super) fn pop(&mut self, id: SessionId) -> Option<(Work, Option<QueueTicket>)> {
        let lane = self.lanes.get_mut(&id)?;
        assert!(lane.due.is_none(), "a parked lane does not run");
        let Some(work) = lane.work.pop_front() else {
            self.lanes.remove(&id);
            return None;
        };
        let ticket = lane.ticket.take();
        self.count(&work, -1);
        Some((work, ticket))
    }

    /// Puts back what was just taken, to be tried again at `due`.
    pub(super) fn park(&mut self, id: SessionId, work: Work, due: u64) {
        self.count(&work, 1);
        let lane = self.lanes.get_mut(&id).expect("its work was just taken");
        lane.work.push_front(work);
        lane.due = Some(due);
        self.due.insert((due, id));
    }

    pub(super) fn set_ticket(&mut self, id: SessionId, ticket: QueueTicket) {
        self.lanes.entry(id).and_modify(|lane| lane.ticket = Some(ticket));
    }

    /// `false` if there is no such lane.
    pub(super) fn wake(&mut self, id: SessionId) -> bool {
        let Some(lane) = self.lanes.get_mut(&id) else { return false };
        if let Some(due) = &mut lane.due {
            self.due.remove(&(std::mem::take(due), id));
            self.due.insert((0, id));
        }
        true
    }

    pub(super) fn next_deadline(&self) -> Option<u64> {
        self.due.first().map(|(due, _)| *due)
    }

    /// The lanes that go on now.
    pub(super) fn take_due(&mut self, now: u64) -> Vec<SessionId> {
        let due: Vec<_> = self.due.extract_if(..=(now, SWEEPS), |_| true).map(|(_, id)| id).collect();
        due.iter().for_each(|id| _ = self.lanes.entry(*id).and_modify(|lane| lane.due = None));
        due
    }

    fn count(&mut self, work: &Work, sign: isize) {
        if let Some((server, bytes)) = work.load() {
            let load = self.loads.entry(server).or_default();
            *load = (load.0.strict_add_signed(sign), load.1.strict_add_signed(sign * bytes as isize));
        }
    }
}
