//! Bit rot, full disks, failing disks, foreign directories.

use std::{
    io,
    sync::atomic::{AtomicU64, Ordering},
};

use super::*;

const K: ObjectKey = ObjectKey { pg: 7, inode: 1, chunk: 0 };

/// An object of ten blocks, checkpointed; returns the disk and where its bytes lie in the first extent file.
fn stored(data: &[u8]) -> (SimDisk, usize) {
    let disk = SimDisk::new(1);
    let store = open(&disk, small_config()).unwrap();
    submit(&store, vec![write(K, 0, data, 1), write(key(7, 2, 0), 0, b"neighbour", 1)]).unwrap();
    store.close().unwrap();
    let at = disk.live("extents.00000").windows(data.len()).step_by(4096).position(|w| w == data).unwrap();
    (disk.process_killed(), at * 4096)
}

#[test]
fn a_flipped_byte_spoils_its_block_and_nothing_else() {
    let data = pattern(40_960, 1);
    let (disk, at) = stored(&data);
    disk.flip("extents.00000", at + 3 * 4096 + 17, 0x10);
    let store = open(&disk, small_config()).unwrap();
    let corrupt = StoreError::Corrupt { key: K, block: 3 };
    assert_eq!(store.read(K, 0, 40_960), Err(corrupt.clone()));
    assert_eq!(store.verify(K), Err(corrupt.clone()));
    for block in (0..10).filter(|block| *block != 3) {
        let piece = store.read(K, block * 4096, 4096).unwrap().unwrap();
        assert_eq!(piece.data, data[block as usize * 4096..][..4096]);
    }
    assert_eq!(&store.read(key(7, 2, 0), 0, 100).unwrap().unwrap().data[..], b"neighbour");

    // Changing a part of the block would give its rot a valid checksum; replacing it repairs it.
    assert_eq!(submit(&store, vec![write(K, 3 * 4096 + 1, b"x", 2)]), Err(corrupt));
    submit(&store, vec![write(K, 3 * 4096, &pattern(4096, 9), 2)]).unwrap();
    assert_eq!(store.read(K, 3 * 4096, 4096).unwrap().unwrap().data, pattern(4096, 9));
    store.checkpoint().unwrap();
    assert!(store.verify(K).unwrap().is_some());
}

#[test]
fn a_lost_block_is_corrupt_in_memory_and_after_a_kill_until_it_is_repaired() {
    // One goes into the journal, and one to the extents.
    for len in [3 * 4096, 10 * 4096] {
        let (disk, data) = (SimDisk::new(1), pattern(len, 1));
        let (store, right) = (open(&disk, small_config()).unwrap(), &data[4096..8192]);
        let lost = LostBlock { key: K, block: 1, crc: crc32c(right) };
        let refused = store.submit_with_lost(&Transaction::default(), &[lost]);
        assert!(matches!(refused, Err(StoreError::Invalid(_))), "{refused:?}");
        store.submit_with_lost(&Transaction::new(vec![write(K, 0, &data, 1)]), &[lost]).unwrap();
        let check = |store: &Store| {
            let corrupt = StoreError::Corrupt { key: K, block: 1 };
            assert_eq!(store.read(K, 0, len), Err(corrupt.clone()));
            assert_eq!(submit(store, vec![write(K, 4097, b"x", 2)]), Err(corrupt));
            assert_eq!(store.read(K, 8192, len).unwrap().unwrap().data, data[8192..]);
            assert_eq!((store.checksum(K, 1), store.fits(K, 4096, right)), (Ok(Some(lost.crc)), Ok(true)));
        };
        check(&store);
        while store.step_write() {}
        let store = open(&disk.process_killed(), small_config()).unwrap();
        check(&store);
        submit(&store, vec![write(K, 4096, right, 1)]).unwrap();
        assert_eq!(store.read(K, 0, len).unwrap().unwrap().data, data);
    }
}

/// Counts reads from now on.
fn count_reads(disk: &SimDisk, reads: &Arc<AtomicU64>) {
    let (again, reads) = (disk.clone(), Arc::clone(reads));
    disk.before_next_read(Box::new(move || {
        reads.fetch_add(1, Ordering::Relaxed);
        count_reads(&again, &reads);
    }));
}

