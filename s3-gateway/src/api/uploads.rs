//! The calls of a multipart upload.

use super::objects::{COPY_SOURCE, type_of};
use super::{Answer, Call, answer, check_length, conditions, etag, owner, page_size, time, with_checksum};
use crate::digest::{Algorithm, Verifier, checksum_type, hex};
use crate::error::Result;
use crate::labels;
use crate::store::{Chosen, Completion, Intake, persistently};
use hyper::HeaderMap;
use protocol::object::{Op, PAGE_MAX, PARTS_MAX, Upload, UploadPage};
use s3s::dto::*;
use s3s::{S3Result, s3_error};
use std::time::SystemTime;

fn kinds(upload: &Upload) -> (Option<ChecksumAlgorithm>, Option<ChecksumType>) {
    upload
        .checksum
        .clone()
        .map(|(name, is_whole)| (name.into(), ChecksumType::from_static(checksum_type(is_whole))))
        .unzip()
}

pub(super) async fn create_multipart_upload(
    call: Call,
    input: CreateMultipartUploadInput,
) -> Answer<CreateMultipartUploadOutput> {
    call.check_acl().await?;
    let algorithm = input.checksum_algorithm.map(|name| Algorithm::named(name.as_str())).transpose()?;
    let is_whole = match (algorithm, input.checksum_type.as_ref().map(ChecksumType::as_str)) {
        (algorithm, None) => algorithm == Some(Algorithm::Crc64Nvme),
        (Some(algorithm), Some(ChecksumType::FULL_OBJECT)) if algorithm.crc().is_some() => true,
        (Some(algorithm), Some(ChecksumType::COMPOSITE)) if algorithm != Algorithm::Crc64Nvme => false,
        _ => {
            return Err(s3_error!(InvalidRequest, "The checksum type does not go with the algorithm.").into());
        }
    };
    let checksum = algorithm.map(|algorithm| (algorithm.name().to_owned(), is_whole));
    let upload = Upload { key: input.key.clone(), labels: labels::of_request(&call.head.headers)?, checksum };
    let (checksum_algorithm, checksum_type) = kinds(&upload);
    answer(CreateMultipartUploadOutput {
        upload_id: Some(call.bucket.start_upload(upload).await?),
        bucket: Some(input.bucket),
        key: Some(input.key),
        checksum_algorithm,
        checksum_type,
        ..Default::default()
    })
}

/// The upload that a part is for, the part's number, and the algorithm of its checksum.
async fn upload_of(
    call: &Call,
    name: (&str, &str),
    number: i32,
) -> Result<(UploadPage, u32, Option<Algorithm>)> {
    let number = u32::try_from(number).ok().filter(|number| (1..=PARTS_MAX).contains(number));
    let number =
        number.ok_or_else(|| s3_error!(InvalidArgument, "A part's number is from 1 to {PARTS_MAX}."))?;
    let upload = call.bucket.upload(name, 1, 0).await?;
    let algorithm =
        upload.state.upload.checksum.as_ref().map(|(name, _)| Algorithm::named(name)).transpose()?;
    Ok((upload, number, algorithm))
}

pub(super) async fn upload_part(mut call: Call, input: UploadPartInput) -> Answer<UploadPartOutput> {
    let (upload, number, algorithm) =
        upload_of(&call, (&input.key, &input.upload_id), input.part_number).await?;
    let intake = call.intake(algorithm)?;
    let part = call.bucket.put_part((&input.upload_id, &upload), number, intake).await?;
    answer(with_checksum!(
        UploadPartOutput { e_tag: etag(hex(&part.md5)), ..Default::default() },
        part.checksum
    ))
}

fn copied_range(asked: Option<&str>, size: u64) -> S3Result<std::ops::Range<u64>> {
    match asked.map(Range::parse) {
        None => Ok(0..size),
        Some(Ok(Range::Int { first, last: Some(last) })) if last < size => Ok(first..last + 1),
        Some(Ok(Range::Int { last: Some(_), .. })) => {
            Err(s3_error!(InvalidRange, "The range lies beyond the source's {size} bytes."))
        }
        Some(_) => Err(s3_error!(InvalidArgument, "x-amz-copy-source-range has the form bytes=FIRST-LAST.")),
    }
}

