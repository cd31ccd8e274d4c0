//! Sessions of ZooKeeper's clients.
//!
//! Such a session stores no replies and is never fenced: it cannot reach a data server.

use super::ephemerals::end_ephemerals;
use super::{Caller, change_znodes};
use crate::state::{Result, encode_row, key};
use crate::tree::Prep;
use crate::tree::znode::record::ZnodeSession;
use protocol::SessionId;
use protocol::znode::forward::{Answer, Password, Receipt, Request, Tag};

/// Executes a forwarded request, and records its answer. `None` if it has to be executed again to finish.
pub(crate) fn execute_forwarded(
    prep: &mut Prep<'_>,
    tag: Tag,
    request: &Request,
    growth_max: Option<i64>,
) -> Result<Option<Answer>> {
    let answer = match request {
        &Request::Open { password, timeout_ms } => {
            let mut counters = prep.counters()?;
            let session = SessionId(counters.next_session);
            counters.next_session += 1;
            prep.put_counters(&counters);
            bind_session(prep, session, ZnodeSession { password, timeout_ms, connection: tag.connection })
        }
        &Request::Resume { session, password, timeout_ms } => match znode_session(prep, session)? {
            Some(found) if is_equal(&found.password, &password) => {
                bind_session(prep, session, ZnodeSession { password, timeout_ms, connection: tag.connection })
            }
            _ => Answer::Expired,
        },
        Request::Change { session, caller, ops } => match znode_session(prep, *session)? {
            None => Answer::Expired,
            Some(found) if found.connection != tag.connection => Answer::Moved,
            Some(_) => {
                let caller = Caller { session: *session, ids: caller, reply_bytes_max: usize::MAX };
                Answer::Changed(change_znodes(prep, caller, ops, growth_max)?)
            }
        },
        &Request::Close(session) => match znode_session(prep, session)? {
            Some(found) if found.connection != tag.connection => Answer::Moved,
            _ if end_ephemerals(prep, session)? => Answer::Closed,
            _ => return Ok(None),
        },
        _ => Answer::Expired,
    };
    Ok(Some(put_receipt(prep, tag, answer)))
}

pub(crate) fn put_receipt(prep: &mut Prep<'_>, tag: Tag, answer: Answer) -> Answer {
    let receipt = Receipt { tag, answer };
    prep.draft.put(vec![key::RECEIPT], encode_row(&receipt));
    receipt.answer
}

fn znode_session(prep: &Prep<'_>, session: SessionId) -> Result<Option<ZnodeSession>> {
    prep.load(&key::znode_session(session))
}

fn bind_session(prep: &mut Prep<'_>, session: SessionId, record: ZnodeSession) -> Answer {
    prep.draft.put(key::znode_session(session), encode_row(&record));
    Answer::Session(session)
}

/// Takes the same time wherever they differ.
fn is_equal(stored: &Password, given: &Password) -> bool {
    u128::from_le_bytes(*stored) ^ u128::from_le_bytes(*given) == 0
}
