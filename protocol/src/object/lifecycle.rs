//! When objects and uploads expire. Times are seconds since the epoch.

use serde::{Deserialize, Serialize};

/// The length of a day. Tests use shorter ones.
pub const DAY_SECONDS: u32 = 24 * 3600;

/// One lifecycle rule. It names the objects that meet all of its conditions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rule {
    /// Unique in its bucket.
    pub id: String,
    /// Otherwise it names nothing.
    pub is_enabled: bool,
    /// How the conditions were written, since clients compare what they read back.
    pub form: Form,
    /// The key begins with this.
    pub prefix: Option<String>,
    /// The object has all of these.
    pub tags: Vec<(String, String)>,
    /// It has more bytes than this.
    pub larger_than: Option<u64>,
    /// It has fewer bytes than this.
    pub smaller_than: Option<u64>,
    /// When it is deleted.
    pub expiration: Option<Expiration>,
    /// After how many days an unfinished upload is aborted.
    pub upload_days: Option<u32>,
}

/// The XML element that holds a rule's conditions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each is named after its element")]
pub enum Form {
    #[default]
    Rule,
    Filter,
    And,
}

/// When an object is deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expiration {
    /// At the first midnight at which it is older than this.
    Days(u32),
    /// From this time on, whatever its age.
    Date(i64),
    /// Never. The flag is about delete markers, which only versioned buckets have.
    DeleteMarkers(bool),
}

/// What rules ask of an object.
#[derive(Clone, Copy, Debug)]
pub struct Subject<'a> {
    key: &'a str,
    size: u64,
    tags: Option<&'a [(String, String)]>,
    changed: i64,
}

impl<'a> Subject<'a> {
    /// Without `tags`, it is taken to have those that a rule asks for. Its age counts from `changed`.
    pub fn new(key: &'a str, size: u64, tags: Option<&'a [(String, String)]>, changed: i64) -> Self {
        Self { key, size, tags, changed }
    }

    /// When it expires, and by which rule.
    pub fn expiry(self, rules: &[Rule], day_seconds: u32) -> Option<(i64, &Rule)> {
        let time = |rule: &Rule| match rule.expiration? {
            Expiration::Days(days) => Some(midnight_after(self.changed, days, day_seconds)),
            Expiration::Date(date) => Some(date),
            Expiration::DeleteMarkers(_) => None,
        };
        let naming = rules.iter().filter(|rule| self.is_named_by(rule));
        naming.filter_map(|rule| Some((time(rule)?, rule))).min_by_key(|(time, _)| *time)
    }

    fn is_named_by(self, rule: &Rule) -> bool {
        rule.covers(self.key)
            && self.tags.is_none_or(|tags| rule.tags.iter().all(|tag| tags.contains(tag)))
            && rule.larger_than.is_none_or(|bound| self.size > bound)
            && rule.smaller_than.is_none_or(|bound| self.size < bound)
    }
}

impl Rule {
    fn covers(&self, key: &str) -> bool {
        self.is_enabled && key.starts_with(self.prefix.as_deref().unwrap_or_default())
    }

    /// When it aborts an upload of `key`.
    pub fn upload_expiry(&self, key: &str, started: i64, day_seconds: u32) -> Option<i64> {
        self.upload_days.filter(|_| self.covers(key)).map(|days| midnight_after(started, days, day_seconds))
    }
}

fn midnight_after(start: i64, days: u32, day_seconds: u32) -> i64 {
    let day = i64::from(day_seconds.max(1));
    start.div_euclid(day).saturating_add(i64::from(days) + 1).saturating_mul(day)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_expires_only_if_every_condition_holds() {
        let tags = [("kind".to_owned(), "log".to_owned())];
        let rule = Rule {
            is_enabled: true,
            prefix: Some("a/".into()),
            tags: tags.to_vec(),
            larger_than: Some(1),
            smaller_than: Some(3),
            expiration: Some(Expiration::Days(2)),
            ..Rule::default()
        };
        let rules = [Rule { expiration: Some(Expiration::Date(0)), ..Rule::default() }, rule];
        let expiry = |subject: Subject<'_>| subject.expiry(&rules, 100).map(|(time, _)| time);
        let named = Subject::new("a/b", 2, Some(&tags), 150);
        assert_eq!(expiry(named), Some(400));
        assert_eq!(expiry(Subject { changed: i64::MAX, ..named }), Some(i64::MAX));
        for other in [
            Subject { key: "ab", ..named },
            Subject { size: 1, ..named },
            Subject { size: 3, ..named },
            Subject { tags: Some(&[]), ..named },
        ] {
            assert_eq!(expiry(other), None, "{other:?}");
        }
    }
}
