//! Checks of a request's head that need no secret. Pure.

use crate::api::ACCOUNT;
use crate::digest::Algorithm;
use hyper::header::{AUTHORIZATION, DATE};
use hyper::{HeaderMap, Method};
use s3s::dto::{Timestamp, TimestampFormat};
use s3s::{S3Result, s3_error};
use std::borrow::Cow;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Most bytes of a request's query and headers.
const HEAD_BYTES_MAX: usize = 16 << 10;
const WEEK_SECONDS: u64 = 7 * 24 * 3600;
/// How far a client's clock may be off, as in S3.
pub(crate) const SKEW: Duration = Duration::from_secs(900);
/// Requests with a header or parameter that begins like this would be misunderstood if it were ignored.
const UNSUPPORTED: [(&str, &str); 9] = [
    ("x-amz-checksum-", "This checksum"),
    ("x-amz-object-if-match", "This condition"),
    ("x-amz-server-side-encryption", "Server-side encryption"),
    ("x-amz-copy-source-server-side-encryption", "Server-side encryption"),
    ("x-amz-object-lock-", "Object Lock"),
    ("x-amz-grant-", "Granting access through an ACL"),
    ("x-amz-write-offset-bytes", "Appending"),
    ("x-amz-if-match-", "This condition"),
    ("x-amz-rename-source", "Renaming"),
];

type Query<'a> = [(Cow<'a, str>, Cow<'a, str>)];

/// Refuses a request that is too large, asks for what the gateway lacks, or has headers that its signature does not cover.
pub fn screen(_: &Method, query: &str, headers: &HeaderMap, now: SystemTime) -> S3Result {
    let bytes: usize = headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    if bytes + query.len() > HEAD_BYTES_MAX {
        return Err(s3_error!(
            RequestHeaderSectionTooLarge,
            "The query and headers have at most {HEAD_BYTES_MAX} bytes."
        ));
    }
    let query: Vec<_> = form_urlencoded::parse(query.as_bytes()).collect();
    check_signature(&query, headers, now)?;
    let headers = headers.iter().map(|(name, value)| (name.as_str(), value.to_str().unwrap_or("?")));
    headers.chain(query.iter().map(|(name, value)| (&**name, &**value))).try_for_each(check_supported)
}

/// Checks a header, a parameter or a field of a form.
pub(crate) fn check_supported((name, value): (&str, &str)) -> S3Result {
    let name = name.to_ascii_lowercase();
    let feature = match name.as_str() {
        "versionid" | "version-id-marker" if !["null", ""].contains(&value) => "Versioning",
        "x-amz-bucket-object-lock-enabled" if !value.eq_ignore_ascii_case("false") => "Object Lock",
        "x-amz-bucket-namespace" if value != "global" => "This namespace",
        "x-amz-expected-bucket-owner" | "x-amz-source-expected-bucket-owner"
            if ![ACCOUNT, ""].contains(&value) =>
        {
            return Err(s3_error!(AccessDenied, "Every bucket belongs to the account '{ACCOUNT}'."));
        }
        "x-amz-checksum-algorithm" | "x-amz-checksum-mode" | "x-amz-checksum-type" => return Ok(()),
        _ if name.strip_prefix("x-amz-checksum-").is_some_and(|name| Algorithm::named(name).is_ok()) => {
            return Ok(());
        }
        // Each call checks that a key with the ACL `public-read` is public.
        "x-amz-acl"
            if !["private", "public-read", "bucket-owner-full-control", "bucket-owner-read", ""]
                .contains(&value) =>
        {
            "This ACL"
        }
        "x-amz-storage-class" if !["STANDARD", "REDUCED_REDUNDANCY", ""].contains(&value) => {
            return Err(s3_error!(InvalidStorageClass, "The only storage class is STANDARD."));
        }
        _ => match UNSUPPORTED.iter().find(|(prefix, _)| name.starts_with(prefix)) {
            Some((_, feature)) => feature,
            None => return Ok(()),
        },
    };
    Err(s3_error!(NotImplemented, "{feature} is not supported."))
}

