//! Overwriting costs no space: what is freed is used again.

use std::{fs, sync::Arc};

use super::*;
use crate::store::disk::{Disk as _, OsDisk};

/// Sizes of the objects of the data set: small, odd, large.
const SIZES: [usize; 4] = [900, 20_000, 150_000, 700_000];
const OBJECTS: u64 = 200;

#[test]
fn the_records_of_full_chunks_fill_the_index_and_outlast_every_change() {
    const CHUNKS: u32 = 24;
    const CHUNK_BYTES: usize = 4 << 20;
    let dir = tempfile::tempdir().unwrap();
    let config =
        StoreConfig { capacity_bytes: Some(160 << 20), extent_file_bytes: 32 << 20, ..small_config() };
    let open = || {
        Store::open_on(Arc::new(OsDisk::open(dir.path()).unwrap()), config.clone(), Threads::None).unwrap()
    };
    let (contents, store) = (pattern(CHUNK_BYTES, 1), open());
    let fill = |store: &Store, chunks: std::ops::Range<u32>| {
        for (chunk, at) in
            chunks.flat_map(|chunk| (0..CHUNK_BYTES).step_by(1 << 20).map(move |at| (chunk, at)))
        {
            submit(store, vec![write(key(7, 1, chunk), at as u64, &contents[at..at + (1 << 20)], 1)])
                .unwrap();
            store.step_write();
        }
        store.checkpoint().unwrap();
    };
    fill(&store, 0..2);
    let whole = store.core.index.object_footprints();
    store.split_records().unwrap();
    drop(store);
    let store = open();
    fill(&store, 1..CHUNKS);
    let split = store.core.index.object_footprints();
    assert!(
        whole == [8_192; 2] && split[0] == 8_192 && split[1..].iter().all(|bytes| *bytes < 4_500),
        "{split:?}"
    );
    drop(store);
    let store = open();
    for chunk in [0, 1, CHUNKS - 1] {
        let at = CHUNK_BYTES - 100_000;
        assert!(store.read(key(7, 1, chunk), at as u64, 100_000).unwrap().unwrap().data == contents[at..]);
    }
    submit(&store, vec![Op::DeleteRange { pg: 7, from: (1, 0), to: None }]).unwrap();
    store.checkpoint().unwrap();
    assert_eq!((store.space().used, store.core.index.object_footprints()), (0, Vec::new()));
}

#[test]
fn a_data_set_that_is_overwritten_ten_times_takes_no_more_space_than_once() {
    let dir = tempfile::tempdir().unwrap();
    let config = StoreConfig { capacity_bytes: Some(56 << 20), ..small_config() };
    let fixed = config.journal_segment_bytes * u64::from(config.journal_segments);
    let disk = Arc::new(OsDisk::open(dir.path()).unwrap());
    let store = Store::open_on(disk, config.clone(), Threads::None).unwrap();
    let mut live = 0;
    for round in 0..=10u64 {
        for inode in 0..OBJECTS {
            let size = SIZES[(inode % 4) as usize];
            let contents = pattern(size, round * OBJECTS + inode);
            // In pieces, as clients write, and some of them across the middle of blocks.
            for (number, piece) in contents.chunks(100_000).enumerate() {
                let at = number as u64 * 100_000;
                submit(&store, vec![write(key(7, inode, 0), at, piece, round)]).unwrap();
                store.step_write();
            }
        }
        store.checkpoint().unwrap();
        live = (0..OBJECTS).map(|i| store.info(key(7, i, 0)).unwrap().unwrap().allocated_bytes).sum();
    }
    let used = |name: &str| fs::metadata(dir.path().join(name)).unwrap().len();
    let extents = store.space().preallocated;
    let index = used("index");
    assert_eq!(store.space().used, live, "nothing else is in use");
    assert!(extents + index <= live + live / 5, "{extents} of extents and {index} of index for {live} live");
    assert_eq!(used("journal"), fixed, "the journal is a ring");
    for inode in 0..OBJECTS {
        let size = SIZES[(inode % 4) as usize];
        let found = store.read(key(7, inode, 0), 0, size).unwrap().unwrap().data;
        assert_eq!(found, pattern(size, 10 * OBJECTS + inode), "object {inode}");
    }
}

#[test]
fn who_has_waited_for_the_disk_finds_the_bytes_in_memory() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(OsDisk::open(dir.path()).unwrap());
    let store = Store::open_on(disk.clone(), small_config(), Threads::None).unwrap();
    let (object, contents) = (key(7, 1, 0), pattern(300_000, 1));
    submit(&store, vec![write(object, 0, &contents, 1)]).unwrap();
    assert!(store.cold(object, 8192, 100).is_none(), "it is not on the disk yet");
    store.checkpoint().unwrap();
    disk.open("extents.00000", false).unwrap().unwrap().forget_cached().unwrap();
    // A file system that lives in memory has nothing to wait for.
    if let Some(blocks) = store.cold_blocks(object, 100_000, 100_000) {
        blocks.wait();
        assert!(blocks.have_arrived());
    }
    store.cold(object, 8192, 100).into_iter().for_each(|wait| wait());
    assert!(store.cold(object, 8192, 100).is_none());
    assert!(store.cold(object, 1 << 20, 100).is_none() && store.cold(key(7, 2, 0), 0, 100).is_none());
    assert_eq!(store.read(object, 8192, 100).unwrap().unwrap().data, contents[8192..8292]);
}

#[test]
fn the_full_ratio_changes_while_the_store_is_open() {
    let disk = SimDisk::new(1);
    let store = open(&disk, small_config()).unwrap();
    let put = |inode| submit(&store, vec![write(key(7, inode, 0), 0, &pattern(1 << 20, inode), 1)]);
    store.set_full_ratio(0.25);
    let taken = (0..16).take_while(|inode| put(*inode).is_ok()).count();
    assert_eq!(taken, 4, "a quarter of 16 MiB");
    store.set_full_ratio(0.5);
    put(20).unwrap();
    store.set_full_ratio(0.1);
    assert!(matches!(put(21), Err(StoreError::Full { .. })));
    submit(&store, vec![Op::Delete { key: key(7, 20, 0) }]).unwrap();
}

#[test]
fn zeros_that_were_written_are_stored_and_holes_are_not() {
    let store = open(&SimDisk::new(1), small_config()).unwrap();
    let object = key(7, 1, 0);
    for block in [2, 5, 1] {
        submit(&store, vec![write(object, block * 4096, &[0; 4096], 1)]).unwrap();
    }
    assert_eq!(store.stored(object, 0..6 * 4096).unwrap(), [4096..3 * 4096, 5 * 4096..6 * 4096]);
    assert_eq!(store.stored(object, 5000..21_000).unwrap(), [5000..3 * 4096, 5 * 4096..21_000]);
}
