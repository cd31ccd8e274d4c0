//! Calls that change objects.

use super::{Answer, Call, answer, check_length, check_version, conditions, etag, time, with_checksum};
use crate::digest::{Algorithm, Verifier, checksum_type, is_whole};
use crate::error::{Fault, Result};
use crate::labels;
use crate::store::{self, Intake, persistently};
use hyper::HeaderMap;
use protocol::object::{self, Condition, DELETED_NAMES_MAX, Digest, Labels, Op, Outcome, Refusal};
use s3s::dto::*;
use s3s::{S3Error, s3_error};

/// Most keys of one DeleteObjects, as in S3.
const DELETED_KEYS_MAX: usize = 1000;
pub(super) const COPY_SOURCE: &str = "x-amz-copy-source-";

type Pairs = Vec<(String, String)>;

pub(super) fn type_of(digest: &Digest) -> Option<ChecksumType> {
    digest.checksum.as_ref().map(|checksum| ChecksumType::from_static(checksum_type(is_whole(checksum))))
}

pub(super) async fn put_object(mut call: Call, input: PutObjectInput) -> Answer<PutObjectOutput> {
    let (labels, condition) = (labels::of_request(&call.head.headers)?, call.condition()?);
    call.check_acl().await?;
    let (intake, tags) = (call.intake(None)?, labels.tags.clone());
    let size = intake.length;
    let (digest, mtime) = call.bucket.put(input.key, intake, labels, condition).await?;
    let expiration = call.expiration(size, &tags, mtime).await;
    let output = PutObjectOutput {
        checksum_type: type_of(&digest),
        e_tag: etag(digest.etag),
        expiration,
        ..Default::default()
    };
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
    call.check_acl().await?;
    let ((from, key), given) = (call.copy_source().await?, labels::of_request(&call.head.headers)?);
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
    let condition = call.condition()?;
    let (digest, mtime) = persistently(|| async {
        let source = from.find(&key, true).await?;
        let object::Object { labels: old, digest, version, size, .. } = source.object.clone();
        conditions::check_read(&call.head.headers, COPY_SOURCE, &source.object)?;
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
    let tag_set = labels::tag_set(call.bucket.find(&input.key, false).await?.object.labels.tags);
    answer(GetObjectTaggingOutput { tag_set, version_id: None })
}

pub(super) async fn put_object_tagging(
    call: Call,
    input: PutObjectTaggingInput,
) -> Answer<PutObjectTaggingOutput> {
    set_tags(&call, &input.key, labels::check_tags(labels::pairs(input.tagging.tag_set))?).await?;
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
    match delete(&call, vec![(input.key, call.condition()?)]).await?[0] {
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
