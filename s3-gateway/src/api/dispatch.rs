//! Hands an admitted request to its call through `s3s`, which reads and writes the XML.

use super::{Call, acl, buckets, listings, objects, reads, settings, uploads};
use crate::budget::{Budget, Share};
use crate::digest::Verifier;
use crate::error::Result;
use crate::http::no_response;
use crate::request::body::{Body, in_time};
use crate::request::operation::{Need, Operation};
use crate::request::{document, encode, encode_path};
use bytes::Bytes;
use hyper::header::HeaderValue;
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::validation::NameValidation;
use s3s::{HttpRequest, HttpResponse, S3, S3Request, S3Response, S3Result, dto, s3_error};
use std::sync::Arc;

/// Bytes of the documents of all requests.
const DOCUMENTS_BYTES_MAX: usize = 32 << 20;
/// The only headers that `s3s` gets. It would refuse ordinary values of others.
const PARSED_HEADERS: [&str; 12] = [
    "x-amz-checksum-algorithm",
    "x-amz-checksum-type",
    "x-amz-copy-source-if-modified-since",
    "x-amz-copy-source-if-unmodified-since",
    "x-amz-copy-source-range",
    "x-amz-max-parts",
    "x-amz-metadata-directive",
    "x-amz-mp-object-size",
    "x-amz-object-attributes",
    "x-amz-part-number-marker",
    "x-amz-storage-class",
    "x-amz-tagging-directive",
];

pub(crate) struct Api {
    service: S3Service,
    documents: Budget,
}

impl Api {
    pub(crate) fn new() -> Self {
        let mut builder = S3ServiceBuilder::new(Calls);
        builder.set_validation(Calls);
        Self { service: builder.build(), documents: Budget::new(DOCUMENTS_BYTES_MAX) }
    }

    pub(crate) async fn execute(
        &self,
        operation: &'static Operation,
        mut call: Call,
        body: Body,
    ) -> Result<HttpResponse> {
        let mut _share = Share::default();
        if operation.takes_bytes() {
            call.body = Some(body);
        } else if operation.need >= Need::Write && !body.is_empty() {
            (call.document, _share) = self.read_document(operation, &call, body).await?;
        }
        let mut response = self.service.call(request(operation, call)?).await.map_err(|_| no_response())?;
        if operation.name == "get_object_attributes"
            && let Some(document) = response.body().bytes()
        {
            // Only this call has its ETag without quotes.
            *response.body_mut() = String::from_utf8_lossy(&document)
                .replace("<ETag>\"", "<ETag>")
                .replace("\"</ETag>", "</ETag>")
                .into();
        }
        Ok(response)
    }

    async fn read_document(
        &self,
        operation: &Operation,
        call: &Call,
        mut body: Body,
    ) -> S3Result<(Bytes, Share)> {
        let (bytes, share) = in_time(body.document(&self.documents)).await?;
        // The checksums of a completion describe the object.
        let claims = call
            .head
            .headers
            .iter()
            .filter(|(name, _)| operation.name != "complete_multipart_upload" || *name == "content-md5");
        let mut verifier =
            Verifier::new(&claims.map(|(name, value)| (name.clone(), value.clone())).collect(), None)?;
        verifier.update(&bytes);
        verifier.finish(body.trailers.get())?;
        Ok((
            if operation.name == "put_bucket_policy" { bytes } else { document::normalize(&bytes)?.into() },
            share,
        ))
    }
}

/// The call in path style, and with nothing that could lead `s3s` to another one.
fn request(operation: &'static Operation, call: Call) -> S3Result<HttpRequest> {
    let mut target = format!("/{}", encode(&call.address.bucket));
    target.extend((!call.address.key.is_empty()).then(|| format!("/{}", encode_path(&call.address.key))));
    for (index, (name, value)) in call.head.query.iter().filter(|(name, _)| operation.has(name)).enumerate() {
        target.extend([if index == 0 { "?" } else { "&" }, name, "=", &encode(value)]);
    }
    let mut request = HttpRequest::new(call.document.clone().into());
    *request.method_mut() = call.head.method.clone();
    *request.uri_mut() = target.try_into().map_err(|_| s3_error!(InvalidURI, "The path is too long."))?;
    let parsed = call.head.headers.iter().filter(|(name, _)| PARSED_HEADERS.contains(&name.as_str()));
    request.headers_mut().extend(parsed.map(|(name, value)| (name.clone(), value.clone())));
    if operation.is_copy() {
        request.headers_mut().insert("x-amz-copy-source", HeaderValue::from_static("see/call"));
    }
    request.extensions_mut().insert(Arc::new((operation.name, call)));
    Ok(request)
}

struct Calls;

/// Directories that a mount has made need not have names that S3 would give a bucket.
impl NameValidation for Calls {
    fn validate_bucket_name(&self, _: &str) -> bool {
        true
    }
}

