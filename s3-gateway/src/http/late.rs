//! Responses that begin before their result is known, as S3's do, so that clients outlast a long copy.

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use s3s::HttpResponse;
use s3s::dto::StreamingBlob;
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::timeout;

/// A call that copies bytes begins its response after this long.
pub(super) const QUIET_MAX: Duration = Duration::from_secs(10);
const SPACE_INTERVAL: Duration = Duration::from_secs(1);
const DECLARATION: &str = r#"<?xml version="1.0" encoding="UTF-8"?>"#;

/// Whether clients look for an error in the body of this call's status 200.
pub(super) fn may_be_late(operation: &str) -> bool {
    matches!(operation, "copy_object" | "upload_part_copy" | "complete_multipart_upload")
}

/// Status 200, then spaces, and then the document of `result`.
pub(super) fn response(
    result: impl Future<Output = HttpResponse> + Unpin + Send + Sync + 'static,
) -> HttpResponse {
    let rest = stream::unfold(Some(result), async |result| {
        let mut result = result?;
        Some(match timeout(SPACE_INTERVAL, &mut result).await {
            Ok(response) => (ending(&response), None),
            Err(_) => (Bytes::from_static(b" "), Some(result)),
        })
    });
    let parts = stream::iter([Bytes::from_static(DECLARATION.as_bytes())]).chain(rest);
    let mut response =
        HttpResponse::new(StreamingBlob::wrap(Box::pin(parts.map(Ok::<_, Infallible>))).into());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/xml"));
    response
}

/// Every failure is an `InternalError` here: Arrow's `object_store` takes a copy that ends with another code for a success.
fn ending(response: &HttpResponse) -> Bytes {
    let document = response.body().bytes().unwrap_or_default();
    if response.status().is_success() {
        return document.slice_ref(document.strip_prefix(DECLARATION.as_bytes()).unwrap_or(&document));
    }
    let document = String::from_utf8_lossy(&document);
    let text_of = |name: &str| {
        let rest = document.split_once(&format!("<{name}>")).map_or("", |(_, rest)| rest);
        rest.split('<').next().unwrap_or_default()
    };
    let (code, message) = (text_of("Code"), text_of("Message"));
    format!("<Error><Code>InternalError</Code><Message>{code}: {message}</Message></Error>").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_failure_is_an_internal_error_that_names_its_cause() {
        let refusal = s3s::s3_error!(PreconditionFailed, "a < b").to_http_response().expect("it serializes");
        assert_eq!(
            ending(&refusal),
            "<Error><Code>InternalError</Code><Message>PreconditionFailed: a &lt; b</Message></Error>"
        );
    }
}
