//! Uploads by HTML form. The fields come first and are held in memory; the file is streamed like the body of a PUT.

mod policy;

use crate::api::{Call, check_length};
use crate::auth::Signature;
use crate::digest::Verifier;
use crate::error::Result;
use crate::labels;
use crate::request::body::Body;
use crate::request::screen::check_supported;
use crate::request::{Head, document, encode, to_header};
use crate::store::Intake;
use bytes::Bytes;
use futures_util::stream;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{HeaderMap, StatusCode};
use multer::{Field, Multipart};
use policy::Policy;
use quick_xml::escape::partial_escape;
use s3s::dto::StreamingBlob;
use s3s::{HttpResponse, S3Error, S3Result, s3_error};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::SystemTime;

/// Bytes of all names and values before the file, as in S3.
const FIELDS_BYTES_MAX: usize = 20 << 10;
/// Most bytes that the parser gets before the file, behind it, or between two pieces of it.
const UNPARSED_BYTES_MAX: usize = 256 << 10;
const FIRST_STEP_BYTES: usize = 64 << 10;
const STEP_BYTES: usize = 256;

/// By their names in lower case.
type Fields = BTreeMap<String, String>;

/// A form that is read up to the bytes of its file.
pub(crate) struct Form {
    fields: Fields,
    /// Before the file's name was put in.
    given_key: String,
    file_name: String,
    file: File,
    /// Of the whole body.
    length: u64,
}

struct File {
    field: Field<'static>,
    rest: Multipart<'static>,
    unparsed: Arc<AtomicUsize>,
    received: u64,
}

fn too_many_fields() -> S3Error {
    s3_error!(MaxPostPreDataLengthExceededError, "A form's fields have at most {FIELDS_BYTES_MAX} bytes.")
}

fn not_one_file() -> S3Error {
    s3_error!(IncorrectNumberOfFilesInPostRequest, "A form has one field named file, which comes last.")
}

fn malformed(error: multer::Error) -> S3Error {
    match error {
        multer::Error::StreamReadFailed(cause) => match cause.downcast::<multer::Error>() {
            Ok(inner) => malformed(*inner),
            Err(cause) => crate::store::of_body(cause),
        },
        _ => s3_error!(MalformedPOSTRequest, "The body is no complete multipart/form-data."),
    }
}

/// The parser reads ahead each time that it is asked, so it gets the body in small steps.
fn parser(body: Body, boundary: String, unparsed: Arc<AtomicUsize>) -> Multipart<'static> {
    let steps =
        stream::try_unfold((body, Bytes::new(), unparsed), async |(mut body, mut frame, unparsed)| {
            tokio::task::yield_now().await;
            if frame.is_empty() {
                let Some(next) = body.next().await? else { return Ok(None) };
                frame = next;
            }
            let step = frame.split_to(frame.len().min(if unparsed.load(Relaxed) == 0 {
                FIRST_STEP_BYTES
            } else {
                STEP_BYTES
            }));
            if unparsed.fetch_add(step.len(), Relaxed) > UNPARSED_BYTES_MAX {
                return Err(too_many_fields());
            }
            Ok(Some((step, (body, frame, unparsed))))
        });
    Multipart::new(steps, boundary)
}

