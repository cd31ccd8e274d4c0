//! What is compared, on local disk. Rows and objects are taken from the cluster once, and dealt to the [parts](Part) that need
//! them, so the time to compare does not depend on the number of parts.

use super::buckets::Buckets;
use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use metadata_server::disk_layer::next_row;
use metadata_server::fsck::{BYTES_PER_INODE, Checker, Part};
use metadata_server::state::key;
use protocol::data::ListedObject;
use protocol::{InodeId, PgId};
use std::path::{Path, PathBuf};

const GARBLED: &str = "the scratch directory has changed what was written to it";

/// The lists that each part has.
#[derive(Clone, Copy)]
enum List {
    Rows,
    Objects,
    Shares,
}

const LISTS: usize = 3;
/// The list of the rows that every part needs, which precedes those of the parts.
const COMMON: usize = 0;

/// See the module.
pub(crate) struct Spool {
    dir: PathBuf,
    memory: u64,
    /// Inodes come first in the order of keys. While they are being counted, there is one part.
    counted: Option<u64>,
    parts: u64,
    buckets: Buckets,
}

fn index(part: Part, list: List) -> usize {
    COMMON + 1 + part.number as usize * LISTS + list as usize
}

/// The key, the kept value and the value's length in a row's record.
fn parse_row(record: &[u8]) -> Option<(&[u8], &[u8], usize)> {
    let (key_length, rest) = record.split_first_chunk()?;
    let (length, rest) = rest.split_first_chunk()?;
    let (key, kept) = rest.split_at_checked(u32::from_le_bytes(*key_length) as usize)?;
    Some((key, kept, u32::from_le_bytes(*length) as usize))
}

impl Spool {
    /// A spool in `dir`, each of whose parts can be compared in `memory` bytes.
    pub(crate) fn new(dir: &Path, memory: u64) -> anyhow::Result<Self> {
        Ok(Self {
            dir: dir.into(),
            memory,
            counted: Some(0),
            parts: 1,
            buckets: Buckets::new(dir, 1 + LISTS)?,
        })
    }

    pub(crate) fn parts(&self) -> impl Iterator<Item = Part> + use<> {
        let of = self.parts;
        (0..of).map(move |number| Part { number, of })
    }

    /// Keeps of rows what is compared. Returns how many there were.
    pub(crate) fn keep_rows(&mut self, mut rows: Bytes) -> anyhow::Result<u64> {
        let mut count = 0;
        while let Some((key, value)) =
            next_row(&mut rows).map_err(|why| anyhow!("the leader sent no rows: {why}"))?
        {
            count += 1;
            if !Checker::needs_row(&key) {
                continue;
            }
            match &mut self.counted {
                Some(inodes) if key[0] == key::INODE => *inodes += 1,
                Some(_) => self.divide()?,
                None => {}
            }
            self.keep_row(&key, if Checker::needs_value(&key) { &value } else { &[] }, value.len())?;
        }
        Ok(count)
    }

    /// Chooses the number of parts, and deals out the inodes.
    fn divide(&mut self) -> anyhow::Result<()> {
        self.parts = (self.counted.take().unwrap_or(0) * BYTES_PER_INODE).div_ceil(self.memory).max(1);
        if self.parts == 1 {
            return Ok(());
        }
        let divided = Buckets::new(&self.dir, 1 + self.parts as usize * LISTS)?;
        std::mem::replace(&mut self.buckets, divided).each(index(Part::ALL, List::Rows), |record| {
            let (key, kept, length) = parse_row(record).context(GARBLED)?;
            self.keep_row(key, kept, length)
        })
    }

    fn keep_row(&mut self, key: &[u8], kept: &[u8], length: usize) -> anyhow::Result<()> {
        let lengths = [key.len(), length].map(|length| (length as u32).to_le_bytes());
        let record = [lengths.as_flattened(), key, kept];
        let [first, second] =
            Checker::subjects(key, kept).map(|inode| Some(self.index_of(inode?, List::Rows)));
        self.buckets.push(first.unwrap_or(COMMON), &record)?;
        second.filter(|_| second != first).map_or(Ok(()), |index| self.buckets.push(index, &record))
    }

    fn index_of(&self, inode: InodeId, list: List) -> usize {
        index(Part::containing(inode, self.parts), list)
    }

