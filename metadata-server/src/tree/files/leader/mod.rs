//! The leader serves the requests about files: `write` has their changes, and this module their reads and handles.

pub(super) mod write;

use super::read::{ReadError, may_open, opened, read};
use crate::cluster::interface::{configure, raise_version};
use crate::replica::{AnyReplica, ClientId, Next, done, settle};
use crate::state::{DEFAULT_POOL, Inode, View, key, load};
use crate::tree::guard::{self, Basis, Guard, READ, Verdict};
use crate::tree::leases::{self, Subjects};
use crate::tree::pipeline::{self, Growth, Query, Sender};
use crate::tree::{Context, Flow, Step, sessions};
use protocol::meta::{MetaError, MetaReply, MetaResponse, Push, ReadAnswer, ReadOp, Space};
use protocol::settings::INITIAL;
use protocol::{Errno, InodeId, Revision, SessionId};

impl Query for ReadOp {
    fn session(&self, cx: &Context<'_>, client: ClientId) -> Result<SessionId, MetaError> {
        let session = cx.replica.clients.get(&client).and_then(|c| c.session);
        // What it had open may be gone with it: that would look like a file that was never there.
        if session.is_some_and(|session| !cx.replica.clocks.contains_key(&session)) {
            return Err(MetaError::SessionExpired);
        }
        Ok(session.unwrap_or_default())
    }

    fn guard(&self, guard: &Guard<'_>) -> Verdict {
        guard.read(self)
    }

    fn subjects(&self) -> Subjects<'_> {
        Subjects::of_read(self)
    }

    fn answer(self, cx: &mut Context<'_>, sender: Sender) -> Flow {
        read_file(cx, sender, &self)
    }
}

fn read_file(cx: &mut Context<'_>, Sender { client, session }: Sender, op: &ReadOp) -> Flow {
    if let ReadOp::TestLock { resource, request } = op {
        sessions::clear_stale_locks(cx, resource, request, (false, false))?;
    }
    let space = match op {
        ReadOp::StatfsAt(inode) => space_at(cx, *inode),
        _ => Space::default(),
    };
    let result = read(&cx.replica.machine.committed(), session, op, space);
    if let (ReadOp::Path(_), Ok(MetaReply::Bytes(path)), Some(scope)) =
        (op, &result, cx.replica.scope(client))
        && !scope.covers(path)
    {
        // The oldest of its names is outside.
        return Err(Errno::ENOENT.into());
    }
    result.map(Next::Reply).map_err(|error| refuse_read(cx, error))
}

/// Recalls what is in the way of a read. Nothing waits in service: the client asks again.
pub(crate) fn refuse_read(cx: &mut Context<'_>, error: ReadError) -> MetaError {
    let recall = match error {
        ReadError::Errno(errno) => return errno.into(),
        ReadError::Store(error) => return cx.replica.store_failed(&error),
        ReadError::Sealed { writer, inode } => (writer, Push::RecallHold(inode)),
        ReadError::Deferred { holder, inode, .. } => (holder, Push::Settle(inode)),
        ReadError::Kept { keeper, resource } => (keeper, Push::ReturnLocks(resource)),
    };
    leases::recall_writers(cx, [recall]);
    MetaError::Busy
}

/// Registers a handle, which keeps the file once it has no name.
pub(crate) struct OpenFile {
    pub(crate) session: SessionId,
    pub(crate) inode: InodeId,
    pub(crate) handle: u64,
}

impl Query for OpenFile {
    fn guard(&self, guard: &Guard<'_>) -> Verdict {
        guard.check(self.inode, READ)
    }

    fn subjects(&self) -> Subjects<'_> {
        Subjects::default()
    }

    fn answer(self, cx: &mut Context<'_>, sender: Sender) -> Flow {
        open_file(cx, Sender { session: self.session, ..sender }, self.inode, self.handle)
    }
}

