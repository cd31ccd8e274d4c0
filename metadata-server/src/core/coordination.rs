//! The leader serves coordination: rights of certificates, reads, and notices.

use super::flow::{Flow, Next};
use super::{Action, ClientId, Turn};
use crate::state::coordination;
use crate::state::layers::Disk;
use crate::state::prep::coordination::is_log_due;
use protocol::call::{Notice, Reply};
use protocol::coordination::{Op, Read, Reading, Target, Topic};

/// Whether a read-only certificate may do this.
pub(super) fn is_for_readers(op: &Op) -> bool {
    match op {
        Op::Lock { request, .. } => !request.exclusive,
        Op::Claim { target, .. } => matches!(target, Target::Barrier(_)),
        Op::Watch(_) | Op::Release { .. } => true,
        _ => false,
    }
}

/// Whether it is refused while the leader's disk is nearly full.
pub(super) fn needs_space(op: &Op) -> bool {
    matches!(op, Op::Enqueue(..) | Op::Transact(_) | Op::SetPermissions(..))
}

impl<D: Disk, T> Turn<'_, D, T> {
    /// Once a read of committed state is linearizable.
    pub(super) fn read_coordination(&mut self, client: ClientId, read: &Read) -> Flow {
        let session = self.session(client)?;
        let reading = coordination::read(&self.core.machine.committed(), self.revision().0, session, read);
        let reading = reading.map_err(|error| self.refuse_read(error))?;
        if matches!(&reading, Reading::Changes(page) if page.is_last) {
            self.core.leader.watchers.insert(client);
        }
        Ok(Next::Answer(Reply::Coordination(reading)))
    }

    /// Tells sessions what the transaction that was just applied means for them.
    pub(super) fn announce_coordination(&mut self) {
        let core = &mut *self.core;
        let news = core.machine.take_announcements();
        let claims = news.claims.iter();
        let mut notices: Vec<(ClientId, Topic)> = claims
            .filter_map(|(session, number)| Some((*core.attached.get(session)?, Topic::Claim(*number))))
            .collect();
        if news.permissions {
            notices.extend(core.attached.values().map(|client| (*client, Topic::Permissions)));
        }
        if news.changes {
            notices.extend(
                std::mem::take(&mut core.leader.watchers).into_iter().map(|client| (client, Topic::Changes)),
            );
        }
        for (client, topic) in notices {
            if core.clients.get(&client).is_some_and(|client| client.makes_calls) {
                core.outputs.push_back(Action::Notice { client, notice: Notice::Coordination(topic) });
            }
        }
    }

    /// The leader's periodic work.
    pub(super) fn tend_change_log(&mut self) {
        let is_due = is_log_due(&self.core.machine.proposed(), self.core.machine.time(self.now.wall));
        if self.core.stored(is_due) == Ok(true) {
            // If it is refused, the next tick tries again.
            let _ = self.propose(|prep| prep.tend_log());
        }
    }
}
