//! A store is reported as full from the first write that it refuses for space, until it has space again.

use super::*;

fn put(store: &Store, inode: u64, bytes: usize) -> Result<(), StoreError> {
    let submitted = submit(store, vec![write(key(7, inode, 0), 0, &pattern(bytes, inode), 1)]);
    store.step_write();
    submitted.map(drop)
}

/// Writes objects until one is refused, and returns its inode.
fn fill(store: &Store, bytes: usize) -> u64 {
    let is_refused = |inode: &u64| match put(store, *inode, bytes) {
        Ok(()) => false,
        Err(StoreError::Full { .. }) => true,
        Err(other) => panic!("{other}"),
    };
    (0..).find(is_refused).unwrap()
}

fn delete(store: &Store, inodes: std::ops::Range<u64>) {
    submit(store, inodes.map(|inode| Op::Delete { key: key(7, inode, 0) }).collect()).unwrap();
    store.checkpoint().unwrap();
}

#[test]
fn a_little_that_is_freed_can_be_written_and_does_not_end_the_report() {
    let store = open(&SimDisk::new(1), small_config()).unwrap();
    let refused = fill(&store, 200_000);
    delete(&store, 0..3);
    assert!(store.has_run_out() && !store.is_full());
    put(&store, refused, 200_000).unwrap();
}

#[test]
fn a_write_of_any_size_that_is_refused_makes_the_store_full() {
    for (ratio, bytes) in [(0.1, 4096), (0.33, 70_000), (0.95, 500_000), (0.95, 1 << 20), (1.0, 900_000)] {
        let store = open(&SimDisk::new(1), small_config()).unwrap();
        store.set_full_ratio(ratio);
        let refused = fill(&store, bytes);
        assert!(store.has_run_out(), "after writes of {bytes} bytes up to {ratio}");

        delete(&store, 0..refused.div_ceil(5));
        assert!(!store.has_run_out(), "a fifth of the writes of {bytes} bytes were deleted");
        put(&store, refused, bytes).unwrap();
    }
}

#[test]
fn a_higher_ratio_ends_a_refusal() {
    let store = open(&SimDisk::new(1), small_config()).unwrap();
    store.set_full_ratio(0.3);
    fill(&store, 1 << 20);
    store.set_full_ratio(0.5);
    assert!(!store.has_run_out());
}

#[test]
fn a_write_beyond_the_capacity_does_not_make_an_empty_store_full() {
    let store = open(&SimDisk::new(1), small_config()).unwrap();
    store.set_full_ratio(0.01);
    assert_eq!(fill(&store, 1 << 20), 0);
    assert!(!store.has_run_out());
}

#[test]
fn a_file_system_that_refuses_in_spite_of_free_space_makes_the_store_full() {
    let disk = SimDisk::new(1);
    let store = open(&disk, small_config()).unwrap();
    put(&store, 100, 4096).unwrap();
    disk.set_out_of_space(true);
    let refused = fill(&store, 600_000);
    store.follow_file_system();
    assert!(store.has_run_out() && store.room_on_disk().1 == 0);

    disk.set_out_of_space(false);
    store.follow_file_system();
    assert!(!store.has_run_out());
    put(&store, refused, 600_000).unwrap();
}
