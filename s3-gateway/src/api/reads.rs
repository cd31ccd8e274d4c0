//! Calls that read one object.

use super::objects::type_of;
use super::{Answer, Call, answer, conditions, etag, http_date, page_size, time, with_checksum};
use crate::digest::{Algorithm, checksum_type, is_whole};
use crate::error::Result;
use crate::labels;
use crate::request::to_header;
use crate::store::{Source, persistently};
use hyper::HeaderMap;
use hyper::header::{CONTENT_TYPE, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use protocol::object::{self, Digest};
use s3s::dto::*;
use s3s::{S3ErrorCode, S3Response, S3Result, s3_error};
use std::ops;

/// The headers with which status 304 updates a cache.
const REVALIDATED: [&str; 4] = ["cache-control", "etag", "expires", "last-modified"];
const ATTRIBUTES: [&str; 5] = ["ETag", "Checksum", "ObjectParts", "StorageClass", "ObjectSize"];

fn set(headers: &mut HeaderMap, name: &str, value: &str) {
    if let Ok((name, value)) = to_header(name, value) {
        headers.insert(name, value);
    }
}

/// The headers that do not depend on the range.
fn common_headers(call: &Call, object: &object::Object) -> S3Result<HeaderMap> {
    let (mut headers, mut guessed) = (labels::response_headers(&object.labels), None);
    if call.bucket.is_anonymous() {
        // Files that mounts have written have no type.
        guessed = mime_guess::from_path(&call.address.key).first_raw();
        headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    }
    headers
        .entry(CONTENT_TYPE)
        .or_insert(HeaderValue::from_static(guessed.unwrap_or("application/octet-stream")));
    for (name, value) in &call.head.query {
        let Some(name) = name.strip_prefix("response-").filter(|name| labels::CONTENT_HEADERS.contains(name))
        else {
            continue;
        };
        if call.bucket.is_anonymous() {
            return Err(s3_error!(
                InvalidRequest,
                "Only a signed request can choose the headers of its response."
            ));
        }
        let (name, value) = to_header(name, value)?;
        headers.insert(name, value);
    }
    set(&mut headers, "etag", &format!("\"{}\"", object.digest.etag));
    set(&mut headers, "last-modified", &http_date(object.mtime));
    set(&mut headers, "accept-ranges", "bytes");
    Ok(headers)
}

/// Checks the conditions of a GET or HEAD. Returns the bytes that it asks for, and the headers of the response.
async fn describe(call: &Call, part: Option<i32>, source: &Source) -> Result<(ops::Range<u64>, HeaderMap)> {
    let (object, asked) = (&source.object, &call.head.headers);
    let mut headers = common_headers(call, object)?;
    conditions::check_read(asked, "", object).map_err(|mut error| {
        if *error.code() == S3ErrorCode::NotModified {
            let kept = headers.iter().filter(|(name, _)| REVALIDATED.contains(&name.as_str()));
            error.set_headers(kept.map(|(name, value)| (name.clone(), value.clone())).collect());
        }
        error
    })?;
    let (range, Digest { checksum, parts, .. }) = (conditions::range(asked, part, object)?, &object.digest);
    let wants_checksum = call.head.header("x-amz-checksum-mode") == Some("ENABLED");
    if let Some(checksum) = checksum.as_ref().filter(|_| wants_checksum && range.is_none()) {
        set(&mut headers, Algorithm::named(&checksum.algorithm)?.header(), &checksum.value);
        set(&mut headers, "x-amz-checksum-type", checksum_type(is_whole(checksum)));
    }
    if part.is_some() && !parts.is_empty() {
        set(&mut headers, "x-amz-mp-parts-count", &part_sizes(parts).count().to_string());
    }
    if let Some(range) = range.as_ref().filter(|range| !range.is_empty()) {
        set(
            &mut headers,
            "content-range",
            &format!("bytes {}-{}/{}", range.start, range.end - 1, object.size),
        );
    }
    if source.is_live()
        && let Some(expiration) = call.expiration(object.size, &object.labels.tags, object.mtime).await
    {
        set(&mut headers, "x-amz-expiration", &expiration);
    }
    let bytes = range.unwrap_or(0..object.size);
    set(&mut headers, "content-length", &(bytes.end - bytes.start).to_string());
    Ok((bytes, headers))
}

fn part_sizes(runs: &[(u32, u64)]) -> impl Iterator<Item = u64> {
    runs.iter()
        .flat_map(|(count, size)| std::iter::repeat_n(*size, *count as usize))
        .take(object::PARTS_MAX as usize)
}

pub(super) async fn get_object(call: Call, input: GetObjectInput) -> Answer<GetObjectOutput> {
    persistently(|| async {
        let source = call.bucket.find(&input.key, true).await?;
        let (range, headers) = describe(&call, input.part_number, &source).await?;
        let output = GetObjectOutput { body: Some(source.body(range).await?), ..Default::default() };
        Ok(S3Response::with_headers(output, headers))
    })
    .await
}

pub(super) async fn head_object(call: Call, input: HeadObjectInput) -> Answer<HeadObjectOutput> {
    let (_, headers) =
        describe(&call, input.part_number, &call.bucket.find(&input.key, false).await?).await?;
    Ok(S3Response::with_headers(HeadObjectOutput::default(), headers))
}

pub(super) async fn get_object_attributes(
    call: Call,
    input: GetObjectAttributesInput,
) -> Answer<GetObjectAttributesOutput> {
    let asked: Vec<_> =
        input.object_attributes.iter().flat_map(|list| list.as_str().split(',')).map(str::trim).collect();
    if !asked.iter().all(|name| ATTRIBUTES.contains(name)) {
        return Err(s3_error!(InvalidArgument, "The attributes are {}.", ATTRIBUTES.join(", ")).into());
    }
    let [wants_etag, wants_checksum, wants_parts, wants_class, wants_size] =
        ATTRIBUTES.map(|name| asked.contains(&name));
    let object = call.bucket.find(&input.key, false).await?.object;
    conditions::check_read(&call.head.headers, "", &object)?;
    let object::Object { size, mtime, digest, .. } = object;
    let (limit, marker) = (page_size(input.max_parts)?, input.part_number_marker.unwrap_or(0).max(0));
    let part = |(size, number)| ObjectPart {
        part_number: Some(number),
        size: Some(size as i64),
        ..Default::default()
    };
    let page: Vec<_> =
        part_sizes(&digest.parts).zip(1..).skip(marker as usize).take(limit).map(part).collect();
    let (total, last) = (part_sizes(&digest.parts).count() as i32, marker + page.len() as i32);
    let parts = GetObjectAttributesParts {
        is_truncated: Some(last < total),
        max_parts: Some(limit as i32),
        next_part_number_marker: Some(last),
        part_number_marker: Some(marker),
        parts: Some(page),
        total_parts_count: Some(total),
    };
    let mut checksum = digest.checksum.clone();
    // Here it is without the number of parts.
    checksum.iter_mut().for_each(|own| own.value.truncate(own.value.find('-').unwrap_or(own.value.len())));
    let checksum =
        with_checksum!(Checksum { checksum_type: type_of(&digest), ..Default::default() }, checksum);
    answer(GetObjectAttributesOutput {
        checksum: (wants_checksum && digest.checksum.is_some()).then_some(checksum),
        e_tag: etag(digest.etag).filter(|_| wants_etag),
        last_modified: Some(time(mtime)),
        object_parts: (wants_parts && total > 0).then_some(parts),
        object_size: wants_size.then_some(size as i64),
        storage_class: wants_class.then(|| StorageClass::from_static(StorageClass::STANDARD)),
        ..Default::default()
    })
}
