//! Reading a chunk as a snapshot shows it.

use bytes::Bytes;
use protocol::crc32c::crc32c;
use protocol::data::{DataError, DataReply, IO_MAX, ObjectContext};
use protocol::data_call::Revert;
use protocol::replication::Position;

use crate::pg::copy::OpBytes;
use crate::pg::group::Group;
use crate::pg::primary::Primary;
use crate::pg::primary::order::Judged;
use crate::pg::types::{Context, RequestToken};
use crate::pg::versions::saved_object;
use crate::pg::{read, truncation};

impl Primary {
    /// The answer waits for nothing: the snapshot's barrier made its bytes durable, and they read the same after any prefix of
    /// the later operations.
    pub(in crate::pg::primary) fn read_at(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        token: RequestToken,
        (revision, context): (u64, &ObjectContext),
        (offset, length): (u32, u32),
    ) -> Judged<()> {
        let bytes = self.bytes_at(g, cx, (revision, context), (offset, length))?;
        let (crc, at) = (crc32c(&bytes), Position::default());
        g.answer(
            token,
            DataReply::Data { crc, at, member: None, changed: 0, placed: None, leased: false },
            Bytes::from(bytes),
        );
        Ok(())
    }

    /// The bytes that a revert writes.
    pub(in crate::pg::primary) fn reverted(
        &self,
        g: &mut Group,
        cx: &mut Context<'_>,
        (revert, live): (&Revert, &ObjectContext),
        (offset, length): (u32, u32),
    ) -> Judged<OpBytes> {
        if length == 0 || revert.stamp < revert.snapshot.max(1) {
            return Err(
                DataError::Malformed("a revert is empty, or older than its snapshot".to_owned()).into()
            );
        }
        let context = ObjectContext { truncations: revert.truncations.clone(), ..live.clone() };
        let mut bytes = self.bytes_at(g, cx, (revert.snapshot, &context), (offset, length))?;
        bytes.resize(length as usize, 0);
        Ok(OpBytes { crc: crc32c(&bytes), bytes: bytes.into() })
    }

    /// Fewer bytes where the object ends.
    fn bytes_at(
        &self,
        g: &mut Group,
        cx: &mut Context<'_>,
        (revision, context): (u64, &ObjectContext),
        (offset, length): (u32, u32),
    ) -> Judged<Vec<u8>> {
        let Some(end) = offset.checked_add(length).filter(|_| length <= IO_MAX) else {
            return Err(DataError::Malformed(format!("a read of {length} bytes at {offset}")).into());
        };
        let chunk = read::object(context);
        let manifest = self.load_manifest(g, cx, chunk)?.manifest;
        let (size, truncate_seq) = self.shape_at(g, cx, (chunk, &manifest), revision)?;
        let cut = truncation::cut(&context.truncations, truncate_seq, chunk.chunk, context.chunk_size);
        let mut bytes = Vec::new();
        for (part, name) in manifest.sources(revision, offset..end.min(size).min(cut.unwrap_or(u32::MAX))) {
            let source = name.map_or(chunk, |name| saved_object(chunk, name));
            let filled = bytes.len() + part.len();
            if let Some(piece) = self.read_part(g, cx, source, part)? {
                bytes.extend_from_slice(&piece.data);
            }
            bytes.resize(filled, 0);
        }
        Ok(bytes)
    }
}
