//! Conditional requests and ranges. Pure.

use super::time;
use crate::request::to_header;
use hyper::HeaderMap;
use hyper::header::{IF_MATCH, IF_NONE_MATCH, IF_RANGE};
use protocol::object::{Condition, Object};
use s3s::dto::{self, Timestamp, TimestampFormat};
use s3s::{S3Result, s3_error};
use std::ops::Range;

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default().trim())
}

fn last_modified(object: &Object) -> Timestamp {
    time(protocol::Timestamp { nanoseconds: 0, ..object.mtime })
}

/// The condition for one ETag, or `*`.
pub(super) fn matching(etag: &str) -> Condition {
    if etag == "*" { Condition::Present } else { Condition::Matches(etag.trim_matches('"').to_owned()) }
}

/// The condition of a request that replaces or deletes an object.
pub(super) fn of_change(headers: &HeaderMap) -> S3Result<Condition> {
    if let Some(name) =
        ["if-unmodified-since", "content-range"].into_iter().find(|name| headers.contains_key(*name))
    {
        return Err(s3_error!(NotImplemented, "A change cannot have the header {name}."));
    }
    match (text(headers, IF_MATCH.as_str()), text(headers, IF_NONE_MATCH.as_str())) {
        (None, None) => Ok(Condition::Always),
        (None, Some("*")) => Ok(Condition::Absent),
        (Some(etag), None) if !etag.contains(',') => Ok(matching(etag)),
        _ => Err(s3_error!(
            NotImplemented,
            "A change takes either If-Match with one ETag, or If-None-Match: *."
        )),
    }
}

/// Checks the four conditional headers, whose names begin with `prefix`, in the order of RFC 9110.
pub(super) fn check_read(headers: &HeaderMap, prefix: &str, object: &Object) -> S3Result {
    let header = |name: &str| text(headers, &format!("{prefix}{name}"));
    let is_listed = |list: &str| {
        list.split(',')
            .map(|one| one.trim().trim_start_matches("W/").trim_matches('"'))
            .any(|one| one == "*" || one == object.digest.etag)
    };
    let is_newer =
        |name| Some(last_modified(object) > Timestamp::parse(TimestampFormat::HttpDate, header(name)?).ok()?);
    let holds = header("if-match").map_or_else(|| is_newer("if-unmodified-since") != Some(true), is_listed);
    let is_known =
        header("if-none-match").map_or_else(|| is_newer("if-modified-since") == Some(false), is_listed);
    if !holds || (is_known && !prefix.is_empty()) {
        return Err(s3_error!(PreconditionFailed, "A condition of the request does not hold."));
    }
    if is_known { Err(s3_error!(NotModified)) } else { Ok(()) }
}

/// The bytes that a read asks for; `None` for all.
pub(super) fn range(headers: &HeaderMap, part: Option<i32>, object: &Object) -> S3Result<Option<Range<u64>>> {
    let is_current = |validator: &str| {
        validator.trim_matches('"') == object.digest.etag
            || Timestamp::parse(TimestampFormat::HttpDate, validator)
                .is_ok_and(|date| date == last_modified(object))
    };
    // HTTP lets a server ignore ranges that it does not understand.
    match (text(headers, "range").and_then(|range| dto::Range::parse(range).ok()), part) {
        (Some(_), Some(_)) => {
            Err(s3_error!(InvalidRequest, "A request has either a range or a part number."))
        }
        (Some(range), None) if text(headers, IF_RANGE.as_str()).is_none_or(is_current) => {
            let found = range.check(object.size).ok().filter(|range| !range.is_empty());
            found.map(Some).ok_or_else(|| {
                let mut error =
                    s3_error!(InvalidRange, "The range lies beyond the object's {} bytes.", object.size);
                let headers = [
                    to_header("content-range", &format!("bytes */{}", object.size)),
                    to_header("content-type", "application/xml"),
                ];
                error.set_headers(headers.into_iter().flatten().collect());
                error
            })
        }
        (_, None) => Ok(None),
        (None, Some(1)) if object.digest.parts.is_empty() => Ok(None),
        (None, Some(number)) => {
            let found = part_range(&object.digest.parts, number).filter(|range| range.end <= object.size);
            found.map(Some).ok_or_else(|| s3_error!(InvalidPart, "The object has no part {number}."))
        }
    }
}

fn part_range(runs: &[(u32, u64)], number: i32) -> Option<Range<u64>> {
    let (mut before, mut start) = (u64::try_from(number).ok()?.checked_sub(1)?, 0_u64);
    for &(count, size) in runs {
        start = start.checked_add(before.min(count.into()).checked_mul(size)?)?;
        match before.checked_sub(count.into()) {
            Some(rest) => before = rest,
            None => return Some(start..start.checked_add(size)?),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_found_in_their_runs() {
        let found = [0, 1, 2, 3, 4].map(|number| part_range(&[(2, 10), (1, 3)], number));
        assert_eq!(found, [None, Some(0..10), Some(10..20), Some(20..23), None]);
    }
}
