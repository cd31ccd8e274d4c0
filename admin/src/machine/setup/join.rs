//! `zabfs join`: a further machine.

use super::{KEY, Parts, bootstrap, finish, key, pending, rejoin};
use crate::client::Order;
use crate::cluster::membership;
use crate::cluster::retirement::Peer;
use crate::command::Site;
use crate::env::{Admission, Credentials};
use crate::journal::Entry;
use crate::machine::cluster_file::{ServerEntry, listed};
use crate::machine::disks::check_reachable;
use crate::machine::disks::stores::{Store, take_all};
use crate::machine::state::Server;
use crate::machine::{service, upkeep};
use crate::plan::action::{self, Service};
use crate::plan::{Catch as _, Facts, Plan, Procedure, enter};
use protocol::access::{JoinRequest, Token};
use protocol::identity::{Identity, Role};
use protocol::meta::MetadataServers;
use protocol::transport::HostPort;
use protocol::{DataServerId, MetadataServerId};
use serde::{Deserialize, Serialize};

const COMMAND: &str = "join";
const AGAIN: &str = "this machine has its certificates, but has not finished joining; run this command again";

/// The command's flags. A repeated run may have others, such as a new token.
#[derive(Clone)]
pub(crate) struct Flags {
    pub(crate) site: Site,
    pub(crate) token: Token,
    pub(crate) roles: Vec<Role>,
    pub(crate) replace: Option<String>,
    pub(crate) take_back: bool,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Intent {
    /// The machine's new data server, while it has no store. One that is found on its disk takes its place.
    unused: Option<Server>,
    /// The spare keys are being deleted.
    is_finishing: bool,
}

#[derive(Clone)]
enum Stage {
    Enroll,
    TakeDisks,
    FindLost,
    /// The machine in whose place this one joins is given up first: it may hold the place of a voter.
    EnterQuorum(Option<Peer>),
    Serve,
    Finish,
}

#[derive(Clone)]
struct Join {
    flags: Flags,
    intent: Intent,
    stage: Stage,
}

pub(crate) fn begin(facts: &Facts, flags: Flags) -> Plan<Box<dyn Procedure>> {
    let may_replace = flags.roles.is_empty() || flags.roles.contains(&Role::Metadata);
    ensure!(flags.replace.is_none() || may_replace, "--replace needs the role metadata");
    if let Some(rejoin) = rejoin::begin_if_due(facts, &flags)? {
        return Ok(rejoin);
    }
    let intent: Intent =
        facts.unfinished()?.iter().find_map(|entry| entry.intent_of(COMMAND)).unwrap_or_default();
    let begun = flags.site.check(facts, intent.is_finishing)?;
    ensure!(
        !facts.exists(&pending(facts, bootstrap::AUTHORITY)?)?,
        "this machine has begun a cluster of its own; run 'zabfs bootstrap' again, or choose another --dir"
    );
    if begun.is_some() {
        ensure!(
            !rejoin::is_replaced(first_identity(facts)?, &flags.token),
            "this machine has begun to join another cluster"
        );
    } else {
        flags.site.machine_name(facts)?;
    }
    let stage = if intent.is_finishing { Stage::Finish } else { Stage::Enroll };
    Ok(Box::new(Join { flags, intent, stage }))
}

fn first_identity(facts: &Facts) -> Plan<&Identity> {
    facts.identity(facts.identity_dirs()?.first().ok_or("this machine has no certificate")?)
}

/// The metadata servers that the token has by host name.
fn named_members(
    facts: &Facts,
    token: &Token,
    servers: &MetadataServers,
) -> Plan<Vec<ServerEntry<HostPort>>> {
    let mut entries = Vec::new();
    for named in token.servers.iter().filter(|server| server.literal().is_none()) {
        let Ok(found) = facts.resolve(named).caught()? else { continue };
        let member =
            servers.members.iter().find(|member| member.address.is_some_and(|at| found.contains(&at)));
        entries.extend(member.map(|member| ServerEntry { id: member.id.0, address: named.clone() }));
    }
    Ok(entries)
}

impl Join {
    fn enter(&self, stage: Stage) -> Plan {
        let is_finishing = matches!(stage, Stage::Finish);
        enter(Self { intent: Intent { unused: None, is_finishing }, stage, flags: self.flags.clone() })
    }

    /// Gets the certificates, and writes this machine's files.
    fn enroll(&self, facts: &Facts) -> Plan {
        let Flags { site, token, roles, replace, .. } = &self.flags;
        let mut request = JoinRequest {
            secret: token.secret,
            machine: site.machine_name(facts)?,
            roles: roles.clone(),
            ..JoinRequest::default()
        };
        if replace.is_some() && roles.is_empty() {
            request.roles = vec![Role::Metadata, Role::Data];
        }
        // The cluster knows a repeated request by its keys, so they are durable first.
        for role in Role::ALL {
            request.keys[role as usize] = key(facts, role)?.public;
        }
        let Admission { server, authority, joined } =
            facts.admission(token, request.clone(), Vec::new()).during("cannot join")?;
        let mut certificates = Vec::new();
        for (holder, certificate) in &joined.certificates {
            let key = key(facts, holder.role.ok_or("a certificate has no role")?)?.pem.to_owned();
            certificates.push((
                holder,
                Credentials { authority: authority.clone(), certificate: certificate.clone(), key },
            ));
        }
        let has_servers =
            joined.certificates.iter().any(|(holder, _)| holder.role.is_some_and(Role::is_server));
        let ip = has_servers.then(|| site.own_address(facts, Some(*server))).transpose()?.map(|(ip, _)| ip);
        let servers = listed(&joined.servers, &named_members(facts, token, &joined.servers)?);
        // A repeated request keeps the name of the first.
        let name = joined
            .certificates
            .first()
            .and_then(|(holder, _)| holder.machine.as_deref())
            .unwrap_or(&request.machine);
        site.install(facts, Parts { name, ip, certificates, servers, superseded: Vec::new() })
    }

