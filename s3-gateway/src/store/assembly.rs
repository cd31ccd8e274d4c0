//! Which parts make an object, and what has to be copied for that. Pure.

use crate::digest::{Algorithm, hex, multipart_checksum, multipart_etag};
use protocol::InodeId;
use protocol::object::{Condition, Digest, PART_BYTES_MIN, Part, PartPlace, PartState, UploadState};
use s3s::{S3Result, s3_error};
use std::collections::BTreeMap;

/// A part as a completion names it.
pub(crate) struct Chosen {
    pub(crate) number: u32,
    pub(crate) etag: String,
    pub(crate) checksum: Option<String>,
}

/// What a client asks for when it completes an upload.
pub(crate) struct Completion {
    pub(crate) key: String,
    pub(crate) id: String,
    pub(crate) parts: Vec<Chosen>,
    pub(crate) condition: Condition,
    /// What it expects of the object.
    pub(crate) size: Option<u64>,
    pub(crate) checksum: Option<(Algorithm, Vec<u8>)>,
}

impl Completion {
    /// The ETag that the object gets, if the parts are named properly.
    pub(super) fn etag(&self) -> Option<String> {
        let part = |chosen: &Chosen| {
            let md5 = hex_simd::decode_to_vec(&chosen.etag).ok()?.try_into().ok()?;
            Some(Part { size: 0, md5, checksum: None })
        };
        let parts: Vec<_> = self.parts.iter().map(part).collect::<Option<_>>()?;
        Some(multipart_etag(&parts.iter().collect::<Vec<_>>()))
    }
}

/// A part's bytes, and their offset in the object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Segment {
    pub(super) from: PartPlace,
    pub(super) offset: u64,
    pub(super) length: u64,
}

impl Segment {
    pub(super) fn is_in_place(&self, file: InodeId) -> bool {
        self.from == PartPlace { inode: file, offset: self.offset }
    }
}

#[derive(Debug)]
pub(super) struct Assembly {
    pub(super) segments: Vec<Segment>,
    pub(super) size: u64,
    pub(super) digest: Digest,
    /// The data file that can become the object: filling and cutting it destroys no part, and no attempt can write to it.
    pub(super) base: Option<InodeId>,
}

pub(super) fn plan(
    state: &UploadState,
    stored: &BTreeMap<u32, PartState>,
    asked: &Completion,
) -> S3Result<Assembly> {
    if asked.parts.is_empty() {
        return Err(s3_error!(MalformedXML, "An upload needs at least one part."));
    }
    if !asked.parts.is_sorted_by(|a, b| a.number < b.number) {
        return Err(s3_error!(InvalidPartOrder, "The parts must be listed by rising number."));
    }
    let (mut parts, mut segments, mut size) = (Vec::new(), Vec::new(), 0);
    for chosen in &asked.parts {
        let is_it = |part: &Part| {
            let has_checksum = |value: &String| part.checksum.as_ref().is_some_and(|own| own.value == *value);
            hex(&part.md5).eq_ignore_ascii_case(&chosen.etag)
                && chosen.checksum.as_ref().is_none_or(has_checksum)
        };
        let found = stored
            .get(&chosen.number)
            .and_then(|state| state.stored.as_ref())
            .filter(|(part, ..)| is_it(part));
        let missing = || {
            s3_error!(
                InvalidPart,
                "Part {} was not uploaded, or has another ETag or checksum.",
                chosen.number
            )
        };
        let (part, from, _) = found.ok_or_else(missing)?;
        segments.push(Segment { from: *from, offset: size, length: part.size });
        parts.push(part);
        size += part.size;
    }
    if parts.iter().rev().skip(1).any(|part| part.size < PART_BYTES_MIN) {
        return Err(s3_error!(
            EntityTooSmall,
            "Every part but the last needs at least {PART_BYTES_MIN} bytes."
        ));
    }
    if asked.size.is_some_and(|expected| expected != size) {
        return Err(s3_error!(
            InvalidRequest,
            "The parts have {size} bytes, which is not x-amz-mp-object-size."
        ));
    }
    let is_usable = |file: &InodeId| {
        let residents = stored
            .values()
            .filter(|part| part.stored.as_ref().is_some_and(|(_, place, _)| place.inode == *file));
        let in_place = segments.iter().filter(|segment| segment.is_in_place(*file)).count();
        let is_written = stored.values().any(|part| part.writing.is_some_and(|place| place.inode == *file));
        in_place > 0 && residents.count() == in_place && !is_written
    };
    let base =
        state.data_files.iter().rev().map(|file| file.inode).find(is_usable).filter(|_| !state.is_claimed);
    Ok(Assembly { digest: digest(state, &parts, asked)?, segments, size, base })
}

