//! Listings, put together from the leader's pages.

use super::Bucket;
use crate::error::{Fault, Result};
use protocol::Timestamp;
use protocol::object::key::successor;
use protocol::object::{List, Listed, Page, Read, Reading, UploadState};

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
}
