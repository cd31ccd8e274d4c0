//! The leader serves [objects](protocol::object): it has mounts commit what they defer, and then reads.

use super::flow::{Flow, Next, Step};
use super::lease::behind::Subjects;
use super::lease::subtree::Deferrals;
use super::{ClientId, Turn};
use crate::state::key;
use crate::state::layers::{Disk, StoreError, View};
use crate::state::prep::load;
use crate::tree::leases::{holder, writers};
use crate::tree::object::list::list;
use crate::tree::object::{self, Listing, Reader, Tree, split};
use protocol::call::{QueueTicket, Reply};
use protocol::meta::{MetaError, Push};
use protocol::object::key::UPLOADS_NAME;
use protocol::object::{AccessKey, Context, KeyRequest, List, Op, Read, Reading, Refusal};
use protocol::{Errno, InodeId, SessionId, version};

/// Access keys in one page.
const KEYS_PAGE_MAX: usize = 16;

/// A read that waits to be linearizable.
#[derive(Debug)]
pub(super) struct ObjectRead {
    pub(super) context: Context,
    pub(super) read: Read,
    pub(super) ticket: Option<QueueTicket>,
}

/// The inodes on the way to these keys and this upload.
fn ways(
    state: &dyn View,
    context: &Context,
    keys: &[&str],
    upload: Option<&str>,
) -> Result<Vec<InodeId>, StoreError> {
    let mut inodes = Tree(state).way(context, upload.into_iter().flat_map(|id| [UPLOADS_NAME, id]))?;
    for key in keys.iter().take(protocol::object::DELETED_NAMES_MAX) {
        inodes.extend(Tree(state).way(context, key.split('/'))?.into_iter().skip(2));
    }
    Ok(inodes)
}

/// The sessions whose write leases and write-behind leases `op` may recall.
fn deferring(state: &dyn View, context: &Context, op: &Op) -> Result<Vec<SessionId>, StoreError> {
    let mut sessions = Vec::new();
    for id in ways(state, context, &op.keys(), op.upload())? {
        sessions.extend(holder(state, id)?);
        if let Some(inode) = Tree(state).inode(id)? {
            sessions.extend(writers(state, &inode)?.into_iter().chain(inode.deferred_by));
        }
    }
    Ok(sessions)
}