/// The call that came with a request, if it was admitted as this one.
fn admitted<T>(request: &mut S3Request<T>, name: &str) -> S3Result<Call> {
    let found = request.extensions.remove::<Arc<(&'static str, Call)>>().and_then(Arc::into_inner);
    found.filter(|(admitted, _)| *admitted == name).map(|(_, call)| call).ok_or_else(no_response)
}

macro_rules! calls {
    ($($module:ident::$name:ident($input:ident) -> $output:ident;)*) => {
        #[async_trait::async_trait]
        impl S3 for Calls {
            $(async fn $name(&self, mut request: S3Request<dto::$input>) -> S3Result<S3Response<dto::$output>> {
                Ok($module::$name(admitted(&mut request, stringify!($name))?, request.input).await?)
            })*
        }
    };
}

calls! {
    acl::get_bucket_acl(GetBucketAclInput) -> GetBucketAclOutput;
    acl::put_bucket_acl(PutBucketAclInput) -> PutBucketAclOutput;
    acl::get_object_acl(GetObjectAclInput) -> GetObjectAclOutput;
    acl::put_object_acl(PutObjectAclInput) -> PutObjectAclOutput;
    buckets::list_buckets(ListBucketsInput) -> ListBucketsOutput;
    buckets::create_bucket(CreateBucketInput) -> CreateBucketOutput;
    buckets::delete_bucket(DeleteBucketInput) -> DeleteBucketOutput;
    buckets::head_bucket(HeadBucketInput) -> HeadBucketOutput;
    buckets::get_bucket_location(GetBucketLocationInput) -> GetBucketLocationOutput;
    buckets::get_bucket_versioning(GetBucketVersioningInput) -> GetBucketVersioningOutput;
    buckets::get_bucket_encryption(GetBucketEncryptionInput) -> GetBucketEncryptionOutput;
    buckets::get_object_lock_configuration(GetObjectLockConfigurationInput) -> GetObjectLockConfigurationOutput;
    listings::list_objects(ListObjectsInput) -> ListObjectsOutput;
    listings::list_objects_v2(ListObjectsV2Input) -> ListObjectsV2Output;
    listings::list_object_versions(ListObjectVersionsInput) -> ListObjectVersionsOutput;
    listings::list_multipart_uploads(ListMultipartUploadsInput) -> ListMultipartUploadsOutput;
    objects::put_object(PutObjectInput) -> PutObjectOutput;
    objects::copy_object(CopyObjectInput) -> CopyObjectOutput;
    objects::delete_object(DeleteObjectInput) -> DeleteObjectOutput;
    objects::delete_objects(DeleteObjectsInput) -> DeleteObjectsOutput;
    objects::get_object_tagging(GetObjectTaggingInput) -> GetObjectTaggingOutput;
    objects::put_object_tagging(PutObjectTaggingInput) -> PutObjectTaggingOutput;
    objects::delete_object_tagging(DeleteObjectTaggingInput) -> DeleteObjectTaggingOutput;
    reads::get_object(GetObjectInput) -> GetObjectOutput;
    reads::head_object(HeadObjectInput) -> HeadObjectOutput;
    reads::get_object_attributes(GetObjectAttributesInput) -> GetObjectAttributesOutput;
    settings::get_bucket_cors(GetBucketCorsInput) -> GetBucketCorsOutput;
    settings::put_bucket_cors(PutBucketCorsInput) -> PutBucketCorsOutput;
    settings::delete_bucket_cors(DeleteBucketCorsInput) -> DeleteBucketCorsOutput;
    settings::get_bucket_policy(GetBucketPolicyInput) -> GetBucketPolicyOutput;
    settings::get_bucket_policy_status(GetBucketPolicyStatusInput) -> GetBucketPolicyStatusOutput;
    settings::put_bucket_policy(PutBucketPolicyInput) -> PutBucketPolicyOutput;
    settings::delete_bucket_policy(DeleteBucketPolicyInput) -> DeleteBucketPolicyOutput;
    settings::get_bucket_lifecycle_configuration(GetBucketLifecycleConfigurationInput) -> GetBucketLifecycleConfigurationOutput;
    settings::put_bucket_lifecycle_configuration(PutBucketLifecycleConfigurationInput) -> PutBucketLifecycleConfigurationOutput;
    settings::delete_bucket_lifecycle(DeleteBucketLifecycleInput) -> DeleteBucketLifecycleOutput;
    settings::get_bucket_tagging(GetBucketTaggingInput) -> GetBucketTaggingOutput;
    settings::put_bucket_tagging(PutBucketTaggingInput) -> PutBucketTaggingOutput;
    settings::delete_bucket_tagging(DeleteBucketTaggingInput) -> DeleteBucketTaggingOutput;
    uploads::create_multipart_upload(CreateMultipartUploadInput) -> CreateMultipartUploadOutput;
    uploads::upload_part(UploadPartInput) -> UploadPartOutput;
    uploads::upload_part_copy(UploadPartCopyInput) -> UploadPartCopyOutput;
    uploads::complete_multipart_upload(CompleteMultipartUploadInput) -> CompleteMultipartUploadOutput;
    uploads::abort_multipart_upload(AbortMultipartUploadInput) -> AbortMultipartUploadOutput;
    uploads::list_parts(ListPartsInput) -> ListPartsOutput;
}