#[test]
fn an_unreadable_sector_is_not_tried_again_and_again() {
    let disk = SimDisk::new(1);
    let store = open(&disk, small_config()).unwrap();
    submit(&store, vec![write(K, 0, &pattern(40_960, 1), 1)]).unwrap();
    store.step_write();
    // Nothing can be read behind the end of a file.
    disk.open("extents.00000", false).unwrap().unwrap().set_len(0).unwrap();
    let reads = Arc::new(AtomicU64::new(0));
    count_reads(&disk, &reads);
    assert_eq!(store.read(K, 0, 40_960), Err(StoreError::Corrupt { key: K, block: 0 }));
    assert_eq!(reads.load(Ordering::Relaxed), 2, "one of everything, one that finds the sector");
    store.look_at_disk();
    assert_eq!(store.progress().borrow().failed, None);
    (0..core::REFUSED_READS_MAX).for_each(|_| drop(store.read(K, 0, 1)));
    store.look_at_disk();
    assert!(matches!(store.read(K, 0, 1), Err(StoreError::Failed(why)) if why.contains("reads in a row")));
}

#[test]
fn nothing_is_durable_in_a_file_that_was_removed() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(OsDisk::open(dir.path()).unwrap());
    let store = Store::open_on(disk, small_config(), Threads::None).unwrap();
    submit(&store, vec![write(K, 0, &pattern(400_000, 1), 1)]).unwrap();
    store.step_write();
    std::fs::remove_file(dir.path().join("extents.00000")).unwrap();
    assert!(matches!(store.step_sync(), Err(StoreError::Failed(why)) if why.contains("removed")));
}

#[test]
fn a_store_knows_the_bytes_that_it_lost() {
    let data = pattern(40_000, 1);
    let disk = SimDisk::new(1);
    let store = open(&disk, small_config()).unwrap();
    submit(&store, vec![write(K, 0, &data, 1), write(key(7, 2, 0), 8192, b"behind a hole", 1)]).unwrap();
    store.close().unwrap();
    let image = disk.process_killed();
    let at =
        image.live("extents.00000").windows(4096).step_by(4096).position(|w| w == &data[..4096]).unwrap();
    image.flip("extents.00000", at * 4096 + 5000, 1);
    let store = open(&image, small_config()).unwrap();
    assert!(store.read(K, 4096, 4096).is_err());
    assert!(store.fits(K, 4096, &data[4096..8192]).unwrap());
    assert!(store.fits(K, 0, &data).unwrap(), "the last block is not full");
    submit(&store, vec![Op::Truncate { key: K, size: 13_000, truncate_seq: 2, version: 2 }]).unwrap();
    assert!(store.fits(K, 0, &data[..13_000]).unwrap(), "nor is it after a cut");
    assert!(!store.fits(K, 4096, &data[..4096]).unwrap());
    assert!(!store.fits(K, 4096, &[]).unwrap());
    assert!(store.fits(key(7, 2, 0), 0, &[0; 8192]).unwrap());
    assert!(!store.fits(key(7, 2, 0), 0, &[1; 10]).unwrap());
    assert!(!store.fits(key(7, 3, 0), 0, &[0; 10]).unwrap(), "there is no such object");
}

/// Whoever may write files knows a store's uuid and incarnation from the cluster map.
#[test]
fn contents_do_not_pass_for_the_journal() {
    let disk = SimDisk::new(1);
    let store = open(&disk, small_config()).unwrap();
    let mut frame = b"zFRM".to_vec();
    frame.extend(0u32.to_le_bytes());
    [u64::MAX, u64::MAX, store.incarnation()].iter().for_each(|field| frame.extend(field.to_le_bytes()));
    let crc = crc32c(&[&frame[..], &store.uuid()].concat());
    frame.extend(crc.to_le_bytes());
    // Frames stand at multiples of 64: one of these does.
    frame.resize(65, 0);
    submit(&store, vec![write(K, 0, &frame.repeat(64), 1)]).unwrap();
    store.step_write();
    store.step_sync().unwrap();
    let store = open(&disk.process_killed(), small_config()).unwrap();
    assert_eq!(store.info(K).unwrap().unwrap().version, 1);
}

