//! A cursor in the change log of the tree.

use super::WRONG_REPLY;
use crate::meta::{MetaClient, MetaFailure};
use crate::{os, watch};
use protocol::coordination::watch::{Cursor, Event, RETENTION_S, User};
use protocol::coordination::{Op, Read, Reading};
use protocol::meta::MetaReply;
use std::rc::Rc;
use std::time::Duration;

/// How often the leader is told that the path is still watched.
const RENEW_EVERY: Duration = Duration::from_secs(RETENTION_S as u64 / 12);

/// The changes at and below one path, in order and each once, across changes of leader and session.
pub struct TreeWatch {
    meta: Rc<MetaClient>,
    cursor: Cursor,
    notices: watch::Receiver<()>,
    /// On CLOCK_BOOTTIME.
    renewed: Duration,
    /// The attachment on which the end of the log was reached: its leader announces the next change.
    armed_on: Option<u64>,
}

impl TreeWatch {
    /// Follows the changes after a revision, or from now on, that `user` may see. `path` must be
    /// [normalized](protocol::coordination::watch::normalize).
    pub async fn start(
        meta: &Rc<MetaClient>,
        path: Vec<u8>,
        after: Option<u64>,
        user: User,
    ) -> Result<Self, MetaFailure> {
        let now = renew(meta, &path).await?;
        Ok(Self {
            meta: meta.clone(),
            cursor: Cursor { path, after: after.unwrap_or(now), user, is_foreign_only: false },
            notices: meta.listeners.changes.subscribe(),
            renewed: os::boottime(),
            armed_on: None,
        })
    }

    /// Leaves out what this session's mount has changed.
    pub(crate) fn foreign_only(mut self, is_foreign_only: bool) -> Self {
        self.cursor.is_foreign_only = is_foreign_only;
        self
    }

    /// The revision up to which changes have been read.
    pub fn position(&self) -> u64 {
        self.cursor.after
    }

    /// The next events; none if there are none yet. Cancelling the call loses nothing.
    pub async fn read(&mut self) -> Result<Vec<Event>, MetaFailure> {
        if os::boottime() >= self.renewed + RENEW_EVERY {
            renew(&self.meta, &self.cursor.path).await?;
            self.renewed = os::boottime();
        }
        loop {
            // Before the request, because the notice may overtake the page.
            self.notices.mark_unchanged();
            self.armed_on = None;
            let read = Read::Changes(self.cursor.clone());
            let (attachment, Reading::Changes(page)) = self.meta.read_on_attachment(read).await? else {
                return Err(WRONG_REPLY);
            };
            self.cursor.after = page.through;
            self.armed_on = page.is_last.then_some(attachment);
            if page.is_last || !page.events.is_empty() {
                return Ok(page.events);
            }
        }
    }

    /// Resolves when it is time to [`read`](Self::read) again.
    pub async fn changed(&mut self) {
        let Some(attachment) = self.armed_on else { return };
        tokio::select! {
            biased;
            _ = self.notices.changed() => {}
            () = self.meta.attachment_ended(attachment) => {}
            () = tokio::time::sleep(RENEW_EVERY) => {}
        }
        self.armed_on = None;
    }
}

/// Returns the present revision.
async fn renew(meta: &Rc<MetaClient>, path: &[u8]) -> Result<u64, MetaFailure> {
    loop {
        match meta.coordinate(None, Op::Watch(path.to_vec())).await {
            Ok(MetaReply::Revision(revision)) => return Ok(revision.0),
            Ok(_) => return Err(WRONG_REPLY),
            Err(MetaFailure::SessionLost) => {}
            Err(failure) => return Err(failure),
        }
    }
}
