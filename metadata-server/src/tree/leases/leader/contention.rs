//! Inodes on which a lease was recalled a moment ago: another one would only be recalled too. Pure.

use super::withholding::{CONTENDED_MS, Withholding};
use protocol::lease::Parts;
use protocol::{InodeId, SessionId};
use std::collections::BTreeMap;

/// For how many milliseconds a conflict counts for write-behind leases, whose recall costs a commit.
const IN_TURN_MS: u64 = 2_000;
/// An inode is leased again so long after another session's visit, unless two of its write-behind leases were recalled
/// with less than [`CALM_MS`] more in between.
const VISIT_MS: u64 = 100;
const CALM_MS: u64 = 400;
/// Most inodes that are tracked; further conflicts are not.
const INODES_MAX: usize = 65_536;

/// Until when each kind of lease is withheld.
#[derive(Clone, Copy, Debug, Default)]
struct Mark {
    name: Withholding,
    body: Withholding,
    exclusive: u64,
    /// Until then a change of the user is a turn.
    write_behind: u64,
    /// No write-behind lease is granted while it is being visited, or is visited often.
    visited: u64,
    frequented: u64,
    /// Until then the recall of another write-behind lease shows that visits are frequent.
    recalled: u64,
    /// One was granted since the last recall.
    is_leased_again: bool,
    /// The session that read or changed it last.
    user: Option<SessionId>,
}

impl Mark {
    /// Those of the name and the body that are among `parts`.
    fn among(&mut self, parts: Parts) -> impl Iterator<Item = &mut Withholding> {
        let all = [(Parts::NAME, &mut self.name), (Parts::CONTENTS, &mut self.body)];
        all.into_iter().filter(move |(group, _)| parts.has(*group)).map(|(_, part)| part)
    }

    fn follows_a_visit(&self, now: u64) -> bool {
        self.visited > 0 && (self.visited..self.visited + CALM_MS).contains(&now)
    }

    /// Two sessions use the inode in turn. That alone is no second visit: it may be the writer that goes on.
    fn note_turn(&mut self, now: u64) {
        if now < self.frequented && self.follows_a_visit(now) {
            self.frequented = now + IN_TURN_MS;
        }
        (self.write_behind, self.visited) = (now + IN_TURN_MS, now + VISIT_MS);
    }
}

#[derive(Debug, Default)]
pub(super) struct Contention {
    marks: BTreeMap<InodeId, Mark>,
    swept: u64,
}

impl Contention {
    fn mark(&mut self, now: u64, inode: InodeId) -> Option<&mut Mark> {
        if now >= self.swept + CONTENDED_MS {
            self.swept = now;
            self.marks.retain(|_, mark| {
                mark.name.is_recent(now)
                    || mark.body.is_recent(now)
                    || now < mark.exclusive.max(mark.write_behind)
            });
        }
        let has_room = self.marks.len() < INODES_MAX || self.marks.contains_key(&inode);
        has_room.then(|| self.marks.entry(inode).or_default())
    }

    /// A change has met a session's read lease, and begins to recall these parts of it.
    pub(super) fn note_recall(&mut self, now: u64, inode: InodeId, parts: Parts, author: Option<SessionId>) {
        let Some(mark) = self.mark(now, inode) else { return };
        mark.note_turn(now);
        mark.among(parts).for_each(|part| part.note_recall(now, author));
    }

    /// Another session may be about to remove the inode, so a read lease has to be earned as after a recall.
    pub(super) fn note_churn(&mut self, now: u64, inode: InodeId) {
        if let Some(mark) = self.mark(now, inode) {
            mark.among(Parts::ALL).for_each(|part| part.begin(now));
        }
    }

    /// These parts need not be earned, unless they were recalled.
    pub(super) fn waive(&mut self, now: u64, inode: InodeId, parts: Parts) {
        if let Some(mark) = self.marks.get_mut(&inode) {
            mark.among(parts).for_each(|part| part.waive_unless_recalled(now));
        }
    }

    /// Whether one session has just changed the inode, and another has used it.
    pub(super) fn has_several_users(&self, now: u64, inode: InodeId) -> bool {
        self.marks.get(&inode).is_some_and(|mark| mark.body.has_several_users(now))
    }

    /// An exclusive lease had to be downgraded.
    pub(super) fn note_downgrade(&mut self, now: u64, inode: InodeId) {
        if let Some(mark) = self.mark(now, inode) {
            mark.exclusive = now + CONTENDED_MS;
            mark.note_turn(now);
        }
    }

    /// A write-behind lease was granted.
    pub(super) fn note_grant(&mut self, inode: InodeId) {
        self.marks.entry(inode).and_modify(|mark| mark.is_leased_again = true);
    }

    /// A write-behind lease had to be recalled. That is repeated while the visitor waits.
    pub(super) fn note_turn(&mut self, now: u64, inode: InodeId) {
        if let Some(mark) = self.mark(now, inode) {
            if std::mem::take(&mut mark.is_leased_again) && now < mark.recalled {
                mark.frequented = now + IN_TURN_MS;
            }
            mark.recalled = now + VISIT_MS + CALM_MS;
            mark.note_turn(now);
        }
    }

