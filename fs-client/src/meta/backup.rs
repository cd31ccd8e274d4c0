//! Fetching a backup of the metadata.

use super::link::MetaLink;
use super::search::{self, Failure, Miss};
use bytes::Bytes;
use protocol::crc32c::crc32c;
use protocol::meta::{BackupHead, MetaError, MetaReply, MetaRequest};
use protocol::transport::Endpoint;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::timeout;

/// The leader answers once a checkpoint contains what was there when it was asked.
const BEGIN_PATIENCE: Duration = Duration::from_secs(60);
/// The next rows come within this time.
const NEXT_PATIENCE: Duration = Duration::from_secs(60);

/// A backup under way. Lives within a `LocalSet`.
pub struct BackupRows {
    link: Rc<MetaLink>,
    /// What it is of.
    pub head: BackupHead,
}

impl BackupRows {
    /// Begins a backup at the leader.
    ///
    /// # Errors
    /// The leader says no, or nobody who leads answered within `patience`.
    pub async fn begin(
        endpoint: &Endpoint,
        addresses: &[SocketAddr],
        patience: Duration,
    ) -> Result<Self, String> {
        let ask = |server| async move {
            let link = search::open(endpoint, server).await?;
            match search::call(&link, &MetaRequest::Backup, BEGIN_PATIENCE)
                .await
                .map_err(Miss::Unreachable)?
            {
                Ok(MetaReply::Backup(head)) => Ok(Self { link, head }),
                Ok(_) => {
                    Err(Miss::Fatal("the leader gave an answer of the wrong kind; compare versions".into()))
                }
                Err(MetaError::Busy) => {
                    Err(Miss::Postponed("a mount has not committed its deferred changes".into()))
                }
                Err(error) => Err(Miss::Answered(error)),
            }
        };
        search::find(|| endpoint.candidates(addresses), patience, ask).await.map_err(
            |failure| match failure {
                Failure::Refused(why) => why,
                Failure::TimedOut(problem) => {
                    format!("no metadata leader began a backup within {} s ({problem})", patience.as_secs())
                }
            },
        )
    }

    /// The next rows; `None` at the end.
    ///
    /// # Errors
    /// The server is gone, or does not answer: the backup has to be begun anew.
    pub async fn next(&mut self) -> Result<Option<Bytes>, String> {
        let called = timeout(NEXT_PATIENCE, self.link.call_for_payload(&MetaRequest::BackupNext)).await;
        let answer = called.map_err(|_| "the leader does not send more of the backup".to_owned())?;
        let (response, rows) =
            answer.map_err(|error| format!("the backup broke off: {error}; run it again"))?;
        match response {
            Ok(MetaReply::BackupRows { crc }) if crc32c(&rows) == crc => {
                Ok((!rows.is_empty()).then_some(rows))
            }
            Ok(MetaReply::BackupRows { .. }) => Err("rows of the backup came with a wrong checksum".into()),
            Ok(_) => Err("the leader gave an answer of the wrong kind; compare versions".into()),
            Err(error) => Err(error.to_string()),
        }
    }
}
