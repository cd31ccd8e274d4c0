//! What a request says, before anything is done about it.
//!
//! | module | job |
//! |---|---|
//! | `address` | its bucket and key, from its host and path |
//! | `operation` | the call that it makes, and the parameters which that allows |
//! | `screen` | headers that would be misunderstood |
//! | `body`, `document` | its bytes; XML |

pub(crate) mod address;
pub(crate) mod body;
pub(crate) mod document;
pub(crate) mod operation;
pub mod screen;

use hyper::header::{HeaderName, HeaderValue};
use hyper::{HeaderMap, Method, Uri};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use s3s::{S3Result, s3_error};
use std::borrow::Cow;

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
const RESERVED_IN_PATHS: &AsciiSet = &RESERVED.remove(b'/');
/// The SDK for JavaScript presigns every PUT with the CRC32 of an empty body.
const IGNORED_PARAMETERS: [&str; 2] = ["x-amz-checksum-crc32", "x-amz-sdk-checksum-algorithm"];

/// A request without its body.
#[derive(Clone, Default)]
pub(crate) struct Head {
    pub(crate) method: Method,
    pub(crate) uri: Uri,
    /// Decoded.
    pub(crate) query: Vec<(String, String)>,
    pub(crate) headers: HeaderMap,
}

impl Head {
    pub(crate) fn new(method: Method, uri: Uri, headers: HeaderMap) -> Self {
        let query = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()).into_owned().collect();
        Self { method, uri, query, headers }
    }

    pub(crate) fn parameter(&self, name: &str) -> Option<&str> {
        self.query.iter().find(|(own, _)| own == name).map(|(_, value)| value.as_str())
    }

    /// A value that is no UTF-8 counts as empty.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| str::from_utf8(value.as_bytes()).unwrap_or_default())
    }

    /// Presigned URLs carry `x-amz-` headers as parameters. The signature must cover them.
    pub(crate) fn adopt_parameters(&mut self) -> S3Result {
        for (name, value) in &self.query {
            let name = name.to_ascii_lowercase();
            if name.starts_with("x-amz-") && !IGNORED_PARAMETERS.contains(&name.as_str()) {
                let (name, value) = to_header(&name, value)?;
                self.headers.entry(name).or_insert(value);
            }
        }
        Ok(())
    }
}

pub(crate) fn to_header(name: &str, value: &str) -> S3Result<(HeaderName, HeaderValue)> {
    let header = HeaderName::try_from(name).ok().zip(HeaderValue::from_bytes(value.as_bytes()).ok());
    header.ok_or_else(|| s3_error!(InvalidArgument, "{name:?} or its value cannot be an HTTP header."))
}

/// Node.js and Python send text as Latin-1 where they can.
pub(crate) fn text_of(value: &HeaderValue) -> Cow<'_, str> {
    str::from_utf8(value.as_bytes())
        .map_or_else(|_| value.as_bytes().iter().copied().map(char::from).collect(), Cow::from)
}

pub(crate) fn encode(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}

pub(crate) fn encode_path(text: &str) -> String {
    utf8_percent_encode(text, RESERVED_IN_PATHS).to_string()
}

pub(crate) fn decode(text: &str) -> S3Result<Cow<'_, str>> {
    percent_decode_str(text).decode_utf8().map_err(|_| s3_error!(InvalidURI, "The path is no UTF-8."))
}

#[cfg(test)]
impl Head {
    /// From `METHOD TARGET`, and a header on each further line.
    pub(crate) fn parse(text: &str) -> Self {
        let mut lines = text.lines();
        let (method, target) = lines.next().and_then(|line| line.split_once(' ')).expect("a request line");
        let headers =
            lines.filter_map(|line| line.split_once(": ")).flat_map(|(name, value)| to_header(name, value));
        Self::new(method.parse().expect("a method"), target.parse().expect("a target"), headers.collect())
    }
}
