//! Comparing a member's copy with the primary's during a backfill, so that only the objects which differ are sent.
//!
//! ```text
//! primary ── Scrub after the cursor, with MARK in its id ──▶ member
//!         ◀── Scrubbed: its next objects, with checksums ──
//!         ── Push that keeps ──▶   for each run of equal objects: moves the member's cursor
//!         ── Push ──▶              for each other object
//! ```
//!
//! Objects are equal if their sizes, versions, block checksums and holes are. So nothing depends on the member's log, which may
//! be of a history that was rolled back. A listing stays true until the cursor reaches it: a member executes no write beyond its
//! cursor, and a trim changes equal objects alike.

use std::collections::{BTreeMap, BTreeSet};

use protocol::InodeId;
use protocol::crc32c::crc32c;
use protocol::replication::{Cursor, GroupObject, ObjectSummary, Push, Unit};

use super::copy::LocalCopy;
use super::types::{Context, Tick};
use super::upcoming::Upcoming;
use crate::store::{ObjectInfo, StoreError};

/// Set in the id of a `Scrub` that asks for a comparison.
pub(super) const MARK: u64 = 1 << 63;

/// What the primary knows of a member's objects after the cursor.
#[derive(Clone, Debug, Default)]
pub(super) enum Comparison {
    #[default]
    Unknown,
    Asked {
        id: u64,
        at: Tick,
        after: Cursor,
    },
    /// All that it has between two places.
    Listed {
        after: Cursor,
        upto: Cursor,
        objects: BTreeMap<GroupObject, ObjectSummary>,
    },
}

/// Objects after the cursor that the member has as the primary does.
pub(super) struct Run {
    pub(super) count: u64,
    /// Moves the member's cursor to the last one.
    pub(super) push: Push,
}

impl Comparison {
    /// Whether it says if the member has this object.
    pub(super) fn covers(&self, object: GroupObject) -> bool {
        matches!(self, Self::Listed { after, upto, .. } if *after < Cursor::At(object) && Cursor::At(object) <= *upto)
    }

    /// After which place to ask, for the primary's next `object`. The member may have more before it than one listing holds.
    pub(super) fn next_start(&self, cursor: Cursor, object: GroupObject) -> Cursor {
        match self {
            Self::Listed { upto: end, .. } | Self::Asked { after: end, .. } if *end < Cursor::At(object) => {
                cursor.max(*end)
            }
            _ => cursor,
        }
    }

    pub(super) fn is_awaited(&self) -> bool {
        matches!(self, Self::Asked { .. })
    }

    /// Whether the question, or its answer, may still be on its way.
    pub(super) fn is_recent(&self, now: Tick, retry_ms: u64) -> bool {
        matches!(self, Self::Asked { at, .. } if now.since(*at) < retry_ms)
    }

    pub(super) fn take_answer(&mut self, id: u64, upto: Cursor, objects: Vec<(GroupObject, ObjectSummary)>) {
        if let Self::Asked { id: asked, after, .. } = *self
            && asked == id
        {
            *self = Self::Listed { after, upto, objects: objects.into_iter().collect() };
        }
    }

    /// The versions with which the member has objects. `None` until that is known.
    pub(super) fn versions(&self) -> Option<BTreeMap<GroupObject, u64>> {
        let Self::Listed { objects, .. } = self else { return None };
        Some(objects.iter().map(|(object, summary)| (*object, summary.version)).collect())
    }

