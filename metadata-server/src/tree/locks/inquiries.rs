//! Asking the holders' mounts before a non-blocking lock request is refused. Pure.
//!
//! The kernel tells a mount that a descriptor is closed only after `close` has returned, so a lock that no process holds any more
//! is still in the table for a moment. The leader therefore asks each conflicting holder's mount, which answers once it has
//! released what is closed. The requester is told to retry until every answer to a question newer than its request has come.

use crate::state::{key, load};
use crate::tree::{Context, leases};
use protocol::locks::LockTable;
use protocol::meta::{LockRequest, LockResource, MetaError, Push};
use protocol::{Errno, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// A mount that does not answer in this many milliseconds counts as holding its locks.
const ANSWER_TIMEOUT_MS: u64 = 1_000;
/// Questions and requests are forgotten after this many milliseconds.
const FORGET_MS: u64 = 5_000;
/// Most questions plus requests; beyond it requests are refused without asking.
const ENTRIES_MAX: usize = 4096;

/// A request for a lock: on what, by which session and owner.
pub(super) type Requester = (LockResource, SessionId, u64);

#[derive(Debug, Default)]
pub(crate) struct Inquiries {
    /// The last question to each holder. A holder has one open question at most, so an answer needs no number.
    questions: BTreeMap<(LockResource, SessionId), Question>,
    /// The first question that counts for each request that is being retried.
    requests: BTreeMap<Requester, Moment>,
    asked: u64,
    swept_ms: u64,
}

#[derive(Clone, Copy, Debug)]
struct Moment {
    number: u64,
    ms: u64,
}

#[derive(Debug)]
struct Question {
    asked: Moment,
    is_answered: bool,
}

/// What becomes of a request that conflicts.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Refuse,
    /// Have the requester retry, and ask these holders now.
    Retry(Vec<SessionId>),
}

impl Inquiries {
    /// The request conflicts with locks of these mounts.
    fn judge(&mut self, now_ms: u64, requester: &Requester, holders: BTreeSet<SessionId>) -> Verdict {
        self.sweep(now_ms);
        if self.questions.len() + self.requests.len() + holders.len() >= ENTRIES_MAX {
            return Verdict::Refuse;
        }
        let is_overdue = |moment: Moment| now_ms.saturating_sub(moment.ms) >= ANSWER_TIMEOUT_MS;
        let began =
            *self.requests.entry(requester.clone()).or_insert(Moment { number: self.asked, ms: now_ms });
        let (mut waits, mut to_ask) = (false, Vec::new());
        for holder in holders.into_iter().filter(|_| !is_overdue(began)) {
            let key = (requester.0.clone(), holder);
            match self.questions.get(&key) {
                Some(Question { asked, is_answered: true }) if asked.number >= began.number => {}
                Some(Question { asked, is_answered: false }) => waits |= !is_overdue(*asked),
                _ => {
                    let asked = Moment { number: self.asked, ms: now_ms };
                    self.asked += 1;
                    self.questions.insert(key, Question { asked, is_answered: false });
                    to_ask.push(holder);
                }
            }
        }
        if waits || !to_ask.is_empty() { Verdict::Retry(to_ask) } else { Verdict::Refuse }
    }

    /// The request was granted or refused: the owner's next one is a new request.
    fn finish(&mut self, requester: &Requester) {
        self.requests.remove(requester);
    }

    pub(crate) fn answered(&mut self, resource: &LockResource, holder: SessionId) {
        if let Some(question) = self.questions.get_mut(&(resource.clone(), holder)) {
            question.is_answered = true;
        }
    }

    fn sweep(&mut self, now_ms: u64) {
        if now_ms.saturating_sub(self.swept_ms) >= ANSWER_TIMEOUT_MS {
            self.swept_ms = now_ms;
            self.questions.retain(|_, question| now_ms.saturating_sub(question.asked.ms) < FORGET_MS);
            self.requests.retain(|_, began| now_ms.saturating_sub(began.ms) < FORGET_MS);
        }
    }

