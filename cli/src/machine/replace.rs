//! `zabfs join --replace`: retires a machine that is lost for good.

use super::Machine;
use super::commands::{can_do_without, forecast};
use crate::access_command::certificates;
use crate::admin::{Admin, LOOK_EVERY};
use crate::metadata_command;
use anyhow::{anyhow, bail, ensure};
use protocol::access::{Holder, Request};
use protocol::identity::Role;
use protocol::meta::{ClusterStatus, MetaRequest};
use protocol::text::escape;
use protocol::{DataServerId, MetadataServerId};
use std::time::{Duration, Instant};

/// A machine that has just died counts as up until its data server's session has expired.
const DOWN_TIMEOUT: Duration = Duration::from_secs(20);

/// Removes the servers of the machine named `lost` and revokes its certificates. It may be repeated.
pub(super) async fn retire(machine: &Machine, lost: &str) -> anyhow::Result<()> {
    let admin = Admin::new(&machine.client())?;
    let holders = of_machine(certificates(&admin).await?, lost, &admin.endpoint.me().name)?;
    let (metadata, data) = server_ids(&holders);
    let status = wait_until_down(&admin, lost, metadata, &data).await?;
    can_do_without(&forecast(&admin, &data).await?, &data)
        .and(crate::cold::stripes(&admin).await?.can_do_without(&data))
        .map_err(|why| anyhow!("{lost} is not replaced: {why}"))?;
    if let Some(id) = metadata {
        metadata_command::ensure_member(&machine.client(), id, None).await?;
    }
    for server in data.into_iter().filter(|id| status.data.iter().any(|server| server.id == *id)) {
        admin.ask(&MetaRequest::SetIn { server, in_cluster: false }).await?;
        // The leader refuses while a placement group still counts on it.
        if let Err(error) = admin.ask(&MetaRequest::RemoveDataServer { server }).await {
            println!(
                "Data server {server} is out. Run 'zabfs data remove {server}' after recovery ({error})."
            );
        }
    }
    for holder in holders {
        admin.access(&Request::Revoke { name: holder.name, unlisted: false }).await?;
    }
    println!("The machine {lost} is retired, and its certificates are revoked.");
    Ok(())
}

/// The servers that these certificates are for.
pub(super) fn server_ids(holders: &[Holder]) -> (Option<MetadataServerId>, Vec<DataServerId>) {
    let ids = |role| holders.iter().filter(move |holder| holder.role == Some(role)).map(|holder| holder.id);
    (ids(Role::Metadata).next().map(MetadataServerId), ids(Role::Data).map(DataServerId).collect())
}

/// The certificates of the one machine of this name, other than the one that has the certificate `own`.
pub(super) fn of_machine(mut all: Vec<Holder>, name: &str, own: &str) -> anyhow::Result<Vec<Holder>> {
    let own = all.iter().find(|holder| holder.name == own).map(|holder| holder.joined);
    all.retain(|holder| holder.machine.as_deref() == Some(name) && Some(holder.joined) != own);
    ensure!(!all.is_empty(), "no other machine has joined as '{}'; see 'zabfs machine list'", escape(name));
    // Revoked machines count only if there is no other: then the newest is meant.
    let (newest, has_valid) =
        (all.iter().map(|holder| holder.joined).max(), all.iter().any(|holder| !holder.revoked));
    let is_meant = |holder: &Holder| if has_valid { !holder.revoked } else { Some(holder.joined) == newest };
    let joins: Vec<_> = all.iter().filter(|holder| is_meant(holder)).map(|holder| holder.joined).collect();
    all.retain(|holder| joins.contains(&holder.joined));
    ensure!(
        all.iter().all(|holder| holder.joined == all[0].joined),
        "several machines have joined as '{name}'; remove the old one's servers by number, and revoke its certificates by the names in 'zabfs cert list'"
    );
    Ok(all)
}

async fn wait_until_down(
    admin: &Admin,
    name: &str,
    metadata: Option<MetadataServerId>,
    data: &[DataServerId],
) -> anyhow::Result<ClusterStatus> {
    let deadline = Instant::now() + DOWN_TIMEOUT;
    loop {
        let status = admin.status().await?;
        let is_up =
            status.metadata.iter().any(|server| Some(server.id) == metadata && server.role != "unreachable")
                || status.data.iter().any(|server| data.contains(&server.id) && server.up);
        let has_leader = status.leader == Some(status.answered_by);
        match (has_leader, is_up) {
            (true, false) => return Ok(status),
            _ if Instant::now() < deadline => tokio::time::sleep(LOOK_EVERY * 5).await,
            (true, true) => {
                bail!("the machine {name} is still running; only one that is down can be replaced")
            }
            (false, _) => bail!("no metadata server leads; see 'zabfs status'"),
        }
    }
}
