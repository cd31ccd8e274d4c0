//! Changes of write leases.

use super::behind::Subjects;
use super::effects::Effects;
use super::grant::update_for;
use super::recall::{check_turn, may_upgrade};
use super::subtree::may_reserve;
use crate::replica::{Next, Pace};
use crate::state::{Inode, PrepError, StoreError, key, load};
use crate::tree::guard::{self, Guard, READ, Verdict};
use crate::tree::leases::prep::{Allowed, change_lease, write_mode};
use crate::tree::pipeline::{Attempt, Ending, Growth, Operation, Sender};
use crate::tree::snapshot::{Snapshots, data_stamp};
use crate::tree::znode::inline_limit;
use crate::tree::{Context, Flow, Prep, Step, files};
use protocol::call::{QueueTicket, Reply};
use protocol::lease::{LeaseChange, WriteGrant, WriteMode};
use protocol::meta::{MetaError, MetaReply};
use protocol::qualifier::Qualifier;
use protocol::{InodeId, SessionId};

/// Takes, keeps or returns a write lease.
pub(crate) struct ChangeLease<'a> {
    change: &'a LeaseChange,
    qualifier: Option<Qualifier>,
    ticket: Option<QueueTicket>,
    /// A snapshot that is being taken pauses new writers.
    snapshots: &'a Snapshots,
    allowed: Allowed,
}

impl<'a> ChangeLease<'a> {
    pub(crate) fn new(
        change: &'a LeaseChange,
        qualifier: Option<Qualifier>,
        ticket: Option<QueueTicket>,
        snapshots: &'a Snapshots,
    ) -> Self {
        let allowed = Allowed { upgrade: false, write: true, reserve: false };
        Self { change, qualifier, ticket, snapshots, allowed }
    }
}

impl Operation for ChangeLease<'_> {
    type Outcome = MetaReply;
    const UPDATES_SENDER: bool = true;

    fn guard(&mut self, guard: &Guard<'_>) -> Verdict {
        guard.lease(self.change).map(|write| self.allowed.write = write)
    }

    fn subjects(&self) -> Subjects<'_> {
        if self.change.mode == WriteMode::None {
            Subjects::default()
        } else {
            Subjects::inode(self.change.inode)
        }
    }

    fn admit(&mut self, cx: &mut Context<'_>, sender: Sender) -> Result<(), MetaError> {
        let (id, state) = (self.change.inode, cx.replica.machine.proposed());
        let held = load::<Inode>(&state, &key::inode(id))
            .and_then(|inode| inode.map(|inode| write_mode(&state, &inode, sender.session)).transpose());
        drop(state);
        // A stronger lease has to wait for its turn.
        if let Some(held) = cx.replica.stored(held)?.filter(|held| *held < self.change.mode) {
            if held == WriteMode::None {
                self.snapshots.check_writers_go_on(cx, id)?;
            }
            check_turn(cx, sender.session, id, self.ticket)?;
        }
        self.allowed = Allowed {
            reserve: self.change.reserve && may_reserve(cx, id)?,
            upgrade: may_upgrade(cx, id, self.ticket),
            write: self.allowed.write && cx.replica.may_write(sender.client),
        };
        Ok(())
    }

    fn prepare(&mut self, prep: &mut Prep<'_>, session: SessionId) -> Result<MetaReply, PrepError> {
        prep.qualifier = self.qualifier;
        change_lease(prep, session, self.change, self.allowed).map(|()| MetaReply::Done)
    }

    fn growth(&self) -> Growth {
        Growth::Exempt
    }

    fn answer(self, _: &mut Context<'_>, sender: Sender, attempt: Attempt<MetaReply>) -> Ending {
        let (inode, effects) = (self.change.inode, attempt?.1);
        Ok(Step::then(move |cx| answer_lease(cx, sender, inode, effects)).at(Pace::Urgent))
    }
}

fn answer_lease(cx: &mut Context<'_>, sender: Sender, inode: InodeId, effects: Option<Effects>) -> Flow {
    let update = update_for(cx, sender, effects, None)?;
    let grant = write_grant(cx, sender.session, inode);
    let mut grant = cx.replica.stored(grant)?;
    // Returning a lease is not checked, nor is the inode that a repeated request names.
    if !guard::is_in_scope(cx, sender.client, |guard| guard.check(inode, READ))? {
        (grant.view, grant.inline_limit) = (None, None);
    }
    let stamp = data_stamp(&cx.replica.machine.committed(), inode);
    Ok(Next::Answer(Reply::LeasedWithStamp(grant, update, cx.replica.stored(stamp)?)))
}

fn write_grant(cx: &Context<'_>, session: SessionId, id: InodeId) -> Result<WriteGrant, StoreError> {
    let state = cx.replica.machine.committed();
    let mut grant = WriteGrant {
        fence: load(&state, &key::system("fence"))?.unwrap_or_default(),
        ..WriteGrant::default()
    };
    if let Some(inode) = load::<Inode>(&state, &key::inode(id))? {
        grant.mode = write_mode(&state, &inode, session)?;
        grant.reach = if grant.mode == WriteMode::Exclusive { inode.reach } else { 0 };
        grant.inline_limit = inline_limit(&state, &inode)?;
        grant.view = Some(files::view(&state, &inode)?);
    }
    Ok(grant)
}