impl<D: Disk, T> Turn<'_, D, T> {
    fn check_objects_exist(&self) -> Result<(), MetaError> {
        if self.core.machine.cluster_version() < version::OBJECTS {
            let why = "objects need every server upgraded; run 'zabfs upgrade finish' then";
            return Err(MetaError::Refused(why.into()));
        }
        Ok(())
    }

    /// *Busy*, with a recall, if a mount may have deferred changes of what `op` depends on.
    pub(super) fn admit_objects(
        &mut self,
        session: SessionId,
        context: &Context,
        op: &Op,
    ) -> Result<(), MetaError> {
        self.check_objects_exist()?;
        if matches!(op, Op::Expire(..) | Op::ExpireUpload(_)) {
            let found = deferring(&self.core.machine.proposed(), context, op);
            if self.core.stored(found)?.into_iter().any(|holder| self.core.leader.mounts.is_stale(holder)) {
                return Err(Errno::EAGAIN.into());
            }
        }
        if !self.core.machine.has_write_behind() {
            return Ok(());
        }
        let inodes = ways(&self.core.machine.proposed(), context, &op.keys(), op.upload());
        let inodes = self.core.stored(inodes)?;
        inodes.iter().try_for_each(|inode| self.check_change(session, Subjects::inode(*inode)))?;
        match (op, inodes.get(1)) {
            (Op::DeleteBucket, Some(bucket)) => self.recall_below(*bucket, Deferrals::All),
            _ => Ok(()),
        }
    }

    /// Once a read of committed state is linearizable.
    pub(super) fn read_objects(&mut self, client: ClientId, asked: &ObjectRead) -> Flow {
        let session = self.session(client)?;
        self.check_objects_exist()?;
        let read = self.read_settled(session, &asked.context, &asked.read, false);
        match self.queue_or_leave(session, asked.ticket, read.as_ref().err()) {
            Some(queued) => Ok(Next::Answer(queued)),
            None => read.map(|reading| Next::Answer(Reply::ObjectsRead(reading))),
        }
    }

    fn read_settled(
        &mut self,
        session: SessionId,
        context: &Context,
        read: &Read,
        is_public: bool,
    ) -> Result<Result<Reading, Refusal>, MetaError> {
        if let Read::Public(asked) = read {
            let allowed = split(object::check_policy(Tree(&self.core.machine.committed()), context, asked));
            return match self.core.stored(allowed)? {
                Ok(read) => self.read_settled(session, context, &read, true),
                Err(refusal) => Ok(Err(refusal)),
            };
        }
        if self.core.machine.has_write_behind() {
            let state = self.core.machine.committed();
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
            for inode in self.core.stored(inodes)? {
                self.check_read(session, Subjects::inode(inode))?;
            }
        }
        if is_public {
            let allowed = split(object::check_modes(Tree(&self.core.machine.committed()), context, read));
            if let Err(refusal) = self.core.stored(allowed)? {
                return Ok(Err(refusal));
            }
        }
        if let Read::List(asked) = read {
            return self.list_objects(session, context, asked, is_public);
        }
        let grown = match read {
            Read::Confirm(version) => {
                let found = Tree(&self.core.machine.committed()).inode(version.inode);
                let now = self.core.stored(found)?.map_or(0, |inode| inode.modified);
                Some(Read::Confirm(self.core.leader.downloads.grown(*version, now)))
            }
            _ => None,
        };
        let reading = split(
            Reader { tree: Tree(&self.core.machine.committed()), session, context }
                .read(grown.as_ref().unwrap_or(read)),
        );
        if let (Read::Get(_), Ok(Ok(Reading::Object(object, None)))) = (read, &reading) {
            self.core.leader.downloads.begin(object.version);
        }
        reading.map_err(|error| self.refuse_read(error))
    }

    fn list_objects(
        &mut self,
        session: SessionId,
        context: &Context,
        asked: &List,
        is_public: bool,
    ) -> Result<Result<Reading, Refusal>, MetaError> {
        let state = self.core.machine.committed();
        let listing = split(
            Tree(&state).bucket(context).and_then(|bucket| Ok(list(Tree(&state), bucket, asked, is_public)?)),
        );
        drop(state);
        let Listing { page, seen, unsettled } = match self.core.stored(listing)? {
            Ok(listing) => listing,
            Err(refusal) => return Ok(Err(refusal)),
        };
        let leased = seen
            .iter()
            .map(|inode| self.core.hiding_lease(session, Subjects::inode(*inode)))
            .find_map(Result::transpose);
        if self.core.stored(leased.transpose())?.is_some() {
            // One lease after the other would never end beside a busy mount.
            self.recall_below(seen[0], Deferrals::Names)?;
            seen.iter().try_for_each(|inode| self.check_read(session, Subjects::inode(*inode)))?;
        }
        if !unsettled.is_empty() {
            self.recall_writers(unsettled.into_iter().map(|(holder, inode)| (holder, Push::Settle(inode))));
            return Err(MetaError::Busy);
        }
        Ok(Ok(Reading::Listing(page)))
    }

    pub(super) fn access_keys(&mut self, client: ClientId, request: KeyRequest) -> Flow {
        self.session(client)?;
        self.check_objects_exist()?;
        let done = |()| Step::Answer(Reply::AccessKeys(Vec::new()));
        match request {
            KeyRequest::Add(new) => self.change(|prep| object::add_access_key(prep, &new, None), done),
            KeyRequest::AddWithTerms(..) if self.core.machine.cluster_version() < version::GATEWAYS => Err(MetaError::Refused(
                "imported and append-only keys need every server upgraded; run 'zabfs upgrade finish' then".into(),
            )),
            KeyRequest::AddWithTerms(new, terms) => self.change(|prep| object::add_access_key(prep, &new, Some(&terms)), done),
            KeyRequest::Delete(id) => self.change(|prep| object::delete_access_key(prep, &id), done),
            request => self.confirm_read(client, Step::ReadAccessKeys(request)),
        }
    }

    /// Once a read of committed state is linearizable.
    pub(super) fn read_access_keys(&mut self, request: &KeyRequest) -> Flow {
        if let KeyRequest::FindWithTerms(id) = request {
            let found = Tree(&self.core.machine.committed()).access_key(id);
            return Ok(Next::Answer(Reply::AccessKeyWithTerms(self.core.stored(found)?.map(Box::new))));
        }
        let state = self.core.machine.committed();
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
        Ok(Next::Answer(Reply::AccessKeys(self.core.stored(found)?)))
    }
}
