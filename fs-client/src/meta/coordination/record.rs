//! A record of a queue that this process works on.

use super::Claim;
use crate::meta::{MetaClient, MetaFailure};
use bytes::Bytes;
use protocol::EntryName;
use protocol::coordination::Target;
use std::rc::Rc;

/// Nobody else gets the record until it is given back or the session ends. Only
/// [`acknowledge`](Self::acknowledge) deletes it.
pub struct QueueRecord {
    meta: Rc<MetaClient>,
    claim: Claim,
    bytes: Bytes,
}

impl QueueRecord {
    /// Takes the oldest free record; without `wait`, EAGAIN if there is none. A wait whose session expires queues again.
    /// After a cancelled call, close the session: that gives back whatever was taken.
    pub async fn take(meta: &Rc<MetaClient>, queue: EntryName, wait: bool) -> Result<Self, MetaFailure> {
        loop {
            let taking = async {
                let claim = Claim::make(meta, Target::Record(queue.clone()), wait).await?;
                Ok(Self { meta: meta.clone(), bytes: claim.granted().await?, claim })
            };
            match taking.await {
                Err(MetaFailure::SessionLost) => {}
                taken => return taken,
            }
        }
    }

    /// Its contents.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Resolves when another consumer may get the record within a tenth of the session timeout.
    pub async fn lost(&self) {
        self.meta.session_in_doubt(self.claim.generation).await;
    }

    /// Deletes the record. After an error it may be delivered again.
    pub async fn acknowledge(self) -> Result<(), MetaFailure> {
        self.claim.try_release(true).await.map(drop)
    }

    /// Gives the record to the next consumer.
    pub async fn give_back(self) {
        self.claim.release(false).await;
    }
}
