//! The processes that a file's grace periods look at: those that one search has found, and those that have sent a request.

use super::next_to_sweep;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(crate) struct Users {
    /// With its process, once that is known. A process is also listed as its own first thread.
    threads: BTreeMap<u32, Option<u32>>,
    swept: u32,
}

impl Users {
    /// Returns threads to [`forget`](Self::forget) if they are gone.
    pub(crate) fn note(&mut self, thread: u32) -> Vec<u32> {
        if thread == 0 || self.threads.contains_key(&thread) {
            return Vec::new();
        }
        self.threads.insert(thread, None);
        next_to_sweep(&self.threads, &mut self.swept)
    }

    pub(crate) fn note_process(&mut self, thread: u32, process: u32) {
        self.threads.extend([(thread, Some(process)), (process, Some(process))]);
    }

    pub(crate) fn forget(&mut self, thread: u32) {
        self.threads.remove(&thread);
    }

    /// The threads whose process is not known.
    pub(crate) fn strangers(&self) -> Vec<u32> {
        self.threads.iter().filter(|(_, process)| process.is_none()).map(|(thread, _)| *thread).collect()
    }

    pub(crate) fn lacks_process(&self, thread: u32) -> bool {
        self.threads.get(&thread) == Some(&None)
    }

    pub(crate) fn processes(&self) -> Vec<u32> {
        self.threads
            .iter()
            .filter_map(|(thread, process)| process.filter(|process| process == thread))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_counts_once_and_outlasts_the_thread_that_has_called() {
        let mut users = Users::default();
        [0, 8, 9].into_iter().for_each(|thread| drop(users.note(thread)));
        assert_eq!(users.strangers(), [8, 9]);
        [8, 9].into_iter().for_each(|thread| users.note_process(thread, 7));
        users.forget(8);
        assert_eq!((users.processes(), users.strangers()), (vec![7], vec![]));
    }
}