    /// Turns the refusal of a lock into a retry while the holders' mounts are [asked](crate::tree::locks::inquiries).
    pub(crate) fn inquire(
        &mut self,
        cx: &mut Context<'_>,
        session: SessionId,
        resource: &LockResource,
        request: &LockRequest,
        refusal: Option<&MetaError>,
    ) -> Result<(), MetaError> {
        let requester = (resource.clone(), session, request.owner);
        if refusal == Some(&Errno::EAGAIN.into()) {
            let mut holders = conflicting_mounts(cx, resource, request)?;
            holders.remove(&session);
            if let Verdict::Retry(to_ask) = self.judge(cx.now.ms, &requester, holders) {
                leases::send_pushes(
                    cx,
                    to_ask.into_iter().map(|holder| (holder, Push::ReturnLocks(resource.clone()))),
                );
                return Err(MetaError::Busy);
            }
        }
        self.finish(&requester);
        Ok(())
    }
}

/// Other clients than mounts release their locks before they report them released, and would not answer.
fn conflicting_mounts(
    cx: &mut Context<'_>,
    resource: &LockResource,
    wish: &LockRequest,
) -> Result<BTreeSet<SessionId>, MetaError> {
    let table = load::<LockTable>(&cx.replica.machine.proposed(), &key::lock(resource));
    let table = cx.replica.stored(table)?.unwrap_or_default();
    let conflicts = |held: &LockRequest| {
        held.start <= wish.end && wish.start <= held.end && (held.exclusive || wish.exclusive)
    };
    let is_mount = |session: &SessionId| {
        cx.replica.clocks.get(session).is_some_and(|clock| clock.session.info.mountpoint.starts_with('/'))
    };
    let holders = table.holders.iter().filter(|held| conflicts(&held.request));
    Ok(holders.map(|held| held.session).filter(is_mount).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::InodeId;

    const FILE: LockResource = LockResource::Flock(InodeId(9));
    const HOLDER: SessionId = SessionId(1);

    fn judge(inquiries: &mut Inquiries, now_ms: u64, owner: u64) -> Verdict {
        inquiries.judge(now_ms, &(FILE, SessionId(2), owner), [HOLDER].into())
    }

    #[test]
    fn an_answer_counts_only_for_requests_that_are_older_than_its_question() {
        let mut inquiries = Inquiries::default();
        assert_eq!(judge(&mut inquiries, 0, 1), Verdict::Retry(vec![HOLDER]));
        assert_eq!(judge(&mut inquiries, 1, 2), Verdict::Retry(vec![]), "one question at a time");
        inquiries.answered(&FILE, HOLDER);
        assert_eq!(judge(&mut inquiries, 2, 1), Verdict::Refuse);
        assert_eq!(judge(&mut inquiries, 2, 2), Verdict::Retry(vec![HOLDER]), "it may have closed since");
        inquiries.answered(&FILE, HOLDER);
        assert_eq!(judge(&mut inquiries, 3, 2), Verdict::Refuse);
        inquiries.finish(&(FILE, SessionId(2), 2));
        assert_eq!(judge(&mut inquiries, 4, 2), Verdict::Retry(vec![HOLDER]));
    }

    #[test]
    fn a_silent_holder_delays_one_refusal_and_is_asked_again_later() {
        let mut inquiries = Inquiries::default();
        assert_eq!(judge(&mut inquiries, 0, 1), Verdict::Retry(vec![HOLDER]));
        assert_eq!(judge(&mut inquiries, ANSWER_TIMEOUT_MS, 1), Verdict::Refuse);
        assert_eq!(judge(&mut inquiries, ANSWER_TIMEOUT_MS, 2), Verdict::Refuse);
        assert_eq!(judge(&mut inquiries, FORGET_MS, 3), Verdict::Retry(vec![HOLDER]));
    }

    #[test]
    fn the_table_is_bounded() {
        let mut inquiries = Inquiries::default();
        let refused =
            (0..2 * ENTRIES_MAX as u64).filter(|owner| judge(&mut inquiries, 0, *owner) == Verdict::Refuse);
        assert!(refused.count() >= ENTRIES_MAX && inquiries.requests.len() <= ENTRIES_MAX);
    }
}
