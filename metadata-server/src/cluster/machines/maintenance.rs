//! Hosts in maintenance: one row of the system table. Their data servers are not marked out when they stay down.

use crate::cluster::{Context, Transaction, pools};
use crate::replica::AnyReplica;
use crate::state::key::{self, Key};
use crate::state::{Result, StoreError, View, encode, load};
use protocol::DataServerId;
use protocol::diagnosis::{Code, Codes};
use protocol::meta::MetaError;
use protocol::monitor::{self, Maintenance};

/// Most hosts in maintenance at once.
const HOSTS_MAX: usize = 1024;

fn row() -> Key {
    key::system("maintenance")
}

/// The hosts that are in maintenance in `view`.
pub(crate) fn hosts(view: &dyn View) -> std::result::Result<Maintenance, StoreError> {
    Ok(load(view, &row())?.unwrap_or_default())
}

/// Starts or ends the maintenance of a host. Repeating either changes nothing.
pub(crate) fn maintain(txn: &mut dyn Transaction, host: &str, on: bool) -> Result<()> {
    let mut hosts = hosts(txn.draft())?;
    if hosts.contains_key(host) == on {
        return Ok(());
    }
    if !on {
        hosts.remove(host);
    } else if pools::all_servers(txn)?.iter().all(|(_, server)| server.host != host) {
        return Err(MetaError::Refused("no data server runs on that host".into()).into());
    } else if hosts.len() >= HOSTS_MAX {
        return Err(MetaError::Refused(format!("at most {HOSTS_MAX} hosts can be in maintenance")).into());
    } else {
        hosts.insert(host.to_owned(), txn.time());
    }
    if hosts.is_empty() {
        txn.delete(row());
    } else {
        txn.put(row(), encode(&hosts));
    }
    Ok(())
}

/// One warning for each host in maintenance, so that none is forgotten.
pub(crate) fn maintenance_warnings(cx: &Context<'_>, codes: &mut Codes) -> Vec<String> {
    let hosts = hosts(&cx.replica.machine.committed()).unwrap_or_default();
    hosts
        .keys()
        .map(|host| codes.note(Code::Maintenance(host.clone()), monitor::maintenance_warning(host)))
        .collect()
}

/// The data servers whose hosts are in maintenance, or are about to be.
pub(crate) fn servers_in_maintenance(replica: &mut AnyReplica<'_>) -> Vec<DataServerId> {
    let hosts = hosts(&replica.machine.proposed());
    let hosts = replica.stored(hosts).unwrap_or_default();
    let servers = replica.machine.map().data_servers.iter();
    servers.filter(|(_, info)| hosts.contains_key(&info.host)).map(|(id, _)| *id).collect()
}
