//! Files that unseen threads have created.
//!
//! The caller forces the size in its answer when it wakes, and holds the directory's lock until then instead of the file's.
//! Meanwhile others can find the file only under another name, or by its handle.
//!
//! A lookup counts as a creation if the kernel has no inode yet: nothing can then make it discard the size.

use std::collections::BTreeMap;

#[derive(Debug, Default)]
struct Creation {
    /// One for each name that is on its way to the kernel.
    directories: Vec<u64>,
    is_found: bool,
}

/// Those whose answers may be untaken, by node. There is one at most for each inode that the kernel has.
#[derive(Debug, Default)]
pub(crate) struct Creations(BTreeMap<u64, Creation>);

impl Creations {
    pub(crate) fn note(&mut self, node: u64, directory: u64) {
        let directories = &mut self.0.entry(node).or_default().directories;
        if !directories.contains(&directory) {
            directories.reserve_exact(1);
            directories.push(directory);
        }
    }

    /// The kernel can reach the node without the name that it is created under.
    pub(crate) fn note_found(&mut self, node: u64) {
        self.0.entry(node).and_modify(|creation| creation.is_found = true);
    }

    /// The same, unless this is the creator's directory, whose lock the lookup has.
    pub(crate) fn note_found_in(&mut self, node: u64, directory: u64) {
        self.0.entry(node).and_modify(|creation| creation.is_found |= creation.directories != [directory]);
    }

    /// A descriptor is written or closed. If there was no other way to it, the creator has woken.
    pub(crate) fn note_used(&mut self, node: u64) {
        if self.awaited_directory(node).is_none() {
            self.forget(node);
        }
    }

    /// A directory whose lock must have been free before the node is opened.
    pub(crate) fn awaited_directory(&self, node: u64) -> Option<u64> {
        self.0.get(&node).filter(|creation| creation.is_found)?.directories.first().copied()
    }

    /// That lock has been free.
    pub(crate) fn note_proven(&mut self, node: u64, directory: u64) {
        let Some(creation) = self.0.get_mut(&node) else { return };
        creation.directories.retain(|other| *other != directory);
        if creation.directories.is_empty() {
            self.forget(node);
        }
    }

    /// An estimate of what the kernel frees by forgetting inodes.
    pub(crate) fn bytes(&self) -> usize {
        self.0.len() * (2 * size_of::<(u64, Creation)>() + size_of::<u64>())
    }

    pub(crate) fn forget(&mut self, node: u64) {
        self.0.remove(&node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_creator_is_awaited_only_if_its_file_is_found_before_a_release() {
        let mut creations = Creations::default();
        [5, 6].into_iter().for_each(|node| creations.note(node, 2));
        assert_eq!(creations.awaited_directory(5), None);
        creations.note_found(5);
        [5, 6].into_iter().for_each(|node| creations.note_used(node));
        creations.note_found(6);
        assert_eq!([5, 6].map(|node| creations.awaited_directory(node)), [Some(2), None]);
    }

    #[test]
    fn a_lookup_elsewhere_does_not_hide_the_creator() {
        let mut creations = Creations::default();
        [2, 3, 2].into_iter().for_each(|directory| creations.note(5, directory));
        creations.note_found(5);
        for directory in [2, 3] {
            assert_eq!(creations.awaited_directory(5), Some(directory));
            creations.note_proven(5, directory);
        }
        assert_eq!((creations.awaited_directory(5), creations.bytes()), (None, 0));
    }
}