/// The bytes pass through the gateway, because the part needs their MD5.
pub(super) async fn upload_part_copy(call: Call, input: UploadPartCopyInput) -> Answer<UploadPartCopyOutput> {
    let (from, key) = call.copy_source().await?;
    let (upload, number, algorithm) =
        upload_of(&call, (&input.key, &input.upload_id), input.part_number).await?;
    let intake = persistently(|| async {
        let source = from.find(&key, true).await?;
        conditions::check_read(&call.head.headers, COPY_SOURCE, &source.object)?;
        let range = copied_range(input.copy_source_range.as_deref(), source.object.size)?;
        let (length, verifier) =
            (check_length(range.end - range.start)?, Verifier::new(&HeaderMap::new(), algorithm)?);
        Ok(Intake::new(Some(source.body(range).await?), length, verifier, None))
    })
    .await?;
    let part = call.bucket.put_part((&input.upload_id, &upload), number, intake).await?;
    let result = CopyPartResult {
        e_tag: etag(hex(&part.md5)),
        last_modified: Some(SystemTime::now().into()),
        ..Default::default()
    };
    answer(UploadPartCopyOutput {
        copy_part_result: Some(with_checksum!(result, part.checksum)),
        ..Default::default()
    })
}

fn chosen(part: CompletedPart) -> Chosen {
    let checksums = [
        part.checksum_crc32,
        part.checksum_crc32c,
        part.checksum_crc64nvme,
        part.checksum_sha1,
        part.checksum_sha256,
    ];
    Chosen {
        number: part.part_number.and_then(|number| number.try_into().ok()).unwrap_or(0),
        etag: part.e_tag.map(ETag::into_value).unwrap_or_default(),
        checksum: checksums.into_iter().flatten().find(|value| !value.is_empty()),
    }
}

pub(super) async fn complete_multipart_upload(
    call: Call,
    input: CompleteMultipartUploadInput,
) -> Answer<CompleteMultipartUploadOutput> {
    let asked = Completion {
        key: input.key,
        id: input.upload_id,
        parts: input
            .multipart_upload
            .and_then(|list| list.parts)
            .unwrap_or_default()
            .into_iter()
            .map(chosen)
            .collect(),
        condition: call.condition()?,
        size: input.mpu_object_size.map(|size| size as u64),
        checksum: Algorithm::given_in(&call.head.headers)?,
    };
    // It goes on when its client has gone, whose next attempt then finds the object.
    let digest =
        crate::store::Bucket { exchange: Default::default(), ..call.bucket.clone() }.complete(&asked).await?;
    let output = CompleteMultipartUploadOutput {
        location: Some(call.url()),
        bucket: Some(input.bucket),
        // Clients could not parse a document with the key's control characters, and would take it for a failure.
        key: Some(asked.key).filter(|key| !key.contains(|c| c < ' ')),
        checksum_type: type_of(&digest),
        e_tag: etag(digest.etag),
        ..Default::default()
    };
    answer(with_checksum!(output, digest.checksum))
}

pub(super) async fn abort_multipart_upload(
    call: Call,
    input: AbortMultipartUploadInput,
) -> Answer<AbortMultipartUploadOutput> {
    call.bucket.upload((&input.key, &input.upload_id), 1, 0).await?;
    call.bucket.change_fully(Op::Abort(input.upload_id)).await?;
    answer(AbortMultipartUploadOutput::default())
}

pub(super) async fn list_parts(call: Call, input: ListPartsInput) -> Answer<ListPartsOutput> {
    let (limit, marker) =
        (page_size(input.max_parts)?, input.part_number_marker.unwrap_or(0).clamp(0, PARTS_MAX as i32));
    let (mut parts, mut first) = (Vec::new(), marker as u32 + 1);
    let upload = loop {
        let page = call.bucket.upload((&input.key, &input.upload_id), first, PAGE_MAX).await?;
        let is_last = page.parts.len() < PAGE_MAX as usize;
        for (number, state) in page.parts {
            first = number + 1;
            let Some((part, _, stored)) = state.stored else { continue };
            let (e_tag, size, last_modified) =
                (etag(hex(&part.md5)), Some(part.size as i64), Some(time(stored)));
            parts.push(with_checksum!(
                Part { part_number: Some(number as i32), e_tag, size, last_modified, ..Default::default() },
                part.checksum
            ));
        }
        if is_last || parts.len() > limit {
            break page.state.upload;
        }
    };
    let (is_truncated, (checksum_algorithm, checksum_type)) =
        (parts.len() > limit && limit > 0, kinds(&upload));
    parts.truncate(limit);
    answer(ListPartsOutput {
        bucket: Some(input.bucket),
        key: Some(input.key),
        upload_id: Some(input.upload_id),
        part_number_marker: Some(marker),
        next_part_number_marker: parts.last().and_then(|part| part.part_number),
        max_parts: Some(limit as i32),
        is_truncated: Some(is_truncated),
        parts: Some(parts),
        initiator: owner().map(|Owner { display_name, id }| Initiator { display_name, id }),
        owner: owner(),
        storage_class: Some(StorageClass::from_static(StorageClass::STANDARD)),
        checksum_algorithm,
        checksum_type,
        ..Default::default()
    })
}
