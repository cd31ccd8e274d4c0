//! `zabfs join` on a machine whose certificates have expired: it keeps its name, its keys, its servers and their data.

use super::join::Flags;
use crate::journal::Entry;
use crate::machine::cluster_file::listed;
use crate::machine::service;
use crate::machine::state::JOINING;
use crate::plan::{Catch as _, Facts, Plan, Procedure, action, enter};
use protocol::access::{JoinRequest, Joined};
use protocol::identity::Identity;

const KEY: &str = "rejoin";

struct Rejoin {
    flags: Flags,
    /// The new certificates. They are recorded, since the token would take a request with some of them for another machine's.
    renewed: Option<Joined>,
}

/// The procedure, if one of the machine's certificates has expired.
pub(super) fn begin_if_due(facts: &Facts, flags: &Flags) -> Plan<Option<Box<dyn Procedure>>> {
    let recorded = facts.unfinished()?.iter().find(|entry| entry.key == KEY);
    let (renewed, now): (Option<Joined>, _) =
        (recorded.and_then(|entry| entry.intent_of("join")), facts.now()?);
    let mut identities = Vec::new();
    for tls in facts.identity_dirs()? {
        identities.extend(facts.identity(tls).caught()?);
    }
    let is_due = renewed.is_some() || identities.iter().any(|identity| identity.days_left(now) < 0);
    if !is_due || facts.exists(&facts.dir()?.join(JOINING))? {
        return Ok(None);
    }
    ensure!(
        identities.iter().all(|identity| identity.authority() == flags.token.authority),
        "the token is for another cluster than this machine's; 'zabfs leave --force' lets it join that one"
    );
    Ok(Some(Box::new(Rejoin { flags: flags.clone(), renewed })))
}

impl Procedure for Rejoin {
    fn describe(&self) -> String {
        "this machine would ask for new certificates".into()
    }

    fn entry(&self) -> Option<Entry> {
        Some(Entry::new(KEY, "join", &self.renewed))
    }

    fn next(&self, facts: &Facts) -> Plan {
        let (machine, dirs) = (facts.machine()?, facts.identity_dirs()?);
        let identities = dirs.iter().map(|tls| facts.identity(tls)).collect::<Plan<Vec<_>>>()?;
        let Some(Joined { certificates, servers, .. }) = &self.renewed else {
            let mut request = JoinRequest::default();
            (request.secret, request.machine) = (self.flags.token.secret, machine.name.clone());
            let expired = identities.into_iter().map(Identity::certificate).collect();
            let renewed =
                facts.admission(&self.flags.token, request, expired).during("cannot rejoin")?.joined.clone();
            return enter(Self { flags: self.flags.clone(), renewed: Some(renewed) });
        };
        for (tls, identity) in dirs.iter().zip(identities) {
            let renewed = certificates.iter().find(|(holder, _)| holder.name == identity.me().name);
            facts.once(action::renew(
                tls,
                renewed.ok_or("the cluster has not renewed every certificate")?.1.clone(),
            ))?;
        }
        let servers = servers.clone();
        facts.update_listing(move |entries| *entries = listed(&servers, entries))?;
        let foreground = self.flags.site.foreground;
        if machine.has_servers() {
            let serving = || service::until_all_serve(facts);
            let is_started = service::is_served(facts)? || (!foreground && service::ensure_running(facts)?);
            if is_started { serving() } else { service::install_and(facts, foreground, serving) }?;
        }
        facts.done(format_args!(
            "{} has rejoined its cluster, with new certificates and all its data.",
            machine.name
        ))
    }
}