#[test]
fn every_flipped_byte_of_a_journal_is_noticed() {
    let disk = SimDisk::new(1);
    let store = open(&disk, small_config()).unwrap();
    for version in 1..4 {
        submit(&store, vec![write(K, version * 100, &pattern(200, version), version)]).unwrap();
        store.step_write();
        store.step_sync().unwrap();
    }
    // The last frame knows that the two before it are durable.
    let image = disk.process_killed();
    let journal = image.live("journal");
    let start = journal.iter().position(|b| *b != 0).unwrap();
    let end = journal.iter().rposition(|b| *b != 0).unwrap();
    for at in (start..=end).step_by(5) {
        let image = disk.process_killed();
        image.flip("journal", at, 0x20);
        match open(&image, small_config()) {
            Err(StoreError::Damaged(_)) => {}
            Err(other) => panic!("byte {at}: {other}"),
            Ok(store) => {
                let found = store.info(K).unwrap().map_or(0, |info| info.version);
                assert!(found >= 2, "byte {at}: transaction {} was durable and is gone", found + 1);
            }
        }
    }
}

#[test]
fn a_full_file_system_refuses_writes_and_nothing_else() {
    let disk = SimDisk::new(1);
    let store = open(&disk, small_config()).unwrap();
    let contents = pattern(500_000, 1);
    submit(&store, vec![write(key(7, 1, 0), 0, &contents, 1)]).unwrap();
    disk.set_out_of_space(true);
    let mut inode = 1;
    let full = loop {
        inode += 1;
        match submit(&store, vec![write(key(7, inode, 0), 0, &pattern(500_000, inode), 1)]) {
            Ok(_) => {
                store.step_write();
            }
            Err(error) => break error,
        }
    };
    assert!(matches!(full, StoreError::Full { .. }), "{full}");
    store.step_write();
    drop(store);

    // It opens again as it is, and goes on when there is space.
    let disk = disk.process_killed();
    disk.set_out_of_space(true);
    let store = open(&disk, small_config()).unwrap();
    assert_eq!(store.read(key(7, 1, 0), 0, 500_000).unwrap().unwrap().data, contents);
    let again = write(key(7, inode, 0), 0, &pattern(500_000, inode), 1);
    assert!(matches!(submit(&store, vec![again.clone()]), Err(StoreError::Full { .. })));
    disk.set_out_of_space(false);
    submit(&store, vec![again]).unwrap();
}

#[test]
fn a_store_that_may_open_no_more_files_is_full_and_does_not_fail() {
    let disk = SimDisk::new(1);
    let store = open(&disk, StoreConfig { extent_files_max: 2, ..small_config() }).unwrap();
    let add = |inode| submit(&store, vec![write(key(7, inode, 0), 0, &pattern(900_000, inode), 1)]);
    assert!(add(1).is_ok() && add(2).is_ok());
    assert!(matches!(add(3), Err(StoreError::Full { .. })) && store.is_full());
    submit(&store, vec![Op::Delete { key: key(7, 1, 0) }]).unwrap();
    add(3).unwrap();
}

#[test]
fn the_last_space_is_left_to_the_index() {
    let disk = SimDisk::new(1);
    let store = open(&disk, small_config()).unwrap();
    let op = write(K, 0, b"abc", 1);
    // 64 MiB beside an extent file of 1 MiB.
    disk.set_free_bytes((65 << 20) - 1);
    assert!(matches!(submit(&store, vec![op.clone()]), Err(StoreError::Full { .. })));
    disk.set_free_bytes(65 << 20);
    submit(&store, vec![op]).unwrap();
    store.step_write();

    // A power failure may leave the record and take the file: that is made again whatever is free.
    disk.set_free_bytes(0);
    for seed in 0..32 {
        open(&disk.power_failure(seed), small_config()).unwrap();
    }
}

#[test]
fn a_full_store_says_so_and_takes_writes_again_after_deletions() {
    let disk = SimDisk::new(1);
    let store = open(&disk, small_config()).unwrap();
    let mut inode = 0;
    let full = loop {
        inode += 1;
        match submit(&store, vec![write(key(7, inode, 0), 0, &pattern(500_000, inode), 1)]) {
            Ok(_) => {
                store.step_write();
            }
            Err(error) => break error,
        }
    };
    assert!(matches!(full, StoreError::Full { .. }), "{full}");
    let space = store.space();
    assert!(space.used <= space.full_at && space.used > space.full_at - 600_000);
    assert!(store.info(key(7, inode, 0)).unwrap().is_none());

    // Acknowledged work may use the reserve, but never exceeds the capacity.
    let reserve = |inode| Transaction {
        ops: vec![write(key(7, inode, 1), 0, &pattern(300_000, inode), 1)],
        use_reserve: true,
    };
    store.submit(&reserve(1)).unwrap();
    let refused = (2..9).find_map(|inode| store.submit(&reserve(inode)).err()).unwrap();
    assert!(matches!(refused, StoreError::Full { .. }));
    assert!(store.space().used <= store.space().capacity);

    submit(&store, vec![Op::DeleteRange { pg: 7, from: (0, 0), to: None }]).unwrap();
    submit(&store, vec![write(K, 0, &pattern(1_000_000, 5), 2)]).unwrap();
    check_space(&store, &[7]);
}

