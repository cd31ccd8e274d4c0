//! Calls on buckets. To those that clients probe with, it answers as a private bucket without the feature does.

use super::{Answer, Call, answer, owner, time};
use protocol::object::{Op, Read, Refusal};
use s3s::dto::*;
use s3s::s3_error;

/// Most buckets in one answer, as in S3.
const BUCKETS_MAX: usize = 10_000;

pub(super) async fn list_buckets(call: Call, input: ListBucketsInput) -> Answer<ListBucketsOutput> {
    let limit = input.max_buckets.map_or(BUCKETS_MAX, |asked| (asked.max(1) as usize).min(BUCKETS_MAX));
    let prefix = input.prefix.as_deref().unwrap_or_default();
    let (mut buckets, mut continuation_token) = (Vec::new(), None);
    let take = |(name, created): (String, _)| {
        let is_wanted = name.starts_with(prefix);
        if is_wanted && call.key.opens(&name) && buckets.len() == limit {
            continuation_token = Some(name);
        } else if is_wanted && call.key.opens(&name) {
            buckets.push(Bucket {
                name: Some(name),
                creation_date: Some(time(created)),
                bucket_region: None,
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
    let is_allowed = (call.key.buckets.is_empty(), s3s::path::check_bucket_name(&input.bucket));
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
    call.bucket.change(Op::CreateBucket).await?;
    answer(CreateBucketOutput { location: Some(format!("/{}", input.bucket)) })
}

pub(super) async fn delete_bucket(call: Call, _: DeleteBucketInput) -> Answer<DeleteBucketOutput> {
    if !call.key.buckets.is_empty() {
        return Err(s3_error!(AccessDenied, "An access key for certain buckets removes none.").into());
    }
    // The removal may take several transactions, so it does not begin in vain.
    if !call.bucket.list(("", ""), "", 1).await?.0.is_empty() {
        return Err(Refusal::BucketNotEmpty.into());
    }
    call.bucket.change_fully(Op::DeleteBucket).await?;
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
    if_present(&call, GetBucketLocationOutput::default()).await
}

pub(super) async fn get_bucket_versioning(
    call: Call,
    _: GetBucketVersioningInput,
) -> Answer<GetBucketVersioningOutput> {
    if_present(&call, GetBucketVersioningOutput::default()).await
}

fn private_grants() -> Option<Grants> {
    let Owner { display_name, id } = owner()?;
    let grantee = Grantee {
        display_name,
        id,
        email_address: None,
        uri: None,
        type_: Type::from_static(Type::CANONICAL_USER),
    };
    Some(vec![Grant {
        grantee: Some(grantee),
        permission: Some(Permission::from_static(Permission::FULL_CONTROL)),
    }])
}

pub(super) async fn get_bucket_acl(call: Call, _: GetBucketAclInput) -> Answer<GetBucketAclOutput> {
    if_present(&call, GetBucketAclOutput { grants: private_grants(), owner: owner() }).await
}

pub(super) async fn get_object_acl(call: Call, input: GetObjectAclInput) -> Answer<GetObjectAclOutput> {
    call.bucket.find(&input.key, false).await?;
    answer(GetObjectAclOutput { grants: private_grants(), owner: owner(), ..Default::default() })
}

pub(super) async fn get_bucket_policy(call: Call, _: GetBucketPolicyInput) -> Answer<GetBucketPolicyOutput> {
    if_present(&call, ()).await?;
    Err(s3_error!(NoSuchBucketPolicy, "The bucket has no policy.").into())
}

pub(super) async fn get_bucket_cors(call: Call, _: GetBucketCorsInput) -> Answer<GetBucketCorsOutput> {
    if_present(&call, ()).await?;
    Err(s3_error!(NoSuchCORSConfiguration, "The bucket has no CORS configuration.").into())
}
