//! Signature Version 2. Pure.

use super::{Signature, expired};
use crate::request::address::Address;
use crate::request::{Head, text_of};
use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use s3s::{S3Result, s3_error};
use std::collections::BTreeSet;
use std::time::{SystemTime, UNIX_EPOCH};

/// The parameters that it covers, beside `response-*`.
const COVERED: &str = "accelerate acl analytics cors delete inventory lifecycle location logging metrics notification object-lock \
    partNumber policy replication requestPayment restore select select-type tagging torrent uploadId uploads versionId \
    versioning versions website";

pub(super) fn sign(secret: &str, text: &str) -> String {
    STANDARD.encode(hmac::sign(
        &hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret.as_bytes()),
        text.as_bytes(),
    ))
}

/// `screen` has checked the date of one in a header.
pub(super) fn of_request(head: &Head, address: &Address, now: SystemTime) -> S3Result<Signature> {
    let header = |name: &str| {
        let values: Vec<_> =
            head.headers.get_all(name).iter().map(|value| text_of(value).trim().to_owned()).collect();
        values.join(",")
    };
    let (signed, time) = match head.header("authorization").and_then(|value| value.strip_prefix("AWS ")) {
        Some(value) if head.headers.contains_key("x-amz-date") => (value.rsplit_once(':'), String::new()),
        Some(value) => (value.rsplit_once(':'), header("date")),
        None => {
            let expires = head.parameter("Expires").unwrap_or_default();
            if expires.parse().unwrap_or(0) <= now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() {
                return Err(expired());
            }
            (head.parameter("AWSAccessKeyId").zip(head.parameter("Signature")), expires.to_owned())
        }
    };
    let (id, value) =
        signed.ok_or_else(|| s3_error!(InvalidArgument, "The signature lacks its access key."))?;
    let names: BTreeSet<_> =
        head.headers.keys().map(|name| name.as_str()).filter(|name| name.starts_with("x-amz-")).collect();
    let mut lines = vec![head.method.to_string(), header("content-md5"), header("content-type"), time];
    lines.extend(names.into_iter().map(|name| format!("{name}:{}", header(name))));
    lines.push(if address.is_in_host {
        format!("/{}{}", address.bucket, head.uri.path())
    } else {
        head.uri.path().to_owned()
    });
    let (start, query) = (lines.join("\n"), covered_query(head));
    let mut texts = vec![format!("{start}{query}")];
    // botocore signs a bucket's path with a slash at its end.
    texts.extend((address.key.is_empty() && !start.ends_with('/')).then(|| format!("{start}/{query}")));
    Ok(Signature { id: id.to_owned(), value: value.to_owned(), scope: None, texts })
}

fn covered_query(head: &Head) -> String {
    let is_covered = |name: &str| name.starts_with("response-") || COVERED.split(' ').any(|own| own == name);
    let mut covered: Vec<_> = head.query.iter().filter(|(name, _)| is_covered(name)).collect();
    covered.sort_by_key(|(name, _)| name);
    let mut text = String::new();
    for (name, value) in covered {
        text.extend([
            if text.is_empty() { "?" } else { "&" },
            name,
            if value.is_empty() { "" } else { "=" },
            value,
        ]);
    }
    text
}