impl Form {
    pub(crate) async fn read(head: &Head, body: Body) -> S3Result<Self> {
        let boundary =
            multer::parse_boundary(head.header("content-type").unwrap_or_default()).map_err(malformed)?;
        let length =
            body.length.ok_or_else(|| s3_error!(MissingContentLength, "A form needs a Content-Length."))?;
        let (mut fields, mut bytes, unparsed) = (Fields::new(), 0, Arc::<AtomicUsize>::default());
        let mut rest = parser(body, boundary, unparsed.clone());
        let field = loop {
            let field = rest.next_field().await.map_err(malformed)?.ok_or_else(not_one_file)?;
            let name = field.name().unwrap_or_default().to_ascii_lowercase();
            if name == "file" {
                break field;
            }
            let value = field.bytes().await.map_err(malformed)?;
            bytes += name.len() + value.len();
            if bytes > FIELDS_BYTES_MAX {
                return Err(too_many_fields());
            }
            let value = String::from_utf8(value.into())
                .map_err(|_| s3_error!(InvalidArgument, "The field {name:?} is no UTF-8."))?;
            if fields.entry(name.clone()).or_insert_with(|| value.clone()) != &value {
                return Err(s3_error!(InvalidArgument, "The field {name:?} has two values."));
            }
        };
        let key = fields
            .get_mut("key")
            .ok_or_else(|| s3_error!(InvalidArgument, "A form needs the field key before its file."))?;
        let name = field.file_name().unwrap_or_default().rsplit(['/', '\\']).next().unwrap_or_default();
        if key.contains("${filename}") && !(1..=protocol::name::NAME_MAX).contains(&name.len()) {
            return Err(s3_error!(InvalidArgument, "The key needs a file with a name of 1 to 255 bytes."));
        }
        let given_key = std::mem::replace(key, key.replace("${filename}", name));
        let file_name = name[..name.floor_char_boundary(protocol::name::NAME_MAX)].to_owned();
        Ok(Self { fields, given_key, file_name, file: File { field, rest, unparsed, received: 0 }, length })
    }

    pub(crate) fn key(&self) -> &str {
        &self.fields["key"]
    }

    pub(crate) fn signature(&self) -> S3Result<Signature> {
        if !["policy", "signature", "x-amz-signature"].into_iter().any(|name| self.fields.contains_key(name))
        {
            return Err(s3_error!(
                AccessDenied,
                "A form must have a policy that is signed with an access key."
            ));
        }
        let missing = |name: &str| s3_error!(InvalidArgument, "The form lacks the field {name}.");
        Signature::of_form(|name| self.fields.get(name).map(String::as_str).ok_or_else(|| missing(name)))
    }

    /// Once its signature is verified.
    pub(crate) async fn store(mut self, mut call: Call, now: SystemTime) -> Result<HttpResponse> {
        let policy = Policy::parse(&self.fields["policy"])?;
        self.fields.insert("bucket".into(), call.address.bucket.clone());
        policy.check(&self.fields, &self.given_key, now)?;
        for (name, value) in &mut self.fields {
            if name == "content-disposition" || name.starts_with("x-amz-meta-") {
                *value = value.replace("${filename}", &self.file_name);
            }
        }
        self.key().clone_into(&mut call.address.key);
        let (url, headers) = (call.url(), headers(&self.fields)?);
        // No signature covers the request's own headers.
        call.head.headers = headers;
        // A visitor must not publish a page with scripts just by naming a file.
        if mime_guess::from_path(self.key()).first_raw().is_some_and(|media| media.ends_with("ml")) {
            call.head
                .headers
                .entry(CONTENT_TYPE)
                .or_insert(HeaderValue::from_static("application/octet-stream"));
        }
        let mut labels = labels::of_request(&call.head.headers)?;
        if let Some(tagging) = self.fields.get("tagging") {
            let tags = document::tags_in(&document::normalize(tagging.as_bytes())?, "TagSet")?;
            labels.tags = labels::check_tags(labels::pairs(
                tags.ok_or_else(|| s3_error!(MalformedXML, "The field tagging has no TagSet."))?,
            ))?;
        }
        let algorithm =
            call.head.header("x-amz-checksum-algorithm").map(crate::digest::Algorithm::named).transpose()?;
        let (most, verifier) = (
            check_length(self.length.min(*policy.lengths.end()))?,
            Verifier::new(&call.head.headers, algorithm)?,
        );
        call.check_acl().await?;
        let intake = Intake::at_most(self.file.into_stream(policy.lengths), most, verifier);
        let (digest, _) =
            call.bucket.put(call.address.key.clone(), intake, labels, call.condition()?).await?;
        Ok(success(&self.fields, &url, &format!("\"{}\"", digest.etag)))
    }
}

