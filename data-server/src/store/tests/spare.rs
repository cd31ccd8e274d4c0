//! Free space goes back to the file system, and is taken again.

use std::os::unix::fs::MetadataExt;

use super::*;
use crate::store::disk::OsDisk;

const OBJECT: usize = 200_000;

fn fill(store: &Store, model: &mut Model, seed: u64) {
    for inode in 0..50 {
        let ops = vec![write(key(7, inode, 0), 0, &pattern(OBJECT, seed + inode), seed)];
        model.apply(&ops);
        submit(store, ops).unwrap();
    }
}

/// All but the first and the last object.
fn thin_out(store: &Store, model: &mut Model) {
    let ops: Vec<Op> = (1..49).map(|inode| Op::Delete { key: key(7, inode, 0) }).collect();
    model.apply(&ops);
    submit(store, ops).unwrap();
    (0..2).for_each(|_| store.checkpoint().unwrap());
}

#[test]
fn deleting_gives_blocks_back_for_good_and_writing_takes_them_again() {
    let (dir, mut model) = (tempfile::tempdir().unwrap(), Model::default());
    let open = || {
        Store::open_on(Arc::new(OsDisk::open(dir.path()).unwrap()), small_config(), Threads::None).unwrap()
    };
    let taken_mib = || {
        let files = std::fs::read_dir(dir.path()).unwrap().map(Result::unwrap);
        let extents = files.filter(|file| file.file_name().to_string_lossy().starts_with("extents"));
        extents.map(|file| file.metadata().unwrap().blocks() * 512).sum::<u64>() >> 20
    };
    for round in 1..=2 {
        let store = open();
        assert!(taken_mib() <= 3, "{} MiB after a start", taken_mib());
        fill(&store, &mut model, round);
        store.checkpoint().unwrap();
        assert!((10..=12).contains(&taken_mib()), "{} MiB when full", taken_mib());
        thin_out(&store, &mut model);
        assert!(taken_mib() <= 3, "{} MiB when nearly empty", taken_mib());
        assert!(contents(&store, &[7]).unwrap() == model);
        check_space(&store, &[7]);
    }
}

#[test]
fn blocks_that_were_taken_again_survive_a_power_failure() {
    for seed in 0..5 {
        let (disk, mut model) = (SimDisk::new(seed), Model::default());
        let store = open(&disk, small_config()).unwrap();
        fill(&store, &mut model, 1);
        thin_out(&store, &mut model);
        assert!(store.space().preallocated <= 3 << 20);
        fill(&store, &mut model, 2);
        while store.step_write() {}
        store.step_sync().unwrap();
        let store = open(&disk.power_failure(seed), small_config()).unwrap();
        assert!(contents(&store, &[7]).unwrap() == model, "seed {seed}");
    }
}

#[test]
fn ordered_operations_find_room_whenever_others_fill_the_file_system() {
    for objects in 1..40 {
        let disk = SimDisk::new(objects);
        let store = open(&disk, small_config()).unwrap();
        let object = |inode| vec![write(key(7, inode, 0), 0, &pattern(60_000, inode), 1)];
        (0..objects).for_each(|inode| _ = submit(&store, object(inode)).unwrap());
        disk.set_free_bytes(0);
        for inode in 100..103 {
            let ordered = store.submit(&Transaction { ops: object(inode), use_reserve: true });
            assert!(!matches!(ordered, Err(StoreError::Full { .. })), "after {objects} objects");
        }
    }
}

#[test]
fn a_store_that_started_on_a_full_file_system_grows_when_others_free_it() {
    let disk = SimDisk::new(1);
    disk.set_free_bytes(100 << 20);
    let store = open(&disk, StoreConfig { capacity_bytes: None, ..small_config() }).unwrap();
    let first = store.space().capacity;
    for (free, grows) in [(0, false), (105 << 20, false), (200 << 20, true)] {
        disk.set_free_bytes(free);
        store.follow_file_system();
        assert_eq!(store.space().capacity != first, grows, "with {free} bytes free");
    }
}

#[test]
fn a_store_without_room_for_its_first_file_is_full() {
    let disk = SimDisk::new(1);
    // The index has its 64 MiB, and a file takes 1 MiB.
    disk.set_free_bytes((65 << 20) - 1);
    let store = open(&disk, small_config()).unwrap();
    assert!(store.is_full());
    disk.set_free_bytes(65 << 20);
    assert!(!store.is_full());
}
