use super::*;
use crate::backup::encryption::{BackupFile, Envelope, Keys};
use crate::backup::restore::{Home, Restore, raise};
use crate::quorum::storage::RESTORING;
use crate::state::record::encode;
use bytes::{BufMut, BytesMut};
use protocol::identity::ClusterId;
use protocol::map::RESTORE_RAISES;
use protocol::{MetadataServerId, Revision, Timestamp};
use std::collections::BTreeSet;
use std::io::Cursor;

fn head() -> BackupHead {
    BackupHead {
        cluster: [7; 16],
        generation: 2,
        revision: Revision(41),
        zxid: (3, 9),
        state_format: FORMAT_VERSION,
        taken: Timestamp { seconds: 1_800_000_000, nanoseconds: 5 },
        directories: vec![1, 2, 3],
    }
}

fn row(rows: &mut BytesMut, key: &[u8], value: &[u8]) {
    rows.put_u32_le(key.len() as u32);
    rows.put_u32_le(value.len() as u32);
    rows.put_slice(key);
    rows.put_slice(value);
}

/// Three blocks, the progress record in the second.
fn blocks() -> Vec<Bytes> {
    let progress = Progress { zab_epoch: 3, counter: 9, revision: 41, ..Progress::default() };
    let mut blocks = [BytesMut::new(), BytesMut::new(), BytesMut::new()];
    row(&mut blocks[0], &[1, 1], b"one");
    row(&mut blocks[0], &[1, 2], &[5; 300]);
    row(&mut blocks[1], &key::system("progress"), &encode(&progress));
    row(&mut blocks[2], &[0x0e], b"");
    blocks.into_iter().map(BytesMut::freeze).collect()
}

fn backup() -> Vec<u8> {
    let mut writer = BackupWriter::new(Vec::new(), head()).expect("begins");
    blocks().iter().for_each(|block| writer.push(block).expect("rows"));
    writer.finish().expect("whole").0
}

fn read(bytes: &[u8]) -> Result<(BackupHead, Vec<Bytes>), BackupError> {
    let mut reader = BackupReader::new(Cursor::new(bytes), Path::new("backup"))?;
    let mut blocks = Vec::new();
    while let Some(block) = reader.next_block()? {
        blocks.push(block);
    }
    Ok((reader.head().clone(), blocks))
}

#[test]
fn a_backup_reads_as_it_was_written() {
    assert_eq!(read(&backup()).expect("whole"), (head(), blocks()));
}

#[test]
fn no_cut_and_no_flipped_bit_goes_unnoticed() {
    let whole = backup();
    for length in 0..whole.len() {
        assert!(read(&whole[..length]).is_err(), "cut at {length}");
    }
    for bit in 0..whole.len() * 8 {
        let mut bytes = whole.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        assert!(read(&bytes).is_err(), "bit {bit}");
    }
    let mut longer = whole;
    longer.push(0);
    assert!(read(&longer).is_err());
}

#[test]
fn only_an_upgraded_clusters_backup_is_compressed() {
    let write = |state_format| {
        let mut writer =
            BackupWriter::new(Vec::new(), BackupHead { state_format, ..head() }).expect("begins");
        blocks().iter().for_each(|block| writer.push(block).expect("rows"));
        writer.finish().expect("ends").0
    };
    let (plain, compressed) = (write(12), write(13));
    assert_eq!((plain[8], compressed[8]), (1, 2));
    assert!(compressed.len() + 200 < plain.len() && !plain.windows(4).any(|bytes| bytes == COMPRESSED_MAGIC));
    for file in [plain, compressed] {
        let mut reader = BackupReader::new(Cursor::new(file), Path::new("file")).expect("a head");
        assert_eq!(Vec::from_iter(std::iter::from_fn(|| reader.next_block().expect("whole"))), blocks());
    }
}

#[test]
fn foreign_and_newer_files_are_refused_with_a_sentence() {
    let foreign = read(b"{\"cluster\": \"this is no backup\"}").expect_err("foreign").to_string();
    assert!(foreign.contains("is no backup of zabfs metadata"), "{foreign}");
    let mut newer = backup();
    newer[8] = 4;
    let newer = read(&newer).expect_err("newer").to_string();
    assert!(newer.contains("has format 4") && newer.contains("upgrade"), "{newer}");
    let rows = BackupHead { state_format: FORMAT_VERSION + 1, ..head() };
    let newer = BackupWriter::new(Vec::new(), rows).expect("begins").out;
    let newer = read(&newer).expect_err("newer rows").to_string();
    assert!(newer.contains("rows of format") && newer.contains("upgrade"), "{newer}");
}

#[test]
fn rows_out_of_order_cut_off_or_of_another_revision_are_not_written() {
    let mut writer = BackupWriter::new(Vec::new(), head()).expect("begins");
    writer.push(&blocks()[1]).expect("rows");
    assert!(writer.push(&blocks()[0]).is_err(), "keys go back");
    assert!(writer.push(&blocks()[2].slice(..5)).is_err(), "half a row");
    let other = BackupHead { revision: Revision(42), ..head() };
    let mut writer = BackupWriter::new(Vec::new(), other).expect("begins");
    blocks().iter().for_each(|block| writer.push(block).expect("rows"));
    assert!(writer.finish().is_err(), "another revision");
}

#[test]
fn a_backup_of_a_cluster_restored_just_before_leads_to_other_numbers_each_time() {
    let taken = head().taken;
    let after = |seconds: i64| Timestamp { seconds: taken.seconds + seconds, ..taken };
    let number = raise(41, &head(), taken) + 1000;
    let restored = |seconds: i64| raise(number, &head(), after(seconds));
    assert!(restored(0) >= number + RESTORE_RAISES);
    // Also where the clock has made up for what a restore adds.
    assert!((0..10_000).all(|second| restored(second + 1) >= restored(second) + (1 << 28)));
}

