//! Names that the kernel may be using although no lease covers them.
//!
//! A rename holds its directories' locks from before it finds its source. So once the mount has had a directory's lock, no
//! rename is left with a name that was found there earlier. A name that has a timeout must be expired too.

use protocol::{EntryName, InodeId};
use std::collections::{BTreeMap, BTreeSet};

/// A name in a node of the kernel.
pub(crate) type KernelName = (u64, EntryName);

/// Whether the kernel may resolve a name without asking.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timeout {
    None,
    /// Only if its caller woke late.
    Ended,
    /// It stood still during a suspension.
    Running,
}

#[derive(Clone, Copy, Debug)]
struct Mark {
    number: u64,
    timeout: Timeout,
}

/// What has to be done for one directory: expire these names, or without any, take its lock once.
#[derive(Debug)]
pub(crate) struct Round {
    pub(crate) names: Vec<EntryName>,
    directory: u64,
    number: u64,
}

/// It has no more names than the kernel and the cache.
#[derive(Debug, Default)]
pub(crate) struct Unleased {
    /// A directory is listed for as long as its rounds go on.
    directories: BTreeMap<u64, BTreeMap<(EntryName, InodeId), Mark>>,
    inodes: BTreeMap<InodeId, BTreeSet<KernelName>>,
    count: u64,
}

impl Unleased {
    /// Returns whether rounds have to be started for the directory.
    pub(crate) fn add(&mut self, (directory, name): KernelName, inode: InodeId, timeout: Timeout) -> bool {
        self.count += 1;
        let (is_new, number) = (!self.directories.contains_key(&directory), self.count);
        self.inodes.entry(inode).or_default().insert((directory, name.clone()));
        let names = self.directories.entry(directory).or_default();
        let mark = names.entry((name, inode)).or_insert(Mark { number, timeout });
        *mark = Mark { number, timeout: timeout.max(mark.timeout) };
        is_new
    }

    pub(crate) fn names_of(&self, inode: InodeId) -> impl Iterator<Item = &KernelName> {
        self.inodes.get(&inode).into_iter().flatten()
    }

    /// `None` ends the directory's rounds.
    pub(crate) fn begin_round(&mut self, directory: u64) -> Option<Round> {
        let marks = self.directories.get(&directory).expect("a directory has one series of rounds");
        if marks.is_empty() {
            self.directories.remove(&directory);
            return None;
        }
        let cached = marks.iter().filter(|(_, mark)| mark.timeout != Timeout::None);
        Some(Round {
            names: cached.map(|((name, _), _)| name.clone()).collect(),
            directory,
            number: self.count,
        })
    }

    pub(crate) fn end_round(&mut self, round: &Round) {
        self.remove(round.directory, |mark| mark.number <= round.number);
    }

    /// A caller has the directory's lock, and is past its lookups.
    pub(crate) fn note_lock(&mut self, directory: u64) {
        self.remove(directory, |mark| mark.timeout == Timeout::None);
    }

    /// The name is being looked up anew. Returns whether the kernel may have resolved it by itself until now.
    pub(crate) fn refresh(&mut self, (directory, name): &KernelName) -> bool {
        let Some(marks) = self.directories.get_mut(directory) else { return false };
        let marks = marks.range_mut((name.clone(), InodeId(0))..=(name.clone(), InodeId(u64::MAX)));
        let mut was_running = false;
        for (_, mark) in marks.filter(|(_, mark)| mark.timeout == Timeout::Running) {
            (mark.timeout, was_running) = (Timeout::Ended, true);
        }
        was_running
    }

    /// The inodes that the name may have a timeout for.
    pub(crate) fn cached_at(&self, (directory, name): &KernelName) -> Vec<InodeId> {
        let Some(marks) = self.directories.get(directory) else { return Vec::new() };
        let marks = marks.range((name.clone(), InodeId(0))..=(name.clone(), InodeId(u64::MAX)));
        marks.filter(|(_, mark)| mark.timeout != Timeout::None).map(|((_, inode), _)| *inode).collect()
    }

    fn remove(&mut self, directory: u64, is_over: impl Fn(&Mark) -> bool) {
        let Some(marks) = self.directories.get_mut(&directory) else { return };
        for ((name, inode), _) in marks.extract_if(.., |_, mark| is_over(mark)) {
            let names = self.inodes.get_mut(&inode).expect("a name is in both tables");
            names.remove(&(directory, name));
            if names.is_empty() {
                self.inodes.remove(&inode);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: InodeId = InodeId(7);

    fn name(text: &str) -> KernelName {
        (2, EntryName::new(text).unwrap())
    }

    #[test]
    fn a_round_proves_nothing_of_a_name_that_is_found_again_meanwhile() {
        let mut unleased = Unleased::default();
        assert_eq!(["a", "b"].map(|text| unleased.add(name(text), FILE, Timeout::None)), [true, false]);
        let round = unleased.begin_round(2).unwrap();
        unleased.add(name("b"), FILE, Timeout::None);
        unleased.end_round(&round);
        assert_eq!(Vec::from_iter(unleased.names_of(FILE)), [&name("b")]);
        let round = unleased.begin_round(2).unwrap();
        unleased.end_round(&round);
        assert!(unleased.begin_round(2).is_none() && unleased.inodes.is_empty());
        assert!(unleased.add(name("a"), FILE, Timeout::None));
    }

    #[test]
    fn a_lock_leaves_the_names_that_have_timeouts() {
        let mut unleased = Unleased::default();
        for (text, timeout) in [("a", Timeout::None), ("b", Timeout::Running), ("b", Timeout::None)] {
            unleased.add(name(text), FILE, timeout);
        }
        unleased.note_lock(2);
        assert_eq!(Vec::from_iter(unleased.names_of(FILE)), [&name("b")]);
        assert_eq!([unleased.refresh(&name("b")), unleased.refresh(&name("b"))], [true, false]);
        assert_eq!(unleased.begin_round(2).unwrap().names, [name("b").1]);
    }
}
