//! The settings of buckets. Only CORS and hints use the cache: the leader decides what is public, and what expires.

use super::{Bucket, Store};
use crate::error::{Fault, Result};
use protocol::object::key::is_bucket_name;
use protocol::object::settings::Settings;
use protocol::object::{Op, Read, Reading, Refusal};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

const AGE_MAX: Duration = Duration::from_secs(5);
const BUCKETS_MAX: usize = 1024;
/// Anyone can cause a lookup, so only so many reach the leader at once.
const LOOKUPS_MAX: usize = 8;

pub(super) struct Cache {
    entries: Mutex<Entries>,
    lookups: Semaphore,
}

#[derive(Default)]
struct Entries {
    /// With the time at which each was asked for.
    by_bucket: HashMap<String, (Instant, Arc<Settings>)>,
    /// When this gateway last changed any.
    changed: Option<Instant>,
}

impl Cache {
    pub(super) fn new() -> Self {
        Self { entries: Mutex::default(), lookups: Semaphore::new(LOOKUPS_MAX) }
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn get(&self, bucket: &str) -> Option<Arc<Settings>> {
        let entries = self.entries();
        let (asked, settings) = entries.by_bucket.get(bucket)?;
        (asked.elapsed() < AGE_MAX && Some(*asked) > entries.changed).then(|| settings.clone())
    }
}

impl Store {
    /// As they were some seconds ago. `None` if the bucket does not exist now.
    pub(crate) async fn settings_of(self: &Arc<Self>, bucket: &str) -> Result<Option<Arc<Settings>>> {
        let known = self.settings.get(bucket);
        if known.is_some() || !is_bucket_name(bucket) {
            return Ok(known);
        }
        let (_turn, asked) = (self.settings.lookups.acquire().await, Instant::now());
        let settings = match self.own_bucket(bucket).settings().await {
            Err(fault) if fault.is(Refusal::NoSuchBucket) => return Ok(None),
            found => Arc::new(found?),
        };
        let by_bucket = &mut self.settings.entries().by_bucket;
        if by_bucket.len() >= BUCKETS_MAX {
            by_bucket.clear();
        }
        by_bucket.insert(bucket.to_owned(), (asked, settings.clone()));
        Ok(Some(settings))
    }
}

impl Bucket {
    pub(crate) async fn settings(&self) -> Result<Settings> {
        match self.read(Read::Settings).await? {
            Reading::Settings(settings) => Ok(*settings),
            _ => Err(Fault::unexpected()),
        }
    }

    /// Makes a change that affects the settings.
    pub(crate) async fn change_settings(&self, op: Op) -> Result<()> {
        let result = self.change_fully(op).await;
        self.store.settings.entries().changed = Some(Instant::now());
        result
    }
}
