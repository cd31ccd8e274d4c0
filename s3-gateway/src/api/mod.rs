//! The S3 calls: who may make each, and its translation. Those that are not listed get 501.

mod buckets;
mod conditions;
mod listings;
mod objects;
mod uploads;

use crate::digest::{Algorithm, Verifier};
use crate::error::Result;
use crate::http::Exchange;
use crate::keys::Keys;
use crate::store::{Bucket, Intake, Store};
use hyper::HeaderMap;
use protocol::object::{AccessKey, Context};
use s3s::dto::{self, ETag, Owner, StreamingBlob};
use s3s::{S3, S3Request, S3Response, S3Result, TrailingHeaders, s3_error};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

/// Largest body of a PUT, as in S3.
const PUT_BYTES_MAX: u64 = 5 << 30;
/// The last second of the year 9999.
const SECONDS_MAX: i64 = 253_402_300_799;

pub(crate) struct Api {
    pub(crate) store: Arc<Store>,
    pub(crate) keys: Keys,
}

/// What a call needs of its access key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    Nothing,
    Read,
    Write,
}

/// A request whose access key opens its bucket.
struct Call {
    bucket: Bucket,
    key: Arc<AccessKey>,
    headers: HeaderMap,
    trailers: Option<TrailingHeaders>,
}

