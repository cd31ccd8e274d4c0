//! Where a snapshot has data in a file, where it differs from another, and what only some snapshots keep.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use protocol::crc32c::crc32c;
use protocol::data::DataReply;
use protocol::data_call::{Findings, Question, Survey};
use protocol::ranges::Stored;
use protocol::replication::{GroupObject, Unit};

use super::objects_from;
use crate::pg::group::Group;
use crate::pg::primary::order::{Judged, Verdict};
use crate::pg::primary::{Primary, cold};
use crate::pg::truncation;
use crate::pg::types::{Context, RequestToken};
use crate::pg::versions::{Manifest, Pruning, manifests_of, saved_object};

/// An answer ends after this many chunks, or after the chunk with which it has this many spans.
const CHUNKS_MAX: usize = 32;
const SPANS_MAX: usize = 1024;

type Spans = Vec<Range<u32>>;

impl Primary {
    pub(in crate::pg::primary) fn survey_at(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        token: RequestToken,
        survey: &Survey,
    ) -> Judged<()> {
        let Survey { range, snapshot, question, .. } = survey;
        range.check()?;
        let (inode, wanted, mut chunks) = (range.inode, range.chunks(), BTreeSet::new());
        let is_about_objects = matches!(question, Question::Data | Question::Lost);
        for listed in [manifests_of(inode)].into_iter().chain(is_about_objects.then_some(inode)) {
            if self.is_pulling(Unit::Inode(listed)) {
                return Err(Verdict::Wait);
            }
            let objects = objects_from(g, cx, listed, (*wanted.start()).into())?;
            chunks.extend(
                objects.iter().map(|(object, _)| object.chunk).filter(|chunk| wanted.contains(chunk)),
            );
        }
        let mut found =
            Findings { stored: Stored { spans: Vec::new(), until: range.bytes.end }, freed: Vec::new() };
        for (count, index) in chunks.into_iter().enumerate() {
            let (chunk, start) = (GroupObject { inode, chunk: index }, range.start_of(index));
            if count == CHUNKS_MAX || found.stored.spans.len() >= SPANS_MAX {
                found.stored.until = start;
                break;
            }
            super::check_warm(g, cx, chunk, 0..0)?;
            let manifest = self.load_manifest(g, cx, chunk)?.manifest;
            let spans = match question {
                Question::Data => self.data_at(g, cx, (chunk, &manifest), survey)?,
                Question::Lost => {
                    let size = self.size_at(g, cx, (chunk, &manifest), survey)?;
                    cold::lost_in(self, g, cx, chunk, &(0..size))?
                }
                Question::Differences(other) => {
                    self.differences(g, cx, (chunk, &manifest), [*snapshot, *other])?
                }
                Question::Freed(kept) => {
                    found.freed.push((start, self.freed(g, cx, (chunk, &manifest), kept)?));
                    Vec::new()
                }
            };
            let within = range.within(index);
            let spans = spans.into_iter().map(|span| span.start.max(within.start)..span.end.min(within.end));
            let spans = spans.filter(|span| !span.is_empty());
            found
                .stored
                .spans
                .extend(spans.map(|span| start + u64::from(span.start)..start + u64::from(span.end)));
        }
        let encoded = Bytes::from(postcard::to_vec(&found).expect("encoding into memory does not fail"));
        g.answer(token, DataReply::Objects { crc: crc32c(&encoded), end: true }, encoded);
        Ok(())
    }

    /// The size of a chunk after the survey's truncations.
    fn size_at(
        &self,
        g: &mut Group,
        cx: &mut Context<'_>,
        (chunk, manifest): (GroupObject, &Manifest),
        Survey { range, snapshot, .. }: &Survey,
    ) -> Judged<u32> {
        let (size, truncate_seq) = self.shape_at(g, cx, (chunk, manifest), *snapshot)?;
        let cut = truncation::cut(&range.truncations, truncate_seq, chunk.chunk, range.chunk_size);
        Ok(size.min(cut.unwrap_or(u32::MAX)))
    }

    fn data_at(
        &self,
        g: &mut Group,
        cx: &mut Context<'_>,
        (chunk, manifest): (GroupObject, &Manifest),
        survey: &Survey,
    ) -> Judged<Spans> {
        let (size, mut spans) = (self.size_at(g, cx, (chunk, manifest), survey)?, Vec::new());
        for (part, name) in manifest.sources(survey.snapshot, 0..size) {
            spans.extend(self.present(g, cx, name.map_or(chunk, |name| saved_object(chunk, name)), part)?);
        }
        Ok(spans)
    }

    fn differences(
        &self,
        g: &mut Group,
        cx: &mut Context<'_>,
        (chunk, manifest): (GroupObject, &Manifest),
        [one, other]: [u64; 2],
    ) -> Judged<Spans> {
        let mut changed = manifest.saved_between(one.min(other)..one.max(other));
        let (first, _) = self.shape_at(g, cx, (chunk, manifest), one)?;
        let (second, _) = self.shape_at(g, cx, (chunk, manifest), other)?;
        changed.extend((first != second).then(|| first.min(second)..first.max(second)));
        Ok(changed.into_iter().collect())
    }

    fn freed(
        &self,
        g: &mut Group,
        cx: &mut Context<'_>,
        (chunk, manifest): (GroupObject, &Manifest),
        kept: &[u64],
    ) -> Judged<u64> {
        let left = manifest.pruned(&Pruning {
            inode: chunk.inode,
            snapshots: kept.to_vec(),
            revision: u64::MAX,
            fence: Default::default(),
        });
        let mut freed = 0;
        for (stamp, version) in manifest.versions() {
            let staying = left.get(stamp).map(|left| left.saved.clone()).unwrap_or_default();
            for bytes in version.saved.iter().flat_map(|saved| staying.gaps(saved)) {
                let spans = self.present(g, cx, saved_object(chunk, version.name), bytes)?;
                freed += spans.iter().map(|span| span.len() as u64).sum::<u64>();
            }
        }
        Ok(freed)
    }

    /// Those of an object's bytes that are no holes.
    fn present(
        &self,
        g: &mut Group,
        cx: &mut Context<'_>,
        object: GroupObject,
        bytes: Range<u32>,
    ) -> Judged<Spans> {
        let bytes =
            bytes.start..bytes.end.min(self.info_of(g, cx, object)?.map_or(0, |info| info.size as u32));
        if bytes.is_empty() {
            return Ok(Vec::new());
        }
        cold::data_in(self, g, cx, object, bytes)
    }
}