/// What is ordered has to fit on every member: so no more is ordered before the last file is used up.
#[test]
fn a_store_that_others_leave_no_space_is_full_before_its_files_are() {
    let disk = SimDisk::new(1);
    let store = open(&disk, small_config()).unwrap();
    submit(&store, vec![write(K, 0, &pattern(500_000, 1), 1)]).unwrap();
    disk.set_free_bytes(0);
    assert!(!store.is_full(), "half of the file is left");
    submit(&store, vec![write(key(7, 2, 0), 0, &pattern(400_000, 1), 1)]).unwrap();
    assert!(store.is_full());
    disk.set_free_bytes(1 << 30);
    assert!(!store.is_full());
}

/// Others use the disk, too, and a checkpoint that found no space would end the store.
#[test]
fn a_store_without_space_for_its_index_takes_no_more() {
    let disk = SimDisk::new(1);
    let store = open(&disk, small_config()).unwrap();
    let fill = |from: u32| {
        for i in from..from + 400 {
            let value = pattern(100_000, u64::from(i));
            submit(&store, vec![Op::PutMeta { key: i.to_be_bytes().to_vec(), value: value.into() }]).unwrap();
            store.step_write();
            if i % 50 == 0 {
                store.checkpoint().unwrap();
            }
        }
    };
    disk.set_out_of_space(true);
    store.checkpoint().unwrap();
    assert!(!store.is_full(), "there is enough for some checkpoints");
    fill(0);
    assert!(store.is_full());
    submit(&store, vec![Op::DeleteRange { pg: 7, from: (0, 0), to: None }]).unwrap();
    disk.set_out_of_space(false);
    store.checkpoint().unwrap();
    assert!(!store.is_full(), "there is space again");
}

#[test]
fn overwrite_churn_stays_within_a_fifth_of_overhead() {
    let disk = SimDisk::new(1);
    let config = StoreConfig { capacity_bytes: Some(64 << 20), ..small_config() };
    let store = open(&disk, config).unwrap();
    let objects = 20;
    for inode in 0..objects {
        submit(&store, vec![write(key(7, inode, 0), 0, &pattern(1 << 20, inode), 1)]).unwrap();
        store.step_write();
    }
    store.checkpoint().unwrap();
    for round in 0..400_u64 {
        let k = key(7, round * 7 % objects, 0);
        let offset = (round * 37 % 240) * 4096;
        submit(&store, vec![write(k, offset, &pattern(65_536, round), 2)]).unwrap();
        store.step_write();
        if store.space().releasing > 2 << 20 {
            store.checkpoint().unwrap();
        }
    }
    let space = store.space();
    assert!(space.preallocated <= (objects << 20) * 12 / 10 + (1 << 20), "{space:?}");
    check_space(&store, &[7]);
}

#[test]
fn a_failing_disk_fails_the_store_and_loses_nothing_durable() {
    let calls = {
        let disk = SimDisk::new(1);
        let store = open(&disk, small_config()).unwrap();
        churn(&store);
        disk.calls()
    };
    for call in 0..calls {
        let disk = SimDisk::new(1);
        disk.fail_once(call, io::ErrorKind::StorageFull);
        let Ok(store) = open(&disk, small_config()) else { continue };
        let durable = churn(&store);
        let image = disk.process_killed();
        drop(store);
        let store = open(&image, small_config()).unwrap_or_else(|e| panic!("call {call}: {e}"));
        let found = store.info(K).unwrap().map_or(0, |info| info.version);
        assert!(found >= durable, "call {call}: {durable} was durable, {found} is there");
        if found > 0 {
            assert!(store.verify(K).unwrap().is_some());
        }
    }
}

