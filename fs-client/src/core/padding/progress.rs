//! What shows that a thread has got past a few steps in the kernel. The clock does not: a thread may get no processor.

use std::time::Duration;

/// Those steps take microseconds of processor time.
const STEPS_MAX: Duration = Duration::from_millis(1);
/// How long a thread that the mount cannot see is worth waiting for.
const UNSEEN_MAX: Duration = Duration::from_millis(250);

/// What a thread is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    /// It has ended.
    Gone,
    /// It waits for something else than a page.
    Asleep,
    /// It has marked itself as sleeping, but may have been preempted before it slept. A thread that wakes does that once more.
    MaySleep,
    /// It waits for the lock of a page.
    AwaitsPage,
    /// It runs or waits for a processor, and has had one for this time in its life.
    Runnable(Duration),
    /// It is in another pid namespace.
    Unseen,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Passed,
    /// It gets there by itself.
    Running,
    /// It gets there when a page is unlocked.
    Blocked,
    /// Nothing shows it, and the thread may be waiting for whoever waits for it.
    Unproven,
}

/// The looks at one thread during one wait.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Progress {
    /// Its processor time at the first look, which may lag by a timer tick.
    first: Option<Duration>,
    /// The first reading that was brought up to date during the wait.
    base: Option<Duration>,
}

impl Progress {
    /// `waited` is the time since the thread could have run.
    pub(crate) fn judge(&mut self, activity: Activity, waited: Duration) -> Verdict {
        match activity {
            Activity::Gone | Activity::Asleep => Verdict::Passed,
            Activity::AwaitsPage => {
                *self = Self::default();
                Verdict::Blocked
            }
            Activity::Unseen if waited >= UNSEEN_MAX => Verdict::Unproven,
            Activity::Unseen | Activity::MaySleep => Verdict::Running,
            Activity::Runnable(ran) => {
                let is_current = *self.first.get_or_insert(ran) != ran;
                match is_current && ran >= *self.base.get_or_insert(ran) + STEPS_MAX {
                    true => Verdict::Passed,
                    false => Verdict::Running,
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn verdicts(activities: impl IntoIterator<Item = Activity>) -> Vec<Verdict> {
        let mut progress = Progress::default();
        activities.into_iter().map(|activity| progress.judge(activity, HOUR)).collect()
    }

    fn ran(ms: u64) -> Activity {
        Activity::Runnable(Duration::from_millis(ms))
    }

    #[test]
    fn a_starved_thread_is_awaited_however_long_that_takes() {
        assert_eq!(verdicts([ran(5); 3]), [Verdict::Running; 3]);
    }

    #[test]
    fn processor_time_counts_from_the_first_tick_of_the_wait() {
        let running = Verdict::Running;
        assert_eq!(verdicts([5, 15, 15, 16].map(ran)), [running, running, running, Verdict::Passed]);
    }

    #[test]
    fn a_thread_that_waited_for_a_page_begins_anew() {
        let seen = verdicts([ran(5), ran(6), Activity::AwaitsPage, ran(9), Activity::Asleep]);
        assert_eq!(seen[2..], [Verdict::Blocked, Verdict::Running, Verdict::Passed]);
    }

    #[test]
    fn a_sleep_counts_only_when_it_is_confirmed() {
        assert_eq!(verdicts([Activity::MaySleep, Activity::Asleep]), [Verdict::Running, Verdict::Passed]);
    }

    #[test]
    fn time_proves_nothing_of_an_unseen_thread() {
        let mut progress = Progress::default();
        let seen = [Duration::ZERO, UNSEEN_MAX].map(|waited| progress.judge(Activity::Unseen, waited));
        assert_eq!(seen, [Verdict::Running, Verdict::Unproven]);
    }
}
