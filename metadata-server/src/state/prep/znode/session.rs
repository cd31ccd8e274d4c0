//! Sessions of ZooKeeper's clients.
//!
//! Such a session stores no replies and is never fenced: it cannot reach a data server.

use super::Caller;
use crate::state::key;
use crate::state::prep::{self, Prep};
use crate::state::record::encode_row;
use crate::state::znode::ZnodeSession;
use protocol::SessionId;
use protocol::znode::forward::{Answer, Password, Receipt, Request, Tag};

impl Prep<'_> {
    /// Executes a forwarded request, and records its answer. `None` if it has to be executed again to finish.
    pub(crate) fn execute_forwarded(
        &mut self,
        tag: Tag,
        request: &Request,
        growth_max: Option<i64>,
    ) -> prep::Result<Option<Answer>> {
        let answer = match request {
            &Request::Open { password, timeout_ms } => {
                let mut counters = self.counters()?;
                let session = SessionId(counters.next_session);
                counters.next_session += 1;
                self.put_counters(&counters);
                self.bind_session(session, ZnodeSession { password, timeout_ms, connection: tag.connection })
            }
            &Request::Resume { session, password, timeout_ms } => match self.znode_session(session)? {
                Some(found) if is_equal(&found.password, &password) => self
                    .bind_session(session, ZnodeSession { password, timeout_ms, connection: tag.connection }),
                _ => Answer::Expired,
            },
            Request::Change { session, caller, ops } => match self.znode_session(*session)? {
                None => Answer::Expired,
                Some(found) if found.connection != tag.connection => Answer::Moved,
                Some(_) => {
                    let caller = Caller { session: *session, ids: caller, reply_bytes_max: usize::MAX };
                    Answer::Changed(self.change_znodes(caller, ops, growth_max)?)
                }
            },
            &Request::Close(session) => match self.znode_session(session)? {
                Some(found) if found.connection != tag.connection => Answer::Moved,
                _ if self.end_ephemerals(session)? => Answer::Closed,
                _ => return Ok(None),
            },
            _ => Answer::Expired,
        };
        Ok(Some(self.put_receipt(tag, answer)))
    }

    pub(crate) fn put_receipt(&mut self, tag: Tag, answer: Answer) -> Answer {
        let receipt = Receipt { tag, answer };
        self.draft.put(vec![key::RECEIPT], encode_row(&receipt));
        receipt.answer
    }

    pub(super) fn znode_session(&self, session: SessionId) -> prep::Result<Option<ZnodeSession>> {
        self.load(&key::znode_session(session))
    }

    fn bind_session(&mut self, session: SessionId, record: ZnodeSession) -> Answer {
        self.draft.put(key::znode_session(session), encode_row(&record));
        Answer::Session(session)
    }
}

/// Takes the same time wherever they differ.
fn is_equal(stored: &Password, given: &Password) -> bool {
    u128::from_le_bytes(*stored) ^ u128::from_le_bytes(*given) == 0
}