fn digest(state: &UploadState, parts: &[&Part], asked: &Completion) -> S3Result<Digest> {
    let kind = match (&state.upload.checksum, &asked.checksum) {
        (Some((name, is_whole)), _) => Some((Algorithm::named(name)?, *is_whole)),
        (None, claimed) => claimed.as_ref().map(|(algorithm, _)| (*algorithm, algorithm.crc().is_some())),
    };
    let mut checksum = None;
    if let Some((algorithm, is_whole)) = kind {
        let (own, bytes) = multipart_checksum(parts, algorithm, is_whole)?;
        if asked.checksum.as_ref().is_some_and(|claimed| *claimed != (algorithm, bytes)) {
            return Err(s3_error!(BadDigest, "The parts do not make the checksum that the request names."));
        }
        checksum = Some(own);
    }
    let runs = parts.chunk_by(|a, b| a.size == b.size).map(|run| (run.len() as u32, run[0].size));
    Ok(Digest {
        etag: multipart_etag(parts),
        checksum,
        upload: Some(asked.id.clone()),
        parts: runs.collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::object::DataFile;

    const DATA: InodeId = InodeId(7);
    const SIZE: u64 = PART_BYTES_MIN;

    /// Three whole parts in the data file, and a short one of its own.
    fn upload() -> (UploadState, BTreeMap<u32, PartState>) {
        let part = |number: u32, size, inode, offset| {
            let stored = (
                Part { size, md5: [number as u8; 16], checksum: None },
                PartPlace { inode, offset },
                Default::default(),
            );
            (number, PartState { writing: None, stored: Some(stored) })
        };
        let parts = (1..=3).map(|number| part(number, SIZE, DATA, u64::from(number - 1) * SIZE));
        let data_files = vec![DataFile { inode: DATA, part_bytes: SIZE, attempts: 3 }];
        (
            UploadState { data_files, ..UploadState::default() },
            parts.chain([part(4, 9, InodeId(8), 0)]).collect(),
        )
    }

    fn asking(numbers: &[u32]) -> Completion {
        let parts = numbers.iter().map(|number| Chosen {
            number: *number,
            etag: hex(&[*number as u8; 16]),
            checksum: None,
        });
        let (key, id) = Default::default();
        Completion {
            key,
            id,
            parts: parts.collect(),
            condition: Condition::Always,
            size: None,
            checksum: None,
        }
    }

    #[test]
    fn only_the_short_last_part_is_copied() {
        let ((state, parts), asked) = (upload(), asking(&[1, 2, 3, 4]));
        let assembly = plan(&state, &parts, &asked).expect("valid");
        let copied: Vec<_> = assembly
            .segments
            .iter()
            .filter(|segment| !segment.is_in_place(DATA))
            .map(|segment| segment.offset)
            .collect();
        assert_eq!((assembly.base, assembly.size, copied), (Some(DATA), 3 * SIZE + 9, vec![3 * SIZE]));
        assert_eq!(
            (Some(assembly.digest.etag), assembly.digest.parts),
            (asked.etag(), vec![(3, SIZE), (1, 9)])
        );
    }

    #[test]
    fn the_data_file_is_left_alone_if_a_part_or_a_stalled_attempt_needs_it() {
        let (mut state, mut parts) = upload();
        let base =
            |state: &_, parts: &_, numbers: &[u32]| plan(state, parts, &asking(numbers)).expect("valid").base;
        assert_eq!(
            base(&state, &parts, &[1, 2]),
            None,
            "cutting would destroy part 3 although the completion may fail"
        );
        assert_eq!(base(&state, &parts, &[1, 3, 4]), None, "a gap");
        parts.entry(4).or_default().writing = Some(PartPlace { inode: DATA, offset: 3 * SIZE });
        assert_eq!(base(&state, &parts, &[1, 2, 3, 4]), None, "a stalled attempt");
        (parts, state.is_claimed) = (upload().1, true);
        assert_eq!(base(&state, &parts, &[1, 2, 3, 4]), None, "a stalled completion");
    }

    #[test]
    fn a_wrong_list_of_parts_is_refused() {
        let (state, mut parts) = upload();
        parts.insert(5, parts[&4].clone());
        for (numbers, code) in [
            (&[][..], "MalformedXML"),
            (&[2, 1], "InvalidPartOrder"),
            (&[1, 1], "InvalidPartOrder"),
            (&[1, 5], "InvalidPart"),
            (&[6], "InvalidPart"),
        ] {
            assert_eq!(
                plan(&state, &parts, &asking(numbers)).expect_err("invalid").code().as_str(),
                code,
                "{numbers:?}"
            );
        }
    }
}
