//! When one part of a read lease is worth granting again after a recall. Pure.
//!
//! A recall costs about as much as [`PRICE_MIN`] requests. So the part is withheld until its readers have asked that often
//! without a change in between: a rare change costs them one recall, and constant change costs none.

use protocol::SessionId;

/// A part is withheld for at most this many milliseconds after a change.
pub(super) const CONTENDED_MS: u64 = 1_000;
/// Requests that each recalled reader makes before the next grant.
const PRICE_MIN: u32 = 4;
const PRICE_MAX: u32 = 64;
/// A session that has made this many changes in a row is granted the part at once: its own changes recall nothing.
const RUN_MIN: u32 = 4;
/// So is one that has asked this often since its change.
const AUTHOR_PRICE: u32 = 16;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Withholding {
    /// Of the last change or recall; `None` before the first recall.
    changed_at: Option<u64>,
    price: u32,
    /// Sessions that the last change with recalls had to wait for.
    readers: u32,
    /// Who is about to make that change, and until when. `None` stands for the leader and for callers without a cache.
    awaited: Option<(Option<SessionId>, u64)>,
    /// Requests since the last change, and when they reached the price.
    requests: u32,
    paid_at: Option<u64>,
    /// The session that made the last changes, and how many.
    author: Option<SessionId>,
    run: u32,
    author_requests: u32,
    was_recalled: bool,
    /// Until then the last use by another session than the author counts.
    shared_until: u64,
}

impl Withholding {
    /// Whether the last change still counts.
    pub(super) fn is_recent(&self, now: u64) -> bool {
        self.changed_at.is_some_and(|at| now < at + CONTENDED_MS)
    }

    pub(super) fn applies_to(&self, now: u64, session: SessionId) -> bool {
        let is_sole_author =
            self.author == Some(session) && (self.run >= RUN_MIN || self.author_requests >= AUTHOR_PRICE);
        self.is_awaiting(now) || (self.is_recent(now) && self.paid_at.is_none() && !is_sole_author)
    }

    /// Not every change waits in a queue. A new lease would be in the way of its next attempt.
    fn is_awaiting(&self, now: u64) -> bool {
        self.awaited.is_some_and(|(_, until)| now < until)
    }

    pub(super) fn has_several_users(&self, now: u64) -> bool {
        now < self.shared_until
    }

    /// The part is withheld from now on, unless it has just been.
    pub(super) fn begin(&mut self, now: u64) {
        if !self.is_recent(now) {
            *self = Self { changed_at: Some(now), price: PRICE_MIN, readers: 1, ..Self::default() };
        }
    }

    /// One more session is asked to release the part, for a change by `author`.
    pub(super) fn note_recall(&mut self, now: u64, author: Option<SessionId>) {
        self.begin(now);
        (self.shared_until, self.was_recalled) = (now + CONTENDED_MS, true);
        if let Some((changed, paid)) = self.changed_at.zip(self.paid_at) {
            // A lease that ends sooner than it was earned has saved fewer requests than the price.
            let was_short = now - paid <= paid - changed;
            self.price = if was_short { self.price * 2 } else { self.price / 2 }.clamp(PRICE_MIN, PRICE_MAX);
        }
        self.readers = if self.is_awaiting(now) { self.readers.saturating_add(1) } else { 1 };
        self.awaited = Some((author, now + CONTENDED_MS));
        self.restart(now);
    }

    pub(super) fn note_change(&mut self, now: u64, author: Option<SessionId>) {
        if self.is_recent(now) {
            self.note_user(now, author);
            self.run = if self.author == author { self.run.saturating_add(1) } else { 1 };
            self.author = author;
            self.awaited.take_if(|(awaited, _)| *awaited == author);
            self.restart(now);
        }
    }

    /// A session has asked for what the part would cover.
    pub(super) fn note_request(&mut self, now: u64, session: SessionId) {
        self.note_user(now, Some(session));
        if self.author == Some(session) {
            self.author_requests = self.author_requests.saturating_add(1);
        } else if self.paid_at.is_none() {
            self.requests = self.requests.saturating_add(1);
            self.paid_at = (self.requests >= self.price.saturating_mul(self.readers)).then_some(now);
        }
    }

