//! Taking servers out of a cluster, for `zabfs disk`, `zabfs machine remove` and `zabfs leave`.

use super::DryRun;
use super::checks::{can_do_without, can_spare_disks, can_spare_metadata};
use crate::access_command::certificates;
use crate::admin::{Admin, LOOK_EVERY, WRONG_KIND};
use crate::client_arguments::ClientArguments;
use crate::machine::replace::{of_machine, server_ids};
use crate::machine::stores;
use crate::progress::Progress;
use crate::{cold, data_command, metadata_command};
use anyhow::{anyhow, bail};
use metadata_server::state::forecast::Forecast;
use protocol::fleet::Reply;
use protocol::meta::{ClusterStatus, MetaReply, MetaRequest};
use protocol::{DataServerId, MapEpoch, MetadataServerId, access, fleet};
use std::time::{Duration, Instant};

/// How long new primaries may take to report the sizes of their groups.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a removal has not begun.
#[derive(Debug)]
pub(super) struct Refused(pub(super) String);

impl std::fmt::Display for Refused {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}. Nothing was changed", self.0)
    }
}

impl std::error::Error for Refused {}

/// The way to a leader, and its status.
pub(super) async fn connect(client: &ClientArguments) -> anyhow::Result<(Admin, ClusterStatus)> {
    let mut admin = Admin::new(client)?;
    let status = admin.leader_status().await?;
    admin.prefer_leader(&status);
    Ok((admin, status))
}

/// Where the data of these servers would go.
pub(crate) async fn forecast(admin: &Admin, leaving: &[DataServerId]) -> anyhow::Result<Forecast> {
    let began = Instant::now();
    loop {
        let map = admin.ask(&MetaRequest::SubscribeMap { known: MapEpoch(0) }).await?;
        let (MetaReply::Map(map), MetaReply::Scrubs(groups)) =
            (map, admin.ask(&MetaRequest::ScrubStatus).await?)
        else {
            bail!(WRONG_KIND)
        };
        if groups.len() >= map.pgs.values().filter(|config| config.primary.is_some()).count()
            || began.elapsed() >= REPORT_TIMEOUT
        {
            let sizes = groups.into_iter().map(|(pg, _, report)| (pg, report.bytes)).collect();
            return Ok(Forecast::new(map, &sizes, leaving));
        }
        tokio::time::sleep(LOOK_EVERY * 3).await;
    }
}

/// Servers that the cluster can do without. Each step may be repeated.
pub(super) struct Removal {
    client: ClientArguments,
    admin: Admin,
    metadata: Option<MetadataServerId>,
    /// Each, and whether it has registered.
    data: Vec<(DataServerId, bool)>,
    /// One of them is down, so no drain empties its store.
    has_stopped_store: bool,
}

impl Removal {
    /// Changes nothing. Disks that have moved from `host` to another machine are left out.
    pub(super) async fn check(
        client: &ClientArguments,
        host: Option<&str>,
        metadata: Option<MetadataServerId>,
        data: &[DataServerId],
    ) -> anyhow::Result<Self> {
        let (admin, status) = connect(client).await?;
        let Reply::Hosts(hosts) = admin.fleet(fleet::Request::Hosts).await? else { bail!(WRONG_KIND) };
        let is_here = |id: &DataServerId| host.zip(hosts.data.get(id)).is_none_or(|(own, now)| own == now);
        let data: Vec<_> = data.iter().copied().filter(is_here).collect();
        let forecast = if data.is_empty() { Forecast::default() } else { forecast(&admin, &data).await? };
        let stripes = if data.is_empty() { cold::Stripes::default() } else { cold::stripes(&admin).await? };
        can_spare_disks(&status, &hosts, &data)
            .and(can_do_without(&forecast, &data))
            .and(stripes.can_do_without(&data))
            .and(stripes.has_places_without(&data))
            .and(stripes.has_room_without(&data, &status, &forecast.growth))
            .and(metadata.map_or(Ok(()), |id| can_spare_metadata(&status, id)))
            .map_err(Refused)?;
        let has_stopped_store = data.iter().any(|id| !status.data.iter().any(|one| one.id == *id && one.up));
        let data = data.into_iter().map(|id| (id, hosts.data.contains_key(&id))).collect();
        Ok(Self { client: client.clone(), admin, metadata, data, has_stopped_store })
    }

    pub(super) fn has_disks(&self) -> bool {
        !self.data.is_empty()
    }

    /// Moves their data away.
    pub(super) async fn drain(&self) -> anyhow::Result<()> {
        let registered = self.data.iter().filter(|(_, is_registered)| *is_registered);
        for (id, _) in registered.clone() {
            self.admin.fleet(fleet::Request::TakeOut(*id)).await?;
        }
        for (id, _) in registered {
            data_command::wait_until_empty(&self.admin, *id, None).await?;
        }
        Ok(())
    }

    /// Removes them, once they are drained. Returns whether their stores may be deleted.
    pub(super) async fn finish(self) -> anyhow::Result<bool> {
        let mut may_delete = true;
        for (id, _) in self.data {
            // A new leader or primary has to count the fragments again.
            cold::wait_until_empty(&self.admin, id, &mut Progress::new(), || false).await?;
            self.admin.fleet(fleet::Request::Retire(id)).await?;
            may_delete &= stores::is_needed(&self.admin, id, "").await == Some(false);
        }
        if self.has_stopped_store {
            may_delete &= cold::stripes(&self.admin).await.is_ok_and(|stripes| stripes.are_complete());
        }
        if let Some(id) = self.metadata {
            metadata_command::ensure_member(&self.client, id, None).await?;
        }
        Ok(may_delete)
    }
}

pub(super) async fn remove_machine(client: &ClientArguments, name: &str, dry: DryRun) -> anyhow::Result<()> {
    let (admin, _) = connect(client).await?;
    let (all, own) = (certificates(&admin).await?, admin.endpoint.me().name.clone());
    let holders = of_machine(all, name, &own).map_err(|error| match access::machine_of(&own) {
        Some(machine) if machine == name => anyhow!("{name} is this machine; run 'zabfs leave'"),
        _ => error,
    })?;
    let (metadata, data) = server_ids(&holders);
    let removal = Removal::check(client, None, metadata, &data).await?;
    if dry.ends(format_args!("{name} would be emptied, removed and revoked")) {
        return Ok(());
    }
    removal.drain().await?;
    removal.finish().await?;
    let (admin, status) = connect(client).await?;
    for holder in holders {
        admin.access(&access::Request::Revoke { name: holder.name, unlisted: false }).await?;
    }
    end_maintenance(&admin, &status, name).await;
    println!(
        "{name} is removed, and its certificates are revoked. If it still runs, 'zabfs leave' there cleans it up."
    );
    Ok(())
}

/// A host that is not in maintenance is no error.
pub(super) async fn end_maintenance(admin: &Admin, status: &ClusterStatus, host: &str) {
    if status.warnings.contains(&protocol::monitor::maintenance_warning(host))
        && let Err(why) = admin.maintain(host, false).await
    {
        eprintln!("zabfs: warning: run 'zabfs maintenance off {host}' ({why:#})");
    }
}
