//! The S3 calls, each translated for the store. [`operation`](crate::request::operation) says who may make them.

mod acl;
mod buckets;
mod conditions;
mod dispatch;
mod listings;
mod objects;
mod reads;
mod settings;
mod uploads;

pub(crate) use dispatch::Api;

use crate::digest::{Algorithm, Verifier};
use crate::error::Result;
use crate::request::address::Address;
use crate::request::body::Body;
use crate::request::operation::Need;
use crate::request::{Head, decode, encode, encode_path};
use crate::store::{Bucket, Intake};
use bytes::Bytes;
use protocol::object::lifecycle::{DAY_SECONDS, Subject};
use protocol::object::{Condition, Context, Refusal};
use s3s::dto::{self, ETag, Owner};
use s3s::{S3Response, S3Result, s3_error};
use std::time::{Duration, UNIX_EPOCH};

/// Everything belongs to this account.
pub(crate) const ACCOUNT: &str = "zabfs";
/// Largest body of a PUT, as in S3.
const PUT_BYTES_MAX: u64 = 5 << 30;
/// The last second of the year 9999.
const SECONDS_MAX: i64 = 253_402_300_799;

/// A request whose caller may make it.
pub(crate) struct Call {
    pub(crate) bucket: Bucket,
    pub(crate) head: Head,
    pub(crate) address: Address,
    is_encrypted: bool,
    /// The bytes of an object or part.
    body: Option<Body>,
    document: Bytes,
}

/// Sets the field of an output that belongs to the algorithm of an optional checksum.
macro_rules! with_checksum {
    ($output:expr, $checksum:expr) => {{
        use $crate::digest::Algorithm;
        let mut output = $output;
        if let Some(protocol::object::Checksum { algorithm, value }) = $checksum {
            *match Algorithm::named(&algorithm)? {
                Algorithm::Crc32 => &mut output.checksum_crc32,
                Algorithm::Crc32c => &mut output.checksum_crc32c,
                Algorithm::Crc64Nvme => &mut output.checksum_crc64nvme,
                Algorithm::Sha1 => &mut output.checksum_sha1,
                Algorithm::Sha256 => &mut output.checksum_sha256,
            } = Some(value);
        }
        output
    }};
}
use with_checksum;

type Answer<T> = Result<S3Response<T>>;

fn answer<T>(output: T) -> Answer<T> {
    Ok(S3Response::new(output))
}

impl Call {
    pub(crate) fn new(bucket: Bucket, (head, address): (Head, Address), is_encrypted: bool) -> Self {
        Self { bucket, head, address, is_encrypted, body: None, document: Bytes::new() }
    }

    /// The request's body.
    fn intake(&mut self, required: Option<Algorithm>) -> S3Result<Intake> {
        let body = self.body.take().and_then(|body| Some((body.length?, body.trailers.clone(), body)));
        let (length, trailers, body) =
            body.ok_or_else(|| s3_error!(MissingContentLength, "The request needs a Content-Length."))?;
        let verifier = Verifier::new(&self.head.headers, required)?;
        Ok(Intake::new(Some(body.into_stream()), check_length(length)?, verifier, Some(trailers)))
    }

    /// Of a change.
    pub(crate) fn condition(&self) -> S3Result<Condition> {
        conditions::of_change(&self.head.headers)
    }

    /// The object's address, as its client reaches it.
    pub(crate) fn url(&self) -> String {
        let scheme = if self.is_encrypted || self.head.header("x-forwarded-proto") == Some("https") {
            "https"
        } else {
            "http"
        };
        let bucket = if self.address.is_in_host {
            String::new()
        } else {
            format!("/{}", encode(&self.address.bucket))
        };
        format!(
            "{scheme}://{}{bucket}/{}",
            self.head.header("host").unwrap_or_default(),
            encode_path(&self.address.key)
        )
    }

