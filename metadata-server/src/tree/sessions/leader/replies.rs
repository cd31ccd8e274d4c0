//! The stored replies that make changes take effect exactly once.

use crate::state::{View, key, load};
use crate::tree::Context;
use crate::tree::sessions::prep::release_pins;
use protocol::meta::{MetaError, MetaReply, REPLIES_MAX};
use protocol::{InodeId, SessionId};

/// Old replies that one transaction forgets at most, so that none grows without bound.
const FORGET_MAX: usize = 256;

/// The reply of an earlier attempt, committed or on its way.
pub(crate) fn stored_reply(
    cx: &mut Context<'_>,
    session: SessionId,
    sequence: u64,
) -> Result<Option<MetaReply>, MetaError> {
    let stored = cx.replica.clocks.get(&session).is_some_and(|c| c.replies.contains(&sequence));
    if !stored {
        return Ok(None);
    }
    let found = load(&cx.replica.machine.proposed(), &key::reply(session, sequence));
    cx.replica.stored(found)
}

/// Replies that the client has seen; an error if it leaves too many unseen or repeats what it has seen.
pub(crate) fn finished_replies(
    cx: &Context<'_>,
    session: SessionId,
    sequence: u64,
    low_water: u64,
) -> Result<Vec<u64>, MetaError> {
    if sequence < low_water {
        return Err(MetaError::Refused(format!(
            "request {sequence} is below the low-water mark {low_water} that it carries"
        )));
    }
    let clock = cx.replica.clocks.get(&session).ok_or(MetaError::SessionExpired)?;
    let finished: Vec<u64> = clock.replies.range(..low_water).copied().take(FORGET_MAX).collect();
    if clock.replies.len() as u64 - finished.len() as u64 >= REPLIES_MAX {
        return Err(MetaError::Overloaded);
    }
    Ok(finished)
}

/// What nothing but these replies keeps open: once they are forgotten, it needs no pin.
pub(crate) fn kept_by_replies(cx: &Context<'_>, session: SessionId, replies: &[u64]) -> Vec<InodeId> {
    let open = &cx.replica.machine.open;
    replies.iter().filter_map(|sequence| open.kept_by_reply(session, *sequence)).collect()
}

/// A proposal forgets these replies.
pub(crate) fn forgot_replies(cx: &mut Context<'_>, session: SessionId, replies: &[u64]) {
    for old in replies {
        cx.replica.machine.open.seen(session, *old);
        if let Some(clock) = cx.replica.clocks.get_mut(&session) {
            clock.replies.remove(old);
        }
    }
}

/// A new leader reads a session's stored replies when that attaches, not those of all sessions at once.
pub(super) fn load_replies(cx: &mut Context<'_>, session: SessionId) -> Result<(), MetaError> {
    let prefix = key::prefix1(key::REPLY, session.0);
    let rows = cx.replica.machine.proposed().scan(&prefix, &key::prefix_end(&prefix), usize::MAX);
    let rows = cx.replica.stored(rows)?;
    if let Some(clock) = cx.replica.clocks.get_mut(&session) {
        clock.replies = rows.iter().filter_map(|(row, _)| key::number_at(row, 9)).collect();
    }
    Ok(())
}

/// A session that is quiet after a burst still lets go of its replies, and of what only they keep open.
pub(super) fn drop_seen_replies(cx: &mut Context<'_>, session: SessionId, low_water: u64) {
    const WORTH_A_TRANSACTION: usize = 512;
    // A held repetition of a request must still find its reply.
    let clock =
        cx.replica.clocks.get(&session).filter(|_| !cx.has_held_requests && cx.slices.may_work(cx.replica));
    let Some(clock) = clock else { return };
    let finished: Vec<u64> = clock.replies.range(..low_water).copied().collect();
    let needless = kept_by_replies(cx, session, &finished);
    if finished.len() < WORTH_A_TRANSACTION && needless.is_empty() {
        return;
    }
    let result = cx.propose(|prep| {
        prep.forget_replies(session, finished.iter().copied());
        release_pins(prep, session, needless)
    });
    if result.is_ok() {
        forgot_replies(cx, session, &finished);
    }
}