/// Writes, syncs and checkpoints; returns the last version known to be durable.
fn churn(store: &Store) -> u64 {
    let mut durable = 0;
    for version in 1..25 {
        let len = if version % 3 == 0 { 300_000 } else { 3000 };
        // Another file is needed on the way: running out of space there refuses only the transaction.
        match submit(store, vec![write(K, version * 1000, &pattern(len, version), version)]) {
            Ok(_) | Err(StoreError::Full { .. }) => {}
            Err(_) => return durable,
        }
        store.step_write();
        if version % 4 == 0 && store.step_sync().is_ok() {
            durable = store.info(K).map_or(durable, |info| info.map_or(0, |i| i.version));
        }
        if version % 10 == 0 && store.checkpoint().is_err() {
            return durable;
        }
    }
    durable
}

#[test]
fn a_failed_write_is_reported_to_everyone_who_waits() {
    let disk = SimDisk::new(1);
    let store = open(&disk, small_config()).unwrap();
    let submitted = submit(&store, vec![write(K, 0, b"abc", 1)]).unwrap();
    disk.fail_from(0, io::ErrorKind::Other);
    store.step_write();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    assert!(matches!(runtime.block_on(store.written(submitted.ticket)), Err(StoreError::Failed(_))));
    assert!(matches!(runtime.block_on(store.durable(submitted.ticket)), Err(StoreError::Failed(_))));
    assert!(matches!(submit(&store, vec![]), Err(StoreError::Failed(_))));
    assert!(matches!(store.read(K, 0, 3), Err(StoreError::Failed(_))));
}

/// A checkpoint's sync hears of a failure while a client's is under way: that must hear of it too.
#[test]
fn a_failed_writeback_reaches_every_sync() {
    let disk = SimDisk::new(1);
    let store = Arc::new(open(&disk, small_config()).unwrap());
    submit(&store, vec![write(K, 0, b"in the journal", 1)]).unwrap();
    store.step_write();
    store.step_sync().unwrap();
    let frozen = store.core.freeze().unwrap().unwrap();
    submit(&store, vec![write(key(7, 2, 0), 0, &pattern(65_536, 2), 2)]).unwrap();
    store.step_write();
    let durable = store.progress().borrow().durable;
    disk.before_next_sync("extents.00000", {
        let (disk, store) = (disk.clone(), Arc::clone(&store));
        Box::new(move || {
            let failing = disk.clone();
            disk.before_next_sync("extents.00000", Box::new(move || failing.fail_writeback("extents.00000")));
            assert!(store.core.thaw(frozen).is_err());
        })
    });
    assert!(store.step_sync().is_err());
    assert_eq!(store.progress().borrow().durable, durable, "the large write did not reach the disk");
}

/// A disk is watched while it owes something: a store that waits for a checkpoint must not look idle.
#[test]
fn a_busy_store_wants_a_sync() {
    let disk = SimDisk::new(1);
    let store = open(&disk, small_config()).unwrap();
    let transaction = Transaction::new(vec![write(K, 0, &pattern(8000, 1), 1)]);
    while store.submit(&transaction).is_ok() {
        store.step_write();
    }
    assert_eq!(store.submit(&transaction), Err(StoreError::Busy));
    assert!(store.is_owed());
    store.step_sync().unwrap();
    assert!(!store.is_owed());
}

#[test]
fn foreign_and_incomplete_directories_are_refused() {
    let disk = SimDisk::new(1);
    open(&disk, small_config()).unwrap().close().unwrap();
    assert!(matches!(open(&disk, small_config()), Err(StoreError::Refused(_))), "the directory is locked");

    let image = disk.process_killed();
    image.flip("superblock", 20, 1);
    image.flip("superblock", 4096 + 20, 1);
    assert!(matches!(open(&image, small_config()), Err(StoreError::Refused(_))));
}

/// Objects of the lying disk's store, as they are said to be.
fn write_and_trust(store: &Store) -> BTreeMap<ObjectKey, Vec<u8>> {
    let mut said: BTreeMap<ObjectKey, Vec<u8>> = BTreeMap::new();
    for version in 1..=24_u64 {
        let k = key(7, version % 4, 0);
        // Large ones go to fresh blocks, small ones into the journal and with the checkpoint to their blocks.
        let len = if version % 3 == 0 { 20_000 } else { 3000 };
        let (offset, data) = (version * 1500 % 12_000, pattern(len, version));
        match submit(store, vec![write(k, offset, &data, version)]) {
            Ok(_) => {
                let object = said.entry(k).or_default();
                object.resize(object.len().max(offset as usize + len), 0);
                object[offset as usize..offset as usize + len].copy_from_slice(&data);
            }
            // Part of a block that is wrong already.
            Err(StoreError::Corrupt { .. }) => {}
            Err(other) => panic!("{other}"),
        }
        store.step_write();
        if version % 5 == 0 {
            store.checkpoint().unwrap();
        }
    }
    store.step_sync().unwrap();
    store.checkpoint().unwrap();
    said
}

