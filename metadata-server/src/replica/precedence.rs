//! Who gets the room in a full window of proposals.
//!
//! The lanes of ZooKeeper requests wait in the leader and try again at once. A mount is refused, and returns after a pause. So the
//! lanes would take all room. Instead they stand back after a refusal, once for each time that they have had their turn.

/// A mount pauses for 160 ms at most, and then its request has to arrive.
const RETURN_MS: u64 = 400;

#[derive(Debug, Default)]
pub(crate) struct Precedence {
    /// What is proposed now is a lane's work.
    pub(crate) is_lane: bool,
    /// A lane has proposed since the lanes last stood back.
    had_turn: bool,
    /// They stand back until this time, or the next proposal.
    until: u64,
}

impl Precedence {
    pub(crate) fn admits(&self, now: u64) -> bool {
        !self.is_lane || now >= self.until
    }

    pub(crate) fn note_proposal(&mut self) {
        self.had_turn |= self.is_lane;
        self.until = 0;
    }

    /// The window was full.
    pub(crate) fn note_refusal(&mut self, now: u64) {
        if !self.is_lane && std::mem::take(&mut self.had_turn) {
            self.until = now + RETURN_MS;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After a lane's proposal, and a mount's refusal at the time 0.
    fn contested() -> Precedence {
        let mut precedence = Precedence { is_lane: true, ..Precedence::default() };
        precedence.note_proposal();
        precedence.is_lane = false;
        precedence.note_refusal(0);
        precedence
    }

    fn admits_lane(precedence: &Precedence, now: u64) -> bool {
        Precedence { is_lane: true, ..*precedence }.admits(now)
    }

    #[test]
    fn lanes_stand_back_until_a_refused_mount_has_proposed() {
        let mut precedence = contested();
        assert_eq!((precedence.admits(1), admits_lane(&precedence, 1)), (true, false));
        precedence.note_proposal();
        assert!(admits_lane(&precedence, 1));
    }

    #[test]
    fn further_refusals_do_not_keep_the_lanes_back() {
        let mut precedence = contested();
        precedence.note_refusal(RETURN_MS - 1);
        assert!(admits_lane(&precedence, RETURN_MS));
    }
}
