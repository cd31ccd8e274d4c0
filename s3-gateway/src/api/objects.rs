//! Calls on single objects, and deleting many.

use super::{Answer, Call, answer, check_length, check_version, conditions, etag, time, with_checksum};
use crate::digest::{Algorithm, Verifier, checksum_type, is_whole};
use crate::error::{Fault, Result};
use crate::labels;
use crate::store::{self, Intake, persistently};
use hyper::HeaderMap;
use hyper::header::{ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_RANGE, ETAG, HeaderValue, LAST_MODIFIED};
use protocol::object::{self, Condition, DELETED_NAMES_MAX, Digest, Labels, Op, Outcome, Refusal};
use s3s::dto::*;
use s3s::{S3Error, S3Response, s3_error};
use std::ops;

/// Most keys of one DeleteObjects, as in S3.
const DELETED_KEYS_MAX: usize = 1000;
pub(super) const COPY_SOURCE: &str = "x-amz-copy-source-";

type Pairs = Vec<(String, String)>;

/// Checks the conditions of a GET or HEAD. Returns the bytes that it asks for, and the headers of the response.
fn describe(
    call: &Call,
    asked: (Option<Range>, Option<i32>),
    object: &object::Object,
) -> Result<(ops::Range<u64>, HeaderMap)> {
    conditions::check_read(&call.headers, "", object)?;
    let range = conditions::range(&call.headers, asked, object)?;
    let (mut headers, mut date) = (labels::response_headers(&object.labels), Vec::new());
    let mut set = |name: &'static str, value: &[u8]| {
        drop(HeaderValue::from_bytes(value).map(|value| headers.insert(name, value)))
    };
    time(object.mtime).format(TimestampFormat::HttpDate, &mut date).map_err(S3Error::internal_error)?;
    let (Digest { etag, checksum, parts, .. }, bytes) =
        (&object.digest, range.clone().unwrap_or(0..object.size));
    let wants_checksum = call.headers.get("x-amz-checksum-mode").is_some_and(|mode| mode == "ENABLED");
    if let Some(checksum) = checksum.as_ref().filter(|_| wants_checksum && range.is_none()) {
        set(Algorithm::named(&checksum.algorithm)?.header(), checksum.value.as_bytes());
        set("x-amz-checksum-type", checksum_type(is_whole(checksum)).as_bytes());
    }
    if asked.1.is_some() && !parts.is_empty() {
        set(
            "x-amz-mp-parts-count",
            parts.iter().map(|(count, _)| u64::from(*count)).sum::<u64>().to_string().as_bytes(),
        );
    }
    let shown = range
        .filter(|range| !range.is_empty())
        .map(|range| format!("bytes {}-{}/{}", range.start, range.end - 1, object.size));
    let texts = [
        (CONTENT_RANGE, shown),
        (CONTENT_LENGTH, Some((bytes.end - bytes.start).to_string())),
        (ETAG, Some(format!("\"{etag}\""))),
        (LAST_MODIFIED, String::from_utf8(date).ok()),
        (ACCEPT_RANGES, Some("bytes".to_owned())),
    ];
    headers.extend(
        texts.into_iter().filter_map(|(name, text)| Some((name, HeaderValue::try_from(text?).ok()?))),
    );
    Ok((bytes, headers))
}

pub(super) async fn get_object(call: Call, input: GetObjectInput) -> Answer<GetObjectOutput> {
    persistently(|| async {
        let source = call.bucket.find(&input.key, true).await?;
        let (range, mut headers) = describe(&call, (input.range, input.part_number), &source.object)?;
        // `s3s` adds the headers that the request overrides, and these would take their place.
        let overridden = [
            ("cache-control", input.response_cache_control.is_some()),
            ("content-disposition", input.response_content_disposition.is_some()),
            ("content-encoding", input.response_content_encoding.is_some()),
            ("content-language", input.response_content_language.is_some()),
            ("content-type", input.response_content_type.is_some()),
            ("expires", input.response_expires.is_some()),
        ];
        overridden
            .into_iter()
            .filter(|(_, is_given)| *is_given)
            .for_each(|(name, _)| drop(headers.remove(name)));
        let output = GetObjectOutput { body: Some(source.body(range).await?), ..Default::default() };
        Ok(S3Response::with_headers(output, headers))
    })
    .await
}

