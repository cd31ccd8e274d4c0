//! Whether a store is reported as full. Pure.
//!
//! A write is refused while a smaller one would fit, and the pieces that were sent behind it are dropped again. So a store that has
//! run out of space nearly always has a little free. It is reported as full until it has enough to be of use.

/// The free bytes that end a shortage, or a tenth of a small store.
const RELIEF_BYTES: u64 = 64 << 20;

/// The bytes of the largest write that was refused since the store last had enough space.
#[derive(Debug, Default)]
pub(super) struct Shortage(Option<u64>);

impl Shortage {
    /// Records that a write of `needed` bytes does not fit.
    pub(super) fn begin(&mut self, needed: u64) {
        self.0 = self.0.max(Some(needed));
    }

    pub(super) fn has_begun(&self) -> bool {
        self.0.is_some()
    }

    /// Ends the shortage if `free` bytes are enough, as they are in an empty store. Returns whether it goes on.
    pub(super) fn lasts(&mut self, used: u64, free: u64) -> bool {
        let size = used + free;
        self.0.take_if(|needed| free >= RELIEF_BYTES.min(size / 10).max(*needed).min(size));
        self.has_begun()
    }
}
