//! What is known of a request, for its response, the metrics and the access log.

use super::Front;
use crate::request::address::Address;
use crate::request::{Head, encode_path};
use hyper::header::CONTENT_LENGTH;
use hyper::{HeaderMap, Method};
use s3s::HttpResponse;
use std::io::Write as _;
use std::net::SocketAddr;
use std::time::{Instant, SystemTime};

pub(super) struct Record {
    id: u64,
    peer: SocketAddr,
    method: Method,
    began: Instant,
    pub(super) operation: &'static str,
    pub(super) address: Address,
    /// The id of the access key that has signed it.
    pub(super) caller: Option<String>,
    /// Headers for any response to it.
    pub(super) cors: HeaderMap,
}

impl Record {
    pub(super) fn new(id: u64, peer: SocketAddr, head: &Head) -> Self {
        let (address, caller, cors) = Default::default();
        Self {
            id,
            peer,
            method: head.method.clone(),
            began: Instant::now(),
            operation: "other",
            address,
            caller,
            cors,
        }
    }

    pub(super) fn id(&self) -> String {
        format!("{:016X}", self.id)
    }

    pub(super) fn finish(self, front: &Front, response: HttpResponse) -> HttpResponse {
        let length = response.headers().get(CONTENT_LENGTH).filter(|_| self.method == Method::GET);
        let length = length.and_then(|value| value.to_str().ok()?.parse().ok());
        let sent = length.or(response.body().bytes().map(|bytes| bytes.len() as u64)).unwrap_or(0);
        if front.options.access_log {
            self.log(response.status().as_u16(), sent);
        }
        let mut counts = front.stats.counts();
        counts.requests.record(self.operation, self.began.elapsed(), 0);
        *counts.responses.entry(response.status().as_u16()).or_default() += 1;
        counts.sent_bytes += sent;
        response
    }

    /// It has neither the query nor the headers, and so no signature.
    fn log(&self, status: u16, sent: u64) {
        let line = serde_json::json!({
            "time": humantime::format_rfc3339_millis(SystemTime::now()).to_string(),
            "request_id": self.id(),
            "peer": self.peer,
            "access_key": self.caller,
            "method": self.method.as_str(),
            "operation": self.operation,
            "bucket": encode_path(&self.address.bucket),
            "key": encode_path(&self.address.key),
            "status": status,
            "sent_bytes": sent,
            "seconds": self.began.elapsed().as_secs_f64(),
        });
        // A full disk is no reason to fail the request.
        let _ = writeln!(std::io::stdout().lock(), "{line}");
    }
}
