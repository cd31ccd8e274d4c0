//! ACLs. None is stored, so one is accepted only if it says what holds anyway.

use super::{ACCOUNT, Answer, Call, answer, owner};
use crate::error::Result;
use protocol::object::{PublicRead, Read, Refusal};
use s3s::dto::*;
use s3s::{S3Error, s3_error};

const EVERYONE: &str = "http://acs.amazonaws.com/groups/global/AllUsers";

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
    call.bucket.read(Read::Bucket).await?;
    answer(GetBucketAclOutput { grants: private_grants(), owner: owner() })
}

pub(super) async fn get_object_acl(call: Call, input: GetObjectAclInput) -> Answer<GetObjectAclOutput> {
    call.bucket.find(&input.key, false).await?;
    answer(GetObjectAclOutput { grants: private_grants(), owner: owner(), ..Default::default() })
}

fn unsupported() -> S3Error {
    s3_error!(
        NotImplemented,
        "Granting access through an ACL is not supported; a bucket policy makes keys public, as far as their modes allow."
    )
}

/// Checks that everyone may get the request's key, or else list its bucket.
pub(super) async fn check_public(call: &Call) -> Result<()> {
    let key = call.address.key.clone();
    if !key.is_empty() {
        // A public read does not tell whether the bucket exists.
        call.bucket.read(Read::Bucket).await?;
    }
    let read = if key.is_empty() { PublicRead::Bucket } else { PublicRead::Target(key) };
    match call.bucket.read(Read::Public(read)).await {
        Err(fault) if fault.is(Refusal::NotPublic) => Err(unsupported().into()),
        result => result.map(drop),
    }
}

async fn check(call: &Call, list: Option<AccessControlPolicy>) -> Result<()> {
    let Some(list) = list else { return call.check_acl().await };
    let (mut is_owned, mut is_public) = (false, false);
    for Grant { grantee, permission } in list.grants.unwrap_or_default() {
        let Grantee { id, uri, .. } = grantee.ok_or_else(unsupported)?;
        match (id.or(uri).as_deref(), permission.as_ref().map(Permission::as_str)) {
            (Some(ACCOUNT), Some(Permission::FULL_CONTROL)) => is_owned = true,
            (Some(EVERYONE), Some(Permission::READ)) => is_public = true,
            _ => return Err(unsupported().into()),
        }
    }
    match (is_owned, is_public) {
        (false, _) => Err(unsupported().into()),
        (_, true) => check_public(call).await,
        _ => call.check_acl().await,
    }
}

pub(super) async fn put_bucket_acl(call: Call, input: PutBucketAclInput) -> Answer<PutBucketAclOutput> {
    call.bucket.read(Read::Bucket).await?;
    check(&call, input.access_control_policy).await.and(answer(Default::default()))
}

pub(super) async fn put_object_acl(call: Call, input: PutObjectAclInput) -> Answer<PutObjectAclOutput> {
    call.bucket.find(&input.key, false).await?;
    check(&call, input.access_control_policy).await.and(answer(Default::default()))
}