    /// After all rows.
    pub(crate) fn keep_object(&mut self, pg: PgId, object: &ListedObject) -> anyhow::Result<()> {
        self.buckets.push(self.index_of(object.inode, List::Objects), &[&postcard::to_vec(&(pg, object))?])
    }

    /// Keeps a share of a directory's totals. After all rows.
    pub(crate) fn keep_share(&mut self, directory: InodeId, share: &[u8]) -> anyhow::Result<()> {
        self.buckets.push(self.index_of(directory, List::Shares), &[&directory.0.to_le_bytes(), share])
    }

    /// Hands in the rows that a part needs: those of its inodes in the order of their keys, and then the common ones.
    pub(crate) fn each_row(
        &self,
        part: Part,
        mut take: impl FnMut(&[u8], &[u8], usize),
    ) -> anyhow::Result<()> {
        [index(part, List::Rows), COMMON].into_iter().try_for_each(|list| {
            self.buckets.each(list, |record| {
                parse_row(record).map(|(key, kept, length)| take(key, kept, length)).context(GARBLED)
            })
        })
    }

    pub(crate) fn each_object(
        &self,
        part: Part,
        mut take: impl FnMut(PgId, ListedObject),
    ) -> anyhow::Result<()> {
        self.buckets.each(index(part, List::Objects), |record| {
            postcard::from_bytes(record).map(|(pg, object)| take(pg, object)).context(GARBLED)
        })
    }

    pub(crate) fn each_share(&self, part: Part, mut take: impl FnMut(InodeId, &[u8])) -> anyhow::Result<()> {
        self.buckets.each(index(part, List::Shares), |record| {
            let fields = record.split_first_chunk();
            fields
                .map(|(directory, share)| take(InodeId(u64::from_le_bytes(*directory)), share))
                .context(GARBLED)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metadata_server::state::record::{Dentry, encode};
    use protocol::{EntryName, FileKind, PoolId};

    #[test]
    fn each_part_gets_only_what_it_needs() {
        let entry = encode(&Dentry { inode: InodeId(5), kind: FileKind::File, cookie: 9 });
        let (name, counters) =
            (key::dentry(InodeId(1), &EntryName::new("f").expect("legal")), key::system("counters"));
        let (inode, inline) = (|number| key::inode(InodeId(number)), key::inline(InodeId(5)));
        let rows = (1..=6).map(|number| (inode(number), &b"inode"[..]));
        let rows = rows.chain([
            (name.clone(), &entry[..]),
            (inline.clone(), b"contents"),
            (counters.clone(), b"c"),
            (vec![key::PG], b""),
        ]);
        let mut spool = Spool::new(&std::env::temp_dir(), 2 * BYTES_PER_INODE).expect("made");
        for (key, value) in rows {
            let lengths = [key.len(), value.len()].map(|length| (length as u32).to_le_bytes());
            assert_eq!(
                spool.keep_rows([lengths.as_flattened(), &key, value].concat().into()).expect("kept"),
                1
            );
        }
        let pg = PgId { pool: PoolId(7), seed: 3 };
        let object = ListedObject { inode: InodeId(5), chunk: 6, size: 7, allocated: 8, truncate_seq: 0 };
        spool.keep_object(pg, &object).expect("kept");
        spool.keep_share(InodeId(1), b"share").expect("kept");

        let (mut keys, mut objects, mut shares) = (vec![Vec::new(); 3], Vec::new(), Vec::new());
        for part in spool.parts() {
            let take = |key: &[u8], kept: &[u8], length| {
                assert_eq!(kept.len(), if key == inline { 0 } else { length }, "only contents are not kept");
                keys[part.number as usize].push(key.to_vec());
            };
            spool.each_row(part, take).expect("read");
            spool.each_object(part, |pg, object| objects.push((part.number, pg, object))).expect("read");
            spool
                .each_share(part, |directory, share| shares.push((part.number, directory, share.to_vec())))
                .expect("read");
        }
        assert_eq!(keys[0], [inode(3), inode(6), counters.clone()]);
        assert_eq!(keys[1], [inode(1), inode(4), name.clone(), counters.clone()]);
        assert_eq!(keys[2], [inode(2), inode(5), name, inline, counters]);
        assert_eq!((objects, shares), (vec![(2, pg, object)], vec![(1, InodeId(1), b"share".to_vec())]));
    }
}
