//! Deletes the objects and uploads that are too old. What fails is tried again in the next pass.

use super::{Bucket, Store};
use crate::error::Result;
use crate::stats::Stats;
use fs_client::client::objects::Failure;
use protocol::object::lifecycle::{Expiration, Rule, Subject};
use protocol::object::{DELETED_NAMES_MAX, Listed, Op, Outcome};
use protocol::text::escape;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::sleep;

/// Longest time between two passes over the uploads.
const UPLOAD_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// Passes over the objects per day. They become due at midnight.
const PASSES_PER_DAY: u32 = 8;
/// A pass lists or deletes so many keys at a time, and pauses after each step.
const LISTED_MAX: usize = 1000;
const DELETED_MAX: usize = 50;
const PAUSE: Duration = Duration::from_millis(100);

pub(crate) struct Expiry {
    pub(crate) store: Arc<Store>,
    pub(crate) stats: Arc<Stats>,
    /// Uploads are aborted at this age, whatever the rules say.
    pub(crate) upload_age: Duration,
    pub(crate) day_seconds: u32,
}

fn now() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() as i64
}

/// The fewest prefixes below which the rules delete.
fn prefixes(rules: &[Rule]) -> Vec<&str> {
    let deletes = |rule: &&Rule| {
        rule.is_enabled && matches!(rule.expiration, Some(Expiration::Days(_) | Expiration::Date(_)))
    };
    let mut all: Vec<_> =
        rules.iter().filter(deletes).map(|rule| rule.prefix.as_deref().unwrap_or_default()).collect();
    all.sort_unstable();
    all.dedup_by(|longer, shorter| longer.starts_with(*shorter));
    all
}

impl Expiry {
    /// It never returns.
    pub(crate) async fn run(&self) {
        let interval = Duration::from_secs(self.day_seconds.max(1).into()) / PASSES_PER_DAY;
        let uploads = async {
            loop {
                for bucket in self.buckets().await {
                    if let Err(fault) = self.abort_uploads(&bucket).await {
                        tracing::debug!("old uploads were not aborted: {fault:?}");
                    }
                }
                sleep(UPLOAD_INTERVAL_MAX.min(self.upload_age / 2).min(interval).max(Duration::from_secs(1)))
                    .await;
            }
        };
        let objects = async {
            loop {
                self.delete_objects().await;
                sleep(interval).await;
            }
        };
        tokio::join!(uploads, objects);
    }

    async fn buckets(&self) -> Vec<Bucket> {
        let mut all = Vec::new();
        let take = |(name, _): (String, _)| {
            all.push(self.store.background_bucket(&name));
            true
        };
        let _ = self.store.background_bucket("").buckets("", take).await;
        all
    }

    /// Also removes what a killed gateway has left of ended ones. Another gateway may be doing the same.
    async fn abort_uploads(&self, bucket: &Bucket) -> Result<()> {
        let (rules, now, mut due) = (bucket.settings().await?.lifecycle, now(), Vec::new());
        let take = |(id, state): (String, protocol::object::UploadState)| {
            let mut ends = rules.iter().filter_map(|rule| {
                rule.upload_expiry(&state.upload.key, state.started.seconds, self.day_seconds)
            });
            let is_old =
                u64::try_from(now - state.started.seconds).is_ok_and(|age| age > self.upload_age.as_secs());
            due.extend((state.has_ended || is_old || ends.any(|end| end <= now)).then_some(id));
            true
        };
        bucket.uploads(take).await?;
        for id in due {
            bucket.change_fully(Op::ExpireUpload(id)).await?;
        }
        Ok(())
    }

    /// The lock only bounds the load. The leader checks each deletion, whoever asks for it.
    async fn delete_objects(&self) {
        let mut is_locked = false;
        for bucket in self.buckets().await {
            let rules = bucket.settings().await.unwrap_or_default().lifecycle;
            for prefix in prefixes(&rules) {
                is_locked = is_locked || self.store.objects.lock_expiry(true).await == Ok(true);
                if !is_locked {
                    return;
                }
                if let Err(fault) = self.delete_below(&bucket, prefix, &rules).await {
                    let why = s3s::S3Error::from(fault);
                    tracing::warn!(
                        "objects of the bucket '{}' were not expired: {}",
                        escape(&bucket.context.bucket),
                        why.message().unwrap_or_default()
                    );
                }
            }
        }
        if is_locked {
            // It also ends with the session.
            let _ = self.store.objects.lock_expiry(false).await;
        }
    }

    /// `false` if a silent mount may have changed one of the keys.
    async fn expire(&self, bucket: &Bucket, keys: &[String]) -> Result<bool> {
        let op = Op::Expire(keys.to_vec(), self.day_seconds);
        let outcome = match self.store.objects.change(bucket.context.clone(), op).await {
            Err(Failure::Failed(error)) if error.errno() == libc::EAGAIN => return Ok(false),
            outcome => outcome?,
        };
        if let Outcome::Deleted(refusals) = outcome {
            self.stats.counts().expired += refusals.iter().filter(|refusal| refusal.is_none()).count() as u64;
        }
        Ok(true)
    }

    async fn delete_below(&self, bucket: &Bucket, prefix: &str, rules: &[Rule]) -> Result<()> {
        let mut next = Some(String::new());
        while let Some(after) = next {
            let (entries, has_more) = bucket.list((prefix, ""), &after, LISTED_MAX).await?;
            next = entries.last().filter(|_| has_more).map(|last| last.key.clone());
            // A listing has no tags and no ctime.
            let may_be_due = |Listed { key, object }| {
                let (size, mtime, _) = object?;
                (Subject::new(&key, size, None, mtime.seconds).expiry(rules, self.day_seconds)?.0 <= now())
                    .then_some(key)
            };
            let keys: Vec<_> = entries.into_iter().filter_map(may_be_due).collect();
            let depth = keys.iter().map(|key| key.split('/').count()).max().unwrap_or(1);
            for batch in keys.chunks((DELETED_NAMES_MAX / depth).clamp(1, DELETED_MAX)) {
                if !self.expire(bucket, batch).await? {
                    for key in batch.chunks(1) {
                        self.expire(bucket, key).await?;
                    }
                }
                sleep(PAUSE).await;
            }
            sleep(PAUSE).await;
        }
        Ok(())
    }
}
