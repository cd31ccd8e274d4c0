//! Signature Version 4. Pure.

use super::{Signature, expired, is_same, mismatch};
use crate::digest::hex;
use crate::request::address::Address;
use crate::request::screen::SKEW;
use crate::request::{Head, decode, encode, encode_path, text_of};
use aws_lc_rs::{digest, hmac};
use s3s::{S3Error, S3Result, s3_error};
use std::time::{Duration, SystemTime};

const ALGORITHM: &str = "AWS4-HMAC-SHA256";

/// When and for what something was signed.
#[derive(Clone, Debug)]
pub(super) struct Scope {
    /// `DATE/REGION/s3/aws4_request`, with any region.
    path: String,
    /// As `20270102T030405Z`.
    stamp: String,
    time: SystemTime,
}

/// The signatures of a body's chunks, each of which covers the one before.
#[derive(Clone, Debug)]
pub(super) struct Chain {
    scope: Scope,
    key: hmac::Key,
    last: String,
}

fn malformed(what: &str) -> S3Error {
    s3_error!(AuthorizationHeaderMalformed, "The signature's {what} is missing or malformed.")
}

fn skewed() -> S3Error {
    s3_error!(RequestTimeTooSkewed, "The request's time is more than 15 minutes from the gateway's.")
}

pub(super) fn hash(bytes: &[u8]) -> String {
    hex(digest::digest(&digest::SHA256, bytes).as_ref())
}

pub(super) fn sign(key: &hmac::Key, text: &str) -> String {
    hex(hmac::sign(key, text.as_bytes()).as_ref())
}

fn parse_time(stamp: &str) -> Option<SystemTime> {
    let mut text = Some(stamp).filter(|stamp| stamp.len() == 16 && stamp.is_ascii())?.to_owned();
    [(13, ':'), (11, ':'), (6, '-'), (4, '-')].into_iter().for_each(|(at, mark)| text.insert(at, mark));
    humantime::parse_rfc3339(&text).ok()
}

impl Scope {
    /// Also returns the access key's id.
    pub(super) fn parse(algorithm: &str, credential: &str, stamp: &str) -> S3Result<(String, Self)> {
        if algorithm != ALGORITHM {
            return Err(s3_error!(
                InvalidArgument,
                "The only algorithm of Signature Version 4 is {ALGORITHM}."
            ));
        }
        let time = parse_time(stamp).ok_or_else(|| malformed("x-amz-date"))?;
        match credential.split('/').collect::<Vec<_>>()[..] {
            [id, date, _, "s3", "aws4_request"] if date == &stamp[..8] => Ok((
                id.to_owned(),
                Self { path: credential[id.len() + 1..].to_owned(), stamp: stamp.to_owned(), time },
            )),
            [_, _, _, service, _] if service != "s3" => {
                Err(s3_error!(NotImplemented, "The only service is s3."))
            }
            _ => Err(malformed("credential")),
        }
    }

    pub(super) fn key(&self, secret: &str) -> hmac::Key {
        let key_of = |bytes: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, bytes);
        let first = key_of(format!("AWS4{secret}").as_bytes());
        self.path.split('/').fold(first, |key, part| key_of(hmac::sign(&key, part.as_bytes()).as_ref()))
    }

    fn text(&self, kind: &str, rest: &str) -> String {
        format!("{ALGORITHM}{kind}\n{}\n{}\n{rest}", self.stamp, self.path)
    }

    /// What is signed of a request, with its path in the standard form and as it was sent.
    fn texts(&self, (head, address): (&Head, &Address), names: &str, payload: &str) -> S3Result<Vec<String>> {
        let query = head.query.iter().filter(|(name, _)| name != "X-Amz-Signature");
        let mut query: Vec<_> = query.map(|(name, value)| [encode(name), encode(value)]).collect();
        let mut names: Vec<_> = names.split(';').collect();
        query.sort();
        names.sort_unstable();
        names.dedup();
        if address.is_in_host && !names.contains(&"host") {
            return Err(s3_error!(AccessDenied, "The header host is not signed."));
        }
        let mut rest = query.iter().map(|pair| pair.join("=")).collect::<Vec<_>>().join("&");
        for name in &names {
            let squeezed = |value| text_of(value).split_whitespace().collect::<Vec<_>>().join(" ");
            let values: Vec<_> = head.headers.get_all(*name).iter().map(squeezed).collect();
            rest.extend(["\n", name, ":", &values.join(",")]);
        }
        rest.extend(["\n\n", &names.join(";"), "\n", payload]);
        let mut paths = vec![encode_path(&decode(head.uri.path())?), head.uri.path().to_owned()];
        paths.dedup();
        Ok(paths
            .iter()
            .map(|path| self.text("", &hash(format!("{}\n{path}\n{rest}", head.method).as_bytes())))
            .collect())
    }
}

