//! A leader whose disk is nearly full.
//!
//! Below the reserve the state takes nothing that makes it larger: what is left is for the log and for checkpoints, without
//! which nobody could even remove a file. The state's file does not shrink then, but its pages are used again; so as much as
//! was removed meanwhile may be made.

/// Bytes of rows that may still be made when the reserve is reached. Replies come and go within them.
const ALLOWANCE: i64 = 1 << 20;

/// The most by which a write of a small file makes the state grow: its contents, and its other rows.
const WRITE_BYTES_MAX: i64 = 128 << 10;

/// What that means for people.
pub(crate) const REFUSED: &str = "whatever needs space in the tree is refused with ENOSPC; free space on it, or remove files and empty the trash";

/// Whether the state may grow. Pure.
#[derive(Debug, Default)]
pub(crate) struct Room {
    /// Bytes of rows by which it may; `None` while the disk has room.
    left: Option<i64>,
}

impl Room {
    /// The disk has room, or has not. Whether that is news.
    pub(crate) fn note_disk(&mut self, has_room: bool) -> bool {
        let is_news = has_room == self.is_short();
        if is_news {
            self.left = (!has_room).then_some(ALLOWANCE);
        }
        is_news
    }

    pub(crate) fn is_short(&self) -> bool {
        self.left.is_some()
    }

    /// Whether ordinary writes are refused.
    pub(crate) fn is_full(&self) -> bool {
        self.left.is_some_and(|left| left < WRITE_BYTES_MAX)
    }

    /// Bytes of rows by which the state may grow; `None` while the disk has room.
    pub(crate) fn growth_max(&self) -> Option<i64> {
        // A row grows a little with the time in it; names and files take more.
        self.left.map(|left| left.max(32))
    }

    /// A change was proposed by which the state grows.
    pub(crate) fn note_growth(&mut self, growth: i64) {
        if let Some(left) = &mut self.left {
            *left -= growth;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_removed_may_be_made_again() {
        let mut room = Room::default();
        assert!(room.growth_max().is_none() && !room.note_disk(true));
        assert!(room.note_disk(false) && !room.note_disk(false));
        assert_eq!(room.growth_max(), Some(ALLOWANCE));
        assert!(!room.is_full());
        room.note_growth(ALLOWANCE + 500);
        assert!(room.is_full());
        assert_eq!(room.growth_max(), Some(32), "what hardly grows is never refused");
        room.note_growth(-700);
        assert_eq!(room.growth_max(), Some(200));
        assert!(room.note_disk(true) && room.growth_max().is_none());
    }
}
