//! Sessions of ZooKeeper's clients, and the end of any session's ephemeral znodes.
//!
//! Such a session stores no replies and is never fenced: it cannot reach a data server.

use super::{Caller, Result};
use crate::state::key;
use crate::state::layers::View;
use crate::state::prep::{self, Prep};
use crate::state::record::encode;
use crate::state::znode::{Fault, PAGE_BYTES_MAX, ZnodeSession};
use bytes::Bytes;
use protocol::znode::forward::{Answer, Password, Receipt, Request, Tag};
use protocol::{InodeId, SessionId};

/// A transaction takes no further ephemeral znode beyond this many bytes.
const REMOVED_BYTES_MAX: usize = 2 << 20;
/// Nor beyond this many.
const REMOVED_MAX: usize = 4096;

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
        self.draft.put(vec![key::RECEIPT], encode(&receipt));
        receipt.answer
    }

    fn znode_session(&self, session: SessionId) -> prep::Result<Option<ZnodeSession>> {
        self.load(&key::znode_session(session))
    }

    fn bind_session(&mut self, session: SessionId, record: ZnodeSession) -> Answer {
        self.draft.put(key::znode_session(session), encode(&record));
        Answer::Session(session)
    }

    /// A mount's or a library's session ends. Its ephemeral znodes follow in a transaction of their own, because that
    /// may have to wait for leases, which fencing must not.
    pub(in crate::state::prep) fn orphan_ephemerals(&mut self, session: SessionId) -> prep::Result<()> {
        let prefix = key::prefix1(key::EPHEMERAL, session.0);
        if !self.draft.scan(&prefix, &key::prefix_end(&prefix), 1)?.is_empty() {
            self.draft.put(key::orphaning(session), Bytes::new());
        }
        Ok(())
    }

    /// Ends a ZooKeeper client's session if this is one, and deletes the session's ephemeral znodes. `false` if
    /// another transaction has to go on.
    pub(crate) fn end_ephemerals(&mut self, session: SessionId) -> prep::Result<bool> {
        if self.znode_session(session)?.is_some() {
            self.draft.delete(key::znode_session(session));
        }
        // A ZooKeeper client's named locks. Those of a mount go with the end of its session.
        let is_mount = self.is_open(session)? || self.draft.get(&key::ending(session))?.is_some();
        if !is_mount && !self.release_owned(session)? {
            self.draft.put(key::orphaning(session), Bytes::new());
            return Ok(false);
        }
        let prefix = key::prefix1(key::EPHEMERAL, session.0);
        let rows = self.draft.scan(&prefix, &key::prefix_end(&prefix), REMOVED_MAX + 1)?;
        for (index, (row, path)) in rows.into_iter().enumerate() {
            let is_full = self.draft.bytes() + self.events.bytes > REMOVED_BYTES_MAX
                || self.events.page_bytes > PAGE_BYTES_MAX / 2;
            if index == REMOVED_MAX || is_full {
                self.draft.put(key::orphaning(session), Bytes::new());
                return Ok(false);
            }
            let id = InodeId(key::number_at(&row, 9).unwrap_or_default());
            self.draft.delete(row);
            match self.remove_ephemeral(id, &String::from_utf8_lossy(&path)) {
                Err(Fault::Prep(error)) => return Err(error),
                // A repair has moved it.
                Ok(()) | Err(Fault::Znode(_)) => {}
            }
        }
        if self.draft.get(&key::orphaning(session))?.is_some() {
            self.draft.delete(key::orphaning(session));
        }
        Ok(true)
    }

    fn remove_ephemeral(&mut self, id: InodeId, path: &str) -> Result<()> {
        let node = self.tree()?.resolve(path)?;
        if node.id() == id { self.remove_znode(&node, path) } else { Ok(()) }
    }
}

/// Takes the same time wherever they differ.
fn is_equal(stored: &Password, given: &Password) -> bool {
    u128::from_le_bytes(*stored) ^ u128::from_le_bytes(*given) == 0
}