    /// The bucket and key that a copy reads.
    async fn copy_source(&self) -> Result<(Bucket, String)> {
        let given = self.head.header("x-amz-copy-source").unwrap_or_default();
        let (path, version) =
            given.split_once("?versionId=").map_or((given, None), |(path, version)| (path, Some(version)));
        check_version(version)?;
        let source = self.source_at(&path.replace('+', " "));
        // S3 reads a plus as a space, but some clients mean the sign.
        let is_sign = path.contains('+')
            && match &source {
                Ok((bucket, key)) => bucket
                    .find(key, false)
                    .await
                    .is_err_and(|fault| fault.is(Refusal::NoSuchKey) || fault.is(Refusal::NoSuchBucket)),
                Err(_) => true,
            };
        if is_sign { self.source_at(path) } else { source }
    }

    fn source_at(&self, path: &str) -> Result<(Bucket, String)> {
        let path = decode(path)?;
        if path.starts_with("arn:") {
            return Err(s3_error!(NotImplemented, "Access points are not supported.").into());
        }
        let parts =
            path.strip_prefix('/').unwrap_or(&path).split_once('/').filter(|(_, key)| !key.is_empty());
        let (bucket, key) =
            parts.ok_or_else(|| s3_error!(InvalidArgument, "x-amz-copy-source has the form BUCKET/KEY."))?;
        self.bucket.caller.key().ok_or(Refusal::NotPublic)?.check(Need::Read, bucket)?;
        let context = Context { bucket: bucket.to_owned(), ..self.bucket.context.clone() };
        Ok((Bucket { context, ..self.bucket.clone() }, key.to_owned()))
    }

    /// The header `x-amz-expiration` for the request's key. A later ctime postpones it.
    async fn expiration(
        &self,
        size: u64,
        tags: &[(String, String)],
        mtime: protocol::Timestamp,
    ) -> Option<String> {
        let settings = self.bucket.store.settings_of(&self.address.bucket).await.ok()??;
        let subject = Subject::new(&self.address.key, size, Some(tags), mtime.seconds);
        let (seconds, rule) = subject.expiry(&settings.lifecycle, DAY_SECONDS)?;
        let date = http_date(protocol::Timestamp { seconds, nanoseconds: 0 });
        Some(format!(r#"expiry-date="{date}", rule-id="{}""#, encode(&rule.id)))
    }

    /// The ACL `public-read` is accepted where it changes nothing.
    pub(crate) async fn check_acl(&self) -> Result<()> {
        if self.head.header("x-amz-acl") == Some("public-read") {
            acl::check_public(self).await
        } else {
            Ok(())
        }
    }
}

fn http_date(moment: protocol::Timestamp) -> String {
    let mut text = Vec::new();
    time(moment).format(dto::TimestampFormat::HttpDate, &mut text).expect("its year has four digits");
    String::from_utf8_lossy(&text).into_owned()
}

pub(crate) fn check_length(length: u64) -> S3Result<u64> {
    let too_large = || s3_error!(EntityTooLarge, "One request stores at most 5 GiB; use a multipart upload.");
    Some(length).filter(|length| *length <= PUT_BYTES_MAX).ok_or_else(too_large)
}

fn check_version(id: Option<&str>) -> S3Result {
    if id.is_none_or(|id| id == "null") {
        Ok(())
    } else {
        Err(s3_error!(NotImplemented, "Versioning is not supported."))
    }
}

/// How many entries a listing shows.
fn page_size(asked: Option<i32>) -> S3Result<usize> {
    let asked = usize::try_from(asked.unwrap_or(1000));
    Ok(asked
        .map_err(|_| s3_error!(InvalidArgument, "The length of a listing cannot be negative."))?
        .min(1000))
}

/// A mount can set times that HTTP cannot express.
pub(crate) fn time(time: protocol::Timestamp) -> dto::Timestamp {
    (UNIX_EPOCH + Duration::new(time.seconds.clamp(0, SECONDS_MAX) as u64, time.nanoseconds.min(999_999_999)))
        .into()
}

fn etag(text: impl Into<String>) -> Option<ETag> {
    Some(ETag::Strong(text.into()))
}

fn owner() -> Option<Owner> {
    Some(Owner { display_name: Some(ACCOUNT.to_owned()), id: Some(ACCOUNT.to_owned()) })
}
