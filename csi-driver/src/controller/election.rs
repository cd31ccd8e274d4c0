//! One controller works at a time: the holder of a Lease. Only local clocks are compared.

use anyhow::anyhow;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, PostParams};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// Another controller takes a Lease that has not changed for so long.
const DURATION: Duration = Duration::from_secs(15);
/// A holder that could not renew it for so long stops.
const RENEW_TIMEOUT: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Election {
    api: Api<Lease>,
    name: String,
    identity: String,
    /// The Lease's version, and since when it has had it.
    seen: Option<(Option<String>, Instant)>,
}

fn may_take(holder: Option<&str>, identity: &str, unchanged_for: Duration) -> bool {
    holder.is_none_or(|holder| holder.is_empty() || holder == identity) || unchanged_for >= DURATION
}

impl Election {
    pub(super) fn new(client: kube::Client, name: String, identity: String) -> Self {
        Self { api: Api::default_namespaced(client), name, identity, seen: None }
    }

    pub(super) async fn win(&mut self) {
        loop {
            match timeout(RENEW_TIMEOUT / 2, self.take()).await {
                Ok(Ok(true)) => return,
                Ok(Ok(false)) => {}
                Ok(Err(error)) => tracing::warn!("cannot take the Lease {}: {error}", self.name),
                Err(_) => {
                    tracing::warn!("cannot take the Lease {}: the API server does not answer", self.name)
                }
            }
            sleep(INTERVAL).await;
        }
    }

    /// Renews the Lease, and resolves when this controller has to stop.
    pub(super) async fn lost(&mut self) -> anyhow::Error {
        let mut deadline = Instant::now() + RENEW_TIMEOUT / 2;
        loop {
            let began = Instant::now();
            match timeout_at(deadline, self.take()).await {
                Ok(Ok(true)) => deadline = began + RENEW_TIMEOUT,
                Ok(Ok(false)) => return anyhow!("another controller has taken the Lease {}", self.name),
                Ok(Err(error)) if began < deadline => {
                    tracing::warn!("cannot renew the Lease {}: {error}", self.name)
                }
                _ => return anyhow!("the Lease {} was not renewed in time", self.name),
            }
            sleep(INTERVAL).await;
        }
    }

    /// Lets the next controller begin at once. After a failure it waits for the Lease to expire.
    pub(super) async fn resign(&self) {
        let release = async {
            let mut lease = self.api.get(&self.name).await?;
            lease.spec.get_or_insert_default().holder_identity.take_if(|holder| *holder == self.identity);
            self.api.replace(&self.name, &PostParams::default(), &lease).await
        };
        _ = timeout(INTERVAL, release).await;
    }

    /// Whether this controller has the Lease now.
    async fn take(&mut self) -> kube::Result<bool> {
        let spec = Some(LeaseSpec {
            holder_identity: Some(self.identity.clone()),
            lease_duration_seconds: Some(DURATION.as_secs() as i32),
            renew_time: Some(MicroTime(Timestamp::now())),
            ..LeaseSpec::default()
        });
        let Some(lease) = self.api.get_opt(&self.name).await? else {
            let metadata = ObjectMeta { name: Some(self.name.clone()), ..ObjectMeta::default() };
            return self.api.create(&PostParams::default(), &Lease { metadata, spec }).await.map(|_| true);
        };
        self.seen.take_if(|(version, _)| *version != lease.metadata.resource_version);
        let (_, since) =
            self.seen.get_or_insert_with(|| (lease.metadata.resource_version.clone(), Instant::now()));
        let holder = lease.spec.as_ref().and_then(|spec| spec.holder_identity.as_deref());
        if !may_take(holder, &self.identity, since.elapsed()) {
            return Ok(false);
        }
        self.api.replace(&self.name, &PostParams::default(), &Lease { spec, ..lease }).await.map(|_| true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_is_taken_only_after_its_holder_has_stopped() {
        assert!(!may_take(Some("a"), "b", RENEW_TIMEOUT + INTERVAL));
        assert!(may_take(Some("a"), "b", DURATION));
        assert!(may_take(Some("b"), "b", Duration::ZERO) && may_take(None, "b", Duration::ZERO));
    }
}
