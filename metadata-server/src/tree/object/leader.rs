//! The leader serves [objects](protocol::object): it has mounts commit what they defer, and then reads.

use super::downloads::Downloads;
use super::list::{Listing, list};
use super::prep::access_key::{add_access_key, delete_access_key};
use super::prep::change_objects;
use super::read::Reader;
use super::{Tree, public, split};
use crate::replica::{ClientId, Next};
use crate::state::{PrepError, StoreError, View, key, load};
use crate::tree::guard::{Guard, Verdict};
use crate::tree::leases::{self, Deferrals, Subjects, holder, writers};
use crate::tree::pipeline::{self, Attempt, Ending, Growth, Operation, Sender};
use crate::tree::{Context, Flow, Prep, Step, files};
use protocol::call::{QueueTicket, Reply};
use protocol::meta::{MetaError, MetaReply, Push};
use protocol::object::key::UPLOADS_NAME;
use protocol::object::{self, AccessKey, KeyRequest, List, Op, Read, Reading, Refusal};
use protocol::{Errno, InodeId, SessionId};

/// Access keys in one page.
const KEYS_PAGE_MAX: usize = 16;

/// The inodes on the way to these keys and this upload.
fn ways(
    state: &dyn View,
    context: &object::Context,
    keys: &[&str],
    upload: Option<&str>,
) -> Result<Vec<InodeId>, StoreError> {
    let mut inodes = Tree(state).way(context, upload.into_iter().flat_map(|id| [UPLOADS_NAME, id]))?;
    for key in keys.iter().take(object::DELETED_NAMES_MAX) {
        inodes.extend(Tree(state).way(context, key.split('/'))?.into_iter().skip(2));
    }
    Ok(inodes)
}

/// The sessions whose write leases and write-behind leases `op` may recall.
fn deferring(state: &dyn View, context: &object::Context, op: &Op) -> Result<Vec<SessionId>, StoreError> {
    let mut sessions = Vec::new();
    for id in ways(state, context, &op.keys(), op.upload())? {
        sessions.extend(holder(state, id)?);
        if let Some(inode) = Tree(state).inode(id)? {
            sessions.extend(writers(state, &inode)?.into_iter().chain(inode.deferred_by));
        }
    }
    Ok(sessions)
}

pub(crate) struct ChangeObjects<'a> {
    pub(crate) context: &'a object::Context,
    pub(crate) op: &'a Op,
}

impl Operation for ChangeObjects<'_> {
    type Outcome = MetaReply;
    const UPDATES_SENDER: bool = false;

    fn guard(&mut self, guard: &Guard<'_>) -> Verdict {
        guard.superuser()
    }

    fn subjects(&self) -> Subjects<'_> {
        Subjects::default()
    }

    fn admit(&mut self, cx: &mut Context<'_>, sender: Sender) -> Result<(), MetaError> {
        admit_objects(cx, sender.session, self.context, self.op)
    }

    fn prepare(&mut self, prep: &mut Prep<'_>, session: SessionId) -> Result<MetaReply, PrepError> {
        Ok(pipeline::pack(&change_objects(prep, session, self.context, self.op)?))
    }

    fn growth(&self) -> Growth {
        if self.op.only_removes() { Growth::IntoTrash } else { Growth::Limited }
    }

    fn answer(self, _: &mut Context<'_>, _: Sender, attempt: Attempt<MetaReply>) -> Ending {
        Ok(Step::Answer(Reply::ObjectsChanged(pipeline::unpack(attempt)?)))
    }
}

impl Downloads {
    /// Once a read of committed state is linearizable.
    pub(crate) fn read_objects(
        &mut self,
        cx: &mut Context<'_>,
        client: ClientId,
        context: &object::Context,
        read: &Read,
        ticket: Option<QueueTicket>,
    ) -> Flow {
        let session = cx.replica.session(client)?;
        let read = self.read_settled(cx, session, context, read, false);
        match leases::queue_or_leave(cx, session, ticket, read.as_ref().err()) {
            Some(queued) => Ok(Next::Answer(queued)),
            None => read.map(|reading| Next::Answer(Reply::ObjectsRead(reading))),
        }
    }

    fn read_settled(
        &mut self,
        cx: &mut Context<'_>,
        session: SessionId,
        context: &object::Context,
        read: &Read,
        is_public: bool,
    ) -> Result<Result<Reading, Refusal>, MetaError> {
        if let Read::Public(asked) = read {
            let allowed = split(public::check_policy(Tree(&cx.replica.machine.committed()), context, asked));
            return match cx.replica.stored(allowed)? {
                Ok(read) => self.read_settled(cx, session, context, &read, true),
                Err(refusal) => Ok(Err(refusal)),
            };
        }
        if cx.replica.machine.has_write_behind() {
            let state = cx.replica.machine.committed();
            let inodes = match read {
                Read::Confirm(version) => Ok(vec![version.inode]),
                Read::Head(key) | Read::Get(key) | Read::Target(key, _) | Read::InSnapshot(key) => {
                    ways(&state, context, &[key], None)
                }
                Read::Upload { id, .. } => ways(&state, context, &[], Some(id)),
                Read::Committed(_) => Ok(Vec::new()),
                Read::Settings => Ok(vec![context.root]),
                _ => ways(&state, context, &[], None),
            };
            drop(state);
            for inode in cx.replica.stored(inodes)? {
                leases::check_read(cx, session, Subjects::inode(inode))?;
            }
        }
        if is_public {
            let allowed = split(public::check_modes(Tree(&cx.replica.machine.committed()), context, read));
            if let Err(refusal) = cx.replica.stored(allowed)? {
                return Ok(Err(refusal));
            }
        }
        if let Read::List(asked) = read {
            return list_objects(cx, session, context, asked, is_public);
        }
        let grown = match read {
            Read::Confirm(version) => {
                let found = Tree(&cx.replica.machine.committed()).inode(version.inode);
                let now = cx.replica.stored(found)?.map_or(0, |inode| inode.modified);
                Some(Read::Confirm(self.grown(*version, now)))
            }
            _ => None,
        };
        let reading = split(
            Reader { tree: Tree(&cx.replica.machine.committed()), session, context }
                .read(grown.as_ref().unwrap_or(read)),
        );
        if let (Read::Get(_), Ok(Ok(Reading::Object(object, None)))) = (read, &reading) {
            self.begin(object.version);
        }
        reading.map_err(|error| files::refuse_read(cx, error))
    }
}

