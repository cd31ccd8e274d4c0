//! Retiring another machine: `zabfs machine remove`, and `zabfs join --replace` for one that is lost.

use super::membership;
use super::removal::{self, Removal, end_maintenance, refused};
use crate::client::Order;
use crate::plan::{Catch as _, Facts, Plan, Procedure, Wait};
use protocol::access::{Holder, machine_of};
use protocol::identity::Role;
use protocol::text::escape;
use protocol::{DataServerId, MetadataServerId};
use std::time::Duration;

/// A machine that has just died counts as up until its data server's session has expired.
const DOWN_TIMEOUT: Duration = Duration::from_secs(20);

/// Another machine of the cluster.
#[derive(Clone, Debug)]
pub(crate) struct Peer {
    name: String,
    certificates: Vec<Holder>,
}

impl Peer {
    /// The one machine of this name, other than the sender's.
    fn find(facts: &Facts, name: &str) -> Plan<Self> {
        let (mut all, own) = (facts.cluster().certificates()?.clone(), &facts.cluster().sender()?.name);
        let own_join = all.iter().find(|holder| holder.name == *own).map(|holder| holder.joined);
        all.retain(|holder| holder.machine.as_deref() == Some(name) && Some(holder.joined) != own_join);
        ensure!(
            !all.is_empty() || machine_of(own) != Some(name),
            "{name} is this machine; run 'zabfs leave'"
        );
        ensure!(
            !all.is_empty(),
            "no other machine has joined as '{}'; see 'zabfs machine list'",
            escape(name)
        );
        // Revoked machines count only if there is no other: then the newest is meant.
        let (newest, has_valid) =
            (all.iter().map(|holder| holder.joined).max(), all.iter().any(|holder| !holder.revoked));
        let is_meant =
            |holder: &&Holder| if has_valid { !holder.revoked } else { Some(holder.joined) == newest };
        let joins = Vec::from_iter(all.iter().filter(is_meant).map(|holder| holder.joined));
        all.retain(|holder| joins.contains(&holder.joined));
        ensure!(
            all.iter().all(|holder| holder.joined == all[0].joined),
            "several machines have joined as '{name}'; remove the old one's servers by number, and revoke its certificates by the \
             names in 'zabfs cert list'"
        );
        Ok(Self { name: name.to_owned(), certificates: all })
    }

    fn ids(&self, role: Role) -> impl Iterator<Item = u32> {
        self.certificates.iter().filter(move |holder| holder.role == Some(role)).map(|holder| holder.id)
    }

    fn metadata(&self) -> Option<MetadataServerId> {
        self.ids(Role::Metadata).next().map(MetadataServerId)
    }

    fn data(&self) -> Vec<DataServerId> {
        self.ids(Role::Data).map(DataServerId).collect()
    }

    fn revoke(&self, facts: &Facts) -> Plan {
        self.certificates
            .iter()
            .try_for_each(|holder| facts.cluster().order(Order::Revoke(holder.name.clone())))
    }

    /// The machine of this name, if it is down and no data waits for it.
    pub(crate) fn lost(facts: &Facts, name: &str) -> Plan<Self> {
        let (peer, status) = (Self::find(facts, name)?, facts.cluster().health()?);
        let is_up = status
            .metadata
            .iter()
            .any(|server| Some(server.id) == peer.metadata() && server.role != "unreachable")
            || peer.ids(Role::Data).any(|id| status.data_server(id).is_some_and(|server| server.up));
        if is_up || !status.is_leaders() {
            facts.wait(Wait::new("lost machine", DOWN_TIMEOUT).every(Duration::from_millis(500)))?;
            ensure!(status.is_leaders(), "no metadata server leads; see 'zabfs status'");
            fail!("the machine {name} is still running; only one that is down can be replaced");
        }
        removal::awaited(facts, &peer.data())?.map_err(|why| format!("{name} is not replaced: {why}"))?;
        Ok(peer)
    }

    /// Removes a lost machine's servers without waiting for a recovery, and revokes its certificates.
    pub(crate) fn give_up(&self, facts: &Facts) -> Plan {
        self.metadata().map_or(Ok(()), |id| membership::remove(facts, id))?;
        let status = facts.cluster().leader()?;
        for server in self.data().into_iter().filter(|id| status.data_server(id.0).is_some()) {
            facts.cluster().order(Order::MarkOut(server))?;
            // The leader refuses while a placement group still counts on it.
            if let Err(error) = facts.cluster().order(Order::Remove(server)).caught()? {
                facts.done(format_args!(
                    "Data server {server} is out. Run 'zabfs data remove {server}' after recovery ({error})."
                ))?;
            }
        }
        self.revoke(facts)?;
        facts.done(format_args!("The machine {} is retired, and its certificates are revoked.", self.name))
    }
}

struct RemoveMachine {
    peer: Peer,
    removal: Removal,
}

pub(crate) fn begin(facts: &Facts, name: &str) -> Plan<Box<dyn Procedure>> {
    facts.cluster().leader()?;
    let peer = Peer::find(facts, name)?;
    let removal = Removal::check(facts, None, peer.metadata(), &peer.data())?.map_err(refused)?;
    Ok(Box::new(RemoveMachine { peer, removal }))
}

impl Procedure for RemoveMachine {
    fn describe(&self) -> String {
        format!("{} would be emptied, removed and revoked", self.peer.name)
    }

    fn next(&self, facts: &Facts) -> Plan {
        self.removal.drain(facts)?;
        self.removal.data.iter().try_for_each(|id| facts.cluster().order(Order::Retire(*id)))?;
        self.removal.remove_metadata(facts)?;
        self.peer.revoke(facts)?;
        end_maintenance(facts, &self.peer.name)?;
        facts.done(format_args!(
            "{} is removed, and its certificates are revoked. If it still runs, 'zabfs leave' there cleans it up.",
            self.peer.name
        ))
    }
}
