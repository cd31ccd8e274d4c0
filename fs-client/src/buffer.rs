//! Large buffers that begin at a certain place of a page, are passed on without a copy, and are used again.

use bytes::Bytes;
use memmap2::{Advice, MmapMut};
use std::alloc::{Layout, handle_alloc_error};
use std::sync::{Arc, Mutex, PoisonError};

use protocol::data::IO_MAX;

/// Room for the largest request of the kernel: 1 MiB of data and 64 KiB for header, names and extensions.
pub(crate) const BUFFER_BYTES: usize = IO_MAX as usize + (64 << 10);
/// Most buffers that are lent at a time (about 70 MiB, or 128 MiB of huge pages); beyond it data is copied into memory of its own size.
pub(crate) const LENT_MAX: usize = 64;
/// Most idle buffers that are kept: their pages are already there, a fresh one costs 270 page faults.
const IDLE_MAX: usize = 16;
const PAGE: usize = 4096;
const HUGE_PAGE: usize = 2 << 20;

/// Hands out buffers and takes them back when the last [`Bytes`] of them is dropped, on any thread.
#[derive(Clone, Debug)]
pub(crate) struct Buffers {
    shelf: Arc<Mutex<Shelf>>,
    /// Where in a page each begins.
    in_page: usize,
    are_huge: bool,
}

#[derive(Debug, Default)]
struct Shelf {
    idle: Vec<MmapMut>,
    lent: usize,
}

/// One buffer: the bytes from `start` on.
#[derive(Debug)]
pub(crate) struct Buffer {
    bytes: MmapMut,
    start: usize,
}

impl Buffers {
    /// Buffers that begin so many bytes before the end of a page.
    pub(crate) fn before_a_page(bytes: usize) -> Self {
        Self { shelf: Arc::default(), in_page: (PAGE - bytes % PAGE) % PAGE, are_huge: false }
    }

    /// The same, each in one huge page where the kernel has any: a disk fills one piece of memory twice as fast as 256.
    pub(crate) fn in_huge_pages(self) -> Self {
        Self { are_huge: true, ..self }
    }

    /// An idle buffer, or a new one.
    pub(crate) fn take(&self) -> Buffer {
        let idle = self.shelf().idle.pop();
        Buffer { bytes: idle.unwrap_or_else(|| self.map()), start: self.in_page }
    }

    fn map(&self) -> MmapMut {
        let length = if self.are_huge { HUGE_PAGE } else { BUFFER_BYTES + PAGE };
        let bytes = MmapMut::map_anon(length)
            .unwrap_or_else(|_| handle_alloc_error(Layout::new::<[u8; BUFFER_BYTES]>()));
        if self.are_huge {
            // Small pages do, too.
            let _ = bytes.advise(Advice::HugePage);
        }
        bytes
    }

    /// Turns the first `length` received bytes into shared ones. Gives the buffer back if too many are lent.
    pub(crate) fn lend(&self, buffer: Buffer, length: usize) -> Result<Bytes, Buffer> {
        {
            let mut shelf = self.shelf();
            if shelf.lent >= LENT_MAX {
                return Err(buffer);
            }
            shelf.lent += 1;
        }
        let range = buffer.start..buffer.start + length;
        Ok(Bytes::from_owner(Lent { bytes: Some(buffer.bytes), home: self.clone() }).slice(range))
    }

    fn shelf(&self) -> std::sync::MutexGuard<'_, Shelf> {
        // The shelf is consistent after every statement, so a panic elsewhere leaves it usable.
        self.shelf.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Buffer {
    /// Where to read to.
    pub(crate) fn space(&mut self) -> &mut [u8] {
        &mut self.bytes[self.start..self.start + BUFFER_BYTES]
    }

    /// The first `length` bytes that were read.
    pub(crate) fn received(&self, length: usize) -> &[u8] {
        &self.bytes[self.start..self.start + length]
    }
}

struct Lent {
    bytes: Option<MmapMut>,
    home: Buffers,
}

impl AsRef<[u8]> for Lent {
    fn as_ref(&self) -> &[u8] {
        self.bytes.as_deref().unwrap_or_default()
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        let mut shelf = self.home.shelf();
        shelf.lent -= 1;
        if shelf.idle.len() < IDLE_MAX {
            shelf.idle.extend(self.bytes.take());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: usize = 80;

    #[test]
    fn the_data_of_a_write_is_page_aligned_and_not_copied() {
        let buffers = Buffers::before_a_page(HEAD);
        let mut buffer = buffers.take();
        assert_eq!(buffer.space().len(), BUFFER_BYTES);
        buffer.space()[HEAD] = 7;
        let at = buffer.received(HEAD + 1).as_ptr();
        let bytes = buffers.lend(buffer, HEAD + 1).expect("none is lent yet");
        assert_eq!(bytes.as_ptr(), at);
        let data = bytes.slice(HEAD..);
        assert_eq!(&data[..], [7]);
        assert_eq!(data.as_ptr().align_offset(PAGE), 0);
    }

    #[test]
    fn a_buffer_comes_back_when_its_last_slice_is_dropped() {
        let buffers = Buffers::before_a_page(HEAD);
        let bytes = buffers.lend(buffers.take(), 10).expect("none is lent yet");
        let slice = bytes.slice(2..4);
        drop(bytes);
        assert_eq!(buffers.shelf().lent, 1);
        std::thread::spawn(move || drop(slice)).join().expect("dropping does not panic");
        let shelf = buffers.shelf();
        assert_eq!((shelf.lent, shelf.idle.len()), (0, 1));
    }

    #[test]
    fn at_the_bound_the_buffer_is_given_back_for_copying() {
        let buffers = Buffers::before_a_page(HEAD);
        let lent: Vec<_> =
            (0..LENT_MAX).map(|_| buffers.lend(buffers.take(), 1).expect("below the bound")).collect();
        assert!(buffers.lend(buffers.take(), 1).is_err());
        drop(lent);
        assert_eq!(buffers.shelf().idle.len(), IDLE_MAX);
        assert!(buffers.lend(buffers.take(), 1).is_ok());
    }
}