/// *Busy*, with a recall, if a mount may have deferred changes of what `op` depends on.
fn admit_objects(
    cx: &mut Context<'_>,
    session: SessionId,
    context: &object::Context,
    op: &Op,
) -> Result<(), MetaError> {
    if matches!(op, Op::Expire(..) | Op::ExpireUpload(_)) {
        let found = deferring(&cx.replica.machine.proposed(), context, op);
        if cx.replica.stored(found)?.into_iter().any(|holder| cx.mounts.is_stale(holder)) {
            return Err(Errno::EAGAIN.into());
        }
    }
    if !cx.replica.machine.has_write_behind() {
        return Ok(());
    }
    let inodes = ways(&cx.replica.machine.proposed(), context, &op.keys(), op.upload());
    let inodes = cx.replica.stored(inodes)?;
    inodes.iter().try_for_each(|inode| leases::check_change(cx, session, Subjects::inode(*inode)))?;
    match (op, inodes.get(1)) {
        (Op::DeleteBucket, Some(bucket)) => leases::recall_below(cx, *bucket, Deferrals::All).map(drop),
        _ => Ok(()),
    }
}

fn list_objects(
    cx: &mut Context<'_>,
    session: SessionId,
    context: &object::Context,
    asked: &List,
    is_public: bool,
) -> Result<Result<Reading, Refusal>, MetaError> {
    let state = cx.replica.machine.committed();
    let listing = split(
        Tree(&state).bucket(context).and_then(|bucket| Ok(list(Tree(&state), bucket, asked, is_public)?)),
    );
    drop(state);
    let Listing { page, seen, unsettled } = match cx.replica.stored(listing)? {
        Ok(listing) => listing,
        Err(refusal) => return Ok(Err(refusal)),
    };
    let leased = seen
        .iter()
        .map(|inode| leases::hiding_lease(cx.replica, session, Subjects::inode(*inode)))
        .find_map(Result::transpose);
    if cx.replica.stored(leased.transpose())?.is_some() {
        // One lease after the other would never end beside a busy mount.
        leases::recall_below(cx, seen[0], Deferrals::Names)?;
        seen.iter().try_for_each(|inode| leases::check_read(cx, session, Subjects::inode(*inode)))?;
    }
    if !unsettled.is_empty() {
        leases::recall_writers(
            cx,
            unsettled.into_iter().map(|(holder, inode)| (holder, Push::Settle(inode))),
        );
        return Err(MetaError::Busy);
    }
    Ok(Ok(Reading::Listing(page)))
}

pub(crate) fn access_keys(cx: &mut Context<'_>, client: ClientId, request: KeyRequest) -> Flow {
    cx.replica.session(client)?;
    let done = |()| Step::Answer(Reply::AccessKeys(Vec::new()));
    match request {
        KeyRequest::Add(new) => {
            pipeline::change(cx, Growth::Exempt, |prep| add_access_key(prep, &new, None), done)
        }
        KeyRequest::AddWithTerms(new, terms) => {
            pipeline::change(cx, Growth::Exempt, |prep| add_access_key(prep, &new, Some(&terms)), done)
        }
        KeyRequest::Delete(id) => {
            pipeline::change(cx, Growth::Exempt, |prep| delete_access_key(prep, &id), done)
        }
        request => cx.confirm_read(move |cx| read_access_keys(cx, &request)),
    }
}

/// Once a read of committed state is linearizable.
fn read_access_keys(cx: &mut Context<'_>, request: &KeyRequest) -> Flow {
    if let KeyRequest::FindWithTerms(id) = request {
        let found = Tree(&cx.replica.machine.committed()).access_key(id);
        return Ok(Next::Answer(Reply::AccessKeyWithTerms(cx.replica.stored(found)?.map(Box::new))));
    }
    let state = cx.replica.machine.committed();
    let found = match request {
        KeyRequest::Find(id) => load(&state, &key::access_key(id)).map(Vec::from_iter),
        KeyRequest::List(after) => {
            let from = [&key::access_key(after)[..], &[0]].concat();
            state.scan(&from, &[key::ACCESS_KEY + 1], KEYS_PAGE_MAX).and_then(|rows| {
                let keys = rows.iter().filter_map(|(row, _)| load::<AccessKey>(&state, row).transpose());
                keys.map(|found| Ok(AccessKey { secret: String::new(), ..found? })).collect()
            })
        }
        _ => return Err(MetaError::Refused("this server does not know the request".into())),
    };
    drop(state);
    Ok(Next::Answer(Reply::AccessKeys(cx.replica.stored(found)?)))
}