    /// No write-behind lease is granted while sessions use an inode in turn.
    pub(super) fn note_use(&mut self, now: u64, inode: InodeId, user: Option<SessionId>) {
        if let Some(mark) =
            self.marks.get_mut(&inode).filter(|mark| now < mark.write_behind && mark.user != user)
        {
            mark.user = user;
            mark.note_turn(now);
        }
    }

    pub(super) fn is_used_in_turn(&self, now: u64, inode: InodeId) -> bool {
        self.marks.get(&inode).is_some_and(|mark| now < mark.visited.max(mark.frequented))
    }

    /// A change of these parts was proposed.
    pub(super) fn note_change(&mut self, now: u64, inode: InodeId, parts: Parts, author: Option<SessionId>) {
        self.note_use(now, inode, author);
        if let Some(mark) = self.marks.get_mut(&inode) {
            mark.among(parts).for_each(|part| part.note_change(now, author));
        }
    }

    /// A session is told what these parts would cover.
    pub(super) fn note_request(&mut self, now: u64, inode: InodeId, parts: Parts, session: SessionId) {
        self.note_use(now, inode, Some(session));
        if let Some(mark) = self.marks.get_mut(&inode) {
            mark.among(parts).for_each(|part| part.note_request(now, session));
        }
    }

    /// The parts of a read lease that are withheld from a session.
    pub(super) fn withheld(&self, now: u64, inode: InodeId, session: SessionId) -> Parts {
        self.marks.get(&inode).map_or(Parts::NONE, |mark| {
            Parts::NAME.only_if(mark.name.applies_to(now, session))
                | Parts::BODY.only_if(mark.body.applies_to(now, session))
        })
    }

    /// Whether an exclusive lease is granted only to a session that cannot do without.
    pub(super) fn is_shared(&self, now: u64, inode: InodeId) -> bool {
        self.marks.get(&inode).is_some_and(|mark| now < mark.exclusive)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIRECTORY: InodeId = InodeId(7);

    #[test]
    fn contention_ends_a_second_after_the_last_change() {
        let mut contention = Contention::default();
        contention.note_recall(0, DIRECTORY, Parts::CONTENTS, None);
        assert_eq!(
            contention.withheld(999, DIRECTORY, SessionId(3)),
            Parts::BODY,
            "its name is still leased"
        );
        for (now, author) in [(500, 1), (1400, 2)] {
            contention.note_change(now, DIRECTORY, Parts::CONTENTS, Some(SessionId(author)));
        }
        assert_eq!(
            [2399, 2400].map(|now| contention.withheld(now, DIRECTORY, SessionId(3))),
            [Parts::BODY, Parts::NONE]
        );
    }

    #[test]
    fn an_occasional_reader_keeps_a_file_synchronous_only_while_it_reads() {
        let (mut contention, file) = (Contention::default(), InodeId(8));
        for (now, is_frequent) in [(1_000, false), (2_000, false), (2_300, true)] {
            contention.note_grant(file);
            contention.note_turn(now, file);
            contention.note_use(now + 50, file, Some(SessionId(now)));
            assert_eq!(
                [149, 150].map(|after| contention.is_used_in_turn(now + after, file)),
                [true, is_frequent]
            );
        }
    }

    #[test]
    fn a_writer_that_goes_on_after_a_pause_is_no_second_visit() {
        let (mut contention, reader, writer) =
            (Contention::default(), Some(SessionId(1)), Some(SessionId(2)));
        contention.note_turn(1_000, DIRECTORY);
        contention.note_use(1_150, DIRECTORY, reader);
        contention.note_recall(1_400, DIRECTORY, Parts::CONTENTS, None);
        contention.note_change(1_400, DIRECTORY, Parts::CONTENTS, writer);
        assert!(!contention.is_used_in_turn(1_500, DIRECTORY));
        for now in [1_700, 1_900] {
            contention.note_grant(DIRECTORY);
            contention.note_turn(now, DIRECTORY);
        }
        contention.note_use(2_200, DIRECTORY, reader);
        assert!(
            contention.is_used_in_turn(4_100, DIRECTORY),
            "frequent visits renew the mark without a recall"
        );
    }

    #[test]
    fn neither_an_old_read_lease_nor_a_slow_recall_makes_two_visits_of_one() {
        let mut contention = Contention::default();
        contention.note_recall(1_000, DIRECTORY, Parts::CONTENTS, None);
        contention.note_grant(DIRECTORY);
        for now in [1_300, 1_500] {
            contention.note_turn(now, DIRECTORY);
            assert!(!contention.is_used_in_turn(now + VISIT_MS, DIRECTORY), "at {now}");
        }
    }

    #[test]
    fn marks_are_bounded_and_swept() {
        let mut contention = Contention::default();
        (0..2 * INODES_MAX as u64).for_each(|inode| contention.note_downgrade(0, InodeId(inode)));
        assert_eq!(contention.marks.len(), INODES_MAX);
        contention.note_downgrade(IN_TURN_MS, DIRECTORY);
        assert_eq!(contention.marks.len(), 1);
    }
}
