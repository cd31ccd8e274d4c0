//! The ends of the certificates that the cluster does not renew. Pure.

use std::collections::BTreeMap;

/// The status warns for this many seconds before the certificate of a server or the authority ends.
pub(crate) const SERVER_WARNING_S: i64 = 90 * 86_400;
/// Most servers that the warning names.
const NAMED_MAX: usize = 8;

/// Seconds since 1970.
#[derive(Debug, Default)]
pub(crate) struct Lifetimes {
    pub(crate) authority: Option<i64>,
    /// This server still trusts its predecessor.
    pub(crate) is_rotating: bool,
    /// By the names of their certificates.
    pub(crate) servers: BTreeMap<String, i64>,
}

fn describe(end: i64, now: i64) -> String {
    if end < now { "has expired".into() } else { format!("expires within {} days", (end - now) / 86_400 + 1) }
}

impl Lifetimes {
    fn ending(&self, now: i64) -> (Option<i64>, Vec<(i64, &str)>) {
        let is_near = |end: &i64| end - now <= SERVER_WARNING_S;
        let servers =
            self.servers.iter().filter(|(_, end)| is_near(end)).map(|(name, end)| (*end, name.as_str()));
        (self.authority.filter(is_near), servers.collect())
    }

    /// How many certificates end soon.
    pub(crate) fn count_ending(&self, now: i64) -> usize {
        let (authority, servers) = self.ending(now);
        usize::from(authority.is_some()) + servers.len()
    }

    pub(crate) fn warnings(&self, now: i64) -> Vec<String> {
        let (authority, mut servers) = self.ending(now);
        servers.sort_unstable();
        let authority = authority.map(|end| {
            format!(
                "the certificate of the cluster's authority {}; replace it with 'zabfs cert rotate-ca'",
                describe(end, now)
            )
        });
        let more = (servers.len() > NAMED_MAX)
            .then(|| format!("the certificates of {} more servers expire soon", servers.len() - NAMED_MAX));
        let named = servers.iter().take(NAMED_MAX).map(|(end, name)| {
            format!(
                "the certificate {name} {}, and then its server makes no new connection: issue it again with \
                 'zabfs cert issue', and restart that server",
                describe(*end, now)
            )
        });
        let rotation = self.is_rotating.then(|| {
            "the old authority is still trusted: 'zabfs cert rotate-ca' finishes its rotation".to_owned()
        });
        rotation.into_iter().chain(authority).chain(named).chain(more).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400;

    #[test]
    fn warnings_begin_ninety_days_before_the_end_and_name_the_earliest() {
        let servers = (0..10).map(|number| (format!("data-{number}"), (109 - number) * DAY)).collect();
        let lifetimes = Lifetimes { authority: Some(200 * DAY), is_rotating: false, servers };
        assert_eq!([9, 10, 19, 110].map(|day| lifetimes.count_ending(day * DAY)), [0, 1, 10, 11]);
        let warnings = lifetimes.warnings(110 * DAY + 1);
        assert!(warnings[0].contains("authority expires within 90 days"), "{warnings:?}");
        assert!(warnings[1].starts_with("the certificate data-9 has expired"), "{warnings:?}");
        assert_eq!(warnings[9], "the certificates of 2 more servers expire soon");
    }
}
