//! The write leases of one mount as its messages show them, and whether its chunk writes rest on them.

use std::collections::BTreeMap;

use protocol::call::{Call, Reply, Request, Response};
use protocol::data::DataRequest;
use protocol::lease::WriteMode;
use protocol::{InodeId, MapEpoch};

use super::invariant::{Exercised, Invariant};

/// By file: the fence in the first grant since the lease was last returned.
#[derive(Default)]
pub(super) struct Grants(BTreeMap<InodeId, MapEpoch>);

impl Grants {
    /// The leader's answer has reached the mount.
    pub(super) fn answered(&mut self, response: &Response) {
        if let Ok(Reply::Leased(grant, _)) = response
            && let Some(view) = grant.view.as_ref().filter(|_| grant.mode != WriteMode::None)
        {
            self.0.entry(view.attr.inode).or_insert(grant.fence);
        }
    }

    /// The mount has sent a call.
    pub(super) fn called(&mut self, call: &Call) {
        if let Request::ChangeLease { change, .. } = &call.request
            && change.mode == WriteMode::None
        {
            self.0.remove(&change.inode);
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
        match self.0.get(&inode) {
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
