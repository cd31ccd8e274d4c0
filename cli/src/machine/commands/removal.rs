//! Taking servers out of a cluster, for `zabfs disk`, `zabfs machine remove` and `zabfs leave`.

use super::checks::{can_spare_disks, can_spare_metadata};
use crate::access_command::certificates;
use crate::admin::Admin;
use crate::client_arguments::ClientArguments;
use crate::machine::replace::{of_machine, server_ids};
use crate::{data_command, metadata_command};
use anyhow::anyhow;
use protocol::meta::ClusterStatus;
use protocol::{DataServerId, MetadataServerId, access, fleet};

/// The way to a leader, and its status.
pub(super) async fn connect(client: &ClientArguments) -> anyhow::Result<(Admin, ClusterStatus)> {
    let mut admin = Admin::new(client)?;
    let status = admin.leader_status().await?;
    admin.prefer_leader(&status);
    Ok((admin, status))
}

/// Moves the data of these servers away and removes them. Nothing changes unless the cluster can do without all of them.
pub(super) async fn remove_servers(
    client: &ClientArguments,
    metadata: Option<MetadataServerId>,
    data: &[DataServerId],
) -> anyhow::Result<()> {
    let (admin, status) = connect(client).await?;
    let spared = can_spare_disks(&status, &admin.hosts(&status).await, data);
    spared
        .and(metadata.map_or(Ok(()), |id| can_spare_metadata(&status, id)))
        .map_err(|why| anyhow!("{why}. Nothing was changed"))?;
    let registered = data.iter().filter(|id| status.data.iter().any(|server| server.id == **id));
    for id in registered.clone() {
        admin.fleet(fleet::Request::TakeOut(*id)).await?;
    }
    for id in registered {
        data_command::wait_until_empty(&admin, *id, None).await?;
    }
    for id in data {
        admin.fleet(fleet::Request::Retire(*id)).await?;
    }
    match metadata {
        Some(id) => metadata_command::ensure_member(client, id, None).await,
        None => Ok(()),
    }
}

pub(super) async fn remove_machine(client: &ClientArguments, name: &str) -> anyhow::Result<()> {
    let (admin, _) = connect(client).await?;
    let (all, own) = (certificates(&admin).await?, admin.endpoint.me().name.clone());
    let holders = of_machine(all, name, &own).map_err(|error| match access::machine_of(&own) {
        Some(machine) if machine == name => anyhow!("{name} is this machine; run 'zabfs leave'"),
        _ => error,
    })?;
    let (metadata, data) = server_ids(&holders);
    remove_servers(client, metadata, &data).await?;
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