    fn leave_enrollment(&self, facts: &Facts) -> Plan {
        let machine = facts.machine()?;
        upkeep::remember_hosts(facts, &self.flags.token.servers)?;
        if !machine.has_servers() {
            return self.enter(Stage::Finish);
        }
        let unused = match &machine.data {
            Some(first) if Store::at(facts, &first.dir, &facts.cluster_file()?.cluster)?.is_none() => {
                Some(first.clone())
            }
            _ => self.intent.unused.clone(),
        };
        enter(Self {
            intent: Intent { unused, is_finishing: false },
            stage: Stage::TakeDisks,
            flags: self.flags.clone(),
        })
    }

    /// Takes over the stores that the disks have.
    fn take_disks(&self, facts: &Facts) -> Plan {
        let Some(first) = &facts.machine()?.data else { return Ok(()) };
        check_reachable(facts, first)?;
        let mut unused = self.intent.unused.as_ref();
        for disk in self.flags.site.all_disks() {
            let taken = take_all(facts, disk, self.flags.take_back, unused.map(|unused| unused.listen))?;
            let Some((unused, kept)) = unused.take().zip(taken).filter(|(unused, kept)| unused.id != kept.id)
            else {
                continue;
            };
            // An administrator's request does not say whose certificate that is.
            facts.cluster().by(&kept.identity_dir()).order(Order::Retire(DataServerId(unused.id)))?;
            facts.update_machine(|machine| {
                machine.forget_disk(unused.id);
                machine.put_disk(Server { listen: unused.listen, ..kept.clone() });
            })?;
            // It has nothing but a certificate.
            facts.once(action::delete(&unused.identity_dir()))?;
            facts.once(action::delete_empty(&unused.dir))?;
        }
        Ok(())
    }

    fn enter_quorum(facts: &Facts, lost: Option<&Peer>) -> Plan {
        lost.map_or(Ok(()), |lost| lost.give_up(facts))?;
        let Some(own) = &facts.machine()?.metadata else { return Ok(()) };
        membership::add(facts, MetadataServerId(own.id), own.listen)
            .during("cannot add the metadata server (--replace MACHINE takes the place of a lost one)")
    }

    fn finish(&self, facts: &Facts) -> Plan {
        finish(facts)?;
        let (machine, identity) = (facts.machine()?, first_identity(facts)?);
        let joined = format!("{} has joined cluster {}", machine.name, identity.me().cluster);
        if !machine.has_servers() {
            facts.once(action::service(Service::LinkHelpers))?;
            // A mount's upkeep makes up for a failure.
            _ = upkeep::fetch_settings(facts).caught()?;
            let source = format!(
                "{}:{}",
                self.flags.token.servers[0],
                identity.scope().subtree.as_deref().unwrap_or("/")
            );
            let source = shlex::try_quote(&source).unwrap_or_default();
            return facts.done(format_args!(
                "{joined} as a client. Mount it with:\n\n    mount -t zabfs {source} /mnt"
            ));
        }
        let status = service::install_and(facts, self.flags.site.foreground, || {
            service::until_all_serve(facts).during(AGAIN)
        })?;
        let metadata = machine.metadata.iter().map(|server| format!("metadata server {}", server.id));
        let servers = Vec::from_iter(
            metadata.chain(machine.disks().map(|server| format!("data server {}", server.id))),
        );
        facts.done(format_args!("{joined} as {}.", servers.join(" and ")))?;
        let note = |away| {
            facts.done(format_args!(
                "Note: {away}. If its machine is lost for good, see 'zabfs machine remove'."
            ))
        };
        status.away(|_| true).into_iter().try_for_each(note)
    }
}

impl Procedure for Join {
    fn describe(&self) -> String {
        "this machine would ask to join".into()
    }

    fn entry(&self) -> Option<Entry> {
        Some(Entry::new(KEY, COMMAND, &self.intent).outlasting_failure(!matches!(self.stage, Stage::Enroll)))
    }

    fn next(&self, facts: &Facts) -> Plan {
        let site = &self.flags.site;
        match &self.stage {
            Stage::Enroll if facts.machine_if_any()?.is_none() => self.enroll(facts),
            Stage::Enroll => self.leave_enrollment(facts),
            Stage::TakeDisks => {
                self.take_disks(facts).during(AGAIN).and_then(|()| self.enter(Stage::FindLost))
            }
            Stage::FindLost => {
                let lost = self
                    .flags
                    .replace
                    .as_ref()
                    .map(|name| Peer::lost(facts, name))
                    .transpose()
                    .during(AGAIN)?;
                self.enter(Stage::EnterQuorum(lost))
            }
            Stage::EnterQuorum(lost) => {
                Self::enter_quorum(facts, lost.as_ref()).during(AGAIN).and_then(|()| self.enter(Stage::Serve))
            }
            Stage::Serve => service::install_and(facts, site.foreground, || {
                service::until_all_serve(facts).and_then(|_| site.add_further_disks(facts)).during(AGAIN)?;
                self.enter(Stage::Finish)
            }),
            Stage::Finish => self.finish(facts),
        }
    }
}