pub(super) fn of_header(
    header: &str,
    head: &Head,
    address: &Address,
    now: SystemTime,
) -> S3Result<Signature> {
    let (algorithm, fields) = header.split_once(' ').ok_or_else(|| malformed("algorithm"))?;
    let field = |name| {
        fields
            .split(',')
            .find_map(|field| field.trim().strip_prefix(name)?.strip_prefix('='))
            .ok_or_else(|| malformed(name))
    };
    let (id, scope) =
        Scope::parse(algorithm, field("Credential")?, head.header("x-amz-date").unwrap_or_default())?;
    if !(now - SKEW..=now + SKEW).contains(&scope.time) {
        return Err(skewed());
    }
    let payload = head.header("x-amz-content-sha256");
    let payload = payload
        .ok_or_else(|| s3_error!(InvalidRequest, "The request lacks the header x-amz-content-sha256."))?;
    let texts = scope.texts((head, address), field("SignedHeaders")?, payload)?;
    Ok(Signature { id, value: field("Signature")?.to_owned(), scope: Some(scope), texts })
}

pub(super) fn of_query(head: &Head, address: &Address, now: SystemTime) -> S3Result<Signature> {
    let field = |name| {
        head.parameter(name)
            .ok_or_else(|| s3_error!(AuthorizationQueryParametersError, "The presigned URL lacks {name}."))
    };
    let (id, scope) =
        Scope::parse(field("X-Amz-Algorithm")?, field("X-Amz-Credential")?, field("X-Amz-Date")?)?;
    if scope.time > now + SKEW {
        return Err(skewed());
    }
    if now.duration_since(scope.time).unwrap_or_default()
        >= Duration::from_secs(field("X-Amz-Expires")?.parse().unwrap_or(0))
    {
        return Err(expired());
    }
    let texts = scope.texts((head, address), field("X-Amz-SignedHeaders")?, "UNSIGNED-PAYLOAD")?;
    Ok(Signature { id, value: field("X-Amz-Signature")?.to_owned(), scope: Some(scope), texts })
}

impl Chain {
    /// `last` is the request's signature.
    pub(super) fn new(scope: Scope, secret: &str, last: String) -> Self {
        Self { key: scope.key(secret), scope, last }
    }

    pub(super) fn check_chunk(&mut self, sha256: &[u8], claimed: &str) -> S3Result {
        self.check("-PAYLOAD", &format!("{}\n{}", hash(b""), hex(sha256)), claimed)
    }

    pub(super) fn check_trailers(&mut self, lines: &str, claimed: &str) -> S3Result {
        self.check("-TRAILER", &hash(lines.as_bytes()), claimed)
    }

    fn check(&mut self, kind: &str, hashes: &str, claimed: &str) -> S3Result {
        self.last = sign(&self.key, &self.scope.text(kind, &format!("{}\n{hashes}", self.last)));
        if is_same(&self.last, claimed) { Ok(()) } else { Err(mismatch()) }
    }
}
