//! The calls that the gateway has. Pure.
//!
//! S3 tells its calls apart by parameters, and keeps adding some. So a change with a parameter that is not listed here is
//! refused: it might be another call. Reads may have unknown ones, which links use to get past caches.

use super::Head;
use super::address::Address;
use hyper::Method;
use s3s::{S3Result, s3_error};

/// What a call needs of its caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Need {
    /// Any access key.
    Nothing,
    /// As `Read`, or else the bucket's policy must allow it.
    Public,
    Read,
    Write,
    /// A key that writes, and opens all buckets.
    Manage,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Service,
    Bucket,
    Object,
    Copy,
    Form,
}

pub(crate) struct Operation {
    kind: Kind,
    method: &'static str,
    /// The parameter that chooses it, if any.
    selector: &'static str,
    pub(crate) name: &'static str,
    pub(crate) need: Need,
    /// Its other parameters, with spaces between them.
    parameters: &'static str,
}

macro_rules! operations {
    ($($kind:ident $method:ident $selector:literal => $name:ident, $need:ident, $parameters:literal;)*) => {
        const OPERATIONS: &[Operation] = &[$(Operation {
            kind: Kind::$kind,
            method: stringify!($method),
            selector: $selector,
            name: stringify!($name),
            need: Need::$need,
            parameters: $parameters,
        }),*];
    };
}

// The first that fits is taken.
operations! {
    Service GET "" => list_buckets, Nothing, "max-buckets continuation-token prefix bucket-region";
    Bucket GET "acl" => get_bucket_acl, Read, "";
    Bucket GET "cors" => get_bucket_cors, Read, "";
    Bucket GET "encryption" => get_bucket_encryption, Read, "";
    Bucket GET "lifecycle" => get_bucket_lifecycle_configuration, Read, "";
    Bucket GET "location" => get_bucket_location, Public, "";
    Bucket GET "object-lock" => get_object_lock_configuration, Read, "";
    Bucket GET "policy" => get_bucket_policy, Read, "";
    Bucket GET "policyStatus" => get_bucket_policy_status, Read, "";
    Bucket GET "tagging" => get_bucket_tagging, Read, "";
    Bucket GET "versioning" => get_bucket_versioning, Read, "";
    Bucket GET "uploads" => list_multipart_uploads, Read, "delimiter encoding-type key-marker max-uploads prefix upload-id-marker";
    Bucket GET "versions" => list_object_versions, Read, "delimiter encoding-type key-marker max-keys prefix version-id-marker";
    Bucket GET "list-type" => list_objects_v2, Public, "continuation-token delimiter encoding-type fetch-owner max-keys prefix start-after";
    Bucket GET "" => list_objects, Public, "delimiter encoding-type marker max-keys prefix";
    Bucket HEAD "" => head_bucket, Public, "";
    Bucket PUT "acl" => put_bucket_acl, Write, "";
    Bucket PUT "cors" => put_bucket_cors, Manage, "";
    Bucket PUT "lifecycle" => put_bucket_lifecycle_configuration, Manage, "";
    Bucket PUT "policy" => put_bucket_policy, Manage, "";
    Bucket PUT "tagging" => put_bucket_tagging, Manage, "";
    Bucket PUT "" => create_bucket, Write, "";
    Bucket POST "delete" => delete_objects, Write, "";
    Bucket DELETE "cors" => delete_bucket_cors, Manage, "";
    Bucket DELETE "lifecycle" => delete_bucket_lifecycle, Manage, "";
    Bucket DELETE "policy" => delete_bucket_policy, Manage, "";
    Bucket DELETE "tagging" => delete_bucket_tagging, Manage, "";
    Bucket DELETE "" => delete_bucket, Manage, "";
    Object GET "acl" => get_object_acl, Read, "";
    Object GET "attributes" => get_object_attributes, Read, "";
    Object GET "tagging" => get_object_tagging, Read, "";
    Object GET "uploadId" => list_parts, Read, "max-parts part-number-marker";
    Object GET "" => get_object, Public, "partNumber";
    Object HEAD "" => head_object, Public, "partNumber";
    Object PUT "acl" => put_object_acl, Write, "";
    Object PUT "tagging" => put_object_tagging, Write, "";
    Object PUT "uploadId" => upload_part, Write, "partNumber";
    Object PUT "" => put_object, Write, "";
    Copy PUT "uploadId" => upload_part_copy, Write, "partNumber";
    Copy PUT "" => copy_object, Write, "";
    Object POST "uploads" => create_multipart_upload, Write, "";
    Object POST "uploadId" => complete_multipart_upload, Write, "";
    Object DELETE "tagging" => delete_object_tagging, Write, "";
    Object DELETE "uploadId" => abort_multipart_upload, Write, "";
    Object DELETE "" => delete_object, Write, "";
    Form POST "" => post_object, Write, "";
}

/// The parameters that choose a read which the gateway lacks.
const OTHER_SELECTORS: &str = "abac accelerate analytics annotation default-storage-class events intelligent-tiering inventory \
    legal-hold logging max-directory-buckets metadataConfiguration metadataTable metrics notification ownershipControls part \
    publicAccessBlock replication requestPayment retention session torrent website";
