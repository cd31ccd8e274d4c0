//! Tells `rm -r` from a program that deletes its journal, so that the trash can restore one removal. Pure.

use protocol::InodeId;
use protocol::trash::{Motive, Removal};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A process that asks for nothing for this long begins a new run. Waits for servers do not count.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// A process that only removes may pause longer, as `rm -i` does.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// Most threads that are remembered. Beyond it, the older half of the processes is forgotten.
const THREADS_MAX: usize = 1024;
/// Most directories of which a process is known to have listed them. Beyond it, it counts as having listed all.
const LISTED_MAX: usize = 256;

#[derive(Default)]
struct Process {
    has_written: bool,
    /// The number of its run, once that has a removal.
    run: Option<u64>,
    listed: BTreeSet<InodeId>,
    active_at: Duration,
}

impl Process {
    fn end_run(&mut self) {
        self.run = None;
        self.listed.clear();
    }
}

/// What a thread does.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Act {
    Lists(InodeId),
    /// Any change but a removal.
    Writes,
    Other,
}

#[derive(Default)]
pub(crate) struct Removers {
    /// The process of each thread, and when it was last seen.
    threads: BTreeMap<u32, (u32, Duration)>,
    processes: BTreeMap<u32, Process>,
    runs: u64,
}

impl Removers {
    fn process(&mut self, now: Duration, thread: u32, process_of: fn(u32) -> u32) -> &mut Process {
        if self.threads.len() >= THREADS_MAX {
            let mut times: Vec<_> = self.threads.values().map(|(_, at)| *at).collect();
            let (_, middle, _) = times.select_nth_unstable(THREADS_MAX / 2);
            self.threads.retain(|_, (_, at)| *at > *middle);
            self.processes.retain(|_, process| process.active_at > *middle);
        }
        // After a while the number may be another thread's.
        let known = self.threads.get(&thread).filter(|(_, at)| now < *at + IDLE_MAX);
        let id = known.map_or_else(|| process_of(thread), |(process, _)| *process);
        self.threads.insert(thread, (id, now));
        let process = self.processes.entry(id).or_default();
        if now >= process.active_at + if process.has_written { PAUSE_MAX } else { IDLE_MAX } {
            process.end_run();
        }
        process.active_at = now;
        process
    }

    /// A request of the thread has arrived.
    pub(crate) fn begin(&mut self, now: Duration, thread: u32, act: Act, process_of: fn(u32) -> u32) {
        if matches!(act, Act::Other) && !self.threads.contains_key(&thread) {
            return;
        }
        let process = self.process(now, thread, process_of);
        match act {
            Act::Lists(directory) => {
                // What it has removed before it began to list is another matter.
                if process.listed.is_empty() {
                    process.run = None;
                }
                if process.listed.len() < LISTED_MAX {
                    process.listed.insert(directory);
                }
            }
            Act::Writes => {
                process.has_written = true;
                process.end_run();
            }
            Act::Other => {}
        }
    }

    /// A request of the thread is answered.
    pub(crate) fn end(&mut self, now: Duration, thread: u32) {
        if let Some((id, at)) = self.threads.get_mut(&thread) {
            *at = now;
            self.processes.entry(*id).and_modify(|process| process.active_at = now);
        }
    }

    /// The thread removes a name from a directory.
    pub(crate) fn remove(
        &mut self,
        now: Duration,
        (thread, directory): (u32, InodeId),
        process_of: fn(u32) -> u32,
    ) -> Removal {
        self.runs += 1;
        let next = self.runs;
        let process = self.process(now, thread, process_of);
        let motive = match process.has_written {
            _ if process.listed.contains(&directory) || process.listed.len() >= LISTED_MAX => Motive::Listed,
            true => Motive::Incidental,
            false => Motive::Named,
        };
        Removal { run: *process.run.get_or_insert(next), motive }
    }

    /// A rename may replace a name. That is no part of any other removal.
    pub(crate) fn replace(&mut self) -> Removal {
        self.runs += 1;
        Removal { run: self.runs, motive: Motive::Incidental }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const APP: InodeId = InodeId(7);
    const START: Duration = Duration::from_secs(1000);

    fn tens(thread: u32) -> u32 {
        thread / 10
    }

    #[test]
    fn a_journal_is_no_part_of_the_same_process_s_removal_of_its_tree() {
        let mut removers = Removers::default();
        removers.begin(START, 10, Act::Writes, tens);
        let journal = removers.remove(START, (10, APP), tens);
        removers.begin(START, 10, Act::Lists(APP), tens);
        let (file, tree) =
            (removers.remove(START, (11, APP), tens), removers.remove(START, (10, InodeId(1)), tens));
        assert_eq!((journal.motive, file.motive), (Motive::Incidental, Motive::Listed));
        assert!(journal.run != file.run && file.run == tree.run);
    }

    #[test]
    fn a_pause_ends_a_run_and_an_outage_does_not() {
        let (mut removers, later) = (Removers::default(), START + 3 * IDLE_MAX);
        let first = removers.remove(START, (10, APP), tens);
        removers.end(later, 10);
        assert_eq!(
            removers.remove(later, (10, APP), tens),
            Removal { run: first.run, motive: Motive::Named }
        );
        assert_ne!(removers.remove(later + IDLE_MAX, (10, APP), tens).run, first.run);
    }
}
