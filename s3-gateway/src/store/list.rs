//! Listings, put together from the leader's pages.

use super::{Bucket, Store};
use crate::error::{Fault, Result};
use protocol::Timestamp;
use protocol::object::key::successor;
use protocol::object::{Context, List, Listed, Op, Page, Read, Reading, UploadState};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Longest time between two searches for expired uploads.
const EXPIRY_INTERVAL_MAX: Duration = Duration::from_secs(600);

impl Bucket {
    /// Hands `take` every entry from `from` on, until it says `false`.
    async fn pages<T>(
        &self,
        mut from: Vec<u8>,
        read: impl Fn(Vec<u8>) -> Read,
        page_of: impl Fn(Reading) -> Option<Page<T>>,
        mut take: impl FnMut(T) -> bool,
    ) -> Result<()> {
        loop {
            let Page { entries, next } =
                page_of(self.read(read(from)).await?).ok_or_else(Fault::unexpected)?;
            match (entries.into_iter().all(&mut take), next) {
                (true, Some(next)) => from = next,
                _ => return Ok(()),
            }
            self.check_present()?;
        }
    }

    /// At most `limit` keys and common prefixes after `after`, and whether more follow.
    pub(crate) async fn list(
        &self,
        (prefix, delimiter): (&str, &str),
        after: &str,
        limit: usize,
    ) -> Result<(Vec<Listed>, bool)> {
        let from = if after.is_empty() { Vec::new() } else { successor(after, prefix, delimiter) };
        let read = |from| {
            Read::List(List {
                prefix: prefix.to_owned(),
                delimiter: delimiter.to_owned(),
                from,
                limit: limit as u32 + 1,
            })
        };
        let page_of = |reading| if let Reading::Listing(page) = reading { Some(page) } else { None };
        let mut found = Vec::new();
        self.pages(from, read, page_of, |entry| {
            found.push(entry);
            found.len() <= limit
        })
        .await?;
        let is_truncated = found.len() > limit && limit > 0;
        found.truncate(limit);
        Ok((found, is_truncated))
    }

    /// Hands `take` the buckets from the name `from` on, until it says `false`.
    pub(crate) async fn buckets(
        &self,
        from: &str,
        take: impl FnMut((String, Timestamp)) -> bool,
    ) -> Result<()> {
        let page_of = |reading| if let Reading::Buckets(page) = reading { Some(page) } else { None };
        self.pages(from.into(), Read::Buckets, page_of, take).await
    }

    /// Hands `take` every upload, in the order in which they began, until it says `false`.
    pub(crate) async fn uploads(&self, take: impl FnMut((String, UploadState)) -> bool) -> Result<()> {
        let page_of = |reading| if let Reading::Uploads(page) = reading { Some(page) } else { None };
        self.pages(Vec::new(), Read::Uploads, page_of, take).await
    }

    async fn abort_before(&self, seconds: i64) -> Result<()> {
        let mut due = Vec::new();
        self.uploads(|(id, state)| {
            due.extend((state.has_ended || state.started.seconds < seconds).then_some(id));
            true
        })
        .await?;
        for id in due {
            self.change_fully(Op::Abort(id)).await?;
        }
        Ok(())
    }
}

impl Store {
    /// Aborts old uploads, and removes what a killed gateway has left of ended ones. It never returns.
    pub(crate) async fn expire_uploads(self: &Arc<Self>, expiry: Duration) {
        let bucket = |bucket| {
            let context = Context { root: self.objects.root(), bucket, access_key: None, owner: (0, 0) };
            Bucket { store: self.clone(), context, exchange: Arc::default() }
        };
        loop {
            let mut names = Vec::new();
            let root = bucket(String::new());
            // What fails is tried again next time, and another gateway may be doing the same.
            let _ = root
                .buckets("", |(name, _)| {
                    names.push(name);
                    true
                })
                .await;
            let oldest =
                SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().saturating_sub(expiry);
            for name in names {
                if let Err(fault) = bucket(name).abort_before(oldest.as_secs() as i64).await {
                    tracing::debug!("old uploads were not aborted: {fault:?}");
                }
            }
            tokio::time::sleep(EXPIRY_INTERVAL_MAX.min(expiry / 2).max(Duration::from_secs(1))).await;
        }
    }
}