fn open_file(cx: &mut Context<'_>, Sender { client, session }: Sender, inode: InodeId, handle: u64) -> Flow {
    let is_there = may_open(&cx.replica.machine.proposed(), session, inode);
    if !cx.replica.stored(is_there)? {
        // What is committed may still have it, but this handle would not keep it.
        return settle(Step::Say(Err(Errno::ENOENT.into())));
    }
    cx.replica.machine.open.open(session, inode, handle);
    if cx.replica.machine.is_speculative(&key::inode(inode)) {
        return settle(Step::then(move |cx| {
            guard::enforce(cx, client, Basis::Committed, |guard| guard.check(inode, READ))?;
            answer_view(cx, session, inode)
        }));
    }
    answer_view(cx, session, inode)
}

fn answer_view(cx: &mut Context<'_>, session: SessionId, inode: InodeId) -> Flow {
    let opened = opened(&cx.replica.machine.committed(), session, inode);
    match cx.replica.stored(opened)? {
        Some(reply) => Ok(Next::Reply(reply)),
        None => Err(Errno::ENOENT.into()),
    }
}

pub(crate) fn close_file(
    cx: &mut Context<'_>,
    client: ClientId,
    inode: InodeId,
    handle: u64,
    release_hold: bool,
) -> Flow {
    let session = cx.replica.session(client)?;
    let machine = &mut cx.replica.machine;
    let is_last = machine.open.close(session, inode, handle);
    let is_pinned = machine.proposed().get(&key::pin(inode, session)).is_ok_and(|pin| pin.is_some());
    let holder = load::<SessionId>(&machine.proposed(), &key::hold(inode));
    let unpin = is_last && is_pinned;
    let release = release_hold && holder.ok().flatten() == Some(session);
    if !unpin && !release {
        return Ok(Next::Reply(MetaReply::Done));
    }
    pipeline::change(
        cx,
        Growth::Exempt,
        |prep| {
            if release {
                prep.release_hold(session, inode)?;
            }
            if unpin {
                sessions::release_pins(prep, session, [inode])?;
            }
            Ok(())
        },
        done,
    )
}

/// Space of the pool that an inode names.
pub(crate) fn space_at(cx: &Context<'_>, inode: InodeId) -> Space {
    let inode: Option<Inode> = load(&cx.replica.machine.committed(), &key::inode(inode)).ok().flatten();
    cx.servers.space_of(cx.replica, inode.map_or(DEFAULT_POOL, |inode| inode.pool))
}

/// A new cluster gets its root directory and first pool before anything else happens. `None` if it has them.
pub(crate) fn form_cluster(cx: &mut Context<'_>) -> Option<Result<(), MetaError>> {
    if cx.replica.machine.is_formed() {
        return None;
    }
    if cx.replica.machine.has_proposals() {
        return Some(Ok(()));
    }
    let (size, version) = (cx.replica.config.pool_size, cx.replica.version.newest);
    let result = cx.propose(|prep| {
        prep.bootstrap(size)?;
        raise_version(prep, version)?;
        INITIAL.iter().try_for_each(|(name, _)| configure(prep, name, None))
    });
    Some(result)
}

pub(crate) fn answer_at(replica: &mut AnyReplica<'_>, op: &ReadOp) -> MetaResponse {
    let revision = Revision(replica.machine.progress().revision);
    match leases::hiding_lease(replica, SessionId::default(), Subjects::of_read(op)) {
        Ok(None) => {}
        // A mount may have acknowledged changes that are not here. A read at the leader recalls them.
        Ok(Some(_)) => return Err(MetaError::Busy),
        Err(_) => return Err(MetaError::Behind { revision }),
    }
    let found = read(&replica.machine.committed(), SessionId::default(), op, Default::default());
    let answer = match found {
        Ok(reply) => ReadAnswer::of(reply).unwrap_or(ReadAnswer::Errno(Errno::EIO)),
        Err(ReadError::Errno(errno)) => ReadAnswer::Errno(errno),
        // What was not committed at this revision is not part of it.
        Err(ReadError::Deferred { committed, .. }) => {
            ReadAnswer::of(*committed).unwrap_or(ReadAnswer::Errno(Errno::EIO))
        }
        // Only its keeper, or who writes it, knows, and the leader asks or waits for them.
        Err(ReadError::Kept { .. } | ReadError::Sealed { .. }) => return Err(MetaError::Busy),
        // Any other server can answer this, and the quorum may need this one.
        Err(ReadError::Store(_)) => return Err(MetaError::Behind { revision }),
    };
    Ok(MetaReply::ReadAt { revision, answer })
}
