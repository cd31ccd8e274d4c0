//! The driver of [tails](protocol::batch::Tail): a caller hands its change to the task that sends batches.

use super::{Attempt, MetaClient, MetaFailure, Qualified};
use crate::core::behind::Carrier;
use crate::core::cache::Targets;
use crate::os;
use protocol::batch::{Batch, Tail};
use protocol::call::{Call, Reply, Request};
use protocol::meta::{MetaReply, WriteOp};
use protocol::terms::Extras;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::sync::oneshot;

struct Waiting {
    tail: Tail,
    targets: Targets,
    /// It gets `None` if the tail was not executed, and is dropped with the session.
    reply: oneshot::Sender<Option<MetaReply>>,
}

/// The tails that have not left, by their batch.
#[derive(Default)]
pub(super) struct Tails(RefCell<BTreeMap<u64, Waiting>>);

impl Tails {
    /// The session is lost.
    pub(super) fn lose(&self) {
        self.0.take();
    }

    /// Commits a change with the open batch, if that saves a commit. `None` if it has not taken effect, for whatever reason.
    /// A creation's handle is open afterwards.
    pub(super) async fn submit(
        &self,
        client: &MetaClient,
        change: &Qualified,
    ) -> Result<Option<MetaReply>, MetaFailure> {
        let carried = || client.behind.change(|core| core.carry(os::boottime(), &change.op));
        let Some(Carrier { batch, created }) = client.is_reachable().then(carried).flatten() else {
            return Ok(None);
        };
        let Qualified { mut op, qualifier, preconditions, .. } = change.clone();
        let targets = Targets::of(&op);
        let _changing = client.behind.begin_change(&targets);
        let handle =
            if let WriteOp::Create { handle, .. } = &mut op { created.zip(handle.take()) } else { None };
        // Now, because the lease may be returned before this task wakes.
        handle.into_iter().for_each(|(inode, handle)| client.cover_handle(inode, handle));
        let (reply, answer) = oneshot::channel();
        let tail = Tail { op, qualifier, preconditions, created };
        self.0.borrow_mut().insert(batch, Waiting { tail, targets: targets.of_tail(), reply });
        let reply = answer.await.map_err(|_| MetaFailure::SessionLost)?;
        if let Some((inode, handle)) = handle.filter(|_| reply.is_none()) {
            client.behind.change(|core| core.note_refused_file(os::boottime()));
            if client.close_locally(inode, handle) {
                client.report_closed(vec![(inode, handle)]);
            }
        }
        Ok(reply)
    }

    /// Sends the batch in flight with its tail. `false` if it has to be sent alone: it has none, or that failed.
    pub(super) async fn send(
        &self,
        client: &Rc<MetaClient>,
        generation: u64,
        batch: &Batch,
        extras: &Extras,
    ) -> bool {
        let number = client.behind.get().oldest_batch();
        let waiting = self.0.borrow_mut().remove(&number);
        let Some(Waiting { tail, targets, reply }) = waiting else { return false };
        if !matches!(tail.op, WriteOp::Create { .. }) {
            client.announce_leased_handles();
        }
        let call = |sequence, low_water| {
            let (batch, extras, tail) = (batch.clone(), extras.clone(), Box::new(tail.clone()));
            Call::from(Request::BatchWithTail { sequence, low_water, batch, extras, tail })
        };
        let done = |reply| match reply {
            Reply::BatchedWithTail(.., tail) => Some(Some(tail.0)),
            Reply::BatchedWithTerms(..) => Some(None),
            _ => None,
        };
        let (is_committed, answer) = match client.attempt(Some(generation), targets, call, done).await {
            Ok(Attempt::Done(answer)) => (true, answer),
            _ if client.generation() != generation => return true,
            _ => (false, None),
        };
        let _ = reply.send(answer);
        is_committed
    }
}
