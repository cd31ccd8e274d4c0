//! The headers and tags that are stored with an object.

use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};
use protocol::object::Labels;
use s3s::dto::Tag;
use s3s::{S3Result, s3_error};

type Pairs = Vec<(String, String)>;

pub(crate) const CONTENT_HEADERS: [&str; 7] = [
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-type",
    "expires",
    "x-amz-website-redirect-location",
];
const METADATA_PREFIX: &str = "x-amz-meta-";
/// S3's limits.
const METADATA_BYTES_MAX: usize = 2048;
const TAGS_MAX: usize = 10;
const BUCKET_TAGS_MAX: usize = 50;
const TAG_KEY_CHARS_MAX: usize = 128;
const TAG_VALUE_CHARS_MAX: usize = 256;

/// The labels of a request that makes an object.
pub(crate) fn of_request(headers: &HeaderMap) -> S3Result<Labels> {
    Ok(Labels { headers: stored_headers(headers)?, tags: tags(headers)? })
}

fn stored_headers(headers: &HeaderMap) -> S3Result<Pairs> {
    let (mut stored, mut metadata_bytes) = (Vec::new(), 0);
    for (name, value) in headers {
        let own_name = name.as_str().strip_prefix(METADATA_PREFIX);
        if own_name.is_none() && !CONTENT_HEADERS.contains(&name.as_str()) {
            continue;
        }
        let mut value = crate::request::text_of(value).into_owned();
        metadata_bytes += own_name.map_or(0, |name| name.len() + value.len());
        if name == "content-encoding" && value.contains("aws-chunked") {
            // That one describes the request, and not the object.
            value = value
                .split(',')
                .map(str::trim)
                .filter(|one| *one != "aws-chunked")
                .collect::<Vec<_>>()
                .join(", ");
        }
        if own_name.is_some() || !value.is_empty() {
            stored.push((name.as_str().to_owned(), value));
        }
    }
    if metadata_bytes > METADATA_BYTES_MAX {
        return Err(s3_error!(MetadataTooLarge, "User metadata has at most {METADATA_BYTES_MAX} bytes."));
    }
    Ok(stored)
}

fn tags(headers: &HeaderMap) -> S3Result<Pairs> {
    let given = headers.get("x-amz-tagging").map_or(&b""[..], HeaderValue::as_bytes);
    check_tags(form_urlencoded::parse(given).into_owned().collect())
}

pub(crate) fn pairs(tags: Vec<Tag>) -> Pairs {
    tags.into_iter().map(|tag| (tag.key.unwrap_or_default(), tag.value.unwrap_or_default())).collect()
}

pub(crate) fn tag_set(tags: Pairs) -> Vec<Tag> {
    tags.into_iter().map(|(key, value)| Tag { key: Some(key), value: Some(value) }).collect()
}

/// Returns them sorted.
pub(crate) fn check_tags(tags: Pairs) -> S3Result<Pairs> {
    check_at_most(tags, TAGS_MAX)
}

pub(crate) fn of_bucket(tags: Vec<Tag>) -> S3Result<Pairs> {
    check_at_most(pairs(tags), BUCKET_TAGS_MAX)
}

fn check_at_most(mut tags: Pairs, most: usize) -> S3Result<Pairs> {
    tags.sort();
    let fits = |(key, value): &(String, String)| {
        (1..=TAG_KEY_CHARS_MAX).contains(&key.chars().count())
            && value.chars().count() <= TAG_VALUE_CHARS_MAX
            && !key.chars().chain(value.chars()).any(char::is_control)
    };
    if tags.len() > most || !tags.iter().all(fits) || tags.windows(2).any(|pair| pair[0].0 == pair[1].0) {
        return Err(s3_error!(
            InvalidTag,
            "There are at most {most} tags, with different keys of 1 to {TAG_KEY_CHARS_MAX} characters, values of \
             up to {TAG_VALUE_CHARS_MAX}, and no control characters."
        ));
    }
    Ok(tags)
}

/// The headers with which an object is served.
pub(crate) fn response_headers(labels: &Labels) -> HeaderMap {
    let header = |(name, value): &(String, String)| {
        let is_stored = name.starts_with(METADATA_PREFIX) || CONTENT_HEADERS.contains(&name.as_str());
        Some((
            HeaderName::try_from(name).ok().filter(|_| is_stored)?,
            HeaderValue::from_bytes(value.as_bytes()).ok()?,
        ))
    };
    let mut headers: HeaderMap = labels.headers.iter().filter_map(header).collect();
    if !labels.tags.is_empty() {
        headers.insert("x-amz-tagging-count", labels.tags.len().into());
    }
    headers
}
