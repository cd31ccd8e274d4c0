//! A cursor in the event log. It reads a page, and at the end of the log waits for the leader's notice.

use super::{WRONG_REPLY, ZnodeFailure};
use crate::meta::{Attachment, MetaClient};
use crate::watch;
use protocol::InodeId;
use protocol::call::{Reply, Request};
use protocol::znode::Event;
use std::collections::VecDeque;
use std::rc::Rc;

/// What a [`Watch`] yields.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Watched {
    /// A change. The events of one transaction share their revision.
    #[non_exhaustive]
    Event {
        /// The revision of its transaction.
        revision: u64,
        /// What happened.
        event: Event,
    },
    /// Events were trimmed from the log before they were read. Read the znodes of interest again.
    #[non_exhaustive]
    Gap {
        /// The watch is complete up to this revision.
        after: u64,
    },
}

/// The changes of all znodes, in order and each once, across changes of leader and session. It buffers one page.
pub struct Watch {
    meta: Rc<MetaClient>,
    notices: watch::Receiver<()>,
    /// The revision up to which the log was read.
    through: u64,
    buffered: VecDeque<Watched>,
    /// The attachment on which the end of the log was reached: its leader announces the next event.
    armed_on: Option<u64>,
}

impl Watch {
    pub(super) async fn start(meta: Rc<MetaClient>, after: Option<u64>) -> Result<Self, ZnodeFailure> {
        let (notices, through) = (meta.znode_notices.subscribe(), after.unwrap_or(0));
        let mut watch = Self { meta, notices, through, buffered: VecDeque::new(), armed_on: None };
        watch.read_page(after).await?;
        Ok(watch)
    }

    /// A revision from which another watch would miss nothing that this one has yet to yield. In the middle of a
    /// transaction's events, the other one repeats the first of them.
    pub fn position(&self) -> u64 {
        match self.buffered.front() {
            Some(Watched::Event { revision, .. }) => revision.saturating_sub(1),
            Some(Watched::Gap { after }) => *after,
            None => self.through,
        }
    }

    /// Waits for the next event or gap. Cancelling the call loses nothing.
    pub async fn next(&mut self) -> Result<Watched, ZnodeFailure> {
        loop {
            if let Some(next) = self.buffered.pop_front() {
                return Ok(next);
            }
            if let Some(armed_on) = self.armed_on {
                let mut attachments = self.meta.attachment.subscribe();
                let has_ended =
                    |now: &Option<Attachment>| now.as_ref().is_none_or(|now| now.number != armed_on);
                tokio::select! {
                    biased;
                    _ = self.notices.changed() => {}
                    _ = attachments.wait_for(has_ended) => {}
                }
                self.armed_on = None;
            }
            self.read_page(Some(self.through)).await?;
        }
    }

    async fn read_page(&mut self, after: Option<u64>) -> Result<(), ZnodeFailure> {
        // Before the request, because the notice may overtake the page.
        self.notices.mark_unchanged();
        let (attachment, reply) = self.meta.call(Request::ZnodeEvents(after), InodeId(0)).await?;
        let Reply::ZnodeEvents(page) = reply else { return Err(WRONG_REPLY) };
        let page = page.map_err(|error| ZnodeFailure::refused(0, "/", error))?;
        self.buffered.extend(page.has_gap.then_some(Watched::Gap { after: self.through }));
        self.buffered
            .extend(page.events.into_iter().map(|(revision, event)| Watched::Event { revision, event }));
        self.through = self.through.max(page.through);
        self.armed_on = page.is_last.then_some(attachment);
        Ok(())
    }
}
