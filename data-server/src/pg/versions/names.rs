//! The names of manifests and saved objects. Inode numbers of files stay below 2⁶².
//!
//! | object | `inode` | `chunk` |
//! |---|---|---|
//! | a chunk's [stripe record](crate::pg::cold) | 2⁶² + its inode | its index |
//! | a chunk's manifest | 2⁶³ + its inode | its index |
//! | the bytes of one of its versions | 2⁶³ + 2⁶² + the log sequence that named them | the hash that places it |

use crate::pg::cold::RECORDS;
use protocol::replication::{GroupObject, LogOp};
use protocol::{InodeId, ObjectId, PgId, PoolId};
use std::collections::BTreeSet;

const MANIFESTS: u64 = 1 << 63;
const SAVED: u64 = MANIFESTS + (1 << 62);

/// Whether objects with this inode number are no chunks of a file.
pub(crate) fn is_hidden(inode: u64) -> bool {
    inode >= RECORDS.start
}

/// The inode number of a file's manifests.
pub(in crate::pg) fn manifests_of(file: InodeId) -> InodeId {
    assert!(file.0 < SAVED - MANIFESTS, "only files have versions");
    InodeId(MANIFESTS + file.0)
}

pub(in crate::pg) fn manifest_of(chunk: GroupObject) -> GroupObject {
    GroupObject { inode: manifests_of(chunk.inode), ..chunk }
}

/// The object with the bytes of a version, at the offsets that they had in the chunk.
pub(in crate::pg) fn saved_object(chunk: GroupObject, name: u64) -> GroupObject {
    GroupObject { inode: InodeId(SAVED + name), chunk: hash(chunk) }
}

fn hash(GroupObject { inode, chunk }: GroupObject) -> u32 {
    match inode.0 {
        SAVED.. => chunk,
        // The pool is no part of the hash.
        number => ObjectId { pool: PoolId(0), inode: InodeId(number % RECORDS.start), chunk }.hash(),
    }
}

/// The group that holds an object. A manifest and its versions go where their chunk goes.
pub(crate) fn group_of(pool: PoolId, object: GroupObject, pg_num: u32) -> PgId {
    PgId { pool, seed: crush::pg_of(hash(object), pg_num) }
}

/// Whether these operations write to a manifest and then replace it. Sent with the bytes that objects have now, the earlier
/// one would leave a manifest that never was.
pub(in crate::pg) fn tail_overtakes<'a>(ops: impl IntoIterator<Item = &'a LogOp>) -> bool {
    let mut written = BTreeSet::new();
    ops.into_iter().any(|op| match op {
        LogOp::Write { object, cut, .. } if (MANIFESTS..SAVED).contains(&object.inode.0) => {
            !written.insert(*object) && cut.is_some()
        }
        LogOp::Zero { object, .. } => written.contains(object),
        LogOp::Write { .. } | LogOp::Trim { .. } | LogOp::Split { .. } => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK: GroupObject = GroupObject { inode: InodeId(77), chunk: 3 };

    #[test]
    fn versions_lie_in_the_group_of_their_chunk() {
        for (chunk, pg_num) in (0..50).zip([1, 7, 32, 1000].into_iter().cycle()) {
            let (pool, object) = (PoolId(4), GroupObject { chunk, ..CHUNK });
            let home = ObjectId { pool, inode: object.inode, chunk }.pg(pg_num);
            let all = [object, manifest_of(object), saved_object(object, 9)];
            assert_eq!(all.map(|object| group_of(pool, object, pg_num)), [home; 3]);
            assert_eq!(all.map(|object| is_hidden(object.inode.0)), [false, true, true]);
        }
    }

    #[test]
    fn only_a_replacement_after_a_write_overtakes() {
        let write = |object, cut| LogOp::Write { object, cut, truncate_seq: 0, offset: 0, length: 1 };
        let (append, rewrite) = (write(manifest_of(CHUNK), None), write(manifest_of(CHUNK), Some(0)));
        let empty =
            LogOp::Zero { object: manifest_of(CHUNK), cut: Some(0), truncate_seq: 0, offset: 0, length: 1 };
        assert!(tail_overtakes([&append, &rewrite]) && tail_overtakes([&rewrite, &empty]));
        assert!(!tail_overtakes([&rewrite, &append, &append]));
        assert!(!tail_overtakes([&write(CHUNK, None), &write(CHUNK, Some(0)), &empty]));
    }
}
