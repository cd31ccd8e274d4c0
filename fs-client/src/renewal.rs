//! Keeps the certificate of a session current: renews it when it is due, and follows a rotation of the authority.
//!
//! It does nothing for a certificate that was issued offline, or in a directory that this process may not write to.

use crate::meta::access::ask;
use protocol::access::{Reply, Request, rotation};
use protocol::fleet;
use protocol::identity::{Trust, TrustState};
use protocol::transport::Endpoint;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};
use tokio::task::{AbortHandle, spawn_blocking};

/// For one request.
const TIMEOUT: Duration = Duration::from_secs(3);
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The wall clock may jump, as after a suspension.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// The task. It ends when this value is dropped.
pub(crate) struct Renewal(AbortHandle);

impl Drop for Renewal {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Renewal {
    /// Returns after a renewal that is due already, since a command may end before a task would have made it.
    pub(crate) async fn start(endpoint: &Endpoint, servers: Vec<SocketAddr>) -> Option<Self> {
        let identity = endpoint.identity();
        identity.renewal_time()?;
        rustix::fs::access(identity.directory()?, rustix::fs::Access::WRITE_OK).ok()?;
        let is_restored = identity.history().get().generation > 0;
        // During a rotation the cluster has to hear of the new certificate, even if the process that got it was killed. A
        // restored cluster may have forgotten it.
        let mut renewer = Renewer {
            endpoint: endpoint.clone(),
            servers,
            is_unreported: identity.trust().is_rotating() || (is_restored && identity.trust().newest() > 0),
            retry: None,
        };
        let pause = renewer.round().await;
        Some(Self(tokio::task::spawn_local(renewer.run(pause)).abort_handle()))
    }
}

struct Renewer {
    endpoint: Endpoint,
    servers: Vec<SocketAddr>,
    /// The leader may not know the present certificate.
    is_unreported: bool,
    /// The last pause, while attempts fail.
    retry: Option<Duration>,
}

fn lacks_news(own: TrustState, servers: TrustState) -> bool {
    own.newest < servers.newest || own.oldest < servers.oldest
}

impl Renewer {
    async fn run(mut self, mut pause: Duration) {
        let mut heard = self.endpoint.servers_trust();
        heard.mark_changed();
        loop {
            _ = tokio::time::timeout(pause, heard.changed()).await;
            pause = self.round().await;
        }
    }

    /// Returns the pause before the next round.
    async fn round(&mut self) -> Duration {
        match Box::pin(self.renew()).await {
            Ok(()) => {
                self.retry = None;
                self.time_left().clamp(PAUSE_MIN, PAUSE_MAX)
            }
            Err(why) => {
                if self.retry.is_none() {
                    tracing::warn!("cannot renew the certificate, retrying: {why}");
                }
                *self.retry.insert(self.retry.map_or(PAUSE_MIN, |last| PAUSE_MAX.min(last * 2)))
            }
        }
    }

    fn time_left(&self) -> Duration {
        let due = self.endpoint.identity().renewal_time();
        due.map_or(Duration::MAX, |due| due.duration_since(SystemTime::now()).unwrap_or_default())
    }

    async fn renew(&mut self) -> Result<(), String> {
        let heard = *self.endpoint.servers_trust().borrow();
        if lacks_news(self.endpoint.identity().trust_state(), heard)
            && let Reply::Rotation(rotation::Reply::Trust(Some(pem))) =
                self.ask(Request::Rotation(rotation::Request::Trust)).await?
        {
            self.install(Some(Trust::from_pem(&pem).map_err(|error| error.to_string())?), None).await?;
        }
        if self.time_left().is_zero()
            && let Reply::Certificate(pem) = self.ask(Request::Renew).await?
        {
            self.install(None, Some(pem)).await?;
            self.is_unreported = true;
        }
        // A cluster that keeps no dates refuses this.
        if self.is_unreported {
            let reported = self.ask(Request::Fleet(fleet::Request::CheckIn(None))).await;
            self.is_unreported = reported.is_err() && self.endpoint.identity().trust().is_rotating();
            return if self.is_unreported { reported.map(drop) } else { Ok(()) };
        }
        Ok(())
    }

    async fn ask(&self, request: Request) -> Result<Reply, String> {
        ask(&self.endpoint, &self.servers, &request, TIMEOUT).await
    }

    async fn install(&self, trust: Option<Trust>, certificate: Option<String>) -> Result<(), String> {
        let identity = self.endpoint.shared_identity();
        let installed =
            spawn_blocking(move || identity.install(trust.as_ref(), certificate.as_deref())).await;
        installed.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
    }
}
