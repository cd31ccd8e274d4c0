//! What `zabfs serve` and mounts do in the background: they renew a machine's certificates, and keep its files and the cluster's
//! records of it up to date.

pub(crate) mod backups;
mod records;
mod supervision;

pub use backups::Backups;
pub(crate) use records::{fetch_settings, known_hosts, remember_hosts};
pub use supervision::{Duty, Supervision};

use super::address;
use super::restore::follower;
use crate::env::Env;
use crate::error::{Error, Result};
use crate::event::{Event, Operator};
use crate::plan::{Catch as _, Facts, Plan, action};
use futures_util::future::{LocalBoxFuture, join};
use protocol::identity::Trust;
use protocol::text::escape_path;
use records::{Leader, Records};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

/// Between two rounds in `zabfs serve`, and in a mount.
const SERVER_INTERVAL: Duration = Duration::from_secs(5);
const MOUNT_INTERVAL: Duration = Duration::from_secs(60);
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// For one request.
const TIMEOUT: Duration = Duration::from_secs(3);
const REMOVED: &str = "this machine is revoked, or its metadata server is no member of its cluster; see 'zabfs machine restore --follow' and 'zabfs leave'";

/// The background work for one machine, in rounds. It needs a local runtime.
pub struct Upkeep {
    env: Env,
    /// It runs in `zabfs serve`.
    serves: bool,
    is_removed: bool,
    /// The delay before the next attempt, for each certificate whose renewal has failed.
    retries: BTreeMap<PathBuf, Duration>,
    records: Records,
}

impl Upkeep {
    /// For the machine in `dir`. With `serves`, also for its servers.
    ///
    /// # Errors
    /// The directory has no absolute path.
    pub fn new(dir: &Path, serves: bool, operator: Rc<dyn Operator>) -> std::result::Result<Self, Error> {
        Ok(Self::within(Env::real(Some(dir), operator)?, serves))
    }

    pub(crate) fn within(env: Env, serves: bool) -> Self {
        Self { env, serves, is_removed: false, retries: BTreeMap::new(), records: Records::default() }
    }

    /// Why the machine's servers are of no use, if the cluster has revoked or removed them.
    pub fn problem(&self) -> Option<&'static str> {
        self.is_removed.then_some(REMOVED)
    }

    /// Does one round, and returns the pause before the next.
    pub fn round(&mut self) -> LocalBoxFuture<'_, Duration> {
        Box::pin(async {
            let pause = self.work().await;
            // An idle process keeps no socket.
            self.env.clients.borrow_mut().clear();
            pause
        })
    }

    async fn work(&mut self) -> Duration {
        let interval = if self.serves { SERVER_INTERVAL } else { MOUNT_INTERVAL };
        let Ok(Some(machine)) = self.env.machine() else { return interval };
        if self.serves
            && let Err(error) = self.env.drive(address::follow_name).await
        {
            self.report(Event::Warning(format!("cannot follow this machine's name to its address: {error}")));
        }
        let tell = async { self.serves && self.env.drive(records::tell_superseded).await.is_ok() };
        let (leader, _) = join(self.env.drive(Leader::find), tell).await;
        if leader.as_ref().is_err_and(Error::is_revoked) || machine.metadata.is_none() {
            self.is_removed = self.serves && leader.as_ref().is_err_and(Error::is_revoked);
        }
        let pause = self.renew(leader.as_ref().ok().map(|leader| leader.address), interval).await;
        if let Ok(leader) = leader {
            // The next round tries again. A mount may lack the right to write.
            _ = self.tend(&leader).await;
        }
        if machine.following.is_some() { INTERVAL_MIN } else { pause }
    }

    fn report(&self, event: Event) {
        self.env.operator.report(event);
    }

    /// Returns the time until the next round.
    async fn renew(&mut self, leader: Option<SocketAddr>, interval: Duration) -> Duration {
        let mut pause = interval;
        let ask = |facts: &Facts| {
            leader.map_or(Ok(None), |leader| facts.cluster().at(leader, TIMEOUT).trust().cloned())
        };
        // Without an answer, certificates are still renewed by their age.
        let trust = self.env.drive(ask).await.unwrap_or_default();
        for tls in self.env.drive(|facts| facts.identity_dirs().cloned()).await.unwrap_or_default() {
            let next = match self.env.drive(|facts| renew_if_due(facts, leader, trust.as_ref(), &tls)).await {
                Ok(next) => {
                    self.retries.remove(&tls);
                    next.unwrap_or(interval)
                }
                Err(error) => {
                    let last = self.retries.get(&tls).copied();
                    if last.is_none() {
                        self.report(Event::Warning(format!(
                            "cannot renew the certificate in {}, retrying: {error}",
                            escape_path(&tls)
                        )));
                    }
                    *self
                        .retries
                        .entry(tls)
                        .insert_entry(last.map_or(INTERVAL_MIN, |last| interval.min(last * 2)))
                        .get()
                }
            };
            pause = pause.min(next).max(INTERVAL_MIN);
        }
        pause
    }

    async fn tend(&mut self, leader: &Leader) -> Result {
        self.env.drive(|facts| records::refresh_listing(facts, &leader.servers)).await?;
        let machine = self.env.machine()?.unwrap_or_default();
        if let Some(own) = machine.metadata.as_ref().filter(|_| self.serves) {
            let is_member = leader.servers.members.iter().any(|member| member.id.0 == own.id);
            if machine.following.is_some() {
                let followed = self.env.drive(|facts| follower::follow(facts, is_member)).await;
                followed.inspect_err(|error| {
                    self.report(Event::Failure(format!("cannot follow the restore: {error}")))
                })?;
            } else {
                if !std::mem::replace(&mut self.is_removed, !is_member) && !is_member {
                    self.report(Event::Failure(REMOVED.into()));
                }
                self.env.drive(|facts| address::announce(facts, &leader.servers)).await?;
            }
        }
        self.records =
            self.env.drive(|facts| self.records.refresh(facts, leader.address, self.serves)).await?;
        if self.serves { self.env.drive(records::enroll_client).await } else { Ok(()) }
    }
}

/// Returns the time until the next renewal. Any server renews, also without a leader.
fn renew_if_due(
    facts: &Facts,
    leader: Option<SocketAddr>,
    trust: Option<&Trust>,
    tls: &Path,
) -> Plan<Option<Duration>> {
    if let Some(trust) = trust
        && facts.identity(tls)?.accepts(trust)
    {
        facts.once(action::trust(tls, trust))?;
    }
    let Some(due) = facts.identity(tls)?.renewal_time() else { return Ok(None) };
    if let Ok(left) = due.duration_since(facts.now()?) {
        return Ok(Some(left));
    }
    let (cluster, mut renewed) = (facts.cluster().by(tls), Err("no leader is known".into()));
    if let Some(leader) = leader {
        renewed = cluster.clone().at(leader, TIMEOUT).renewed().caught()?;
    }
    let certificate = renewed.or_else(|_: Error| cluster.within(TIMEOUT).renewed())?;
    facts.done(format_args!("renewing the certificate in {}", escape_path(tls)))?;
    facts.once(action::renew(tls, certificate.clone())).map(|()| Some(Duration::ZERO))
}
