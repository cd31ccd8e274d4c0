//! Makes one state equal to another, and sends only the ranges of keys in which they differ.
//!
//! The receiver describes what it holds, range by range. The sender answers with the pieces that replace what differs. Nothing
//! is assumed about the receiver's rows, so a transfer that broke off goes on from any leader and any checkpoint.

use super::key::Key;
use super::layers::{Disk, StoreError};
use bytes::Bytes;
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

/// No key is as large.
const END: &[u8] = &[0xff];
/// Rows that are read at a time.
const SCAN_ROWS: usize = 32;

/// Rows that the receiver holds. A range begins where the one before it ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    pub end: Key,
    digest: [u8; 32],
}

/// All rows in `[from, to)`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Piece {
    pub from: Key,
    pub to: Key,
    pub rows: Vec<(Bytes, Bytes)>,
}

impl Piece {
    /// The rows from `from` on: about `bytes` of them, or all before `limit`.
    fn read(disk: &dyn Disk, from: &[u8], limit: &[u8], bytes: usize) -> Result<Piece, StoreError> {
        let (mut piece, mut size) = (Piece { from: from.to_vec(), to: from.to_vec(), rows: Vec::new() }, 0);
        loop {
            let rows = disk.scan(&piece.to, limit, SCAN_ROWS)?;
            let is_last = rows.len() < SCAN_ROWS;
            for (key, value) in rows {
                size += key.len() + value.len();
                if size > bytes && !piece.rows.is_empty() {
                    return Ok(Piece { to: key, ..piece });
                }
                piece.rows.push((key.into(), value));
            }
            match piece.rows.last() {
                Some((key, _)) if !is_last => piece.to = [key, &[0][..]].concat(),
                _ => return Ok(Piece { to: limit.to_vec(), ..piece }),
            }
        }
    }

    fn digest(&self) -> [u8; 32] {
        let mut context = Context::new(&SHA256);
        for part in self.rows.iter().flat_map(|(key, value)| [key, value]) {
            context.update(&(part.len() as u64).to_le_bytes());
            context.update(part);
        }
        context.finish().as_ref().try_into().expect("SHA-256 has 32 bytes")
    }
}

/// Describes about `bytes` of the rows from `from` on; `None` if there are none.
///
/// # Errors
/// They cannot be read.
pub fn describe(disk: &dyn Disk, from: &[u8], bytes: usize) -> Result<Option<Range>, StoreError> {
    let piece = Piece::read(disk, from, END, bytes)?;
    Ok(piece.rows.last().map(|(key, _)| Range { end: [key, &[0][..]].concat(), digest: piece.digest() }))
}

/// The sending side.
#[derive(Debug)]
pub struct Sender {
    piece_bytes: usize,
    /// The rows before this key are equal, once the receiver has the pieces so far.
    next: Key,
    /// The end of the range that is being replaced.
    differs_until: Key,
    rows: u64,
}

impl Sender {
    /// Pieces have about `piece_bytes`, which is no less than the receiver's ranges have.
    pub fn new(piece_bytes: usize) -> Sender {
        Sender { piece_bytes, next: Key::new(), differs_until: Key::new(), rows: 0 }
    }

    /// Rows that were sent, or that the receiver had.
    pub fn rows(&self) -> u64 {
        self.rows
    }

    pub fn is_done(&self) -> bool {
        self.next == END
    }

    /// Reads one piece, and returns it unless the receiver has it. `held` gives the receiver's next range, or `None` after the
    /// last. Whatever it does not describe is replaced.
    ///
    /// # Errors
    /// The rows cannot be read.
    pub fn step(
        &mut self,
        disk: &dyn Disk,
        held: impl FnOnce() -> Option<Range>,
    ) -> Result<Option<Piece>, StoreError> {
        let mut digest = None;
        if self.next == self.differs_until {
            let range = held().filter(|range| self.next < range.end && range.end.as_slice() < END);
            (self.differs_until, digest) =
                range.map_or((END.to_vec(), None), |range| (range.end, Some(range.digest)));
        }
        let piece = Piece::read(disk, &self.next, &self.differs_until, self.piece_bytes)?;
        self.next.clone_from(&piece.to);
        self.rows += piece.rows.len() as u64;
        Ok((!digest.is_some_and(|digest| piece.to == self.differs_until && digest == piece.digest()))
            .then_some(piece))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    type Rows = BTreeMap<Key, Bytes>;

    /// Applies at most `pieces_max` pieces, and returns the number of rows in them.
    fn transfer(from: &Rows, to: &mut Rows, pieces_max: usize) -> usize {
        let (held, mut next, mut sender) = (to.clone(), Key::new(), Sender::new(400));
        let mut sizes = Vec::new();
        while !sender.is_done() && sizes.len() < pieces_max {
            let range =
                || describe(&held, &next, 100).expect("reads").inspect(|range| next.clone_from(&range.end));
            let Some(piece) = sender.step(from, range).expect("reads") else { continue };
            to.retain(|key, _| !(&piece.from..&piece.to).contains(&key));
            sizes.push(piece.rows.len());
            to.extend(piece.rows.into_iter().map(|(key, value)| (key.to_vec(), value)));
        }
        assert!(!sender.is_done() || sender.rows() == from.len() as u64);
        sizes.iter().sum()
    }

    fn rows(keys: impl IntoIterator<Item = (u16, u8)>) -> Rows {
        keys.into_iter().map(|(key, value)| (key.to_be_bytes().to_vec(), vec![value; 8].into())).collect()
    }

    #[test]
    fn a_transfer_that_broke_off_sends_what_is_missing_or_has_changed() {
        let (mut source, mut copy) = (rows((0..1000).map(|key| (key, 0))), Rows::new());
        assert_eq!(transfer(&source, &mut copy, 15), 600);
        source.extend(rows([(5, 1)]));
        assert_eq!(transfer(&source, &mut copy, usize::MAX), 10 + 400);
        assert_eq!(copy, source);
    }

    proptest! {
        #[test]
        fn any_state_becomes_equal(
            shared in prop::collection::vec((0u16..500, 0u8..2), 0..300),
            own in prop::array::uniform2(prop::collection::vec((0u16..600, 0u8..2), 0..80)),
        ) {
            let [source, mut copy] = own.map(|own| rows(shared.iter().copied().chain(own)));
            transfer(&source, &mut copy, usize::MAX);
            prop_assert_eq!(copy, source);
        }
    }
}