impl File {
    fn into_stream(self, lengths: RangeInclusive<u64>) -> StreamingBlob {
        let (least, most) = lengths.into_inner();
        let pieces = stream::try_unfold(self, move |mut file| async move {
            file.unparsed.store(0, Relaxed);
            let piece = file.field.chunk().await.map_err(malformed)?;
            file.received += piece.as_ref().map_or(0, |piece| piece.len() as u64);
            match piece {
                _ if file.received > most => {
                    Err(s3_error!(EntityTooLarge, "The form's policy allows at most {most} bytes."))
                }
                Some(piece) => Ok(Some((piece, file))),
                None if file.received < least => {
                    Err(s3_error!(EntityTooSmall, "The form's policy asks for at least {least} bytes."))
                }
                None => file.finish().await.map(|()| None),
            }
        });
        StreamingBlob::wrap(Box::pin(pieces))
    }

    /// Later fields, such as a button, mean nothing.
    async fn finish(mut self) -> S3Result {
        drop(self.field);
        while let Some(field) = self.rest.next_field().await.map_err(malformed)? {
            if field.name().is_some_and(|name| name.eq_ignore_ascii_case("file")) {
                return Err(not_one_file());
            }
        }
        Ok(())
    }
}

/// The fields that stand for the headers of a PUT.
fn headers(fields: &Fields) -> S3Result<HeaderMap> {
    let all = fields
        .iter()
        .map(|(name, value)| (if name == "acl" { "x-amz-acl" } else { name.as_str() }, value.as_str()));
    let is_header = |name: &str| {
        ["x-amz-", "content-", "cache-control", "expires", "if-"].iter().any(|start| name.starts_with(start))
    };
    all.filter(|(name, _)| is_header(name))
        .map(|field| check_supported(field).and_then(|()| to_header(field.0, field.1)))
        .collect()
}

fn success(fields: &Fields, url: &str, etag: &str) -> HttpResponse {
    let (bucket, key) = (&fields["bucket"], &fields["key"]);
    let is_url = |page: &&String| {
        ["http://", "https://"].iter().any(|scheme| page.starts_with(scheme))
            && !page.contains(char::is_control)
    };
    let redirect =
        fields.get("success_action_redirect").or(fields.get("redirect")).filter(is_url).map(|page| {
            let (page, fragment) = page.split_at(page.find('#').unwrap_or(page.len()));
            let mark = if page.contains('?') { '&' } else { '?' };
            format!(
                "{page}{mark}bucket={}&key={}&etag={}{fragment}",
                encode(bucket),
                encode(key),
                encode(etag)
            )
        });
    let (mut response, mut headers) =
        (HttpResponse::default(), vec![("etag", etag), ("location", redirect.as_deref().unwrap_or(url))]);
    *response.status_mut() = match fields.get("success_action_status").map(String::as_str) {
        _ if redirect.is_some() => StatusCode::SEE_OTHER,
        Some("200") => StatusCode::OK,
        Some("201") => StatusCode::CREATED,
        _ => StatusCode::NO_CONTENT,
    };
    if response.status() == StatusCode::CREATED {
        let parts = [("Location", url), ("Bucket", bucket), ("Key", key), ("ETag", etag)];
        let parts = parts.map(|(name, text)| format!("<{name}>{}</{name}>", partial_escape(text))).concat();
        *response.body_mut() =
            format!(r#"<?xml version="1.0" encoding="UTF-8"?><PostResponse>{parts}</PostResponse>"#).into();
        headers.push(("content-type", "application/xml"));
    }
    response.headers_mut().extend(headers.into_iter().flat_map(|(name, value)| to_header(name, value)));
    response
}
