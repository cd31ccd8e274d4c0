//! The credentials of S3 clients.

use serde::{Deserialize, Serialize};

/// Most access keys of a cluster.
pub const ACCESS_KEYS_MAX: usize = 4096;
const NAME_BYTES_MAX: usize = 128;
const BUCKETS_MAX: usize = 256;
const EXEMPT_MAX: usize = 32;

/// An access key. It never changes.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessKey {
    /// For people; unique.
    pub name: String,
    /// What requests name it by.
    pub id: String,
    /// What they are signed with.
    pub secret: String,
    /// The only buckets that it opens. With none it opens all, and may make more.
    pub buckets: Vec<String>,
    /// It changes nothing.
    pub read_only: bool,
    /// The user and group of new files.
    pub owner: (u32, u32),
}

impl std::fmt::Debug for AccessKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AccessKey").field("name", &self.name).field("id", &self.id).finish_non_exhaustive()
    }
}

/// What an imported or append-only key has beside its [`AccessKey`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyTerms {
    /// A random number, which tells the key from a deleted one with the same id.
    pub generation: u64,
    /// It replaces, labels and deletes only keys with one of these prefixes, and changes no setting.
    pub append_only: Option<Vec<String>>,
}

impl KeyTerms {
    /// Whether it must leave an object with this key as it is.
    pub fn protects(&self, key: &str) -> bool {
        self.append_only.as_ref().is_some_and(|exempt| !exempt.iter().any(|prefix| key.starts_with(prefix)))
    }

    /// # Errors
    /// A sentence that says what is wrong with them, or with the id of their key.
    pub fn check(&self, key: &AccessKey) -> Result<(), String> {
        if !key.id.bytes().all(|byte| byte.is_ascii_graphic() && !b"/,".contains(&byte)) {
            return Err("an access key's id is ASCII without spaces, slashes and commas".to_owned());
        }
        let (exempt, most) = (self.append_only.as_deref().unwrap_or_default(), super::key::KEY_BYTES_MAX);
        if exempt.len() > EXEMPT_MAX || exempt.iter().any(|prefix| !(1..=most).contains(&prefix.len())) {
            return Err(format!("an access key exempts at most {EXEMPT_MAX} prefixes of 1 to {most} bytes"));
        }
        Ok(())
    }
}

impl AccessKey {
    /// How a [`Context`](super::Context) names it. So a gateway that does not know of terms cannot use a key that has them.
    pub fn credential(&self, terms: Option<&KeyTerms>) -> String {
        terms.map_or_else(|| self.id.clone(), |terms| format!("{}/{}", self.id, terms.generation))
    }

    /// Whether it may read the bucket.
    pub fn opens(&self, bucket: &str) -> bool {
        self.buckets.is_empty() || self.buckets.iter().any(|own| own == bucket)
    }

    /// # Errors
    /// A sentence that says which field is out of bounds.
    pub fn check(&self) -> Result<(), String> {
        let is_short = |text: &String| (1..=NAME_BYTES_MAX).contains(&text.len());
        if ![&self.name, &self.id, &self.secret].into_iter().all(is_short) {
            return Err(format!("an access key's name, id and secret have 1 to {NAME_BYTES_MAX} bytes"));
        }
        if self.buckets.len() > BUCKETS_MAX {
            return Err(format!("an access key names at most {BUCKETS_MAX} buckets"));
        }
        match self.buckets.iter().find(|bucket| !super::key::is_bucket_name(bucket)) {
            Some(bad) => Err(format!(
                "'{}' is no bucket's name: that has no slash and does not begin with a dot",
                crate::text::escape(bad)
            )),
            None => Ok(()),
        }
    }
}

/// Each may be repeated, and is answered by [`Reply::AccessKeys`](crate::call::Reply::AccessKeys).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyRequest {
    /// Adds a key.
    Add(AccessKey),
    /// Deletes the key with this id.
    Delete(String),
    /// A page of the keys after this id, without their secrets. The last page is empty.
    List(String),
    /// The key with this id, if there is one.
    Find(String),
    /// Adds a key with terms.
    AddWithTerms(AccessKey, KeyTerms),
    /// The key with this id and its terms → [`Reply::AccessKeyWithTerms`](crate::call::Reply::AccessKeyWithTerms)
    FindWithTerms(String),
}
