//! A queue of bytes in one piece.

/// An empty buffer keeps at most this capacity, so that idle connections are small.
const IDLE_CAPACITY_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(crate) struct Buffer {
    bytes: Vec<u8>,
    consumed: usize,
}

impl Buffer {
    pub(crate) fn unread(&self) -> &[u8] {
        &self.bytes[self.consumed..]
    }

    pub(crate) fn len(&self) -> usize {
        self.bytes.len() - self.consumed
    }

    /// For appending only.
    pub(crate) fn tail(&mut self) -> &mut Vec<u8> {
        &mut self.bytes
    }

    pub(crate) fn consume(&mut self, count: usize) {
        assert!(count <= self.len(), "only buffered bytes are consumed");
        self.consumed += count;
        if self.len() == 0 && self.bytes.capacity() <= IDLE_CAPACITY_MAX {
            self.bytes.clear();
            self.consumed = 0;
        } else if self.len() == 0 || self.consumed > self.len().max(16 * IDLE_CAPACITY_MAX) {
            *self = Self { bytes: self.unread().to_vec(), consumed: 0 };
        }
    }
}
