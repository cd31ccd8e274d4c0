//! The write leases and staging tickets of one mount as its messages show them, and whether its chunk writes rest on them.

use std::collections::BTreeMap;

use protocol::call::{Call, Reply, Request, Response};
use protocol::data::DataRequest;
use protocol::lease::WriteMode;
use protocol::meta::WriteOp;
use protocol::{InodeId, MapEpoch};

use super::invariant::{Exercised, Invariant};

#[derive(Default)]
pub(super) struct Grants {
    /// By file: the fence in the first grant since the lease was last returned.
    leases: BTreeMap<InodeId, MapEpoch>,
    /// Likewise for a ticket, until the file's size is sent or the mount gives up staging.
    tickets: BTreeMap<InodeId, MapEpoch>,
}

impl Grants {
    /// The leader's answer has reached the mount.
    pub(super) fn answered(&mut self, response: &Response) {
        if let Ok(Reply::Leased(grant, _) | Reply::LeasedWithStamp(grant, ..)) = response
            && let Some(view) = grant.view.as_ref().filter(|_| grant.mode != WriteMode::None)
        {
            self.leases.entry(view.attr.inode).or_insert(grant.fence);
        }
        if let Ok(Reply::BatchedWithTerms(batched, terms) | Reply::BatchedWithTail(batched, terms, _)) =
            response
        {
            for (inode, _) in terms.staging.iter().flat_map(|staging| &staging.tickets) {
                self.tickets.entry(*inode).or_insert(batched.stamp.fence);
            }
        }
    }

    /// The mount has sent a call.
    pub(super) fn called(&mut self, call: &Call) {
        if let Request::ChangeLease { change, .. } = &call.request
            && change.mode == WriteMode::None
        {
            self.leases.remove(&change.inode);
        }
        if let Request::ExtendedBatch { batch, extras, .. } | Request::BatchWithTail { batch, extras, .. } =
            &call.request
        {
            for change in &batch.changes {
                if let WriteOp::CommitWrite { inode, .. } = change.op {
                    self.tickets.remove(&inode);
                }
            }
            if extras.staging.is_none() {
                self.tickets.clear();
            }
        }
    }

    /// The mount has sent a request to a data server.
    pub(super) fn check(
        &self,
        mount: u32,
        request: &DataRequest,
        exercised: &mut Exercised,
    ) -> Result<(), String> {
        let (DataRequest::Write { context, .. } | DataRequest::Zero { context, .. }) = request else {
            return Ok(());
        };
        let (inode, shown) = (context.object.inode, context.fence);
        let ticket =
            self.tickets.get(&inode).filter(|_| context.object.chunk == 0 && context.truncations.is_empty());
        match self.leases.get(&inode).or(ticket) {
            None => Err(Invariant::ChunkWritesHaveALease.violated(&format!("mount {mount} writes {inode}"))),
            Some(fence) if shown < *fence => Err(Invariant::ChunkWritesShowTheFence.violated(&format!(
                "mount {mount} writes {inode} with {shown:?}, and was granted {fence:?}"
            ))),
            Some(fence) => {
                exercised.note(Invariant::ChunkWritesHaveALease, true);
                exercised.note(Invariant::ChunkWritesShowTheFence, *fence > MapEpoch::default());
                Ok(())
            }
        }
    }
}