/// Parts of a signature, headers that SDKs repeat in presigned URLs, and the version, which `screen` checks.
const HARMLESS: [&str; 5] = ["awsaccesskeyid", "signature", "expires", "cache-control", "versionid"];
const HARMLESS_PREFIXES: [&str; 3] = ["x-", "content-", "response-"];

fn is_harmless(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    name.is_empty()
        || HARMLESS.contains(&name.as_str())
        || HARMLESS_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

fn is_selector(name: &str) -> bool {
    let all = OPERATIONS.iter().map(|operation| operation.selector).chain(OTHER_SELECTORS.split(' '));
    all.filter(|selector| !["", "list-type"].contains(selector)).any(|selector| selector == name)
}

/// Whether a request for `/` cannot mean the list of buckets.
pub(super) fn is_about_bucket(head: &Head) -> bool {
    let is_of = |kind, name| OPERATIONS.iter().any(|operation| operation.kind == kind && operation.has(name));
    ![Method::GET, Method::OPTIONS].contains(&head.method)
        || head
            .query
            .iter()
            .any(|(name, _)| is_selector(name) || (is_of(Kind::Bucket, name) && !is_of(Kind::Service, name)))
}

impl Operation {
    pub(crate) fn of(head: &Head, address: &Address) -> S3Result<&'static Self> {
        let is_form = |media: &str| media.to_ascii_lowercase().starts_with("multipart/form-data");
        let kind = match (address.bucket.is_empty(), address.key.is_empty()) {
            (true, _) => Kind::Service,
            (_, true) if head.method == Method::POST && head.header("content-type").is_some_and(is_form) => {
                Kind::Form
            }
            (_, true) => Kind::Bucket,
            _ if head.method == Method::PUT && head.headers.contains_key("x-amz-copy-source") => Kind::Copy,
            _ => Kind::Object,
        };
        let is_chosen = |selector| match selector {
            "" => true,
            "list-type" => head.parameter(selector) == Some("2"),
            _ => head.parameter(selector).is_some(),
        };
        let found = OPERATIONS
            .iter()
            .find(|own| own.kind == kind && head.method == own.method && is_chosen(own.selector));
        let found = found.filter(|_| head.parameter("x-id") != Some("ListDirectoryBuckets"));
        let operation = found.ok_or_else(|| s3_error!(NotImplemented, "This call is not supported."))?;
        operation.check(head).map(|()| operation)
    }

    fn check(&self, head: &Head) -> S3Result {
        let mut seen = Vec::new();
        for (name, _) in &head.query {
            if seen.contains(&name) {
                return Err(s3_error!(InvalidArgument, "The parameter {name:?} is given twice."));
            } else if self.has(name) {
                seen.push(name);
            } else if !is_harmless(name) && (self.need >= Need::Write || is_selector(name)) {
                return Err(s3_error!(
                    NotImplemented,
                    "This call is not supported with the parameter {name:?}."
                ));
            }
        }
        let is_part = self.has("partNumber") && self.need == Need::Write;
        if is_part && head.parameter("partNumber").is_none() {
            return Err(s3_error!(InvalidArgument, "A part needs a number."));
        }
        if self.kind == Kind::Copy && !is_part && head.headers.contains_key("x-amz-copy-source-range") {
            return Err(s3_error!(InvalidArgument, "Only a part can be copied from a range."));
        }
        Ok(())
    }

    pub(crate) fn has(&self, parameter: &str) -> bool {
        !parameter.is_empty()
            && (self.selector == parameter || self.parameters.split(' ').any(|own| own == parameter))
    }

    pub(crate) fn is_form(&self) -> bool {
        self.kind == Kind::Form
    }

    pub(crate) fn is_copy(&self) -> bool {
        self.kind == Kind::Copy
    }

    /// Whether its body is an object or a part, and no document.
    pub(crate) fn takes_bytes(&self) -> bool {
        matches!(self.name, "put_object" | "upload_part")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(request: &str) -> Option<&'static str> {
        let head = Head::parse(request);
        Some(Operation::of(&head, &Address::new(None, head.uri.path()).ok()?).ok()?.name)
    }

    #[test]
    fn an_unknown_call_never_runs_as_another() {
        for request in [
            "PUT /b/k?future",
            "PUT /b/k?partNumber=1",
            "PUT /b/k?uploadId=u",
            "PUT /b/k?tagging&acl",
            "DELETE /b/k?acl",
            "DELETE /b/k?uploadId=u&uploadId=u",
            "DELETE /b?website",
            "GET /b/k?part&uploadId=u",
            "GET /b?logging",
        ] {
            assert_eq!(name(request), None, "{request}");
        }
        assert_eq!(name("PUT /b/k?x-id=PutObject&Content-Type=a"), Some("put_object"));
        assert_eq!(name("GET /b/k?v=3&123"), Some("get_object"));
    }
}
