//! Taking servers out of a cluster, for `zabfs disk`, `zabfs machine remove` and `zabfs leave`.
//!
//! The leader stays the authority on whether a server may be removed. The checks here only refuse early, before any data moves.

use super::capacity::{can_do_without, can_spare_disks, can_spare_metadata};
use super::stripes::{self, Stripes};
use super::{drain, membership};
use crate::client::Order;
use crate::plan::{Catch as _, Facts, Plan, Wait};
use metadata_server::cluster::placement::forecast::Forecast;
use protocol::diagnosis::Code;
use protocol::fleet::StoreState;
use protocol::{DataServerId, MetadataServerId};
use std::time::Duration;

/// How long new primaries may take to report the sizes of their groups.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// The text of a refusal that comes before any change.
pub(crate) fn refused(why: String) -> String {
    format!("{why}. Nothing was changed")
}

/// Where the data of these servers would go.
pub(crate) fn forecast<'a>(facts: &'a Facts, leaving: &[DataServerId]) -> Plan<&'a Forecast> {
    let (forecast, is_complete) = facts.cluster().forecast(leaving)?;
    if !is_complete {
        facts.wait(Wait::new("sizes of groups", REPORT_TIMEOUT))?;
    }
    Ok(forecast)
}

/// Why these servers may not be given up, if groups or stripes wait for them.
pub(crate) fn awaited(facts: &Facts, leaving: &[DataServerId]) -> Plan<Result<(), String>> {
    let stripes = Stripes::of(facts)?;
    Ok(can_do_without(forecast(facts, leaving)?, leaving).and(stripes.can_do_without(leaving)))
}

/// Whether the cluster has given up a store that may complete data which cannot be read.
pub(crate) fn is_needed(facts: &Facts, id: u32, certificate: &str) -> Plan<bool> {
    let is_needed = |reading| {
        Plan::Ok(*facts.cluster().store(id, certificate, reading)? == StoreState::Barred { is_needed: true })
    };
    // Every store is needed while groups have not told of their stripes.
    Ok(is_needed(0)? && stripes::counted(facts).and_then(|_| is_needed(1))?)
}

/// Servers that the cluster could do without when they were checked.
#[derive(Clone, Debug)]
pub(crate) struct Removal {
    metadata: Option<MetadataServerId>,
    pub(crate) data: Vec<DataServerId>,
    /// One of them was down, so no drain has emptied its store.
    has_stopped_store: bool,
}

impl Removal {
    /// The removal, or why it is refused. Disks that have moved from `host` to another machine are left out.
    pub(crate) fn check(
        facts: &Facts,
        host: Option<&str>,
        metadata: Option<MetadataServerId>,
        data: &[DataServerId],
    ) -> Plan<Result<Self, String>> {
        let (status, hosts) = (facts.cluster().leader()?, facts.cluster().hosts()?);
        let is_here = |id: &DataServerId| host.zip(hosts.data.get(id)).is_none_or(|(own, now)| own == now);
        let data = Vec::from_iter(data.iter().copied().filter(is_here));
        let mut verdict = Ok(());
        if !data.is_empty() {
            let stripes = Stripes::of(facts)?;
            verdict = can_spare_disks(status, hosts, &data)
                .and(awaited(facts, &data)?)
                .and(stripes.has_places_without(&data))
                .and(stripes.has_room_without(&data, status, &forecast(facts, &data)?.growth));
        }
        let has_stopped_store =
            data.iter().any(|id| !status.data_server(id.0).is_some_and(|server| server.up));
        let verdict = verdict.and(metadata.map_or(Ok(()), |id| can_spare_metadata(status, id)));
        Ok(verdict.map(|()| Self { metadata, data, has_stopped_store }))
    }

    /// Moves the data away from those that the cluster still knows.
    pub(crate) fn drain(&self, facts: &Facts) -> Plan {
        let status = match facts.cluster().leader().caught()? {
            Err(error) if !error.is_rejection() && !self.data.is_empty() => {
                return drain::until_empty(facts, self.data[0], false);
            }
            status => status?,
        };
        let known = self.data.iter().filter(|id| status.data_server(id.0).is_some());
        // All go out first, so that none is sent another's data.
        known.clone().try_for_each(|id| facts.cluster().order(Order::TakeOut(*id)))?;
        known.into_iter().try_for_each(|id| drain::until_empty(facts, *id, false))
    }

    /// Whether the store of a retired server may be deleted now. The answer rests only on the present facts, so a restore or a
    /// loss since the drain counts.
    pub(crate) fn may_delete(&self, facts: &Facts, id: DataServerId) -> Plan<bool> {
        let verdict = || {
            let status = facts.cluster().leader()?;
            // A restored leader may never have known the store, and then cannot tell that it is needed.
            Plan::Ok(
                status.data_server(id.0).is_none()
                    && status.groups_down() == 0
                    && !is_needed(facts, id.0, "")?
                    && (!self.has_stopped_store || Stripes::of(facts)?.are_complete()),
            )
        };
        Ok(verdict().caught()?.unwrap_or(false))
    }

    pub(crate) fn remove_metadata(&self, facts: &Facts) -> Plan {
        self.metadata.map_or(Ok(()), |id| membership::remove(facts, id))
    }
}

/// Ends the maintenance of a host that goes. A failure is only a warning.
pub(crate) fn end_maintenance(facts: &Facts, host: &str) -> Plan {
    if facts.cluster().leader()?.codes.has(&Code::Maintenance(host.to_owned()))
        && let Err(why) = facts.cluster().order(Order::Maintain(host.to_owned(), false)).caught()?
    {
        facts.warn(format_args!("run 'zabfs maintenance off {host}' ({why})"))?;
    }
    Ok(())
}
