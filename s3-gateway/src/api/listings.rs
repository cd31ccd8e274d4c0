//! Listings of keys and uploads.

use super::{Answer, Call, answer, etag, owner, page_size, time};
use crate::error::Result;
use crate::request::encode_path;
use percent_encoding::percent_decode_str;
use protocol::object::key::common_prefix;
use protocol::object::{Listed, UploadState};
use s3s::dto::*;
use s3s::{S3Result, s3_error};
use std::collections::BTreeMap;

/// Whether names are sent percent-encoded.
#[derive(Clone, Copy)]
struct Encoding(bool);

impl Encoding {
    fn asked(given: Option<&EncodingType>) -> S3Result<Self> {
        match given.map(EncodingType::as_str) {
            None | Some(EncodingType::URL) => Ok(Self(given.is_some())),
            Some(_) => Err(s3_error!(InvalidArgument, "The only encoding type is 'url'.")),
        }
    }

    fn of(self, name: impl Into<Option<String>>) -> Option<String> {
        name.into().map(|name| if self.0 { encode_path(&name) } else { name })
    }
}

/// What the three listings of keys share.
struct Listing {
    objects: Vec<Object>,
    prefixes: Option<Vec<CommonPrefix>>,
    /// The last key or prefix, if more follow.
    last: Option<String>,
}

fn text(given: Option<&String>) -> &str {
    given.map_or("", String::as_str)
}

fn given(text: Option<String>) -> Option<String> {
    text.filter(|text| !text.is_empty())
}

async fn list(
    call: &Call,
    filter: (&str, &str),
    after: &str,
    (limit, encoding): (Option<i32>, Encoding),
    has_owner: bool,
) -> Result<Listing> {
    let (entries, is_truncated) = call.bucket.list(filter, after, page_size(limit)?).await?;
    let last = entries.last().filter(|_| is_truncated).map(|entry| entry.key.clone());
    let (mut objects, mut prefixes) = (Vec::with_capacity(entries.len()), Vec::new());
    for Listed { key, object } in entries {
        match object {
            None => prefixes.push(CommonPrefix { prefix: encoding.of(key) }),
            Some((size, mtime, tag)) => objects.push(Object {
                key: encoding.of(key),
                size: Some(size as i64),
                last_modified: Some(time(mtime)),
                e_tag: etag(tag),
                owner: has_owner.then(owner).flatten(),
                storage_class: Some(ObjectStorageClass::from_static(ObjectStorageClass::STANDARD)),
                ..Object::default()
            }),
        }
    }
    Ok(Listing { objects, prefixes: Some(prefixes), last })
}

pub(super) async fn list_objects(call: Call, input: ListObjectsInput) -> Answer<ListObjectsOutput> {
    let (encoding, filter) = (
        Encoding::asked(input.encoding_type.as_ref())?,
        (text(input.prefix.as_ref()), text(input.delimiter.as_ref())),
    );
    let found = list(&call, filter, text(input.marker.as_ref()), (input.max_keys, encoding), true).await?;
    answer(ListObjectsOutput {
        name: Some(input.bucket),
        // Clients do not decode this one.
        prefix: Some(input.prefix.unwrap_or_default()),
        marker: encoding.of(input.marker.unwrap_or_default()),
        max_keys: input.max_keys.or(Some(1000)),
        is_truncated: Some(found.last.is_some()),
        contents: Some(found.objects),
        common_prefixes: found.prefixes,
        delimiter: encoding.of(given(input.delimiter)),
        next_marker: encoding.of(found.last),
        encoding_type: input.encoding_type,
        ..Default::default()
    })
}

pub(super) async fn list_objects_v2(call: Call, input: ListObjectsV2Input) -> Answer<ListObjectsV2Output> {
    let (encoding, filter) = (
        Encoding::asked(input.encoding_type.as_ref())?,
        (text(input.prefix.as_ref()), text(input.delimiter.as_ref())),
    );
    let invalid = |_| s3_error!(InvalidArgument, "The continuation token is not one of this gateway.");
    let after = match text(input.continuation_token.as_ref()) {
        "" => text(input.start_after.as_ref()).into(),
        token => percent_decode_str(token).decode_utf8().map_err(invalid)?,
    };
    let found =
        list(&call, filter, &after, (input.max_keys, encoding), input.fetch_owner == Some(true)).await?;
    answer(ListObjectsV2Output {
        name: Some(input.bucket),
        prefix: encoding.of(input.prefix.unwrap_or_default()),
        max_keys: input.max_keys.or(Some(1000)),
        key_count: Some((found.objects.len() + found.prefixes.as_ref().map_or(0, Vec::len)) as i32),
        continuation_token: input.continuation_token,
        is_truncated: Some(found.last.is_some()),
        next_continuation_token: Encoding(true).of(found.last),
        contents: Some(found.objects),
        common_prefixes: found.prefixes,
        delimiter: encoding.of(given(input.delimiter)),
        encoding_type: input.encoding_type,
        start_after: encoding.of(input.start_after),
        ..Default::default()
    })
}

