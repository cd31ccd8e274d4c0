//! State per key that lives for as long as something uses it.

use protocol::InodeId;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

pub(crate) type InodeTable<T> = WeakTable<InodeId, T>;

/// Holds its entries weakly. Insertions sweep out the dead ones.
pub(crate) struct WeakTable<K, T> {
    entries: RefCell<BTreeMap<K, Weak<T>>>,
    swept_at: Cell<usize>,
}

impl<K, T> Default for WeakTable<K, T> {
    fn default() -> Self {
        Self { entries: RefCell::default(), swept_at: Cell::new(0) }
    }
}

impl<K: Ord, T> WeakTable<K, T> {
    /// The entry of `key`, which `make` creates if none is in use.
    pub(crate) fn get_or(&self, key: K, make: impl FnOnce() -> Rc<T>) -> Rc<T> {
        if let Some(entry) = self.entries.borrow().get(&key).and_then(Weak::upgrade) {
            return entry;
        }
        let (entry, mut entries) = (make(), self.entries.borrow_mut());
        // Amortised: a sweep costs as much as the insertions since the last one.
        if entries.len() > 2 * self.swept_at.get() + 64 {
            entries.retain(|_, entry| entry.strong_count() > 0);
            self.swept_at.set(entries.len());
        }
        entries.insert(key, Rc::downgrade(&entry));
        entry
    }

    /// The entry of `key`, if it is in use.
    pub(crate) fn find(&self, key: K) -> Option<Rc<T>> {
        self.entries.borrow().get(&key).and_then(Weak::upgrade)
    }

    /// Every entry in use.
    pub(crate) fn all(&self) -> Vec<Rc<T>> {
        self.entries.borrow().values().filter_map(Weak::upgrade).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_shared_while_in_use_and_swept_afterwards() {
        let table = InodeTable::<u8>::default();
        let first = table.get_or(InodeId(1), Rc::default);
        assert!(Rc::ptr_eq(&first, &table.get_or(InodeId(1), Rc::default)));
        (2..10_000).for_each(|inode| drop(table.get_or(InodeId(inode), Rc::default)));
        assert!(table.entries.borrow().len() < 200);
        assert_eq!(table.all().len(), 1);
    }
}
