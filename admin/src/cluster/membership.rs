//! Changes of the metadata servers. A change is complete when it is *settled*: no quorum needs a server again that it has removed.

use crate::event::Event;
use crate::plan::{Catch as _, Facts, Plan, Procedure, Wait, pause};
use protocol::MetadataServerId;
use protocol::diagnosis::Code;
use protocol::meta::{MetadataChange, MetadataMember, MetadataServers};
use std::net::SocketAddr;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// For the commands of machines, which have no `--timeout`.
const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn add(facts: &Facts, id: MetadataServerId, address: SocketAddr) -> Plan {
    Change::of_machine(MetadataChange::Add { id, address }).complete(facts)
}

pub(crate) fn remove(facts: &Facts, id: MetadataServerId) -> Plan {
    Change::of_machine(MetadataChange::Remove { id }).complete(facts)
}

pub(crate) fn set_address(facts: &Facts, id: MetadataServerId, address: SocketAddr) -> Plan {
    Change::of_machine(MetadataChange::Replace { id, address: Some(address) }).complete(facts)
}

/// Lets the vote of a member count again, which runs with a new directory.
pub(crate) fn bind_directory(facts: &Facts, id: MetadataServerId) -> Plan {
    Change::of_machine(MetadataChange::Replace { id, address: None }).complete(facts)
}

fn member(servers: &MetadataServers, id: MetadataServerId) -> Option<&MetadataMember> {
    servers.members.iter().find(|member| member.id == id)
}

#[derive(Clone)]
struct Change {
    change: MetadataChange,
    /// The flag `--timeout`. Without it, the wait does not run while the server is catching up.
    timeout: Option<Duration>,
}

impl Change {
    fn of_machine(change: MetadataChange) -> Self {
        Self { change, timeout: None }
    }

    fn server(&self) -> MetadataServerId {
        use MetadataChange::{Add, Promote, Remove, Replace};
        let (Add { id, .. } | Promote { id } | Remove { id } | Replace { id, .. }) = self.change;
        id
    }

    /// Whether the members are as they are to be.
    fn is_reached(&self, facts: &Facts, servers: &MetadataServers) -> Plan<bool> {
        let member = member(servers, self.server());
        Ok(match self.change {
            MetadataChange::Add { .. } => member.is_some(),
            MetadataChange::Promote { .. } => member.is_some_and(|member| member.votes),
            MetadataChange::Remove { .. } => member.is_none(),
            MetadataChange::Replace { address: Some(address), .. } => {
                member.is_some_and(|member| member.address == Some(address))
            }
            MetadataChange::Replace { id, address: None } => {
                facts.cluster().leader()?.has_role(id.0, &["leader", "follower"])
            }
        })
    }

    fn settled<'a>(&self, facts: &'a Facts) -> Plan<&'a MetadataServers> {
        let timeout = self.timeout.unwrap_or(TIMEOUT);
        let Some(servers) = facts.cluster().settled_members(timeout)? else {
            fail!(
                "after {} s no metadata leader says that the last change of the servers is on enough disks; keep all of them \
                 running, and see 'zabfs metadata list'",
                timeout.as_secs()
            )
        };
        Ok(servers)
    }

    /// Proposes the change until the settled members show it.
    fn complete(&self, facts: &Facts) -> Plan {
        if self.is_reached(facts, self.settled(facts)?)? {
            return Ok(());
        }
        let answer = facts.cluster().change_members(&self.change)?;
        let why = match &answer.refused {
            None => "the change is not settled yet",
            // The reply to an earlier copy of the request may have been lost.
            Some(refused) if refused.passing || self.is_reached(facts, answer)? => &refused.why,
            Some(refused) if self.is_returning(facts, answer)? => &refused.why,
            Some(refused) => fail!("{}", refused.why),
        };
        self.wait(facts, why)
    }

    /// Whether a voter to be bound is not in sync yet. If it has its old directory, it is about to follow.
    fn is_returning(&self, facts: &Facts, servers: &MetadataServers) -> Plan<bool> {
        let MetadataChange::Replace { id, address: None } = self.change else { return Ok(false) };
        Ok(member(servers, id).is_some_and(|member| member.votes)
            && !facts.cluster().leader()?.has_role(id.0, &["observer"]))
    }

    fn wait(&self, facts: &Facts, why: &str) -> Plan {
        if self.timeout.is_none()
            && let Ok(status) = facts.cluster().health().caught()?
            && let Some(progress) = status.codes.warnings(&Code::CatchingUp(self.server())).next()
        {
            return pause(POLL_INTERVAL, Event::Waiting(progress.to_owned()));
        }
        let timeout = self.timeout.unwrap_or(TIMEOUT);
        facts.wait(
            Wait::new(&self.change, timeout).every(POLL_INTERVAL).showing(Event::Waiting(why.to_owned())),
        )?;
        fail!(
            "{why}; gave up after {} s{}",
            timeout.as_secs(),
            if self.timeout.is_some() { " (--timeout)" } else { "" }
        )
    }
}

/// `zabfs metadata add`, `promote`, `remove` and `replace`.
struct ChangeMembers {
    change: Change,
    /// The server as it was before.
    before: Option<MetadataMember>,
    /// There seems to be nothing to change. The leader says why that is an error, or knows better.
    is_redundant: bool,
}

pub(crate) fn begin(facts: &Facts, change: &MetadataChange, timeout: Duration) -> Plan<Box<dyn Procedure>> {
    let change = Change { change: change.clone(), timeout: Some(timeout) };
    let servers = change.settled(facts)?;
    let (before, is_redundant) =
        (member(servers, change.server()).cloned(), change.is_reached(facts, servers)?);
    Ok(Box::new(ChangeMembers { change, before, is_redundant }))
}

impl Procedure for ChangeMembers {
    fn describe(&self) -> String {
        format!("metadata server {} would be changed", self.change.server())
    }

    fn next(&self, facts: &Facts) -> Plan {
        let (id, votes) = (self.change.server(), self.before.as_ref().is_some_and(|member| member.votes));
        let has_address = matches!(self.change.change, MetadataChange::Replace { address: Some(_), .. });
        let is_observer =
            matches!(self.change.change, MetadataChange::Replace { .. }) && self.before.is_some() && !votes;
        // A server that has a host name is listed where it is now, while the membership may still store its old address.
        if self.is_redundant && !is_observer {
            match &facts.cluster().change_members(&self.change.change)?.refused {
                Some(refused) if refused.passing => return self.change.wait(facts, &refused.why),
                Some(refused) if !has_address => fail!("{}", refused.why),
                _ => {}
            }
        }
        if has_address || !is_observer {
            self.change.complete(facts)?;
        }
        if has_address && !self.is_redundant {
            facts.done(format_args!("metadata server {id} is expected at its new address"))?;
        }
        if has_address && votes {
            Change { change: MetadataChange::Replace { id, address: None }, ..self.change }
                .complete(facts)?;
        }
        facts.done(match self.change.change {
            MetadataChange::Add { .. } => {
                format!("metadata server {id} observes; promote it when it is to vote")
            }
            MetadataChange::Promote { .. } => format!("metadata server {id} votes"),
            MetadataChange::Remove { .. } => {
                format!("metadata server {id} is removed; stop it and delete its directory")
            }
            MetadataChange::Replace { .. } => format!("metadata server {id} is replaced"),
        })
    }
}
