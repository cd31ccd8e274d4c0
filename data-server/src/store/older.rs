//! Files with the last valid versions of lost blocks. They are for the operator: the store never reads or removes them.

use std::io;

use bytes::Bytes;

use super::{Disk, ObjectKey, Store, StoreError};

/// What these files leave of the file system, for the index.
const LEFT_FREE_BYTES: u64 = 128 << 20;

impl Store {
    /// Writes blocks at their offsets into a sparse file, and waits for its fsync. A failure leaves the store usable.
    pub(crate) fn save_older_blocks(
        &self,
        key: ObjectKey,
        version: u64,
        blocks: &[(u32, Bytes)],
    ) -> Result<(), StoreError> {
        let ObjectKey { inode, chunk, .. } = key;
        let name = format!("older.{inode}.{chunk}.{version}");
        let saved = save(&*self.disk, &name, blocks);
        let path = self.disk.path(&name).unwrap_or(name);
        saved.map_err(|error| {
            StoreError::Invalid(format!("valid blocks cannot be saved in {path}: {error}"))
        })?;
        tracing::error!(
            "blocks of chunk {chunk} of inode {inode} are lost; their older contents are saved in {path}"
        );
        Ok(())
    }
}

fn save(disk: &dyn Disk, name: &str, blocks: &[(u32, Bytes)]) -> io::Result<()> {
    if disk.free_bytes()? < LEFT_FREE_BYTES {
        return Err(io::Error::other(format!("less than {} MiB are free", LEFT_FREE_BYTES >> 20)));
    }
    let file = disk.open(name, true)?.ok_or(io::ErrorKind::NotFound)?;
    for (offset, bytes) in blocks {
        file.write_at((*offset).into(), bytes)?;
    }
    file.sync()?;
    disk.sync_directory()
}

#[cfg(test)]
mod tests {
    use crate::store::SimDisk;
    use crate::store::tests::{key, open, small_config};

    #[test]
    fn older_blocks_wait_for_space_and_survive_a_power_failure() {
        let disk = SimDisk::new(0);
        let store = open(&disk, small_config()).expect("a new store");
        let save = |offset| store.save_older_blocks(key(1, 20, 3), 4, &[(offset, "old".into())]);
        disk.set_free_bytes(1 << 20);
        assert!(save(0).is_err_and(|error| error.to_string().contains("less than 128 MiB are free")));
        disk.set_free_bytes(1 << 30);
        assert_eq!([save(0), save(4096)], [Ok(()), Ok(())]);
        let after = disk.power_failure(1);
        open(&after, small_config()).expect("the file does not disturb it");
        assert_eq!(after.live("older.20.3.4"), [&b"old"[..], &[0; 4093], b"old"].concat());
    }
}