/// `auth` verifies the signature itself. Version 2 covers every `x-amz-` header, and version 4 those that it lists.
fn check_signature(query: &Query<'_>, headers: &HeaderMap, now: SystemTime) -> S3Result {
    let all = |wanted: &'static str| {
        query.iter().filter(move |(name, _)| name == wanted).map(|(_, value)| &**value)
    };
    let authorizations = headers.get_all(AUTHORIZATION).iter().count();
    if all("X-Amz-Signature").count() + all("Signature").count() + authorizations > 1 {
        return Err(s3_error!(InvalidArgument, "A request has only one signature."));
    }
    let too_long = || s3_error!(AuthorizationQueryParametersError, "A presigned URL lasts at most a week.");
    let exceeds =
        |name, most: u64| all(name).any(|value| value.parse::<u64>().ok().is_none_or(|value| value > most));
    if all("Signature").next().is_some() {
        let latest = (now + SKEW).duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() + WEEK_SECONDS;
        return if exceeds("Expires", latest) { Err(too_long()) } else { Ok(()) };
    }
    let lists: Vec<&str> = match headers.get(AUTHORIZATION).map(|value| value.to_str().unwrap_or_default()) {
        Some(header) if header.starts_with("AWS ") => return check_date(headers, now),
        Some(header) => {
            header.split("SignedHeaders=").skip(1).filter_map(|rest| rest.split(',').next()).collect()
        }
        None if all("X-Amz-Signature").next().is_none() => return Ok(()),
        None if exceeds("X-Amz-Expires", WEEK_SECONDS) => return Err(too_long()),
        None => all("X-Amz-SignedHeaders").collect(),
    };
    let [list] = lists[..] else {
        return Err(s3_error!(AuthorizationHeaderMalformed, "The signature must list its headers once."));
    };
    // The hash of the payload is signed in any case, or else only checked.
    let needs_signing = |name: &&str| name.starts_with("x-amz-") && *name != "x-amz-content-sha256";
    match headers
        .keys()
        .map(|name| name.as_str())
        .filter(needs_signing)
        .find(|name| !list.split(';').any(|signed| signed == *name))
    {
        Some(name) => Err(s3_error!(AccessDenied, "The header {name} is not signed.")),
        None => Ok(()),
    }
}

/// Without this, a recorded request with a signature of version 2 could be repeated for ever.
fn check_date(headers: &HeaderMap, now: SystemTime) -> S3Result {
    let text = headers.get("x-amz-date").or(headers.get(DATE)).and_then(|value| value.to_str().ok());
    let date = Timestamp::parse(TimestampFormat::HttpDate, &text.unwrap_or_default().replace("+0000", "GMT"));
    let date =
        date.map_err(|_| s3_error!(AccessDenied, "The request needs a valid Date or x-amz-date header."))?;
    if (Timestamp::from(now - SKEW)..=Timestamp::from(now + SKEW)).contains(&date) {
        return Ok(());
    }
    Err(s3_error!(RequestTimeTooSkewed, "The request's time is more than 15 minutes from the gateway's."))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRESIGNED: &str = "X-Amz-Signature=s&X-Amz-Expires=60&X-Amz-SignedHeaders=host%3Bx-amz-acl";

    fn code(query: &str, headers: &[(&str, &str)]) -> String {
        let headers = headers
            .iter()
            .map(|(name, value)| (name.parse().expect("a name"), value.parse().expect("a value")));
        let now = UNIX_EPOCH + Duration::from_secs(1_000_000_000);
        screen(&Method::PUT, query, &headers.collect(), now)
            .err()
            .map_or(String::new(), |error| error.code().as_str().to_owned())
    }

    #[test]
    fn a_presigned_put_cannot_become_a_copy() {
        assert_eq!(code(PRESIGNED, &[("x-amz-acl", "private")]), "");
        assert_eq!(code(PRESIGNED, &[("x-amz-copy-source", "b/secret")]), "AccessDenied");
        let second_list = format!("{PRESIGNED}&X-Amz-SignedHeaders=x-amz-copy-source");
        assert_eq!(code(&second_list, &[("x-amz-copy-source", "b/secret")]), "AuthorizationHeaderMalformed");
        let header =
            ("authorization", "AWS4-HMAC-SHA256 Credential=c, SignedHeaders=x-amz-copy-source, Signature=s");
        assert_eq!(code(PRESIGNED, &[header, ("x-amz-copy-source", "b/secret")]), "InvalidArgument");
        assert_eq!(code("", &[header, ("x-amz-copy-source", "b/secret")]), "");
    }

    #[test]
    fn signatures_do_not_last_for_ever() {
        assert_eq!(code(&PRESIGNED.replace("=60", "=604801"), &[]), "AuthorizationQueryParametersError");
        assert_eq!(code("Signature=s&Expires=1000600000", &[]), "");
        assert_eq!(code("Signature=s&Expires=1000700000", &[]), "AuthorizationQueryParametersError");
        let dated = |date| code("", &[("authorization", "AWS id:s"), ("date", date)]);
        assert_eq!(dated("Sun, 09 Sep 2001 01:46:40 GMT"), "");
        assert_eq!(dated("Sun, 09 Sep 2001 01:16:40 +0000"), "RequestTimeTooSkewed");
    }

    #[test]
    fn what_is_not_supported_is_not_ignored() {
        for parameter in
            ["versionId=3", "x-amz-server-side-encryption=AES256", "X-Amz-Object-Lock-Mode=COMPLIANCE"]
        {
            assert_eq!(code(&format!("{PRESIGNED}&{parameter}"), &[]), "NotImplemented", "{parameter}");
        }
        assert_eq!(code(&format!("{PRESIGNED}&versionId=null"), &[]), "");
        assert_eq!(code(PRESIGNED, &[("x-amz-acl", "public-read-write")]), "NotImplemented");
    }
}
