//! Access keys.

use super::{Signature, mismatch};
use crate::error::Result;
use crate::request::operation::Need;
use fs_client::client::objects::Objects;
use protocol::object::{ACCESS_KEYS_MAX, AccessKey, Refusal};
use s3s::{S3Result, s3_error};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::Semaphore;

/// No longer id is looked up.
const ID_BYTES_MAX: usize = 128;
/// Anyone can cause a lookup, so only so many reach the leader at once.
const LOOKUPS_MAX: usize = 8;

pub(crate) struct Key {
    key: AccessKey,
    /// How calls to the leader name it.
    pub(crate) credential: String,
}

impl std::ops::Deref for Key {
    type Target = AccessKey;

    fn deref(&self) -> &AccessKey {
        &self.key
    }
}

impl Key {
    /// The leader checks the terms of an append-only key.
    pub(crate) fn check(&self, need: Need, bucket: &str) -> S3Result {
        let why = match need {
            Need::Nothing => return Ok(()),
            _ if !self.opens(bucket) => "The access key does not open this bucket.",
            Need::Write | Need::Manage if self.read_only => "The access key is read-only.",
            Need::Manage if !self.buckets.is_empty() => {
                "An access key for certain buckets removes none, and changes no settings."
            }
            _ => return Ok(()),
        };
        Err(s3_error!(AccessDenied, "{why}"))
    }
}

/// The keys that requests have named. A deleted one may stay here, since the leader checks the key of every call.
pub(crate) struct Keys {
    objects: Objects,
    known: Mutex<HashMap<String, Arc<Key>>>,
    lookups: Semaphore,
}

impl Keys {
    pub(crate) fn new(objects: Objects) -> Self {
        Self { objects, known: Mutex::default(), lookups: Semaphore::new(LOOKUPS_MAX) }
    }

    fn known(&self) -> MutexGuard<'_, HashMap<String, Arc<Key>>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The key that has made the signature, if it allows the call. Another key may have been imported under a known id, so
    /// only the leader's one is a reason to refuse.
    pub(crate) async fn admit(&self, signature: &Signature, need: Need, bucket: &str) -> Result<Arc<Key>> {
        let check = |key: &Key| {
            if signature.is_made_with(&key.secret) { key.check(need, bucket) } else { Err(mismatch()) }
        };
        let known = self.known().get(&signature.id).cloned();
        if let Some(key) = known.filter(|key| check(key).is_ok()) {
            return Ok(key);
        }
        let key = self.fetch(&signature.id).await?;
        check(&key)?;
        Ok(key)
    }

    /// For a key that the leader has refused: its successor, if that can stand in for it in a request under way.
    pub(crate) async fn renew(&self, old: &Key, bucket: &str, writes: bool) -> Result<Arc<Key>> {
        let new = self.fetch(&old.id).await?;
        if new.secret != old.secret {
            return Err(mismatch().into());
        }
        new.check(if writes { Need::Write } else { Need::Read }, bucket)?;
        if (&new.buckets, new.owner) != (&old.buckets, old.owner) {
            return Err(s3_error!(SlowDown, "The access key has just changed; try again.").into());
        }
        Ok(new)
    }

    async fn fetch(&self, id: &str) -> Result<Arc<Key>> {
        let _turn = self.lookups.acquire().await;
        let found =
            if id.len() <= ID_BYTES_MAX { self.objects.access_key(id.to_owned()).await? } else { None };
        let mut known = self.known();
        known.remove(id);
        let (key, terms) = found.ok_or(Refusal::NoSuchAccessKey)?;
        if known.len() >= ACCESS_KEYS_MAX {
            known.clear();
        }
        let key = Arc::new(Key { credential: key.credential(terms.as_ref()), key });
        known.insert(id.to_owned(), key.clone());
        Ok(key)
    }
}
