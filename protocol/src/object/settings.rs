//! A bucket's settings: CORS, public reading, expiry and tags.

use super::lifecycle;
use serde::{Deserialize, Serialize};

/// The extended attribute of a bucket's directory that holds its settings. It is not listed, and cannot be set.
pub const SETTINGS_XATTR: &[u8] = b"system.zabfs.bucket";
/// Most bytes of that attribute.
pub const SETTINGS_BYTES_MAX: usize = 64 << 10;

/// All settings of a bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The first rule that matches a request applies.
    pub cors: Vec<CorsRule>,
    /// What anonymous callers may read.
    pub policy: Option<Policy>,
    /// When objects and uploads expire.
    pub lifecycle: Vec<lifecycle::Rule>,
    /// Tags.
    pub tags: Vec<(String, String)>,
}

/// A new value for one field of [`Settings`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each is named after its field")]
pub enum Setting {
    Cors(Vec<CorsRule>),
    Policy(Option<Policy>),
    Lifecycle(Vec<lifecycle::Rule>),
    Tags(Vec<(String, String)>),
}

impl Settings {
    /// Replaces one field.
    pub fn set(&mut self, setting: Setting) {
        match setting {
            Setting::Cors(rules) => self.cors = rules,
            Setting::Policy(policy) => self.policy = policy,
            Setting::Lifecycle(rules) => self.lifecycle = rules,
            Setting::Tags(tags) => self.tags = tags,
        }
    }

    /// The settings for a copy of the bucket, which is not public and does not expire.
    #[must_use]
    pub fn for_copy(mut self) -> Self {
        self.lifecycle.iter_mut().for_each(|rule| rule.is_enabled = false);
        Self { policy: None, ..self }
    }
}

/// Requests that pages of other origins may make.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CorsRule {
    /// For people.
    pub id: Option<String>,
    /// Each has at most one `*`.
    pub origins: Vec<String>,
    /// HTTP methods.
    pub methods: Vec<String>,
    /// Headers of requests. Each has at most one `*`.
    pub headers: Vec<String>,
    /// Headers of responses that the page may read.
    pub exposed: Vec<String>,
    /// How many seconds a browser may keep the answer to a preflight request.
    pub max_age: Option<u32>,
}

/// What anonymous callers may read. A pattern is a text, or a prefix and a `*`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// The JSON that the other fields were taken from.
    pub document: String,
    /// Patterns of the keys that they may get.
    pub keys: Vec<String>,
    /// Patterns of the prefixes that they may list.
    pub listings: Vec<String>,
    /// They may ask for the bucket's region.
    pub shows_location: bool,
    /// The bucket that it names, which the leader sets. It allows nothing under another name.
    pub bucket: String,
}

fn any_matches(patterns: &[String], text: &str) -> bool {
    patterns
        .iter()
        .any(|pattern| pattern.strip_suffix('*').map_or(pattern == text, |prefix| text.starts_with(prefix)))
}

impl Policy {
    /// Whether they may get this key.
    pub fn allows_get(&self, key: &str) -> bool {
        any_matches(&self.keys, key)
    }

    /// Whether they may list with this prefix.
    pub fn allows_list(&self, prefix: &str) -> bool {
        any_matches(&self.listings, prefix)
    }
}
