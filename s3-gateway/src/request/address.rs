//! The bucket and key that a request names by its host and path. Pure.

use super::operation::is_about_bucket;
use super::{Head, decode};
use protocol::object::key::is_bucket_name;
use s3s::{S3Result, s3_error};
use std::net::Ipv4Addr;

/// What a host name says.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Host {
    /// Nothing: the path begins with the bucket.
    Plain,
    /// Likewise, although its first label, which is this, could be meant as a bucket.
    Foreign(String),
    Bucket(String),
    /// This bucket if it exists, and otherwise nothing.
    Local(String),
}

/// Each part may be empty.
#[derive(Clone, Debug, Default)]
pub(crate) struct Address {
    pub(crate) bucket: String,
    pub(crate) key: String,
    pub(crate) is_in_host: bool,
}

impl Host {
    pub(crate) fn of(head: &Head, domains: &[String]) -> S3Result<Self> {
        let given = head.header("host").unwrap_or_default().to_ascii_lowercase();
        // What is left of an IPv6 address has no dot.
        let name = given.split(':').next().unwrap_or_default().trim_end_matches('.');
        let Some((label, _)) = name.split_once('.') else { return Ok(Self::Plain) };
        if name.parse::<Ipv4Addr>().is_ok() || domains.iter().any(|domain| domain == name) {
            return Ok(Self::Plain);
        }
        let below = |domain: &str| name.strip_suffix(domain)?.strip_suffix('.').map(str::to_owned);
        if let Some(bucket) = domains.iter().filter_map(|domain| below(domain)).min_by_key(String::len) {
            return Ok(Self::Bucket(bucket));
        }
        let may_be_path_style = domains.is_empty() && !(head.uri.path() == "/" && is_about_bucket(head));
        match (below("localhost"), may_be_path_style) {
            (Some(bucket), true) => Ok(Self::Local(bucket)),
            (Some(bucket), false) => Ok(Self::Bucket(bucket)),
            (None, true) => Ok(Self::Foreign(label.to_owned())),
            (None, false) => Err(s3_error!(
                InvalidRequest,
                "The host {name} is in none of the gateway's domains. Start the gateway with --domain, or let the client use path style."
            )),
        }
    }
}

impl Address {
    pub(crate) fn new(in_host: Option<String>, path: &str) -> S3Result<Self> {
        let path = decode(
            path.strip_prefix('/').ok_or_else(|| s3_error!(InvalidURI, "The path begins with a slash."))?,
        )?;
        let (bucket, key) = match &in_host {
            Some(bucket) => (bucket.as_str(), &*path),
            None if path.is_empty() => return Ok(Self::default()),
            None => path.split_once('/').unwrap_or((&path, "")),
        };
        if !is_bucket_name(bucket) {
            return Err(s3_error!(
                InvalidBucketName,
                "A bucket's name has 1 to 255 bytes, and does not begin with a dot."
            ));
        }
        Ok(Self { bucket: bucket.to_owned(), key: key.to_owned(), is_in_host: in_host.is_some() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(request: &str, name: &str, domains: &[String]) -> Option<Host> {
        Host::of(&Head::parse(&format!("{request}\nhost: {name}")), domains).ok()
    }

    #[test]
    fn the_longest_domain_is_stripped_and_other_hosts_are_refused() {
        let domains = ["example.org".to_owned(), "s3.example.org".to_owned()];
        assert_eq!(host("GET /k", "A.b.s3.example.org.:9000", &domains), Some(Host::Bucket("a.b".into())));
        for name in ["s3.example.org:1", "10.0.0.1:9000", "[::ffff:10.0.0.1]:9000", "gateway", ""] {
            assert_eq!(host("GET /k", name, &domains), Some(Host::Plain), "{name}");
        }
        assert_eq!(host("GET /k", "a.notexample.org", &domains), None);
    }

    #[test]
    fn without_domains_path_style_works_under_any_name() {
        assert_eq!(host("PUT /b/k", "s3.example.org", &[]), Some(Host::Foreign("s3".into())));
        assert_eq!(host("GET /?prefix=a", "s3.localhost", &[]), Some(Host::Local("s3".into())));
        assert_eq!(host("PUT /", "new.localhost", &[]), Some(Host::Bucket("new".into())));
        assert_eq!(host("GET /?list-type=2", "b.example.org", &[]), None);
    }
}