impl Api {
    async fn admit<T>(
        &self,
        request: S3Request<T>,
        (operation, need): (&'static str, Need),
        bucket: String,
    ) -> Result<(Call, T)> {
        let exchange: Arc<Exchange> = request.extensions.get().cloned().unwrap_or_default();
        exchange.state().operation = Some(operation);
        let key = self.keys.find(request.credentials.as_ref().map_or("", |given| &given.access_key)).await?;
        if need != Need::Nothing {
            check_opens(&key, &bucket)?;
        }
        if need == Need::Write && key.read_only {
            return Err(s3_error!(AccessDenied, "The access key is read-only.").into());
        }
        let context = Context {
            root: self.store.objects.root(),
            bucket,
            access_key: Some(key.id.clone()),
            owner: key.owner,
        };
        let bucket = Bucket { store: self.store.clone(), context, exchange };
        Ok((
            Call { bucket, key, headers: request.headers, trailers: request.trailing_headers },
            request.input,
        ))
    }
}

fn check_opens(key: &AccessKey, bucket: &str) -> S3Result {
    if key.opens(bucket) {
        Ok(())
    } else {
        Err(s3_error!(AccessDenied, "The access key does not open this bucket."))
    }
}

macro_rules! calls {
    ($($need:ident $module:ident::$name:ident($input:ident) -> $output:ident;)*) => {
        #[async_trait::async_trait]
        impl S3 for Api {
            async fn list_buckets(&self, request: S3Request<dto::ListBucketsInput>) -> S3Result<S3Response<dto::ListBucketsOutput>> {
                let (call, input) = self.admit(request, ("list_buckets", Need::Nothing), String::new()).await?;
                Ok(buckets::list_buckets(call, input).await?)
            }

            $(async fn $name(&self, request: S3Request<dto::$input>) -> S3Result<S3Response<dto::$output>> {
                let bucket = request.input.bucket.clone();
                let (call, input) = self.admit(request, (stringify!($name), Need::$need), bucket).await?;
                Ok($module::$name(call, input).await?)
            })*
        }
    };
}

calls! {
    Write buckets::create_bucket(CreateBucketInput) -> CreateBucketOutput;
    Write buckets::delete_bucket(DeleteBucketInput) -> DeleteBucketOutput;
    Read buckets::head_bucket(HeadBucketInput) -> HeadBucketOutput;
    Read buckets::get_bucket_location(GetBucketLocationInput) -> GetBucketLocationOutput;
    Read buckets::get_bucket_versioning(GetBucketVersioningInput) -> GetBucketVersioningOutput;
    Read buckets::get_bucket_acl(GetBucketAclInput) -> GetBucketAclOutput;
    Read buckets::get_bucket_policy(GetBucketPolicyInput) -> GetBucketPolicyOutput;
    Read buckets::get_bucket_cors(GetBucketCorsInput) -> GetBucketCorsOutput;
    Read buckets::get_object_acl(GetObjectAclInput) -> GetObjectAclOutput;
    Read listings::list_objects(ListObjectsInput) -> ListObjectsOutput;
    Read listings::list_objects_v2(ListObjectsV2Input) -> ListObjectsV2Output;
    Read listings::list_object_versions(ListObjectVersionsInput) -> ListObjectVersionsOutput;
    Read listings::list_multipart_uploads(ListMultipartUploadsInput) -> ListMultipartUploadsOutput;
    Read objects::get_object(GetObjectInput) -> GetObjectOutput;
    Read objects::head_object(HeadObjectInput) -> HeadObjectOutput;
    Write objects::put_object(PutObjectInput) -> PutObjectOutput;
    Write objects::copy_object(CopyObjectInput) -> CopyObjectOutput;
    Write objects::delete_object(DeleteObjectInput) -> DeleteObjectOutput;
    Write objects::delete_objects(DeleteObjectsInput) -> DeleteObjectsOutput;
    Read objects::get_object_tagging(GetObjectTaggingInput) -> GetObjectTaggingOutput;
    Write objects::put_object_tagging(PutObjectTaggingInput) -> PutObjectTaggingOutput;
    Write objects::delete_object_tagging(DeleteObjectTaggingInput) -> DeleteObjectTaggingOutput;
    Write uploads::create_multipart_upload(CreateMultipartUploadInput) -> CreateMultipartUploadOutput;
    Write uploads::upload_part(UploadPartInput) -> UploadPartOutput;
    Write uploads::upload_part_copy(UploadPartCopyInput) -> UploadPartCopyOutput;
    Write uploads::complete_multipart_upload(CompleteMultipartUploadInput) -> CompleteMultipartUploadOutput;
    Write uploads::abort_multipart_upload(AbortMultipartUploadInput) -> AbortMultipartUploadOutput;
    Read uploads::list_parts(ListPartsInput) -> ListPartsOutput;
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
    /// The request's body.
    fn intake(
        &self,
        body: Option<StreamingBlob>,
        length: Option<i64>,
        required: Option<Algorithm>,
    ) -> S3Result<Intake> {
        let is_chunked = self.trailers.is_some();
        let decoded = self.headers.get("x-amz-decoded-content-length").filter(|_| is_chunked);
        let length = decoded.map_or(length.and_then(|length| length.try_into().ok()), |value| {
            value.to_str().ok()?.parse().ok()
        });
        let length =
            length.ok_or_else(|| s3_error!(MissingContentLength, "The request needs a Content-Length."))?;
        Ok(Intake::new(
            body,
            check_length(length)?,
            Verifier::new(&self.headers, required)?,
            self.trailers.clone(),
        ))
    }

    /// The bucket and key that a copy reads.
    fn copy_source(&self, source: &dto::CopySource) -> S3Result<(Bucket, String)> {
        let dto::CopySource::Bucket { bucket, key, version_id } = source else {
            return Err(s3_error!(NotImplemented, "Access points are not supported."));
        };
        check_version(version_id.as_deref())?;
        check_opens(&self.key, bucket)?;
        let context = Context { bucket: bucket.to_string(), ..self.bucket.context.clone() };
        Ok((Bucket { context, ..self.bucket.clone() }, key.to_string()))
    }
}

fn check_length(length: u64) -> S3Result<u64> {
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
fn time(time: protocol::Timestamp) -> dto::Timestamp {
    (UNIX_EPOCH + Duration::new(time.seconds.clamp(0, SECONDS_MAX) as u64, time.nanoseconds.min(999_999_999)))
        .into()
}

fn etag(text: impl Into<String>) -> Option<ETag> {
    Some(ETag::Strong(text.into()))
}

/// Everything belongs to one account.
fn owner() -> Option<Owner> {
    Some(Owner { display_name: Some("zabfs".to_owned()), id: Some("zabfs".to_owned()) })
}
