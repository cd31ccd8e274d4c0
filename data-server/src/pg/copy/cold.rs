//! What every copy knows of [cold data](crate::pg::cold), without reading a stripe record.

use super::{LocalCopy, decode, encode, group_key};
use crate::pg::cold::{RECORDS, any_record, record_of, total};
use crate::pg::types::{Context, PgStore};
use crate::store::{Op, StoreError};
use protocol::crc32c::crc32c;
use protocol::replication::GroupObject;
use std::ops::Range;

impl LocalCopy {
    pub(super) fn load_cold(&mut self, store: &mut dyn PgStore) -> Result<(), StoreError> {
        self.has_stripes = any_record(self.pg, store)?;
        if let Some(value) = store.get_meta(&group_key(self.pg, b'a'))? {
            self.ages = decode(self.pg, "ages", &value)?;
        }
        Ok(())
    }

    pub(in crate::pg) fn sample_age(&mut self, cx: &mut Context<'_>, after_s: u64) -> Result<(), StoreError> {
        if self.ages.note(cx.unix_s, self.log.head().sequence, after_s) {
            self.submit(
                cx,
                vec![Op::PutMeta { key: group_key(self.pg, b'a'), value: encode(&self.ages) }],
                true,
            )?;
        }
        Ok(())
    }

    fn has_record(&self, cx: &mut Context<'_>, chunk: GroupObject) -> Result<bool, StoreError> {
        Ok(self.has_stripes
            && chunk.inode.0 < RECORDS.start
            && self.info(cx, record_of(chunk))?.is_some_and(|info| info.size > 0))
    }

    /// Whether a stripe may supply some of these bytes.
    pub(in crate::pg) fn may_be_coded(
        &self,
        cx: &mut Context<'_>,
        chunk: GroupObject,
        bytes: Range<u32>,
    ) -> Result<bool, StoreError> {
        if !self.has_record(cx, chunk)? {
            return Ok(false);
        }
        let bytes = bytes.start..bytes.end.min(self.info(cx, chunk)?.map_or(0, |info| info.size as u32));
        Ok(!bytes.is_empty()
            && (total(&cx.store.stored(self.key(chunk), bytes.clone())?) as usize) < bytes.len())
    }

    /// A checksum of where a chunk with a record has holes: stored zeros would hide coded bytes. 0 for other objects.
    pub(in crate::pg) fn digest_of_holes(
        &self,
        cx: &mut Context<'_>,
        chunk: GroupObject,
        size: u64,
    ) -> Result<u64, StoreError> {
        if size == 0 || !self.has_record(cx, chunk)? {
            return Ok(0);
        }
        Ok(crc32c(&encode(&cx.store.stored(self.key(chunk), 0..size as u32)?)).into())
    }
}
