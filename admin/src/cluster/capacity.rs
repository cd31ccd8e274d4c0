//! Whether a cluster can do without some servers. Pure.

use metadata_server::cluster::placement::forecast::Forecast;
use protocol::fleet::Hosts;
use protocol::meta::{ClusterStatus, DataServerStatus, SERVER_DOMAIN};
use protocol::text::escape;
use protocol::{DataServerId, MetadataServerId};
use std::collections::BTreeSet;

/// Refuses if the other data servers have too few places for what these hold.
pub(super) fn can_spare_disks(
    status: &ClusterStatus,
    hosts: &Hosts,
    leaving: &[DataServerId],
) -> Result<(), String> {
    let (going, staying): (Vec<_>, Vec<_>) =
        status.data.iter().partition(|server| leaving.contains(&server.id));
    let going: Vec<_> = going.into_iter().filter(|server| server.groups > 0).collect();
    let staying: Vec<_> = staying.into_iter().filter(|server| server.up && server.in_cluster).collect();
    for pool in &status.pools {
        let fits = |server: &&&DataServerStatus| pool.class.is_none() || pool.class == server.class;
        let place = |server: &&DataServerStatus| match hosts.data.get(&server.id) {
            Some(host) if pool.failure_domain != SERVER_DOMAIN => host.clone(),
            _ => server.id.to_string(),
        };
        let places = staying.iter().filter(fits).map(place).collect::<BTreeSet<_>>().len();
        if going.iter().any(|server| fits(&server)) && places < pool.size as usize {
            return Err(format!(
                "pool '{}' keeps {} replicas, and only {places} places for them would be left; first add a disk or a machine, start \
                 those that are down, or lower its size with 'zabfs pool set'",
                escape(&pool.name),
                pool.size
            ));
        }
    }
    Ok(())
}

/// Refuses if those of the servers that are down have the only current copy of a group.
pub(crate) fn can_do_without(forecast: &Forecast, leaving: &[DataServerId]) -> Result<(), String> {
    if forecast.stranded == 0 {
        return Ok(());
    }
    let ids: Vec<_> = leaving.iter().map(ToString::to_string).collect();
    Err(format!(
        "{} placement groups may have their only current copy on data server {}. Bring that disk back, on any machine ('zabfs disk \
         add', 'zabfs join --disk'), or give it up with 'zabfs data lost' and 'zabfs data salvage'",
        forecast.stranded,
        ids.join(" or ")
    ))
}

/// Refuses if the other voters that run would be no majority.
pub(super) fn can_spare_metadata(status: &ClusterStatus, leaving: MetadataServerId) -> Result<(), String> {
    if !status.metadata.iter().any(|server| server.id == leaving && server.votes) {
        return Ok(());
    }
    let others: Vec<_> =
        status.metadata.iter().filter(|server| server.id != leaving && server.votes).collect();
    let running =
        others.iter().filter(|server| ["leader", "follower"].contains(&server.role.as_str())).count();
    match others.len() {
        0 => Err(format!(
            "metadata server {leaving} is the only voter; first join two more machines, or see 'zabfs metadata promote'"
        )),
        all if running <= all / 2 => Err(format!(
            "without metadata server {leaving}, {running} of {all} voters would run, which is no quorum; first start or remove those that are down"
        )),
        _ => Ok(()),
    }
}
