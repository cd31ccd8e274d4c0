//! The rules of late timeouts, one per test.

use super::*;
use protocol::EntryName;

const GIVEN: Duration = Duration::from_secs(100);
const SECOND: Duration = Duration::from_secs(1);
const DUE: Duration = Duration::from_secs(102);
const THREAD: u32 = 7;
const DIRECTORY: InodeId = InodeId(2);
const OTHER: InodeId = InodeId(3);
const FILE: InodeId = InodeId(9);
const STARVED: Activity = Activity::Runnable(SECOND);

fn name_in(directory: InodeId) -> Name {
    (directory, EntryName::new("f").expect("a legal name"))
}

fn after_lookup() -> Timeouts {
    let (mut timeouts, mut loan) = (Timeouts::default(), Loan::new(GIVEN));
    loan.add(FILE, Some(name_in(DIRECTORY)), DUE - GIVEN);
    loan.add(FILE, None, DUE - GIVEN);
    assert_eq!(timeouts.lend(GIVEN, THREAD, loan), Revocation::default());
    timeouts
}

#[test]
fn a_prompt_caller_costs_nothing() {
    let mut timeouts = after_lookup();
    assert_eq!(
        timeouts.observe(GIVEN + CONSUMED_WITHIN, (THREAD, GIVEN), Activity::Asleep),
        Revocation::default()
    );
    assert!(timeouts.borrowers().is_empty() && !timeouts.may_bar(DIRECTORY));
}

#[test]
fn a_look_from_before_the_reply_proves_nothing() {
    let mut timeouts = after_lookup();
    assert_eq!(timeouts.observe(GIVEN, (THREAD, GIVEN - SECOND), Activity::Asleep), Revocation::default());
    assert_eq!(timeouts.borrowers(), [(THREAD, GIVEN)]);
}

#[test]
fn a_late_name_bars_its_directory_only_for_the_excess() {
    let mut timeouts = after_lookup();
    let Revocation { attributes, names, until, .. } = timeouts.taken(GIVEN + SECOND, THREAD);
    assert_eq!((attributes, names), (vec![DIRECTORY, FILE], vec![name_in(DIRECTORY)]));
    let barred = [DUE - SECOND, DUE, DUE + SECOND, until].map(|now| timeouts.bars(now, DIRECTORY, |_| None));
    assert_eq!(barred, [false, true, true, false]);
    timeouts.expired(&name_in(DIRECTORY));
    assert!(!timeouts.may_bar(DIRECTORY));
}

#[test]
fn a_caller_that_is_starved_past_its_timeout_bars_an_unleased_name() {
    let mut timeouts = after_lookup();
    let dropped =
        [DUE - SECOND, DUE, DUE].map(|now| timeouts.observe(now, (THREAD, GIVEN), STARVED).attributes);
    assert_eq!(dropped, [vec![], vec![DIRECTORY, FILE], vec![]]);
    assert_eq!([Some(FILE), None].map(|leased| timeouts.bars(DUE, DIRECTORY, |_| leased)), [false, true]);
    assert_eq!(timeouts.observe(DUE, (THREAD, GIVEN), Activity::Gone).names, [name_in(DIRECTORY)]);
}

#[test]
fn a_rename_carries_loans_and_expiries() {
    let (from, to, mut timeouts) = (name_in(DIRECTORY), name_in(OTHER), after_lookup());
    assert_eq!(timeouts.moved(&from, &to), Revocation { attributes: vec![OTHER], ..Revocation::default() });
    assert_eq!(timeouts.taken(DUE, THREAD).names, [from.clone(), to.clone()]);
    timeouts.expired(&to);
    assert_eq!(timeouts.moved(&from, &to).attributes, [OTHER]);
    assert!(timeouts.bars(DUE, OTHER, |_| None) && timeouts.is_unleased(DUE, &to));
}

#[test]
fn a_blocked_caller_bars_its_directory_until_it_has_slept_through_a_probe() {
    let (mut timeouts, borrower) = (after_lookup(), (THREAD, GIVEN));
    assert_eq!(timeouts.observe(DUE, borrower, Activity::AwaitsPage).attributes, [DIRECTORY, FILE]);
    for has_slept in [false, true] {
        let probes = [DUE, DUE].map(|now| timeouts.observe(now, borrower, Activity::AwaitsPage).probe);
        assert_eq!(probes, [Some(Probe { borrower, files: vec![FILE], directory: DIRECTORY }), None]);
        timeouts.probed_pages(borrower, has_slept);
        assert!(timeouts.bars(DUE, DIRECTORY, |_| None));
        assert_eq!([DIRECTORY, OTHER].map(|directory| timeouts.awaits_lock(directory)), [has_slept, false]);
    }
    assert_eq!(timeouts.observe(DUE, borrower, Activity::Asleep).names, [name_in(DIRECTORY)]);
}

#[test]
fn a_name_and_its_directorys_attributes_are_never_on_loan_together() {
    let (mut timeouts, mut loan) = (after_lookup(), Loan::new(GIVEN));
    assert!(timeouts.may_bar(DIRECTORY) && timeouts.may_lend_in(DIRECTORY));
    [FILE, OTHER, DIRECTORY].into_iter().for_each(|inode| loan.add(inode, None, SECOND));
    assert_eq!(timeouts.lend(GIVEN, THREAD, loan), Revocation::default());
    assert!(!timeouts.may_bar(DIRECTORY) && !timeouts.may_lend_in(DIRECTORY));
    assert_eq!(timeouts.taken(GIVEN, THREAD), Revocation::default());
    assert!(timeouts.may_lend_in(DIRECTORY));
}

#[test]
fn a_mount_that_thaws_bars_before_it_has_looked_at_the_caller() {
    assert!(after_lookup().bars(DUE, DIRECTORY, |_| None));
}

#[test]
fn a_walk_that_holds_up_a_probe_restarts_three_seconds_after_the_servers_answer() {
    use WalkStep::{AwaitServers, Restart, Wait};
    let mut walk = BarredWalk::default();
    let looks = [(0, true), (1, true), (9, false), (10, true), (60, true), (62, true), (63, true)];
    let steps = looks.map(|(seconds, awaits_lock)| walk.step(seconds * SECOND, awaits_lock));
    assert_eq!(steps, [AwaitServers, Wait, Wait, AwaitServers, Wait, Wait, Restart]);
}
