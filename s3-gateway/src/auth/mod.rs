//! Who makes a request. `docs/internals/decisions/0026-objects-are-files.md` says why `s3s` does not check this.
//!
//! | module | job |
//! |---|---|
//! | `v4`, `v2` | what each version of signatures signs, and how |
//! | `chunks` | bodies in signed or unsigned chunks |
//! | `keys` | access keys, and what they allow |

pub mod chunks;
mod keys;
mod v2;
mod v4;

pub(crate) use keys::{Key, Keys};

use crate::request::Head;
use crate::request::address::Address;
use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::digest::{Context, SHA256};
use chunks::Chunks;
use s3s::{S3Error, S3Result, s3_error};
use std::time::SystemTime;

/// A signature that is not verified yet.
pub(crate) struct Signature {
    /// Of the access key.
    id: String,
    value: String,
    /// `None` for version 2.
    scope: Option<v4::Scope>,
    /// It is of one of these. Clients differ in how they write a path.
    texts: Vec<String>,
}

/// How a body is protected.
pub(crate) enum Payload {
    Unsigned,
    /// With the SHA-256 that is claimed.
    Hashed(Context, String),
    Chunks(Box<Chunks>),
}

fn mismatch() -> S3Error {
    s3_error!(SignatureDoesNotMatch, "The signature does not fit the request and the access key's secret.")
}

fn expired() -> S3Error {
    s3_error!(AccessDenied, "Request has expired")
}

fn is_same(one: &str, other: &str) -> bool {
    verify_slices_are_equal(one.as_bytes(), other.as_bytes()).is_ok()
}

impl Signature {
    /// That of a request which has passed `screen`; `None` if it is anonymous. Its `x-amz-` parameters become headers.
    pub(crate) fn of_request(head: &mut Head, address: &Address, now: SystemTime) -> S3Result<Option<Self>> {
        let has = |name| head.parameter(name).is_some();
        let signature = match head.header("authorization") {
            header if has("Signature") || header.is_some_and(|header| header.starts_with("AWS ")) => {
                // This version covers them only as headers.
                head.adopt_parameters()?;
                return v2::of_request(head, address, now).map(Some);
            }
            Some(header) => v4::of_header(header, head, address, now)?,
            None if has("X-Amz-Signature") => v4::of_query(head, address, now)?,
            None if has("X-Amz-Credential") || has("AWSAccessKeyId") => {
                return Err(s3_error!(AccessDenied, "The presigned URL lacks its signature."));
            }
            None => return Ok(None),
        };
        head.adopt_parameters().map(|()| Some(signature))
    }

    /// That of a form's policy. `field` gives the value of a field that must be there.
    pub(crate) fn of_form<'a>(field: impl Fn(&str) -> S3Result<&'a str>) -> S3Result<Self> {
        let texts = vec![field("policy")?.to_owned()];
        if let Ok(id) = field("awsaccesskeyid") {
            return Ok(Self { id: id.to_owned(), value: field("signature")?.to_owned(), scope: None, texts });
        }
        let (id, scope) =
            v4::Scope::parse(field("x-amz-algorithm")?, field("x-amz-credential")?, field("x-amz-date")?)?;
        Ok(Self { id, value: field("x-amz-signature")?.to_owned(), scope: Some(scope), texts })
    }

    fn is_made_with(&self, secret: &str) -> bool {
        let sign = |text| {
            self.scope
                .as_ref()
                .map_or_else(|| v2::sign(secret, text), |scope| v4::sign(&scope.key(secret), text))
        };
        self.texts.iter().any(|text| is_same(&sign(text), &self.value))
    }

    /// For the body of the request that `key` has signed so.
    pub(crate) fn payload(self, head: &Head, key: &Key) -> S3Result<Payload> {
        match (head.header("x-amz-content-sha256"), self.scope) {
            (None | Some("UNSIGNED-PAYLOAD"), _) => Ok(Payload::Unsigned),
            (Some("STREAMING-UNSIGNED-PAYLOAD-TRAILER"), _) => Ok(Payload::Chunks(Box::default())),
            (
                Some("STREAMING-AWS4-HMAC-SHA256-PAYLOAD" | "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER"),
                Some(scope),
            ) => {
                Ok(Payload::Chunks(Box::new(Chunks::signed(v4::Chain::new(scope, &key.secret, self.value)))))
            }
            (Some(hash), _) if hash.len() == 64 => {
                Ok(Payload::Hashed(Context::new(&SHA256), hash.to_owned()))
            }
            _ => Err(s3_error!(
                InvalidArgument,
                "x-amz-content-sha256 is no SHA-256, and no supported form of body."
            )),
        }
    }
}