#[test]
fn a_restore_that_fails_leaves_the_mark_of_an_interrupted_one() {
    let dir = tempfile::tempdir().expect("temporary directories work");
    let file = dir.path().join("backup");
    std::fs::write(&file, backup()).expect("writes");
    let home = Home { dir: dir.path().join("metadata-1"), address: ([127, 0, 0, 1], 1).into() };
    let mark = home.dir.join(RESTORING);
    let restore = Restore {
        file,
        cluster: ClusterId(head().cluster),
        homes: [(MetadataServerId(1), home)].into(),
        lost: BTreeSet::new(),
        replace: false,
        now: head().taken,
    };
    for is_interrupted in [false, true] {
        if is_interrupted {
            std::fs::create_dir(&mark).expect("the mark of an earlier run");
        }
        assert!(restore.run().is_err(), "the backup has no pool");
        assert_eq!(mark.exists(), is_interrupted);
    }
}

/// A private key's file, and the public key.
#[allow(deprecated, reason = "most users have X25519 keys")]
fn key_pair(is_post_quantum: bool) -> (String, String) {
    use age::secrecy::ExposeSecret as _;
    let (private, public) = if is_post_quantum {
        let key = age::pq::Identity::generate();
        (key.to_string(), key.to_public().to_string())
    } else {
        let key = age::x25519::Identity::generate();
        (key.to_string(), key.to_public().to_string())
    };
    (format!("\u{feff}# public key: {public}\r\n{}\r\n", private.expose_secret()), public)
}

fn encrypted(recipients: &str) -> Vec<u8> {
    let envelope = Envelope::new(Vec::new(), &head(), &recipients.parse().unwrap()).unwrap();
    let mut writer = BackupWriter::new(envelope, head()).unwrap();
    blocks().iter().for_each(|block| writer.push(block).unwrap());
    let (envelope, summary) = writer.finish().unwrap();
    envelope.finish(summary.rows).unwrap().0
}

fn load_keys(dir: &Path, text: &str) -> Result<Keys, BackupError> {
    std::fs::write(dir.join("key"), text).unwrap();
    Keys::load(&dir.join("key"))
}

#[test]
fn an_encrypted_backup_opens_with_each_of_its_keys_and_no_other() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup");
    for is_post_quantum in [false, true] {
        let [one, two, other] = [(); 3].map(|()| key_pair(is_post_quantum));
        let bytes = encrypted(&format!("{}, {}", one.1, two.1));
        assert!(!bytes.windows(8).any(|part| part == b"progress"));
        std::fs::write(&path, bytes).unwrap();
        let read = |keys: &Keys| {
            let mut reader = BackupFile::open(&path)?.read(keys)?;
            std::iter::from_fn(|| reader.next_block().transpose()).collect::<Result<Vec<_>, _>>()
        };
        for (private, _) in [one, two] {
            assert_eq!(read(&load_keys(dir.path(), &private).unwrap()).unwrap(), blocks());
        }
        let wrong = read(&load_keys(dir.path(), &other.0).unwrap()).unwrap_err().to_string();
        assert!(wrong.contains("encrypted to another key"), "{wrong}");
        assert!(read(&Keys::default()).unwrap_err().to_string().contains("--key"));
        assert!(verify(&path).unwrap_err().to_string().contains("--key"));
        let summary = BackupFile::open(&path).unwrap().verify(&Keys::default()).unwrap();
        assert_eq!((summary.head, summary.rows), (head(), 4));
    }
}

#[test]
fn damage_to_an_encrypted_backup_shows_without_its_key() {
    let dir = tempfile::tempdir().unwrap();
    let (path, whole) = (dir.path().join("backup"), encrypted(&key_pair(false).1));
    for at in 0..whole.len() {
        let mut flipped = whole.clone();
        flipped[at] ^= 4;
        for bytes in [&flipped[..], &whole[..at]] {
            std::fs::write(&path, bytes).unwrap();
            assert!(
                BackupFile::open(&path).and_then(|file| file.verify(&Keys::default())).is_err(),
                "byte {at}"
            );
        }
    }
}

#[test]
fn damage_to_an_encrypted_backup_does_not_pass_for_a_wrong_key() {
    let (dir, (private, public)) = (tempfile::tempdir().unwrap(), key_pair(false));
    let (path, mut bytes) = (dir.path().join("backup"), encrypted(&public));
    *bytes.iter_mut().nth_back(60).unwrap() ^= 1;
    std::fs::write(&path, bytes).unwrap();
    let read = BackupFile::open(&path).unwrap().read(&load_keys(dir.path(), &private).unwrap());
    let error = read.and_then(|reader| reader.verify()).unwrap_err().to_string();
    assert!(error.contains("the file is damaged"), "{error}");
}

#[test]
fn mistaken_keys_are_refused_and_never_quoted() {
    let (dir, (private, public)) = (tempfile::tempdir().unwrap(), key_pair(false));
    let secret = private.lines().last().unwrap();
    for (text, cause) in
        [(&public[..], "no line"), (&secret[..70], "incomplete"), ("age-encryption.org/v1", "passphrase")]
    {
        let error = load_keys(dir.path(), text).unwrap_err().to_string();
        assert!(error.contains(cause) && !error.contains(&secret[..30]), "{error}");
    }
    let mixed = format!("{public},{}", key_pair(true).1);
    for text in [secret, &public[..61], &public.replace("age1", "age1q"), "", &mixed] {
        let error = text.parse::<crate::backup::encryption::Recipients>().unwrap_err();
        assert!(!error.contains(&secret[..30]), "{error}");
    }
}