    pub(super) fn waive_unless_recalled(&mut self, now: u64) {
        if !self.was_recalled {
            self.paid_at.get_or_insert(now);
        }
    }

    fn note_user(&mut self, now: u64, user: Option<SessionId>) {
        if self.is_recent(now) && self.run > 0 && self.author != user {
            self.shared_until = now + CONTENDED_MS;
        }
    }

    fn restart(&mut self, now: u64) {
        (self.changed_at, self.requests, self.paid_at) = (Some(now), 0, None);
        self.author_requests = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WRITER: SessionId = SessionId(1);
    const READER: SessionId = SessionId(2);

    /// Recalls and requests in a second in which a reader needs the part every millisecond.
    fn cost(change_every: u64) -> (u32, u32) {
        let (mut part, mut is_leased, mut recalls, mut requests) = (Withholding::default(), true, 0, 0);
        for now in 0..1000 {
            if now % change_every == 0 {
                if std::mem::take(&mut is_leased) {
                    part.note_recall(now, Some(WRITER));
                    recalls += 1;
                }
                part.note_change(now, Some(WRITER));
            }
            if !is_leased {
                part.note_request(now, READER);
                (requests, is_leased) = (requests + 1, !part.applies_to(now, READER));
            }
        }
        (recalls, requests)
    }

    #[test]
    fn a_rare_change_costs_one_recall_and_constant_change_costs_none() {
        assert_eq!(cost(100), (10, 10 * PRICE_MIN));
        assert_eq!(cost(2), (1, 1000));
        assert_eq!(cost(5).0, 2, "a lease that is recalled at once doubles the price");
    }

    #[test]
    fn each_recalled_reader_adds_to_the_price() {
        let mut part = Withholding::default();
        (0..3).for_each(|_| part.note_recall(0, Some(WRITER)));
        part.note_change(0, Some(WRITER));
        (1..3 * PRICE_MIN).for_each(|_| part.note_request(1, READER));
        part.note_request(1, WRITER);
        assert_eq!([CONTENDED_MS - 1, CONTENDED_MS].map(|now| part.applies_to(now, READER)), [true, false]);
        part.note_request(1, READER);
        assert!(!part.applies_to(1, READER));
    }

    #[test]
    fn no_lease_is_granted_before_the_change_that_recalled_the_last_one() {
        let mut part = Withholding::default();
        part.note_recall(0, None);
        part.note_change(1, Some(WRITER));
        (0..PRICE_MAX).for_each(|_| part.note_request(2, READER));
        assert_eq!([CONTENDED_MS - 1, CONTENDED_MS].map(|now| part.applies_to(now, READER)), [true, false]);
    }

    #[test]
    fn a_visit_counts_for_a_second_however_long_the_author_goes_on() {
        let mut part = Withholding::default();
        part.note_recall(0, Some(WRITER));
        [1, 600, 1200].into_iter().for_each(|now| part.note_change(now, Some(WRITER)));
        assert!(part.has_several_users(CONTENDED_MS - 1) && !part.has_several_users(1200));
        part.note_request(1200, READER);
        assert!(part.has_several_users(1200));
    }

    #[test]
    fn an_author_earns_the_lease_too() {
        let mut part = Withholding::default();
        part.begin(0);
        part.note_change(1, Some(WRITER));
        (0..AUTHOR_PRICE).for_each(|_| part.note_request(2, WRITER));
        assert_eq!([WRITER, READER].map(|session| part.applies_to(2, session)), [false, true]);
    }

    #[test]
    fn a_sole_author_keeps_its_lease() {
        let mut part = Withholding::default();
        part.note_recall(0, Some(WRITER));
        (0..RUN_MIN).for_each(|_| part.note_change(1, Some(WRITER)));
        assert_eq!([WRITER, READER].map(|session| part.applies_to(1, session)), [false, true]);
        part.note_change(2, Some(READER));
        assert!(part.applies_to(2, WRITER));
    }
}