pub(super) async fn list_object_versions(
    call: Call,
    input: ListObjectVersionsInput,
) -> Answer<ListObjectVersionsOutput> {
    let (encoding, filter) = (
        Encoding::asked(input.encoding_type.as_ref())?,
        (text(input.prefix.as_ref()), text(input.delimiter.as_ref())),
    );
    let found =
        list(&call, filter, text(input.key_marker.as_ref()), (input.max_keys, encoding), true).await?;
    let version = |Object { key, size, last_modified, e_tag, owner, .. }| ObjectVersion {
        key,
        size,
        last_modified,
        e_tag,
        owner,
        is_latest: Some(true),
        version_id: Some("null".to_owned()),
        storage_class: Some(ObjectVersionStorageClass::from_static(ObjectVersionStorageClass::STANDARD)),
        ..ObjectVersion::default()
    };
    answer(ListObjectVersionsOutput {
        name: Some(input.bucket),
        prefix: encoding.of(input.prefix.unwrap_or_default()),
        key_marker: encoding.of(input.key_marker.unwrap_or_default()),
        version_id_marker: Some(input.version_id_marker.unwrap_or_default()),
        max_keys: input.max_keys.or(Some(1000)),
        is_truncated: Some(found.last.is_some()),
        next_version_id_marker: found.last.as_ref().map(|_| "null".to_owned()),
        next_key_marker: encoding.of(found.last),
        versions: Some(found.objects.into_iter().map(version).collect()),
        common_prefixes: found.prefixes,
        delimiter: encoding.of(given(input.delimiter)),
        encoding_type: input.encoding_type,
        ..Default::default()
    })
}

/// Uploads are stored by id, so this reads all of them and keeps the first page by key.
pub(super) async fn list_multipart_uploads(
    call: Call,
    input: ListMultipartUploadsInput,
) -> Answer<ListMultipartUploadsOutput> {
    let (encoding, limit) = (Encoding::asked(input.encoding_type.as_ref())?, page_size(input.max_uploads)?);
    let (prefix, delimiter) = (text(input.prefix.as_ref()), text(input.delimiter.as_ref()));
    let (key_marker, id_marker) = (text(input.key_marker.as_ref()), text(input.upload_id_marker.as_ref()));
    // A common prefix has no id.
    let mut page = BTreeMap::new();
    let take = |(id, UploadState { upload, started, has_ended, .. }): (String, UploadState)| {
        let (key, id) = common_prefix(&upload.key, prefix, delimiter)
            .map_or((&*upload.key, Some(id)), |common| (common, None));
        let is_later = key > key_marker
            || (key == key_marker && !id_marker.is_empty() && id.as_deref() > Some(id_marker));
        if !has_ended && key.starts_with(prefix) && is_later {
            page.insert((key.to_owned(), id), started);
        }
        if page.len() > limit + 1 {
            page.pop_last();
        }
        true
    };
    call.bucket.uploads(take).await?;
    let is_truncated = page.len() > limit && page.pop_last().is_some() && limit > 0;
    let (next_key, next_id) = page.keys().next_back().filter(|_| is_truncated).cloned().unzip();
    let (mut uploads, mut prefixes) = (Vec::new(), Vec::new());
    for ((key, upload_id), started) in page {
        match upload_id {
            None => prefixes.push(CommonPrefix { prefix: encoding.of(key) }),
            Some(_) => uploads.push(MultipartUpload {
                key: encoding.of(key),
                upload_id,
                initiated: Some(time(started)),
                initiator: owner().map(|Owner { display_name, id }| Initiator { display_name, id }),
                owner: owner(),
                storage_class: Some(StorageClass::from_static(StorageClass::STANDARD)),
                ..MultipartUpload::default()
            }),
        }
    }
    answer(ListMultipartUploadsOutput {
        bucket: Some(input.bucket),
        prefix: encoding.of(input.prefix),
        delimiter: encoding.of(given(input.delimiter)),
        key_marker: encoding.of(input.key_marker.unwrap_or_default()),
        upload_id_marker: Some(input.upload_id_marker.unwrap_or_default()),
        max_uploads: Some(limit as i32),
        is_truncated: Some(is_truncated),
        next_key_marker: encoding.of(next_key),
        next_upload_id_marker: next_id.flatten(),
        uploads: Some(uploads),
        common_prefixes: Some(prefixes),
        encoding_type: input.encoding_type,
        ..Default::default()
    })
}
