//! Calls on buckets. To those that clients probe with, it answers as a bucket without the feature does.

use super::{Answer, Call, answer, owner, time};
use crate::error::custom;
use crate::labels;
use crate::request::document;
use hyper::StatusCode;
use protocol::object::settings::Setting;
use protocol::object::{Op, PublicRead, Read, Refusal};
use s3s::dto::*;
use s3s::s3_error;

/// Most buckets in one answer, as in S3.
const BUCKETS_MAX: usize = 10_000;

pub(super) async fn list_buckets(call: Call, input: ListBucketsInput) -> Answer<ListBucketsOutput> {
    let limit = input.max_buckets.map_or(BUCKETS_MAX, |asked| (asked.max(1) as usize).min(BUCKETS_MAX));
    let prefix = input.prefix.as_deref().unwrap_or_default();
    let (mut buckets, mut continuation_token) = (Vec::new(), None);
    let opens = |name: &str| call.bucket.caller.key().is_some_and(|key| key.opens(name));
    let take = |(name, created): (String, _)| {
        let is_wanted = name.starts_with(prefix);
        if is_wanted && opens(&name) && buckets.len() == limit {
            continuation_token = Some(name);
        } else if is_wanted && opens(&name) {
            buckets.push(Bucket {
                name: Some(name),
                creation_date: Some(time(created)),
                ..Default::default()
            });
        }
        is_wanted && continuation_token.is_none()
    };
    call.bucket.buckets(prefix.max(input.continuation_token.as_deref().unwrap_or_default()), take).await?;
    answer(ListBucketsOutput {
        buckets: Some(buckets),
        continuation_token,
        owner: owner(),
        prefix: input.prefix,
    })
}

pub(super) async fn create_bucket(call: Call, input: CreateBucketInput) -> Answer<CreateBucketOutput> {
    if input
        .create_bucket_configuration
        .is_some_and(|given| given.bucket.is_some() || given.location.is_some())
    {
        return Err(s3_error!(NotImplemented, "Directory buckets are not supported.").into());
    }
    call.check_acl().await?;
    let tags = labels::of_bucket(
        document::tags_in(&String::from_utf8_lossy(&call.document), "Tags")?.unwrap_or_default(),
    )?;
    let is_allowed = (
        call.bucket.caller.key().is_some_and(|key| key.buckets.is_empty()),
        s3s::path::check_bucket_name(&input.bucket),
    );
    if is_allowed != (true, true) {
        // Some clients create the bucket before each upload, and go on only if it is theirs already.
        return Err(match call.bucket.read(Read::Bucket).await {
            Ok(_) => Refusal::BucketExists.into(),
            Err(fault) if !fault.is(Refusal::NoSuchBucket) => fault,
            Err(_) if is_allowed.0 => s3_error!(
                InvalidBucketName,
                "A new bucket's name has 3 to 63 small letters, digits, dots and dashes."
            )
            .into(),
            Err(_) => s3_error!(AccessDenied, "An access key for certain buckets makes none.").into(),
        });
    }
    call.bucket
        .change(if tags.is_empty() { Op::CreateBucket } else { Op::CreateBucketWith(Setting::Tags(tags)) })
        .await?;
    answer(CreateBucketOutput { location: Some(format!("/{}", input.bucket)), ..Default::default() })
}

pub(super) async fn delete_bucket(call: Call, _: DeleteBucketInput) -> Answer<DeleteBucketOutput> {
    // The removal may take several transactions, so it does not begin in vain.
    if !call.bucket.list(("", ""), "", 1).await?.0.is_empty() {
        return Err(Refusal::BucketNotEmpty.into());
    }
    call.bucket.change_settings(Op::DeleteBucket).await?;
    answer(DeleteBucketOutput::default())
}

async fn if_present<T>(call: &Call, output: T) -> Answer<T> {
    call.bucket.read(Read::Bucket).await?;
    answer(output)
}

pub(super) async fn head_bucket(call: Call, _: HeadBucketInput) -> Answer<HeadBucketOutput> {
    if_present(&call, HeadBucketOutput { bucket_region: Some("us-east-1".to_owned()), ..Default::default() })
        .await
}

pub(super) async fn get_bucket_location(
    call: Call,
    _: GetBucketLocationInput,
) -> Answer<GetBucketLocationOutput> {
    call.bucket
        .read(if call.bucket.is_anonymous() { Read::Public(PublicRead::Location) } else { Read::Bucket })
        .await?;
    answer(GetBucketLocationOutput::default())
}

pub(super) async fn get_bucket_versioning(
    call: Call,
    _: GetBucketVersioningInput,
) -> Answer<GetBucketVersioningOutput> {
    if_present(&call, GetBucketVersioningOutput::default()).await
}

pub(super) async fn get_bucket_encryption(
    call: Call,
    _: GetBucketEncryptionInput,
) -> Answer<GetBucketEncryptionOutput> {
    if_present(&call, ()).await?;
    Err(custom(
        "ServerSideEncryptionConfigurationNotFoundError",
        StatusCode::NOT_FOUND,
        "The bucket has no encryption.",
    )
    .into())
}

pub(super) async fn get_object_lock_configuration(
    call: Call,
    _: GetObjectLockConfigurationInput,
) -> Answer<GetObjectLockConfigurationOutput> {
    if_present(&call, ()).await?;
    Err(custom(
        "ObjectLockConfigurationNotFoundError",
        StatusCode::NOT_FOUND,
        "The bucket has no Object Lock.",
    )
    .into())
}