#[test]
fn a_store_whose_index_rotted_does_not_open_again() {
    let disk = SimDisk::new(1);
    let store = open(&disk, small_config()).unwrap();
    let row = |i: u32| i.to_be_bytes().repeat(250);
    for i in 0..4000_u32 {
        submit(&store, vec![Op::PutMeta { key: i.to_be_bytes().to_vec(), value: row(i).into() }]).unwrap();
    }
    store.close().unwrap();
    drop(store);
    let image = disk.process_killed();
    let store = open(&image, small_config()).unwrap();
    // More than fits into the cache.
    let at = image.live("index").windows(1000).rposition(|bytes| bytes == row(1234)).unwrap();
    image.flip("index", at + 500, 1);
    assert!(store.get_meta(&1234u32.to_be_bytes()).is_err());
    store.abandon();
    drop(store);
    assert!(matches!(open(&image.process_killed(), small_config()), Err(StoreError::Damaged(_))));
}

/// The system may drop what a failed sync was to write, and runs on: whoever asks is told of it until it is forgotten.
#[test]
fn a_failed_sync_is_remembered() {
    let disk = SimDisk::new(1);
    let store = open(&disk, small_config()).unwrap();
    assert!(!store.had_failed());
    submit(&store, vec![write(K, 0, b"abc", 1)]).unwrap();
    store.step_write();
    disk.fail_once(disk.calls(), io::ErrorKind::Other);
    store.step_sync().unwrap_err();
    store.abandon();
    drop(store);
    for _ in 0..2 {
        let image = disk.process_killed();
        assert!(open(&image, small_config()).unwrap().had_failed());
        let image = image.process_killed();
        assert!(open(&image, small_config()).unwrap().had_failed());
    }
    let image = disk.process_killed();
    open(&image, small_config()).unwrap().forget_failure().unwrap();
    assert!(!open(&image.process_killed(), small_config()).unwrap().had_failed());

    // Linux tells of it once, and that may be an opening.
    let store = open(&image.process_killed(), small_config()).unwrap();
    submit(&store, vec![write(K, 0, b"abc", 1)]).unwrap();
    store.step_write();
    let image = image.process_killed();
    let calls = image.calls();
    image.fail_once(calls, io::ErrorKind::Other);
    assert!(open(&image, small_config()).is_err());
    assert!(open(&image.process_killed(), small_config()).unwrap().had_failed());
}

/// The process was only killed, so its server would say that nothing is lost.
#[test]
fn a_journal_that_is_cut_for_lack_of_contents_is_a_failure() {
    for is_lost in [false, true] {
        let disk = SimDisk::new(1);
        let store = open(&disk, small_config()).unwrap();
        if is_lost {
            disk.lie("extents", 0, None);
        }
        submit(&store, vec![write(K, 0, &pattern(32 << 10, 1), 1)]).unwrap();
        store.step_write();
        let image = disk.process_killed();
        let store = open(&image, small_config()).unwrap();
        assert_eq!((store.info(K).unwrap().is_none(), store.had_failed()), (is_lost, is_lost));
        assert_eq!(open(&image.process_killed(), small_config()).unwrap().had_failed(), is_lost);
    }
}

/// A disk that says "written" and did not, or wrote elsewhere: nobody is given wrong bytes.
#[test]
fn a_lost_or_misdirected_write_is_never_read() {
    let mut noticed = 0;
    for nth in 0..24 {
        for by in [None, Some(4096), Some(3 * 4096), Some(7 * 4096)] {
            let disk = SimDisk::new(1);
            let store = open(&disk, small_config()).unwrap();
            disk.lie("extents", nth, by);
            let said = write_and_trust(&store);
            let reopened = open(&disk.process_killed(), small_config()).unwrap();
            for ((k, said), store) in said.iter().flat_map(|o| [(o, &store), (o, &reopened)]) {
                match store.read(*k, 0, said.len()) {
                    Ok(piece) => {
                        assert_eq!(piece.unwrap().data, said, "write {nth} of {k} went {by:?} astray")
                    }
                    Err(StoreError::Corrupt { .. }) => noticed += 1,
                    Err(other) => panic!("{other}"),
                }
            }
        }
    }
    assert!(noticed > 50, "{noticed}");
}
