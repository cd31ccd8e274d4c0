//! The cache's rules, one per test.

use super::*;
use crate::core::unleased::Timeout;
use crate::engine::testing::{attr, inline_view};
use protocol::lease::{Fetch, Fetched, Item, Parts, Update};
use protocol::meta::{RenameMode, WriteOp};
use protocol::{Attr, FileKind};

const NOW: Duration = Duration::from_secs(100);
const TERM: Duration = Duration::from_millis(2700);
const TIMEOUT: Duration = Duration::from_secs(10);
const DIRECTORY: InodeId = InodeId(2);
const FILE: InodeId = InodeId(9);

fn name(text: &str) -> EntryName {
    EntryName::new(text).expect("a legal name")
}

fn cache() -> Cache {
    let mut cache = Cache::default();
    assert!(cache.renew(NOW, NOW, TIMEOUT, 0, u32::MAX));
    cache
}

fn directory() -> Item {
    Item::new(Attr { kind: FileKind::Directory, ..attr(DIRECTORY.0, 0) }, Parts::BODY, 0, InodeId::ROOT)
}

fn file(inode: InodeId, text: &str) -> Item {
    let view = inline_view(inode.0, b"abc", 1);
    let mut item = Item::new(view.attr, Parts::NAME | Parts::BODY, 1, DIRECTORY);
    (item.entry, item.view) = (Some((name(text), inode.0)), Some(Box::new(view)));
    item
}

/// The whole directory, under grant `number`.
fn list(cache: &mut Cache, now: Duration, number: u64, items: Vec<Item>) {
    let mut fetched = Fetched::default();
    (fetched.stamp.number, fetched.directory, fetched.items, fetched.end) =
        (number, Some(directory()), items, true);
    cache.accept(
        now,
        &Fetch::Entries { parent: DIRECTORY, cookie: 0, limit: 1024, views: true },
        &mut fetched,
    );
}

fn filled() -> Cache {
    let mut cache = cache();
    list(&mut cache, NOW, 1, vec![file(FILE, "f")]);
    cache
}

fn found(cache: &mut Cache, text: &str) -> Option<Option<InodeId>> {
    cache.lookup(NOW, DIRECTORY, &name(text)).map(|attr| attr.map(|attr| attr.inode))
}

/// Begins to rename `f` to `g`, and returns the update that will answer that.
fn rename(cache: &mut Cache, number: u64) -> (Targets, Update) {
    let (parent, new_parent, mode) = (DIRECTORY, DIRECTORY, RenameMode::Replace);
    let mut targets =
        Targets::of(&WriteOp::Rename { parent, name: name("f"), new_parent, new_name: name("g"), mode });
    cache.begin_change(&mut targets);
    let mut update = Update::default();
    update.stamp.number = number;
    update.items = vec![directory(), Item::new(attr(FILE.0, 3), Parts::BODY, 1, DIRECTORY)];
    update.entries =
        vec![(DIRECTORY, name("f"), None), (DIRECTORY, name("g"), Some((FILE, FileKind::File, 20)))];
    (targets, update)
}

#[test]
fn nothing_is_served_or_lent_past_the_horizon() {
    let mut cache = filled();
    assert_eq!((found(&mut cache, "f"), found(&mut cache, "g")), (Some(Some(FILE)), Some(None)));
    assert_eq!(cache.lend_attr(NOW, &attr(FILE.0, 3)), TERM);
    assert_eq!(cache.lend_attr(NOW, &attr(FILE.0, 4)), Duration::ZERO, "those are not the leased ones");
    let late = NOW + TERM;
    assert_eq!(cache.lookup(late, DIRECTORY, &name("f")), None);
    assert_eq!(cache.lend_name(late, DIRECTORY, &name("f"), FILE), Duration::ZERO);
    assert_eq!(cache.open(late, FILE, 1), None);
}

#[test]
fn the_horizon_advances_only_after_the_recall_that_the_renewal_names() {
    let (mut cache, late) = (filled(), NOW + TERM);
    cache.renew(late, late, TIMEOUT, 2, u32::MAX);
    assert_eq!(cache.attr(late, DIRECTORY), None);
    cache.begin_recall(late, Recall { inode: FILE, parts: Parts::BODY, number: 2 });
    assert!(cache.attr(late, DIRECTORY).is_some() && cache.attr(late, FILE).is_none());
}

#[test]
fn a_grant_that_a_recall_overtook_is_released_unused() {
    let mut cache = cache();
    let recall = Recall { inode: FILE, parts: Parts::BODY, number: 2 };
    cache.begin_recall(NOW, recall);
    cache.end_recall(NOW, recall, true);
    list(&mut cache, NOW, 1, vec![file(FILE, "f")]);
    assert_eq!(found(&mut cache, "f"), None);
    assert_eq!(
        cache.poll_release().expect("two").leases,
        [recall, Recall { inode: FILE, parts: Parts::ALL, number: 1 }]
    );
}

