//! Where a group has data of a range of a file, for `SEEK_DATA`, `SEEK_HOLE` and operations that skip holes.
//!
//! The primary answers from its index. The answer includes every acknowledged operation, and may include those in flight.

use protocol::data::DataError;
use protocol::ranges::{FileRange, Stored};
use protocol::replication::GroupObject;

use super::group::Group;
use super::primary::Primary;
use super::primary::cold::{self, Turn};
use super::read::check_fresh;
use super::types::Context;
use super::{Replica, Role, truncation};
use crate::store::StoreError;

/// An answer ends after this many objects, or after the object with which it has this many spans.
pub(crate) const OBJECTS_MAX: usize = 16;
const SPANS_MAX: usize = 1024;

impl Replica {
    /// The data that this group has of `range`, if it is divided as `pg_num` says.
    pub(crate) fn survey(
        &mut self,
        cx: &mut Context<'_>,
        pg_num: u32,
        range: &FileRange,
    ) -> Result<Stored, DataError> {
        let (holds, g) = (self.holds_under(pg_num), &mut self.group);
        match &mut self.role {
            Role::Primary(primary) if holds => {
                if !primary.has_every_object(g, cx, range.inode) || g.view.epoch < range.fence {
                    return Err(DataError::Unavailable("its primary is not up to date".to_owned()));
                }
                survey(primary, g, cx, range)
            }
            _ => Err(DataError::NotPrimary { version: g.version() }),
        }
    }
}

fn survey(
    p: &mut Primary,
    g: &mut Group,
    cx: &mut Context<'_>,
    range: &FileRange,
) -> Result<Stored, DataError> {
    let unavailable = |error: StoreError| DataError::Unavailable(error.to_string());
    let (inode, chunks) = (range.inode, range.chunks());
    // The garbage collector may have deleted every object that would show a newer truncation.
    check_fresh(g, &range.truncations, GroupObject { inode, chunk: *chunks.start() }, None)?;
    let listed = g.copy.objects_from(cx, inode.0, (*chunks.start()).into(), OBJECTS_MAX + 1);
    let objects = listed.map_err(unavailable)?.into_iter().take_while(|(key, _)| chunks.contains(&key.chunk));
    let mut spans = Vec::new();
    for (count, (key, info)) in objects.enumerate() {
        let start = range.start_of(key.chunk);
        if count == OBJECTS_MAX || spans.len() >= SPANS_MAX {
            return Ok(Stored { spans, until: start });
        }
        check_fresh(g, &range.truncations, GroupObject { inode, chunk: key.chunk }, Some(info))?;
        let cut = truncation::cut(&range.truncations, info.truncate_seq, key.chunk, range.chunk_size);
        let mut bytes = range.within(key.chunk);
        bytes.end = bytes.end.min(cut.unwrap_or(u32::MAX));
        if !bytes.is_empty() {
            let parts = cold::spans(&mut Turn { p, g, cx }, GroupObject { inode, chunk: key.chunk }, bytes)?;
            spans.extend(parts.iter().map(|part| start + u64::from(part.start)..start + u64::from(part.end)));
        }
    }
    Ok(Stored { spans, until: range.bytes.end })
}
