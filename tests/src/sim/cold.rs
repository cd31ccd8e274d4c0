//! A state file whose pages are not in memory when its process starts.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use metadata_server::state::key::Key;
use metadata_server::state::layers::{Disk, StoreError};
use protocol::crc32c::crc32c;

use super::server::Image;

/// Rows are spread over so many pages.
const PAGES: u32 = 128;

#[derive(Default)]
struct Pages {
    read: RefCell<BTreeSet<u32>>,
    /// Since the core last asked, and since the world did.
    unreported: Cell<u64>,
    misses: Cell<u64>,
}

/// What one process has read.
#[derive(Clone)]
pub(crate) struct PageCache {
    pages: Rc<Pages>,
    /// What a miss takes, in rows of work.
    wait: u64,
}

impl PageCache {
    pub(crate) fn new(wait: u64) -> Self {
        Self { pages: Rc::default(), wait }
    }

    pub(crate) fn over(&self, image: Image) -> ColdImage {
        ColdImage { image, cache: self.clone() }
    }

    pub(crate) fn take_misses(&self) -> u64 {
        self.pages.misses.take()
    }

    fn read(&self, key: &[u8]) {
        if self.wait > 0 && self.pages.read.borrow_mut().insert(crc32c(key) % PAGES) {
            self.pages.unreported.update(|count| count + 1);
            self.pages.misses.update(|count| count + 1);
        }
    }
}

pub(crate) struct ColdImage {
    image: Image,
    cache: PageCache,
}

impl Disk for ColdImage {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.cache.read(key);
        self.image.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<(Key, Bytes)>, StoreError> {
        self.cache.read(from);
        self.image.scan(from, to, limit)
    }

    fn take_wait(&self) -> u64 {
        self.cache.pages.unreported.take() * self.cache.wait
    }
}
