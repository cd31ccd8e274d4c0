//! A claim of the session: a place in a queue or at a barrier, a service instance, or the use of a token.

use super::WRONG_REPLY;
use crate::meta::{MetaClient, MetaFailure};
use bytes::Bytes;
use protocol::coordination::{ClaimState, Op, Read, Reading, Target};
use protocol::meta::MetaReply;
use std::cell::Cell;
use std::rc::Rc;
use tokio::sync::Notify;

/// It lasts until it is [released](Self::release) or its session ends.
pub(crate) struct Claim {
    meta: Rc<MetaClient>,
    number: u64,
    pub(super) generation: u64,
    notice: Rc<Notify>,
    /// The attachment on which its next change will be announced. `None` if its state has to be read.
    current_on: Cell<Option<u64>>,
    /// It did not have to wait.
    pub(crate) was_granted: bool,
}

impl Claim {
    /// Must not be cancelled, or the claim is never released.
    pub(crate) async fn make(meta: &Rc<MetaClient>, target: Target, wait: bool) -> Result<Self, MetaFailure> {
        let number = meta.listeners.last_claim.get() + 1;
        meta.listeners.last_claim.set(number);
        let mut claim = Self {
            meta: meta.clone(),
            number,
            generation: meta.generation(),
            notice: Rc::default(),
            current_on: Cell::new(None),
            was_granted: false,
        };
        meta.listeners.claims.borrow_mut().insert(number, claim.notice.clone());
        let attachment = meta.attachments();
        match meta.coordinate(Some(claim.generation), Op::Claim { number, target, wait }).await? {
            MetaReply::Granted { fence, .. } => {
                meta.note_fence(fence);
                claim.was_granted = true;
            }
            _ => claim.current_on.set(Some(attachment)),
        }
        Ok(claim)
    }

    /// Whether its session still lives, as far as this client knows.
    pub(crate) fn has_session(&self) -> bool {
        self.meta.generation() == self.generation
    }

    /// Waits for the grant, and returns the record if it is for one. It may be cancelled.
    pub(crate) async fn granted(&self) -> Result<Bytes, MetaFailure> {
        match self.state_other_than(|state| *state == ClaimState::Waiting).await? {
            ClaimState::Granted(record) => Ok(record),
            _ => Err(MetaFailure::SessionLost),
        }
    }

    /// Resolves when it is revoked or lost, or its state cannot be read.
    pub(crate) async fn ended(&self) {
        let _ = self.state_other_than(|state| *state != ClaimState::Ended).await;
    }

    async fn state_other_than(&self, is_passing: fn(&ClaimState) -> bool) -> Result<ClaimState, MetaFailure> {
        loop {
            if let Some(attachment) = self.current_on.get() {
                tokio::select! {
                    biased;
                    () = self.notice.notified() => {}
                    () = self.meta.attachment_ended(attachment) => {}
                }
                self.current_on.set(None);
            }
            match self.meta.read_on_attachment(Read::Claim(self.number)).await? {
                _ if !self.has_session() => return Err(MetaFailure::SessionLost),
                (attachment, Reading::Claim(state)) if is_passing(&state) => {
                    self.current_on.set(Some(attachment))
                }
                (_, Reading::Claim(state)) => return Ok(state),
                _ => return Err(WRONG_REPLY),
            }
        }
    }

    /// Sets the value of an instance.
    pub(crate) async fn update(&self, value: Bytes) -> Result<(), MetaFailure> {
        self.meta.coordinate(Some(self.generation), Op::Update(self.number, value)).await.map(drop)
    }

    /// As [`release`](Self::release), for a caller that has to know whether it worked.
    pub(crate) async fn try_release(&self, consume: bool) -> Result<bool, MetaFailure> {
        let reply =
            self.meta.coordinate(Some(self.generation), Op::Release { number: self.number, consume }).await?;
        Ok(matches!(reply, MetaReply::Granted { .. }))
    }

    /// Ends it; with `consume`, its record too. Returns whether it had been granted.
    pub(crate) async fn release(&self, consume: bool) -> bool {
        match self.try_release(consume).await {
            Ok(was_granted) => was_granted,
            Err(MetaFailure::SessionLost) => false,
            Err(failure) => {
                tracing::warn!(%failure, "a claim was not released, and lasts until the session ends");
                false
            }
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.meta.listeners.claims.borrow_mut().remove(&self.number);
    }
}