#[test]
fn a_recalled_name_is_dropped_from_the_kernel_and_its_handles_are_announced() {
    let mut cache = filled();
    cache.lend_name(NOW, DIRECTORY, &name("f"), FILE);
    assert!([1, 2].iter().all(|handle| cache.open(NOW, FILE, *handle).is_some()) && cache.close(FILE, 1));
    let recall = Recall { inode: FILE, parts: Parts::NAME, number: 2 };
    assert!(cache.begin_recall(NOW, recall).names >= Some(NOW + TERM));
    assert_eq!((cache.open(NOW, FILE, 3), cache.poll_release()), (None, None));
    assert_eq!(cache.name_in_kernel(FILE), Some((DIRECTORY, name("f"))));
    cache.end_recall(NOW, recall, true);
    assert_eq!(cache.poll_release().expect("the acknowledgement").open, [(FILE, 2)]);
    assert!(!cache.close(FILE, 2), "the leader knows it");
    list(&mut cache, NOW, 3, vec![file(FILE, "f")]);
    assert_eq!(found(&mut cache, "f"), Some(Some(FILE)));
    assert_eq!(cache.lend_name(NOW, DIRECTORY, &name("f"), FILE), Duration::ZERO, "the directory is shared");
}

#[test]
fn an_own_change_is_not_served_in_flight_and_is_followed_afterwards() {
    let mut cache = filled();
    cache.open(NOW, FILE, 1).expect("it is leased");
    let (targets, update) = rename(&mut cache, 2);
    assert_eq!(cache.poll_release().expect("an announcement").open, [(FILE, 1)]);
    assert_eq!(
        (found(&mut cache, "f"), found(&mut cache, "g"), cache.open(NOW, FILE, 2)),
        (None, None, None)
    );
    cache.update(NOW, &update);
    cache.end_change(&targets);
    assert_eq!((found(&mut cache, "f"), found(&mut cache, "g")), (Some(None), Some(Some(FILE))));
    list(&mut cache, NOW, 1, vec![file(FILE, "f")]);
    assert_eq!(found(&mut cache, "f"), Some(None), "that answer is older than the change");
    let page = cache.list(NOW, DIRECTORY, 0, 10).expect("it is complete");
    assert_eq!((page.len(), &page[0].name), (1, &name("g")));
}

#[test]
fn a_recall_follows_a_name_that_this_session_renames_meanwhile() {
    for has_update in [true, false] {
        let mut cache = filled();
        cache.lend_name(NOW, DIRECTORY, &name("f"), FILE);
        let (targets, update) = rename(&mut cache, 2);
        cache.begin_recall(NOW, Recall { inode: FILE, parts: Parts::NAME, number: 3 });
        let old = cache.name_in_kernel(FILE).expect("it was lent");
        drop(if has_update { cache.update(NOW, &update) } else { cache.doubt(&targets) });
        cache.end_change(&targets);
        cache.name_dropped(FILE, &old);
        assert_eq!(
            (cache.name_in_kernel(FILE), found(&mut cache, "g")),
            (Some((DIRECTORY, name("g"))), None)
        );
    }
}

#[test]
fn a_recall_drops_the_name_that_the_kernel_took_from_a_rename_without_effect() {
    let mut cache = filled();
    cache.lend_name(NOW, DIRECTORY, &name("f"), FILE);
    let (targets, mut update) = rename(&mut cache, 2);
    (update.items, update.entries) = (Vec::new(), Vec::new());
    cache.follow(NOW, &targets, &update);
    cache.end_change(&targets);
    cache.begin_recall(NOW, Recall { inode: FILE, parts: Parts::NAME, number: 3 });
    cache.name_dropped(FILE, &(DIRECTORY, name("f")));
    assert_eq!(cache.name_in_kernel(FILE), Some((DIRECTORY, name("g"))));
}

#[test]
fn an_attachment_reasserts_what_the_kernel_has_and_a_late_one_nothing() {
    let mut cache = filled();
    cache.lend_attr(NOW, &attr(FILE.0, 3));
    assert!(cache.use_pages(FILE));
    assert_eq!(cache.attach(NOW).0, [(FILE, Parts::ALL)]);
    assert_eq!(cache.open(NOW, FILE, 1), None, "the leader may not know of the lease");
    assert!(!cache.renew(NOW + TERM, NOW, TIMEOUT, 0, u32::MAX), "a change may have passed it");
    assert_eq!(
        cache.attach(NOW + TERM).0,
        [(FILE, Parts::ALL)],
        "the kernel may have started its timeout late"
    );
    assert!(!cache.renew(NOW + TERM, NOW + TERM, TIMEOUT, 0, u32::MAX));
    let (leases, stale) = cache.attach(NOW + TERM + serve::CONSUMED_WITHIN);
    assert_eq!((leases, stale.pages, cache.usage().bytes), (vec![], vec![FILE], 0));
}

