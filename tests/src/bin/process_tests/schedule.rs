//! Which tests share the machine, and in which order they start.

use std::cmp::Reverse;
use std::num::NonZeroUsize;
use std::sync::Mutex;
use std::thread;

/// Tests whose name starts with one of these run while no other test does. All others may run concurrently.
const ALONE: &[&str] = &[
    // They assert how long something takes, or that no timeout fires.
    "bounds::dev_mounts",
    "failover::",
    "locks::a_dead_mount",
    "locks::a_killed_",
    "locks::a_lock_file",
    "scenarios::a_silent_mount",
    "scenarios::timeouts_and_kills",
    // They use what the whole machine shares: loop devices, named network namespaces, the disk's free space.
    "coherence::the_next_call",
    "disks::",
    "power::",
    "space::servers_that_share_a_disk",
    // They saturate the processors.
    "coherence::a_write_is_seen",
    "coherence::no_write_is_seen",
    "growth::bulk_data",
    "local::a_replaced_file",
    "locks::shells",
    "membership::a_server_joins_a_large_namespace",
    "programs::dbench",
    "programs::postgres",
];

/// Whether the test of this name needs the machine to itself.
pub(crate) fn runs_alone(name: &str) -> bool {
    ALONE.iter().any(|prefix| name.starts_with(prefix))
}

/// Calls `run` for every item, `jobs` at a time, and returns the results in the order in which they finished.
///
/// Items with the largest `length` start first, so that no long one is left running by itself at the end.
pub(crate) fn longest_first<T: Send, R: Send>(
    mut items: Vec<T>,
    jobs: NonZeroUsize,
    length: impl Fn(&T) -> u64,
    run: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    items.sort_by_key(|item| Reverse(length(item)));
    let workers = jobs.get().min(items.len());
    let (queue, results) = (Mutex::new(items.into_iter()), Mutex::new(Vec::new()));
    let next = || queue.lock().expect("no worker panics with the lock").next();
    thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                while let Some(item) = next() {
                    let result = run(item);
                    results.lock().expect("no worker panics with the lock").push(result);
                }
            });
        }
    });
    results.into_inner().expect("no worker panics with the lock")
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
    use std::time::Duration;

    use cluster_tests::harness::wait_until;

    use super::*;

    #[test]
    fn every_prefix_names_a_test() {
        let tests = crate::all();
        for prefix in ALONE {
            assert!(tests.iter().any(|test| test.name.starts_with(prefix)), "no test starts with {prefix}");
        }
    }

    #[test]
    fn the_longest_starts_first() {
        assert_eq!(longest_first(vec![2, 9, 5], NonZeroUsize::MIN, |item| *item, |item| item), [9, 5, 2]);
    }

    #[test]
    fn exactly_as_many_run_at_once_as_there_are_jobs() {
        let (running, most) = (AtomicUsize::new(0), AtomicUsize::new(0));
        let run = |item| {
            most.fetch_max(running.fetch_add(1, SeqCst) + 1, SeqCst);
            let three = || if most.load(SeqCst) >= 3 { Ok(()) } else { Err("fewer have started") };
            wait_until("three to run at once", Duration::from_secs(60), three).unwrap();
            running.fetch_sub(1, SeqCst);
            item
        };
        let mut done = longest_first((0..9).collect(), NonZeroUsize::new(3).unwrap(), |item| *item, run);
        done.sort_unstable();
        assert_eq!((done, most.into_inner()), ((0..9).collect(), 3));
    }
}
