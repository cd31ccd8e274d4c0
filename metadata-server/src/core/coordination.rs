//! The leader serves coordination: rights of certificates, reads, and notices.

use super::flow::{Flow, Next};
use super::lease::behind::Subjects;
use super::scope::Basis;
use super::{Action, ClientId, Turn};
use crate::state::key;
use crate::state::layers::Disk;
use crate::state::prep::load;
use crate::state::record::Dentry;
use crate::tree::coordination::{self, is_log_due, read};
use protocol::call::{Notice, Reply};
use protocol::coordination::transaction::{STEPS_MAX, Step};
use protocol::coordination::watch::{Cursor, normalize};
use protocol::coordination::{Op, Read, Reading, Topic};
use protocol::meta::MetaError;
use protocol::{EntryName, InodeId, SessionId};

/// Whether it is refused while the leader's disk is nearly full.
pub(super) fn needs_space(op: &Op) -> bool {
    matches!(op, Op::Enqueue(..) | Op::Transact(_) | Op::SetPermissions(..) | Op::ReplacePermissions { .. })
}

impl<D: Disk, T> Turn<'_, D, T> {
    /// *Busy*, with a recall, if another session may have deferred changes on a path of a transaction.
    pub(super) fn check_steps(&mut self, session: SessionId, steps: &[Step]) -> Result<(), MetaError> {
        let paths = steps.iter().take(STEPS_MAX).flat_map(|step| match step {
            Step::Version(path, _) | Step::Write(path, ..) | Step::Remove(path) => vec![path],
            Step::Rename(from, to) => vec![from, to],
            _ => Vec::new(),
        });
        for path in paths.filter_map(|path| normalize(path)) {
            let mut inode = Some(InodeId::ROOT);
            let mut names = path[1..].split(|byte| *byte == b'/').map(EntryName::new);
            while let Some(id) = inode {
                self.check_change(session, Subjects::inode(id))?;
                let Some(Ok(name)) = names.next() else { break };
                let entry = load::<Dentry>(&self.core.machine.proposed(), &key::dentry(id, &name));
                inode = self.core.stored(entry)?.map(|entry| entry.inode);
            }
        }
        Ok(())
    }

    /// Once a read of committed state is linearizable.
    pub(super) fn read_coordination(&mut self, client: ClientId, read: &Read) -> Flow {
        let session = self.session(client)?;
        self.guard(client, Basis::Committed, |guard| guard.read_coordination(read))?;
        let mut read = read.clone();
        if let (Read::Changes(Cursor { user, .. }), Some(scope)) = (&mut read, self.core.scope(client)) {
            user.gids.iter_mut().chain([&mut user.uid]).for_each(|id| *id = scope.map_id(*id));
        }
        let reading = read::read(&self.core.machine.committed(), self.revision().0, session, &read);
        let mut reading = reading.map_err(|error| self.refuse_read(error))?;
        if let Reading::Lock(report) = &mut reading {
            self.core.leader.mounts.hide_stale(report);
        }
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
            let _ = self.propose(|prep| coordination::tend_log(prep));
        }
    }
}
