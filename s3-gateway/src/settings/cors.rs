//! Requests from pages of other origins.

use crate::error::custom;
use crate::request::{Head, to_header};
use hyper::header::HeaderName;
use hyper::{HeaderMap, Method, StatusCode};
use protocol::object::settings::CorsRule;
use s3s::dto::CORSRule;
use s3s::{HttpResponse, S3Result, s3_error};

/// As in S3.
const RULES_MAX: usize = 100;
const METHODS: [&str; 5] = ["GET", "PUT", "POST", "DELETE", "HEAD"];
/// Of the rule for buckets without any. Browsers ignore the `*` for requests with cookies.
const DEFAULT_EXPOSED: [&str; 6] =
    ["ETag", "Location", "Content-Range", "Accept-Ranges", "x-amz-request-id", "*"];
const DEFAULT_MAX_AGE: u32 = 600;
const ASKED_METHOD: &str = "access-control-request-method";

pub(crate) fn parse(rules: Vec<CORSRule>) -> S3Result<Vec<CorsRule>> {
    if !(1..=RULES_MAX).contains(&rules.len()) {
        return Err(s3_error!(MalformedXML, "A bucket has 1 to {RULES_MAX} CORS rules."));
    }
    rules.into_iter().map(parse_rule).collect()
}

fn parse_rule(given: CORSRule) -> S3Result<CorsRule> {
    super::check_id(given.id.as_deref())?;
    let trimmed = |list: Vec<String>| list.iter().map(|text| text.trim().to_owned()).collect();
    let mut rule = CorsRule {
        id: given.id,
        origins: trimmed(given.allowed_origins),
        methods: trimmed(given.allowed_methods),
        headers: trimmed(given.allowed_headers.unwrap_or_default()),
        exposed: trimmed(given.expose_headers.unwrap_or_default()),
        ..CorsRule::default()
    };
    let max_age = given.max_age_seconds.map(u32::try_from).transpose();
    rule.max_age = max_age.map_err(|_| s3_error!(MalformedXML, "MaxAgeSeconds cannot be negative."))?;
    let is_pattern = |text: &String| {
        !text.is_empty() && text.matches('*').count() <= 1 && !text.contains(char::is_control)
    };
    if !rule.methods.iter().all(|method| METHODS.contains(&method.as_str())) {
        Err(s3_error!(InvalidRequest, "The methods of CORS rules are {}.", METHODS.join(", ")))
    } else if !rule.origins.iter().chain(&rule.headers).all(is_pattern) {
        Err(s3_error!(InvalidRequest, "An allowed origin or header is a text with at most one *."))
    } else if rule.exposed.iter().any(|name| HeaderName::try_from(name).is_err()) {
        Err(s3_error!(InvalidRequest, "Each ExposeHeader is the name of one header."))
    } else {
        Ok(rule)
    }
}

pub(crate) fn show(rule: CorsRule) -> CORSRule {
    CORSRule {
        allowed_headers: Some(rule.headers),
        allowed_methods: rule.methods,
        allowed_origins: rule.origins,
        expose_headers: Some(rule.exposed),
        id: rule.id,
        max_age_seconds: rule.max_age.map(|seconds| seconds as i32),
    }
}

fn matching<'a>(patterns: &'a [String], text: &str) -> Option<&'a String> {
    let text = text.to_ascii_lowercase();
    patterns.iter().find(|pattern| match pattern.to_ascii_lowercase().split_once('*') {
        Some((start, end)) => text.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => pattern.eq_ignore_ascii_case(&text),
    })
}

fn default_rule(origins: &[String]) -> CorsRule {
    CorsRule {
        origins: origins.to_vec(),
        methods: METHODS.map(String::from).into(),
        headers: vec!["*".into()],
        exposed: DEFAULT_EXPOSED.map(String::from).into(),
        max_age: Some(DEFAULT_MAX_AGE),
        ..CorsRule::default()
    }
}

/// The headers that let the request's page read the response; none if no rule allows that.
pub(crate) fn headers(rules: &[CorsRule], default_origins: &[String], head: &Head) -> HeaderMap {
    let (origin, method) = (
        head.header("origin").unwrap_or_default(),
        head.header(ASKED_METHOD).unwrap_or(head.method.as_str()),
    );
    let asked = head.header("access-control-request-headers").unwrap_or_default().to_ascii_lowercase();
    let asked: Vec<_> = asked.split(',').map(str::trim).filter(|name| !name.is_empty()).take(256).collect();
    let default = rules.is_empty().then(|| default_rule(default_origins));
    let found = rules.iter().chain(&default).find_map(|rule| {
        let pattern =
            matching(&rule.origins, origin).filter(|_| rule.methods.iter().any(|own| own == method))?;
        asked.iter().all(|name| matching(&rule.headers, name).is_some()).then_some((rule, pattern == "*"))
    });
    let Some((rule, is_for_all)) = found else { return HeaderMap::new() };
    let all = [
        ("access-control-allow-origin", if is_for_all { "*" } else { origin }),
        ("access-control-allow-credentials", if is_for_all { "" } else { "true" }),
        ("access-control-allow-methods", &rule.methods.join(", ")),
        ("access-control-allow-headers", &asked.join(", ")),
        ("access-control-expose-headers", &rule.exposed.join(", ")),
        ("access-control-max-age", &rule.max_age.map(|seconds| seconds.to_string()).unwrap_or_default()),
        (
            "vary",
            if head.method == Method::OPTIONS {
                "Origin, Access-Control-Request-Headers, Access-Control-Request-Method"
            } else {
                ""
            },
        ),
    ];
    all.into_iter()
        .filter(|(_, value)| !value.is_empty())
        .flat_map(|(name, value)| to_header(name, value))
        .collect()
}

/// The answer to OPTIONS, which is never authenticated: a signature in its query is that of the request to come.
pub(crate) fn preflight(head: &Head, granted: &HeaderMap) -> S3Result<HttpResponse> {
    if head.header("origin").and(head.header(ASKED_METHOD)).is_none() {
        Err(custom(
            "BadRequest",
            StatusCode::BAD_REQUEST,
            "OPTIONS needs the headers Origin and Access-Control-Request-Method.",
        ))
    } else if granted.is_empty() {
        Err(custom(
            "AccessForbidden",
            StatusCode::FORBIDDEN,
            "No CORS rule of the bucket allows this origin, method and headers.",
        ))
    } else {
        Ok(HttpResponse::default())
    }
}
