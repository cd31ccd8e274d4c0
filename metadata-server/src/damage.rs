//! What a server does about damage in its state: it lets others lead, and gives the state up when they can do without it.

/// How long the others have to be able to do without this server before it begins anew, in milliseconds. Times its turn: two that
/// find damage at once are no quorum any more.
const SAFE_MS: u64 = 5_000;
/// Between two tries to let another lead, in milliseconds: its state may be no better.
const HAND_OVER_MS: u64 = 60_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Wait,
    /// Let a follower lead.
    HandOver,
    /// Set the state aside and get another one.
    BeginAnew,
}

/// What is remembered between two looks.
#[derive(Debug)]
pub(crate) struct Damage {
    /// From 1 on; no two voters have the same.
    turn: u64,
    safe_since: Option<u64>,
    hand_over_at: u64,
}

impl Damage {
    /// `rank`: how many voters have a smaller number.
    pub(crate) fn new(rank: u32) -> Self {
        Self { turn: 1 + u64::from(rank), safe_since: None, hand_over_at: 0 }
    }

    /// To be asked every now and then while there is damage. `can_lose_state`: a quorum would go on without this server.
    pub(crate) fn next(&mut self, now_ms: u64, is_leader: bool, can_lose_state: bool) -> Step {
        if is_leader && now_ms >= self.hand_over_at {
            self.hand_over_at = now_ms + HAND_OVER_MS;
            return Step::HandOver;
        }
        if !can_lose_state {
            self.safe_since = None;
            return Step::Wait;
        }
        let since = *self.safe_since.get_or_insert(now_ms);
        if now_ms - since >= self.turn * SAFE_MS { Step::BeginAnew } else { Step::Wait }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_hands_over_before_it_begins_anew() {
        let mut damage = Damage::new(0);
        assert_eq!(damage.next(0, true, true), Step::HandOver);
        assert_eq!(damage.next(500, false, true), Step::Wait);
        assert_eq!(damage.next(5_500, false, true), Step::BeginAnew);
    }

    /// One of the others is being rebuilt, or nobody leads.
    #[test]
    fn nobody_begins_anew_while_the_others_need_it() {
        let mut damage = Damage::new(1);
        for now in (0..60).map(|second| second * 1_000) {
            assert_eq!(damage.next(now, false, now % 9_000 != 0), Step::Wait);
        }
        assert_eq!(damage.next(65_000, false, true), Step::BeginAnew);
    }

    #[test]
    fn a_leader_without_a_successor_tries_again_later() {
        let mut damage = Damage::new(0);
        let tried = (0..121).filter(|second| damage.next(second * 1_000, true, false) == Step::HandOver);
        assert_eq!(tried.collect::<Vec<u64>>(), [0, 60, 120]);
    }

    #[test]
    fn those_who_find_damage_at_once_take_turns() {
        let begins = |rank| {
            let mut damage = Damage::new(rank);
            (0..).find(|second| damage.next(second * 1_000, false, true) == Step::BeginAnew)
        };
        assert_eq!([0, 1, 2, 3].map(begins), [Some(5), Some(10), Some(15), Some(20)]);
    }
}