#[test]
fn pages_go_at_the_horizon_unless_they_may_be_dirty() {
    let mut cache = filled();
    assert!(cache.use_pages(FILE));
    assert_eq!(cache.lapse_pages(NOW, |_| false).pages, []);
    assert_eq!(cache.lapse_pages(NOW + TERM, |_| true).pages, []);
    assert_eq!(cache.lapse_pages(NOW + TERM, |_| false).pages, [FILE], "its last writer has closed it");
    assert_eq!(cache.lapse_pages(NOW + TERM, |_| false).pages, []);
}

#[test]
fn a_name_that_was_looked_up_is_stale_once_when_the_horizon_passes() {
    let (mut cache, later) = (filled(), NOW + Duration::from_secs(30));
    assert!(cache.rely_on_name(NOW, DIRECTORY, &name("f"), FILE));
    assert_eq!(cache.lapse(NOW), Stale::default());
    assert_eq!(cache.lapse(later).names, [((DIRECTORY, name("f")), FILE, Timeout::None)]);
    assert_eq!(cache.lapse(later), Stale::default());
    assert!(!cache.rely_on_name(later, DIRECTORY, &name("f"), FILE));
}

#[test]
fn a_recall_waits_for_attributes_that_an_earlier_invalidation_missed() {
    let mut cache = filled();
    cache.lend_attr(NOW, &attr(FILE.0, 3));
    let (targets, _) = rename(&mut cache, 2);
    cache.doubt(&targets);
    let until = cache.keep_lent(FILE);
    assert!(until >= NOW + TERM);
    let recall = Recall { inode: FILE, parts: Parts::BODY, number: 3 };
    assert_eq!(cache.begin_recall(NOW, recall).attributes, Some(until));
}

#[test]
fn a_suspension_expires_what_the_kernel_has() {
    let mut cache = filled();
    cache.lend_attr(NOW, &attr(FILE.0, 3));
    cache.lend_name(NOW, DIRECTORY, &name("f"), FILE);
    let stale = cache.delay(NOW, TIMEOUT);
    assert_eq!(
        (stale.attributes, stale.names),
        (vec![FILE], vec![((DIRECTORY, name("f")), FILE, Timeout::Running)])
    );
}

#[test]
fn an_attachment_just_after_a_suspension_keeps_the_leases_that_the_kernel_relies_on() {
    let (mut cache, pause) = (filled(), TERM / 2);
    assert_eq!(cache.compare_clocks(NOW, Duration::ZERO), Stale::default());
    cache.lend_attr(NOW, &attr(FILE.0, 3));
    assert!(cache.renew(NOW + pause, NOW + pause, TIMEOUT, 0, u32::MAX));
    let resumed = NOW + TERM + pause / 2;
    assert_eq!(cache.compare_clocks(resumed, pause).attributes, [FILE]);
    assert_eq!(cache.compare_clocks(resumed, pause), Stale::default());
    assert_eq!(cache.attach(resumed).0, [(FILE, Parts::NAME | Parts::BODY)]);
}

#[test]
fn a_long_walk_stays_within_the_budget_and_releases_nothing_that_the_kernel_has() {
    let mut cache = filled();
    cache.set_bytes_max(1 << 20);
    cache.lend_attr(NOW, &attr(FILE.0, 3));
    let mut released = 0;
    for page in 1..200 {
        let items =
            (page * 100..page * 100 + 100).map(|inode| file(InodeId(inode), &inode.to_string())).collect();
        list(&mut cache, NOW, page + 1, items);
        assert!(cache.usage().bytes < (1 << 20) + (64 << 10), "{:?}", cache.usage());
        while let Some(release) = cache.poll_release() {
            assert!(release.leases.iter().all(|lease| lease.inode != FILE));
            released += release.leases.iter().filter(|lease| lease.inode != DIRECTORY).count();
        }
    }
    assert_eq!(released + cache.entries.keys().filter(|inode| inode.0 >= 100).count(), 19_900);
    assert_eq!(found(&mut cache, "19999"), Some(Some(InodeId(19_999))));
    assert_eq!(cache.bytes, cache.entries.values().map(|entry| entry.bytes()).sum::<usize>());
}
