//! Direct reads beside changes and damage.

use super::*;
use crate::store::direct::DirectReads;

const LENGTH: usize = 512 << 10;
const KEY: ObjectKey = ObjectKey { pg: 1, inode: 2, chunk: 0 };

fn fill(store: Store) -> Result<Store, StoreError> {
    submit(&store, vec![write(KEY, 0, &pattern(LENGTH, 1), 1)])?;
    store.checkpoint().map(|()| store)
}

fn fetch(store: &Store) -> bool {
    DirectReads::fetch(&store.core, store.core.version(KEY, 0, LENGTH).expect("it is one run")).is_some()
}

fn read(store: &Store) -> Result<Bytes, StoreError> {
    let piece = store.read(KEY, 0, LENGTH)?.expect("the object exists");
    assert_eq!(piece.crc, crc32c(&piece.data));
    Ok(piece.data)
}

fn damage(disk: &SimDisk) {
    disk.flip(&extents::file_name(0), 9999, 1);
}

#[test]
fn a_direct_read_serves_one_read_and_is_not_repeated() -> Result<(), StoreError> {
    let disk = SimDisk::new(1);
    let store = fill(open(&disk, small_config())?)?;
    assert_eq!([fetch(&store), fetch(&store)], [true, false]);
    damage(&disk);
    assert!(read(&store)? == pattern(LENGTH, 1) && read(&store).is_err());
    Ok(())
}

#[test]
fn a_direct_read_hides_no_damage() -> Result<(), StoreError> {
    let disk = SimDisk::new(1);
    let store = fill(open(&disk, small_config())?)?;
    damage(&disk);
    assert!(!fetch(&store) && read(&store).is_err());
    Ok(())
}

#[test]
fn a_direct_read_hides_no_later_write() -> Result<(), StoreError> {
    // In place, to new blocks, and all of it.
    for length in [10, 64 << 10, LENGTH] {
        let store = fill(open(&SimDisk::new(1), small_config())?)?;
        assert!(fetch(&store));
        submit(&store, vec![write(KEY, 0, &pattern(length, 2), 2)])?;
        assert!(read(&store)? == [&pattern(length, 2), &pattern(LENGTH, 1)[length..]].concat(), "{length}");
    }
    Ok(())
}
