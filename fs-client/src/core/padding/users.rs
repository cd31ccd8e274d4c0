//! The processes that a file's grace periods look at: those that one search has found, and those that have sent a request.

use super::next_to_sweep;
use std::collections::{BTreeMap, BTreeSet};

/// Whether a thread has a descriptor of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Holds {
    Yes,
    Unknown,
    BeingChecked,
    /// Until its next request.
    No,
}

#[derive(Debug, Default)]
pub(crate) struct Users {
    /// With its process, once that is known.
    threads: BTreeMap<u32, (Option<u32>, Holds)>,
    swept: u32,
}

impl Users {
    /// The thread sends a request, which may show what it `holds`. Returns threads to [`forget`](Self::forget) if they are gone.
    pub(crate) fn note(&mut self, thread: u32, holds: Option<Holds>) -> Vec<u32> {
        let is_new = !self.threads.contains_key(&thread);
        let (_, known) = self.threads.entry(thread).or_insert((None, Holds::Unknown));
        *known = holds.unwrap_or(if *known == Holds::Yes { Holds::Yes } else { Holds::Unknown });
        if is_new { next_to_sweep(&self.threads, &mut self.swept) } else { Vec::new() }
    }

    pub(crate) fn note_holder(&mut self, process: u32) {
        self.threads.insert(process, (Some(process), Holds::Yes));
    }

    /// Names the processes of these threads, where they are not known.
    pub(crate) fn identify(
        &mut self,
        threads: impl std::ops::RangeBounds<u32>,
        process_of: impl Fn(u32) -> u32,
    ) {
        for (thread, (process, _)) in self.threads.range_mut(threads) {
            process.get_or_insert_with(|| process_of(*thread));
        }
    }

    /// Its descriptor stays with its process.
    pub(crate) fn forget(&mut self, thread: u32) {
        if let Some((Some(process), holds)) = self.threads.remove(&thread)
            && process != thread
            && holds != Holds::No
        {
            self.note(process, None);
            self.identify(process..=process, |_| process);
        }
    }

    /// The processes whose descriptors have to be looked at.
    pub(crate) fn begin_check(&mut self) -> BTreeSet<u32> {
        let mut doubted = BTreeSet::new();
        for (process, holds) in self.threads.values_mut().filter(|(_, holds)| *holds == Holds::Unknown) {
            *holds = Holds::BeingChecked;
            doubted.extend(*process);
        }
        doubted
    }

    pub(crate) fn end_check(&mut self, checked: &BTreeSet<u32>, holders: &[u32]) {
        for (process, holds) in self.threads.values_mut().filter(|(_, holds)| *holds == Holds::BeingChecked) {
            if let Some(process) = process.filter(|process| checked.contains(process)) {
                *holds = if holders.contains(&process) { Holds::Yes } else { Holds::No };
            }
        }
    }

    /// Those that may have a descriptor.
    pub(crate) fn processes(&self) -> BTreeSet<u32> {
        self.threads
            .values()
            .filter(|(_, holds)| *holds != Holds::No)
            .filter_map(|(process, _)| *process)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_checked_once_for_a_request_and_outlasts_its_thread() {
        let mut users = Users::default();
        [11, 21, 31].into_iter().for_each(|thread| drop(users.note(thread, None)));
        users.identify(.., |thread| thread - 1);
        let checked = users.begin_check();
        users.note(31, None);
        users.end_check(&checked, &[10]);
        users.note(11, None);
        assert_eq!((users.processes(), users.begin_check()), ([10, 30].into(), [30].into()));
        users.forget(11);
        assert_eq!(users.processes(), [10, 30].into());
    }
}
