//! A lasting connection to whoever leads, for commands that ask much.

use super::link::MetaLink;
use super::search::{self, Miss};
use protocol::MapEpoch;
use protocol::map::ClusterMap;
use protocol::meta::{FsckAnswer, FsckRequest, MetaError, MetaReply, MetaRequest, MetaResponse};
use protocol::transport::Endpoint;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

/// One question to one server.
const CALL_PATIENCE: Duration = Duration::from_secs(10);

/// See the module. Lives within a `LocalSet`.
pub struct Leader {
    endpoint: Endpoint,
    addresses: Vec<SocketAddr>,
    link: Option<Rc<MetaLink>>,
}

impl Leader {
    /// One of these leads.
    pub fn new(endpoint: Endpoint, addresses: Vec<SocketAddr>) -> Self {
        Self { endpoint, addresses, link: None }
    }

    /// The cluster map.
    ///
    /// # Errors
    /// As [`call`](Self::call), or the leader refuses.
    pub async fn map(&mut self, patience: Duration) -> Result<ClusterMap, String> {
        match self.call(&MetaRequest::SubscribeMap { known: MapEpoch(0) }, patience).await? {
            Ok(MetaReply::Map(map)) => Ok(map),
            Ok(_) => Err("the leader gave an answer of the wrong kind; compare versions".into()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// The answer to a question of `fsck`; `None` if the file is not as it was, or in use.
    ///
    /// # Errors
    /// As [`call`](Self::call), or the leader refuses.
    pub async fn fsck(
        &mut self,
        request: FsckRequest,
        patience: Duration,
    ) -> Result<Option<Box<FsckAnswer>>, String> {
        match self.call(&MetaRequest::Fsck(request), patience).await? {
            Ok(MetaReply::Fsck(answer)) => Ok(Some(answer)),
            Ok(MetaReply::Done) => Ok(Some(Box::default())),
            Ok(_) => Err(super::status::WRONG_KIND.to_owned()),
            Err(MetaError::Busy) => Ok(None),
            Err(error) => Err(error.to_string()),
        }
    }

    /// The leader's answer. The request may arrive more than once.
    ///
    /// # Errors
    /// Nobody who leads answered within `patience`.
    pub async fn call(&mut self, request: &MetaRequest, patience: Duration) -> Result<MetaResponse, String> {
        let (endpoint, mut kept) = (&self.endpoint, self.link.take().filter(|link| link.is_open()));
        let last = kept.as_ref().map(|link| link.address);
        let servers = || last.into_iter().chain(endpoint.candidates(&self.addresses)).collect();
        let ask = |server| {
            let kept = kept.take_if(|link| link.address == server);
            async move {
                let link = match kept {
                    Some(link) => link,
                    None => search::open(endpoint, server).await?,
                };
                match search::call(&link, request, CALL_PATIENCE).await.map_err(Miss::Unreachable)? {
                    Err(error @ (MetaError::NotLeader { .. } | MetaError::Overloaded)) => {
                        Err(Miss::Answered(error))
                    }
                    response => Ok((link, response)),
                }
            }
        };
        let (link, response) =
            search::find(servers, patience, ask).await.map_err(|failure| failure.message(patience))?;
        if !self.addresses.contains(&link.address) {
            self.addresses.push(link.address);
        }
        self.link = Some(link);
        Ok(response)
    }
}