    /// The longest run that begins with `first`, the primary's next object after `cursor`. It ends after any objects that only the
    /// member has, which its push deletes.
    pub(super) fn equal_run(
        &self,
        copy: &LocalCopy,
        cx: &mut Context<'_>,
        cursor: Cursor,
        first: GroupObject,
    ) -> Result<Option<Run>, StoreError> {
        let Self::Listed { after: start, objects, .. } = self else { return Ok(None) };
        let (mut run, mut after, mut next) = (None, cursor, Some(first));
        let mut theirs = objects.iter().skip_while(|(object, _)| Cursor::At(**object) <= cursor);
        for count in 1.. {
            let Some(object) = next else { break };
            let mut has_strays = after < *start;
            let found = theirs.find(|(other, _)| {
                has_strays |= **other < object;
                **other >= object
            });
            let Some((_, summary)) = found.filter(|(other, _)| **other == object) else { break };
            if !are_equal(copy, cx, object, summary)? {
                break;
            }
            run = Some(Run { count, push: keeping(object, after, summary) });
            if has_strays {
                break;
            }
            (after, next) = (Cursor::At(object), super::verify::next(copy, cx, Cursor::At(object))?);
        }
        Ok(run)
    }
}

fn are_equal(
    copy: &LocalCopy,
    cx: &mut Context<'_>,
    object: GroupObject,
    theirs: &ObjectSummary,
) -> Result<bool, StoreError> {
    // Sending an object with lost blocks asks the member for them.
    Ok(!copy.lost.may_include(object) && summary(copy, cx, object)?.is_some_and(|ours| ours == *theirs))
}

fn summary(
    copy: &LocalCopy,
    cx: &mut Context<'_>,
    object: GroupObject,
) -> Result<Option<ObjectSummary>, StoreError> {
    let key = copy.key(object);
    let Some(digest) = cx.store.digest(key)? else { return Ok(None) };
    let ObjectInfo { size, truncate_seq, version, .. } = digest.info;
    let stored = cx.store.stored(key, 0..size as u32)?;
    let bounds: Vec<u8> =
        stored.iter().flat_map(|part| [part.start, part.end]).flat_map(u32::to_le_bytes).collect();
    let content = digest.content ^ (MARK | u64::from(crc32c(&bounds)));
    Ok(Some(ObjectSummary { size, truncate_seq, version, content }))
}

/// A member's answer: its objects after `after`, and how far they go.
pub(super) fn listing(
    copy: &LocalCopy,
    cx: &mut Context<'_>,
    after: Cursor,
    limit: usize,
) -> Result<(Vec<(GroupObject, ObjectSummary)>, Cursor), StoreError> {
    let after = match after {
        Cursor::Start => None,
        Cursor::At(object) => Some((object.inode.0, object.chunk)),
        Cursor::End => return Ok((Vec::new(), Cursor::End)),
    };
    let keys = cx.store.list(copy.pg.to_u64(), after, limit.min(Upcoming::OBJECTS_MAX))?;
    let is_complete = keys.len() < limit.min(Upcoming::OBJECTS_MAX);
    let given_up: BTreeSet<&Unit> = copy.fill.iter().flat_map(|fill| &fill.missing).collect();
    let (mut objects, mut upto) = (Vec::new(), Cursor::End);
    for object in keys.iter().map(|(key, _)| GroupObject { inode: InodeId(key.inode), chunk: key.chunk }) {
        let Some(mut summary) = summary(copy, cx, object)? else { continue };
        if copy.lost.may_include(object) || given_up.contains(&Unit::Object(object)) {
            // Damaged blocks have the checksums of the right bytes.
            summary.content = !summary.content;
        }
        objects.push((object, summary));
        upto = Cursor::At(object);
    }
    Ok((objects, if is_complete { Cursor::End } else { upto }))
}

/// A push that changes nothing in the object. Others that clear before their object are first pieces.
fn keeping(object: GroupObject, after: Cursor, summary: &ObjectSummary) -> Push {
    Push {
        object,
        clear_after: Some(after),
        first: false,
        segments: Vec::new(),
        crc: crc32c(&[]),
        truncate_seq: summary.truncate_seq,
        changed: summary.version,
        last: Some(Some(summary.size as u32)),
        advances_cursor: true,
    }
}

/// The place after which a push clears, if it keeps its object.
pub(super) fn kept_after(push: &Push) -> Option<Cursor> {
    push.clear_after.filter(|_| !push.first)
}
