//! Calls about [objects](protocol::object). They wait while there is no leader.

use super::{Attempt, MetaClient, MetaFailure};
use crate::backoff::Backoff;
use crate::core::cache::Targets;
use futures_util::future::LocalBoxFuture;
use protocol::InodeId;
use protocol::call::{Call, Reply, Request};
use protocol::object::{AccessKey, Context, KeyRequest, KeyTerms, Op, Outcome, Read, Reading, Refusal};
use std::rc::Rc;

const WRONG_REPLY: MetaFailure = MetaFailure::Unexpected("a request about objects");

impl MetaClient {
    /// Changes objects, exactly once.
    pub(crate) fn change_objects<'a>(
        self: &'a Rc<Self>,
        context: &'a Context,
        op: &'a Op,
    ) -> LocalBoxFuture<'a, Result<Result<Outcome, Refusal>, MetaFailure>> {
        Box::pin(async move {
            let (mut backoff, mut ticket) = (Backoff::short(), None);
            loop {
                let place = ticket.take();
                let call = |sequence, low_water| {
                    Call::new(
                        Request::ChangeObjects {
                            sequence,
                            low_water,
                            context: context.clone(),
                            op: op.clone(),
                        },
                        place,
                    )
                };
                let done =
                    |reply| if let Reply::ObjectsChanged(outcome) = reply { Some(outcome) } else { None };
                // No targets: the leader recalls this session's read leases like any other's.
                match self.attempt(None, Targets::default(), call, done).await? {
                    Attempt::Done(outcome) => return Ok(outcome),
                    Attempt::Busy => backoff.wait().await,
                    Attempt::Queued(wait) => {
                        ticket = Some(wait.ticket);
                        wait.woken().await;
                    }
                }
            }
        })
    }

    pub(crate) fn read_objects(
        &self,
        context: Context,
        read: Read,
    ) -> LocalBoxFuture<'_, Result<Result<Reading, Refusal>, MetaFailure>> {
        Box::pin(async move {
            // A lost session is reported where changes are synced, and reading goes on.
            let _ = self.commit_deferred().await;
            match self.call(Request::ReadObjects(context, read), InodeId(0)).await?.1 {
                Reply::ObjectsRead(reading) => Ok(reading),
                _ => Err(WRONG_REPLY),
            }
        })
    }

    /// The access key with this id, and its terms.
    pub async fn access_key(&self, id: String) -> Result<Option<(AccessKey, Option<KeyTerms>)>, MetaFailure> {
        match self.call(Request::AccessKeys(KeyRequest::FindWithTerms(id)), InodeId(0)).await?.1 {
            Reply::AccessKeyWithTerms(found) => Ok(found.map(|found| *found)),
            _ => Err(WRONG_REPLY),
        }
    }

    /// Makes one request about the access keys of S3 clients.
    pub async fn access_keys(&self, request: KeyRequest) -> Result<Vec<AccessKey>, MetaFailure> {
        match self.call(Request::AccessKeys(request), InodeId(0)).await?.1 {
            Reply::AccessKeys(keys) => Ok(keys),
            _ => Err(WRONG_REPLY),
        }
    }
}
