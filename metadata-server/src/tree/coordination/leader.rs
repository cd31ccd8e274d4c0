//! The leader serves coordination: rights of certificates, reads, and notices.

use super::prep::coordinate;
use super::prep::watch::{is_log_due, tend_log};
use super::read;
use crate::replica::{ClientId, Message, Next};
use crate::state::{Dentry, PrepError, key, load};
use crate::tree::guard::{Guard, Verdict};
use crate::tree::leases::{self, Subjects};
use crate::tree::locks::Inquiries;
use crate::tree::pipeline::{self, Attempt, Ending, Growth, Operation, Query, Sender};
use crate::tree::{Context, Flow, Prep, Step, files};
use protocol::access::Scope;
use protocol::call::{Notice, Reply};
use protocol::coordination::transaction::{self, STEPS_MAX};
use protocol::coordination::watch::{Cursor, normalize};
use protocol::coordination::{Op, Read, Reading, Topic};
use protocol::meta::{LockResource, MetaError, MetaReply};
use protocol::{EntryName, InodeId, SessionId};
use std::collections::BTreeSet;

/// Whether it is refused while the leader's disk is nearly full.
fn needs_space(op: &Op) -> bool {
    matches!(op, Op::Enqueue(..) | Op::Transact(_) | Op::ReplacePermissions { .. })
}

pub(crate) struct Coordinate<'a> {
    pub(crate) op: &'a Op,
    /// The sender's limits, against which each step of a transaction is checked again.
    pub(crate) scope: Option<&'a Scope>,
    pub(crate) inquiries: &'a mut Inquiries,
}

impl Operation for Coordinate<'_> {
    type Outcome = MetaReply;
    const UPDATES_SENDER: bool = false;

    fn guard(&mut self, guard: &Guard<'_>) -> Verdict {
        guard.coordinate(self.op)
    }

    fn subjects(&self) -> Subjects<'_> {
        Subjects::default()
    }

    fn admit(&mut self, cx: &mut Context<'_>, sender: Sender) -> Result<(), MetaError> {
        if let Op::Transact(steps) = self.op { check_steps(cx, sender.session, steps) } else { Ok(()) }
    }

    fn prepare(&mut self, prep: &mut Prep<'_>, session: SessionId) -> Result<MetaReply, PrepError> {
        coordinate(prep, session, self.scope, self.op)
    }

    fn growth(&self) -> Growth {
        if needs_space(self.op) { Growth::Limited } else { Growth::Exempt }
    }

    fn answer(self, cx: &mut Context<'_>, sender: Sender, attempt: Attempt<MetaReply>) -> Ending {
        if let Op::Lock { name, request, wait: false, .. } = self.op
            && !matches!(attempt, Ok((_, None)))
        {
            let resource = LockResource::Named(name.clone());
            self.inquiries.inquire(cx, sender.session, &resource, request, attempt.as_ref().err())?;
        }
        Ok(Step::Say(Ok(attempt?.0)))
    }
}

impl Query for Read {
    fn session(&self, cx: &Context<'_>, client: ClientId) -> Result<SessionId, MetaError> {
        cx.replica.session(client)
    }

    fn guard(&self, guard: &Guard<'_>) -> Verdict {
        guard.read_coordination(self)
    }

    fn subjects(&self) -> Subjects<'_> {
        Subjects::default()
    }

    fn answer(self, cx: &mut Context<'_>, sender: Sender) -> Flow {
        read_coordination(cx, sender, self)
    }
}

/// Connections that have read the change log to its end.
#[derive(Default)]
pub(crate) struct Watchers(BTreeSet<ClientId>);

impl Watchers {
    pub(crate) fn serve_read(&mut self, cx: &mut Context<'_>, client: ClientId, read: Read) -> Flow {
        cx.confirm_read_with(self, move |watchers, cx| {
            let next = pipeline::read_confirmed(cx, client, read)?;
            if matches!(&next, Next::Answer(Reply::Coordination(Reading::Changes(page))) if page.is_last) {
                watchers.0.insert(client);
            }
            Ok(next)
        })
    }

    pub(crate) fn forget_client(&mut self, client: ClientId) {
        self.0.remove(&client);
    }

    /// Tells sessions what the transaction that was just applied means for them.
    pub(crate) fn announce_coordination(&mut self, cx: &mut Context<'_>) {
        let news = cx.replica.machine.take_announcements();
        let claims = news.claims.iter();
        let mut notices: Vec<(ClientId, Topic)> = claims
            .filter_map(|(session, number)| Some((*cx.replica.attached.get(session)?, Topic::Claim(*number))))
            .collect();
        if news.permissions {
            notices.extend(cx.replica.attached.values().map(|client| (*client, Topic::Permissions)));
        }
        if news.changes {
            notices.extend(std::mem::take(&mut self.0).into_iter().map(|client| (client, Topic::Changes)));
        }
        for (client, topic) in notices {
            if cx.replica.clients.get(&client).is_some_and(|client| client.makes_calls) {
                cx.replica.send(Message::Notice { client, notice: Notice::Coordination(topic) });
            }
        }
    }
}

/// *Busy*, with a recall, if another session may have deferred changes on a path of a transaction.
fn check_steps(
    cx: &mut Context<'_>,
    session: SessionId,
    steps: &[transaction::Step],
) -> Result<(), MetaError> {
    let paths = steps.iter().take(STEPS_MAX).flat_map(|step| match step {
        transaction::Step::Version(path, _)
        | transaction::Step::Write(path, ..)
        | transaction::Step::Remove(path) => vec![path],
        transaction::Step::Rename(from, to) => vec![from, to],
        _ => Vec::new(),
    });
    for path in paths.filter_map(|path| normalize(path)) {
        let mut inode = Some(InodeId::ROOT);
        let mut names = path[1..].split(|byte| *byte == b'/').map(EntryName::new);
        while let Some(id) = inode {
            leases::check_change(cx, session, Subjects::inode(id))?;
            let Some(Ok(name)) = names.next() else { break };
            let entry = load::<Dentry>(&cx.replica.machine.proposed(), &key::dentry(id, &name));
            inode = cx.replica.stored(entry)?.map(|entry| entry.inode);
        }
    }
    Ok(())
}

/// Once a read of committed state is linearizable.
fn read_coordination(cx: &mut Context<'_>, Sender { client, session }: Sender, mut read: Read) -> Flow {
    if let (Read::Changes(Cursor { user, .. }), Some(scope)) = (&mut read, cx.replica.scope(client)) {
        user.gids.iter_mut().chain([&mut user.uid]).for_each(|id| *id = scope.map_id(*id));
    }
    let reading = read::read(&cx.replica.machine.committed(), cx.replica.revision().0, session, &read);
    let mut reading = reading.map_err(|error| files::refuse_read(cx, error))?;
    if let Reading::Lock(report) = &mut reading {
        cx.mounts.hide_stale(report);
    }
    Ok(Next::Answer(Reply::Coordination(reading)))
}

/// The leader's periodic work.
pub(crate) fn tend_change_log(cx: &mut Context<'_>) {
    let is_due = is_log_due(&cx.replica.machine.proposed(), cx.replica.machine.time(cx.now.wall));
    if cx.replica.stored(is_due) == Ok(true) {
        // If it is refused, the next tick tries again.
        let _ = cx.propose(tend_log);
    }
}