pub(super) async fn head_object(call: Call, input: HeadObjectInput) -> Answer<HeadObjectOutput> {
    let source = call.bucket.find(&input.key, false).await?;
    let (_, headers) = describe(&call, (input.range, input.part_number), &source.object)?;
    Ok(S3Response::with_headers(HeadObjectOutput::default(), headers))
}

pub(super) fn type_of(digest: &Digest) -> Option<ChecksumType> {
    digest.checksum.as_ref().map(|checksum| ChecksumType::from_static(checksum_type(is_whole(checksum))))
}

pub(super) async fn put_object(call: Call, input: PutObjectInput) -> Answer<PutObjectOutput> {
    let (labels, condition) = (labels::of_request(&call.headers)?, conditions::of_change(&call.headers)?);
    let intake = call.intake(input.body, input.content_length, None)?;
    let (digest, _) = call.bucket.put(input.key, intake, labels, condition).await?;
    let output =
        PutObjectOutput { checksum_type: type_of(&digest), e_tag: etag(digest.etag), ..Default::default() };
    answer(with_checksum!(output, digest.checksum))
}

/// Whether a directive says that the copy gets the request's values.
fn replaces(directive: Option<&str>) -> Result<bool> {
    match directive {
        None | Some("COPY") => Ok(false),
        Some("REPLACE") => Ok(true),
        Some(_) => Err(s3_error!(InvalidArgument, "A directive is COPY or REPLACE.").into()),
    }
}

pub(super) async fn copy_object(call: Call, input: CopyObjectInput) -> Answer<CopyObjectOutput> {
    let ((from, key), given) = (call.copy_source(&input.copy_source)?, labels::of_request(&call.headers)?);
    let headers =
        replaces(input.metadata_directive.as_ref().map(MetadataDirective::as_str))?.then_some(given.headers);
    let tags =
        replaces(input.tagging_directive.as_ref().map(TaggingDirective::as_str))?.then_some(given.tags);
    let algorithm =
        input.checksum_algorithm.as_ref().map(|name| Algorithm::named(name.as_str())).transpose()?;
    let is_itself = (&from.context.bucket, &key) == (&input.bucket, &input.key);
    if is_itself
        && headers.is_none()
        && tags.is_none()
        && algorithm.is_none()
        && input.storage_class.is_none()
    {
        return Err(
            s3_error!(InvalidRequest, "A copy of an object onto itself must change its metadata.").into()
        );
    }
    let condition = conditions::of_change(&call.headers)?;
    let (digest, mtime) = persistently(|| async {
        let source = from.find(&key, true).await?;
        let object::Object { labels: old, digest, version, size, .. } = source.object.clone();
        conditions::check_read(&call.headers, COPY_SOURCE, &source.object)?;
        let labels = Labels {
            headers: headers.clone().unwrap_or(old.headers),
            tags: tags.clone().unwrap_or(old.tags),
        };
        let has = |wanted: Algorithm| {
            digest.checksum.as_ref().is_some_and(|own| own.algorithm == wanted.name() && is_whole(own))
        };
        if !algorithm.is_none_or(has) {
            let verifier = Verifier::new(&HeaderMap::new(), algorithm)?;
            let intake = Intake::new(Some(source.body(0..check_length(size)?).await?), size, verifier, None);
            return call.bucket.put(input.key.clone(), intake, labels, condition.clone()).await;
        }
        if !is_itself {
            return call.bucket.copy(input.key.clone(), &source, labels, condition.clone()).await;
        }
        condition.check(Some(&digest.etag))?;
        Ok((digest, label(&call.bucket, (&key, version), Some(labels.headers), Some(labels.tags)).await?))
    })
    .await?;
    let result = CopyObjectResult {
        checksum_type: type_of(&digest),
        e_tag: etag(digest.etag),
        last_modified: Some(time(mtime)),
        ..Default::default()
    };
    answer(CopyObjectOutput {
        copy_object_result: Some(with_checksum!(result, digest.checksum)),
        ..Default::default()
    })
}

async fn label(
    bucket: &store::Bucket,
    (key, version): (&str, object::Version),
    headers: Option<Pairs>,
    tags: Option<Pairs>,
) -> Result<protocol::Timestamp> {
    match bucket.change(Op::Label { key: key.to_owned(), version, headers, tags }).await? {
        Outcome::Stored(mtime, _) => Ok(mtime),
        _ => Err(Fault::unexpected()),
    }
}

