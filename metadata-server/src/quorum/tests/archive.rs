//! The archive of logs that were cut again and again.

use std::sync::Arc;

use bytes::Bytes;
use zab::{Entry, Zxid};

use super::crash_disk::{CrashDisk, Dice};
use crate::quorum::archive::{Archive, Retention};
use crate::quorum::log_store::{LogOptions, LogStore, OpenedLog, segment_name};

const SEGMENT_BYTES: u64 = 2 << 10;
const OPTIONS: LogOptions = LogOptions { segment_bytes: SEGMENT_BYTES };
const EVERYTHING: Retention = Retention { bytes: u64::MAX, pin: None, bytes_max: u64::MAX };

/// A purged log, its history, and the other histories that it has had.
fn log(seed: u64) -> (CrashDisk, LogStore, Vec<Entry>, Vec<Vec<Entry>>) {
    let (disk, mut dice) = (CrashDisk::default(), Dice::new(seed));
    let mut log = LogStore::create(Arc::new(disk.clone()), 0, Zxid::ZERO, OPTIONS).expect("the disk works");
    let (mut history, mut others) = (Vec::<Entry>::new(), Vec::<Vec<Entry>>::new());
    for epoch in 1..12 {
        // The next leader has a part of this history, or one that was given up before.
        let mut next = match dice.below(4) {
            0 if !others.is_empty() => others[dice.below(others.len() as u64) as usize].clone(),
            1 => history.clone(),
            _ => history[..history.len().saturating_sub(dice.below(12) as usize)].to_vec(),
        };
        let txn = Bytes::from(vec![epoch as u8; 300]);
        next.extend(
            (1..=1 + dice.below(15)).map(|counter| Entry::txn(Zxid::new(epoch, counter), txn.clone())),
        );
        let common = history.iter().zip(&next).take_while(|(ours, theirs)| ours == theirs).count();
        log.truncate(history[..common].last().map_or(Zxid::ZERO, |entry| entry.zxid)).expect("it is cut");
        for entries in next[common..].chunks(2) {
            log.append(entries).and_then(|()| log.commit()).expect("the disk works");
        }
        others.push(std::mem::replace(&mut history, next));
    }
    log.retain(EVERYTHING);
    log.purge(log.last()).expect("the disk works");
    (disk, log, history, others)
}

fn tails(history: &[Entry]) -> Vec<Zxid> {
    let ends = history.chunk_by(|a, b| a.zxid.epoch == b.zxid.epoch).filter_map(<[Entry]>::last);
    ends.map(|entry| entry.zxid).rev().chain([Zxid::ZERO]).collect()
}

fn read_all(archive: &mut Archive, mut after: Zxid, upto: Zxid) -> Vec<Entry> {
    let mut all = Vec::new();
    while after < upto {
        let entries = archive.read(after, upto);
        let Some(last) = entries.last() else { break };
        after = last.zxid;
        all.extend(entries);
    }
    all
}

#[test]
fn a_follower_with_any_history_gets_exactly_what_it_lacks() {
    for seed in 0..60 {
        let (disk, log, history, others) = log(seed);
        for theirs in others {
            let shared = history.iter().zip(&theirs).take_while(|(ours, theirs)| ours == theirs).count();
            let mut archive = Archive::new(Arc::new(disk.clone()), 0);
            let common =
                archive.common_with(&tails(&theirs), log.last()).expect("the archive has everything");
            assert_eq!(read_all(&mut archive, common, log.last()), history[shared..], "seed {seed}");
        }
    }
}

#[test]
fn it_outlasts_a_restart_and_keeps_a_pin_within_its_room() {
    let (disk, log, ..) = log(1);
    let (whole, last) = (log.extent(), log.last());
    assert!(whole.bytes > 8 * SEGMENT_BYTES && whole.start == Zxid::ZERO);
    let opened = OpenedLog::read(Arc::new(disk), 0, last, OPTIONS);
    let mut log = opened.and_then(OpenedLog::resume).expect("the disk works");
    let mut segments_with = |retention| {
        log.retain(retention);
        (0..100).try_for_each(|_| log.purge(last)).expect("the disk works");
        log.extent().bytes / SEGMENT_BYTES
    };
    let (state, pin) = (2 * SEGMENT_BYTES, Some(Zxid::ZERO));
    assert_eq!(segments_with(Retention::new(state, u64::MAX, pin)), whole.bytes / SEGMENT_BYTES);
    assert_eq!(segments_with(Retention::new(state, 10 * SEGMENT_BYTES, pin)), 5);
    assert_eq!(segments_with(Retention::new(state, u64::MAX, None)), 2);
    assert_eq!(segments_with(Retention::new(state, 0, None)), 0);
    assert!(Retention::new(500 << 20, u64::MAX, None).keeps(60 * (100 << 20), Zxid::ZERO), "a busy minute");
}

#[test]
fn a_place_before_a_rotten_segment_is_offered_once() {
    let (disk, mut log, ..) = log(2);
    let (epoch, txn) = (log.last().epoch + 1, Bytes::from(vec![1; 1500]));
    for counter in 1..=5 {
        let entry = Entry::txn(Zxid::new(epoch, counter), txn.clone());
        log.append(&[entry]).and_then(|()| log.commit()).expect("the disk works");
    }
    let newest = log.segment_count() as u64 - 1;
    disk.damage(&segment_name(0, newest - 2), 500, |bytes| bytes[0] ^= 1);
    let (mut archive, place) = (Archive::new(Arc::new(disk), 0), |counter| Zxid::new(epoch, counter));
    assert_eq!(archive.common_with(&[place(1)], place(5)), Some(place(1)));
    assert_eq!(read_all(&mut archive, place(1), place(5)).len(), 1);
    assert_eq!(
        [2, 3].map(|counter| archive.common_with(&[place(counter)], place(5))),
        [None, Some(place(3))]
    );
}
