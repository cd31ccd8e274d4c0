//! Calls on a bucket's settings.

use super::{Answer, Call, answer};
use crate::error::custom;
use crate::labels;
use crate::settings::{cors, lifecycle, policy};
use hyper::StatusCode;
use protocol::object::Op;
use protocol::object::settings::Setting;
use s3s::dto::*;
use s3s::{S3Result, s3_error};

async fn set<T: Default>(call: &Call, setting: Setting) -> Answer<T> {
    call.bucket.change_settings(Op::Configure(setting)).await?;
    answer(T::default())
}

/// S3 has an error for each setting that is missing.
fn present<T>(list: Vec<T>, code: &'static str) -> S3Result<Vec<T>> {
    if list.is_empty() {
        Err(custom(code, StatusCode::NOT_FOUND, "The bucket does not have this setting."))
    } else {
        Ok(list)
    }
}

pub(super) async fn get_bucket_cors(call: Call, _: GetBucketCorsInput) -> Answer<GetBucketCorsOutput> {
    let rules = present(call.bucket.settings().await?.cors, "NoSuchCORSConfiguration")?;
    answer(GetBucketCorsOutput { cors_rules: Some(rules.into_iter().map(cors::show).collect()) })
}

pub(super) async fn put_bucket_cors(call: Call, input: PutBucketCorsInput) -> Answer<PutBucketCorsOutput> {
    set(&call, Setting::Cors(cors::parse(input.cors_configuration.cors_rules)?)).await
}

pub(super) async fn delete_bucket_cors(
    call: Call,
    _: DeleteBucketCorsInput,
) -> Answer<DeleteBucketCorsOutput> {
    set(&call, Setting::Cors(Vec::new())).await
}

pub(super) async fn get_bucket_policy(call: Call, _: GetBucketPolicyInput) -> Answer<GetBucketPolicyOutput> {
    let policy = call.bucket.settings().await?.policy;
    let policy = policy.ok_or_else(|| s3_error!(NoSuchBucketPolicy, "The bucket has no policy."))?;
    answer(GetBucketPolicyOutput { policy: Some(policy.document) })
}

pub(super) async fn get_bucket_policy_status(
    call: Call,
    _: GetBucketPolicyStatusInput,
) -> Answer<GetBucketPolicyStatusOutput> {
    let is_public = Some(call.bucket.settings().await?.policy.is_some());
    answer(GetBucketPolicyStatusOutput { policy_status: Some(PolicyStatus { is_public }) })
}

pub(super) async fn put_bucket_policy(
    call: Call,
    input: PutBucketPolicyInput,
) -> Answer<PutBucketPolicyOutput> {
    set(&call, Setting::Policy(Some(policy::parse(&input.policy, &input.bucket)?))).await
}

pub(super) async fn delete_bucket_policy(
    call: Call,
    _: DeleteBucketPolicyInput,
) -> Answer<DeleteBucketPolicyOutput> {
    set(&call, Setting::Policy(None)).await
}

pub(super) async fn get_bucket_lifecycle_configuration(
    call: Call,
    _: GetBucketLifecycleConfigurationInput,
) -> Answer<GetBucketLifecycleConfigurationOutput> {
    let rules = present(call.bucket.settings().await?.lifecycle, "NoSuchLifecycleConfiguration")?;
    answer(GetBucketLifecycleConfigurationOutput {
        rules: Some(rules.into_iter().map(lifecycle::show).collect()),
        // S3 always names its default, and tools that compare settings wait for it.
        transition_default_minimum_object_size: Some("all_storage_classes_128K".to_owned().into()),
    })
}

pub(super) async fn put_bucket_lifecycle_configuration(
    call: Call,
    input: PutBucketLifecycleConfigurationInput,
) -> Answer<PutBucketLifecycleConfigurationOutput> {
    set(&call, Setting::Lifecycle(lifecycle::parse(input.lifecycle_configuration.unwrap_or_default().rules)?))
        .await
}

pub(super) async fn delete_bucket_lifecycle(
    call: Call,
    _: DeleteBucketLifecycleInput,
) -> Answer<DeleteBucketLifecycleOutput> {
    set(&call, Setting::Lifecycle(Vec::new())).await
}

pub(super) async fn get_bucket_tagging(
    call: Call,
    _: GetBucketTaggingInput,
) -> Answer<GetBucketTaggingOutput> {
    answer(GetBucketTaggingOutput {
        tag_set: labels::tag_set(present(call.bucket.settings().await?.tags, "NoSuchTagSet")?),
    })
}

pub(super) async fn put_bucket_tagging(
    call: Call,
    input: PutBucketTaggingInput,
) -> Answer<PutBucketTaggingOutput> {
    set(&call, Setting::Tags(labels::of_bucket(input.tagging.tag_set)?)).await
}

pub(super) async fn delete_bucket_tagging(
    call: Call,
    _: DeleteBucketTaggingInput,
) -> Answer<DeleteBucketTaggingOutput> {
    set(&call, Setting::Tags(Vec::new())).await
}