async fn set_tags(call: &Call, key: &str, tags: Pairs) -> Result<()> {
    persistently(|| async {
        let version = call.bucket.find(key, false).await?.object.version;
        label(&call.bucket, (key, version), None, Some(tags.clone())).await.map(drop)
    })
    .await
}

pub(super) async fn get_object_tagging(
    call: Call,
    input: GetObjectTaggingInput,
) -> Answer<GetObjectTaggingOutput> {
    let tags = call.bucket.find(&input.key, false).await?.object.labels.tags.into_iter();
    let tag_set = tags.map(|(key, value)| Tag { key: Some(key), value: Some(value) }).collect();
    answer(GetObjectTaggingOutput { tag_set, version_id: None })
}

pub(super) async fn put_object_tagging(
    call: Call,
    input: PutObjectTaggingInput,
) -> Answer<PutObjectTaggingOutput> {
    let tags = input
        .tagging
        .tag_set
        .into_iter()
        .map(|tag| (tag.key.unwrap_or_default(), tag.value.unwrap_or_default()));
    set_tags(&call, &input.key, labels::check_tags(tags.collect())?).await?;
    answer(PutObjectTaggingOutput::default())
}

pub(super) async fn delete_object_tagging(
    call: Call,
    input: DeleteObjectTaggingInput,
) -> Answer<DeleteObjectTaggingOutput> {
    set_tags(&call, &input.key, Vec::new()).await?;
    answer(DeleteObjectTaggingOutput::default())
}

async fn delete(call: &Call, keys: Vec<(String, Condition)>) -> Result<Vec<Option<Refusal>>> {
    let count = keys.len();
    match call.bucket.change(Op::Delete(keys)).await? {
        Outcome::Deleted(refusals) if refusals.len() == count => Ok(refusals),
        _ => Err(Fault::unexpected()),
    }
}

pub(super) async fn delete_object(call: Call, input: DeleteObjectInput) -> Answer<DeleteObjectOutput> {
    match delete(&call, vec![(input.key, conditions::of_change(&call.headers)?)]).await?[0] {
        Some(refusal) => Err(refusal.into()),
        None => answer(DeleteObjectOutput::default()),
    }
}

pub(super) async fn delete_objects(call: Call, input: DeleteObjectsInput) -> Answer<DeleteObjectsOutput> {
    let Delete { objects, quiet } = input.delete;
    if !(1..=DELETED_KEYS_MAX).contains(&objects.len()) {
        return Err(s3_error!(MalformedXML, "A request deletes 1 to {DELETED_KEYS_MAX} keys.").into());
    }
    for object in &objects {
        check_version(object.version_id.as_deref())?;
        if object.size.is_some() || object.last_modified_time.is_some() {
            return Err(s3_error!(NotImplemented, "The only condition of a deletion is the ETag.").into());
        }
    }
    let (mut deleted, mut errors, mut rest) = (Vec::new(), Vec::new(), objects.as_slice());
    while !rest.is_empty() {
        let mut names = 0;
        let fits = |object: &&ObjectIdentifier| {
            names += object.key.split('/').count();
            names <= DELETED_NAMES_MAX
        };
        let batch;
        (batch, rest) = rest.split_at(rest.iter().take_while(fits).count().max(1));
        let condition = |object: &ObjectIdentifier| {
            object.e_tag.as_ref().map_or(Condition::Always, |etag| conditions::matching(etag.value()))
        };
        // A key of any length would not fit into the call, and one just above the limit is refused as well.
        let key = |object: &ObjectIdentifier| {
            object.key[..object.key.ceil_char_boundary(object::key::KEY_BYTES_MAX + 1)].to_owned()
        };
        let refusals =
            delete(&call, batch.iter().map(|object| (key(object), condition(object))).collect()).await?;
        for (object, refusal) in batch.iter().zip(refusals) {
            let (key, version_id) = (Some(object.key.clone()), object.version_id.clone());
            match refusal.map(|refusal| S3Error::from(Fault::from(refusal))) {
                None if quiet == Some(true) => {}
                None => deleted.push(DeletedObject { key, version_id, ..Default::default() }),
                Some(error) => {
                    let (code, message) =
                        (Some(error.code().as_str().to_owned()), error.message().map(str::to_owned));
                    errors.push(Error { code, key, message, version_id });
                }
            }
        }
    }
    answer(DeleteObjectsOutput { deleted: Some(deleted), errors: Some(errors), ..Default::default() })
}
