//! `zabfs cert rotate-ca --compromised`.
//!
//! The thief can be an administrator, so the new key never goes to a server that still trusts the old one. The operator carries it to
//! a majority of the metadata servers, which then elect a leader among themselves. Zab keeps every committed change.

use super::files::{self, PENDING, trust_of};
use super::{Flags, KEY, Place, SEARCH_TIMEOUT, laggards};
use crate::event::Event;
use crate::journal::Entry;
use crate::plan::{Catch as _, Facts, Plan, Procedure, action, enter};
use protocol::identity::{PeerIdentity, TrustState};
use protocol::text::escape_path;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

pub(super) const COMMAND: &str = "cert rotate-ca --compromised";

#[derive(Clone, Default, Serialize, Deserialize)]
enum Stage {
    /// The new authority is made, unless the operator has brought one.
    #[default]
    Begin,
    /// The one with this number certifies this machine, and then takes its place in the cluster.
    Replace(u32),
    /// The other servers return. With that number, and the names of the S3 access keys.
    Gather(u32, Vec<String>),
}

#[derive(Clone)]
struct Recovery {
    flags: Flags,
    place: Place,
    /// The directory of the new authority.
    pending: PathBuf,
    stage: Stage,
    /// See [`Place::is_complete`].
    was_complete: bool,
}

/// The recorded stage, and whether a later authority has made that obsolete.
fn recorded(facts: &Facts, place: &Place) -> Plan<(Stage, bool)> {
    let stage = facts.unfinished()?.iter().find_map(|entry| entry.intent_of(COMMAND)).unwrap_or_default();
    Ok(match stage {
        Stage::Replace(number) | Stage::Gather(number, _) if number < place.newest(facts)? => {
            (Stage::Begin, true)
        }
        stage => (stage, false),
    })
}

pub(super) fn is_unfinished(facts: &Facts, place: &Place) -> Plan<bool> {
    Ok(!matches!(recorded(facts, place)?.0, Stage::Begin))
}

pub(super) fn begin(facts: &Facts, flags: Flags, place: Place) -> Plan<Box<dyn Procedure>> {
    let home = match (facts.machine_if_any()?, &place.site) {
        (Some(machine), _) if machine.metadata.is_some() => &machine.dir,
        (None, Some(site)) => site,
        _ => fail!("run this on a machine with a metadata server, or give the --dir of 'zabfs init'"),
    };
    let pending = home.join(PENDING);
    let (stage, is_obsolete) = recorded(facts, &place)?;
    let was_complete = match stage {
        Stage::Replace(number) | Stage::Gather(number, _) => {
            place.is_complete(facts, number, flags.without.clone())?
        }
        Stage::Begin => false,
    };
    if matches!(stage, Stage::Begin)
        && let Some(brought) = files::read(facts, &pending)?
    {
        let (trust, cluster) = (trust_of(&brought)?, PeerIdentity::from_pem(&brought.certificate)?.cluster);
        let is_new = trust.newest() > place.newest(facts)?;
        ensure!(
            cluster == place.cluster && if is_new { !trust.is_rotating() } else { is_obsolete },
            "{} has no new authority for this cluster; remove it",
            escape_path(&pending)
        );
    }
    Ok(Box::new(Recovery { flags, place, pending, stage, was_complete }))
}

impl Recovery {
    fn enter(&self, stage: Stage) -> Plan {
        enter(Self { stage, ..self.clone() })
    }

    fn own_dirs(&self, facts: &Facts) -> Plan<Vec<PathBuf>> {
        let mut dirs = self.place.offline_dirs(facts)?;
        dirs.extend(Vec::from_iter(facts.identity_dirs()?.iter().filter(|tls| !dirs.contains(tls)).cloned()));
        Ok(dirs)
    }

    fn make_authority(&self, facts: &Facts) -> Plan {
        let after = files::latest_trust(facts, &self.own_dirs(facts)?)?.map_or(0, |own| own.newest());
        let authority = match files::read(facts, &self.pending)? {
            Some(brought) if trust_of(&brought)?.newest() > self.place.newest(facts)? => brought,
            _ => {
                let new = files::generate(facts, self.place.cluster, after, None)?;
                self.discard_pending(facts)?;
                facts.once(action::write_authority(&self.pending, new)).map(|()| new.clone())?
            }
        };
        facts.once(action::sync(&self.pending))?;
        self.enter(Stage::Replace(trust_of(&authority)?.newest()))
    }

    fn discard_pending(&self, facts: &Facts) -> Plan {
        files::discard_pending(facts, self.pending.parent().unwrap_or(&self.pending))
    }

    /// Lists the certificates that are here, if the site's list was lost with its key.
    fn list_issued(&self, facts: &Facts, site: &std::path::Path) -> Plan {
        let (list, mut lines) = (site.join(files::CURRENT).join("issued"), String::new());
        if facts.exists(&list)? {
            return Ok(());
        }
        for tls in files::issued_below(facts, site, self.place.cluster)? {
            lines.extend(
                facts.holder(&tls)?.map(|holder| format!("{} {} {}\n", holder.role, holder.id, holder.name)),
            );
        }
        facts.correct(action::write(&list, lines))
    }

    fn replace(&self, facts: &Facts, number: u32) -> Plan {
        let Some(authority) = files::read(facts, &self.pending)? else { return self.enter(Stage::Begin) };
        // Two machines have each made one, and the operator has chosen the other's.
        if trust_of(&authority)?.newest() != number {
            return self.enter(Stage::Replace(trust_of(&authority)?.newest()));
        }
        if let Some(site) = &self.place.site {
            facts.once(action::write_authority(&site.join(files::CURRENT), &authority))?;
            self.list_issued(facts, site)?;
        }
        self.own_dirs(facts)?.iter().try_for_each(|tls| files::recertify(facts, tls, &authority, true))?;
        facts.done("The certificates here have new keys and a new authority, and trust no other.")?;
        if let Some(site) = &self.place.site {
            facts.report(Event::Notice(format!(
                "Copy each {}/NAME/tls/*.pem to its machine now.",
                escape_path(site)
            )))?;
        }
        if facts.machine_if_any()?.is_some() && facts.cluster_file()?.metadata.len() > 1 {
            facts.report(Event::Notice(format!(
                "Each other machine with a metadata server needs a copy of {} at the same place, and only then this command.",
                escape_path(&self.pending)
            )))?;
        }
        // A leader that has just lost its followers may still answer the first request.
        let cluster = facts.cluster().within(SEARCH_TIMEOUT);
        let recover = |stored: &Option<_>| {
            cluster.recover(stored.is_some().then(|| authority.clone()), authority.ticket_secret())
        };
        match cluster.trust().and_then(recover).caught()? {
            Ok(keys) => self.enter(Stage::Gather(number, keys.clone())),
            Err(_) if !cluster.health().caught()?.is_ok_and(|status| status.is_leaders()) => {
                laggards::wait_for(
                    facts,
                    &self.flags,
                    "no majority of the metadata servers has the new authority",
                )
            }
            Err(error) => laggards::wait_for(facts, &self.flags, &error.to_string()),
        }
    }

    fn gather(&self, facts: &Facts, access_keys: &[String]) -> Plan {
        self.discard_pending(facts)?;
        if !access_keys.is_empty() {
            facts.warn(format_args!(
                "the thief has the secrets of these S3 access keys; replace each with 'zabfs s3 key': {}",
                laggards::list(access_keys)
            ))?;
        }
        if self.was_complete {
            return self.enter(Stage::Begin);
        }
        facts.done("The cluster has the new authority and a new secret for tickets. All tokens and clients' sessions have ended.")?;
        if facts.cluster().trust()?.is_some() {
            let notice = "Run 'zabfs token create --uses N' here, and 'zabfs join TOKEN' on each other machine that you trust.";
            facts.report(Event::Notice(notice.into()))?;
        }
        let goal = facts.identity(&self.place.admin)?.trust().goal();
        laggards::until_reached(facts, &self.flags, goal, &[])?;
        facts.done("The authority is replaced. Certificates of the old one are refused.")?;
        // With a second authority in the goal, the machines that are away count too.
        let mut everyone: TrustState = goal;
        everyone.oldest = 0;
        let mut locked_out = facts.cluster().unrenewed(everyone)?.clone();
        // A machine whose servers are back may not have checked in yet.
        let hosts = facts.cluster().hosts()?;
        let is_back = |host| {
            hosts.data.values().chain(hosts.metadata.values()).any(|own| *own == host)
                && !self.flags.without.contains(&host)
        };
        locked_out.retain(|laggard| !is_back(laggard.host.clone()));
        laggards::tell_return(facts, &laggards::names(&locked_out))?;
        facts.done(
            "Look for the thief's changes in 'zabfs cert list', 'zabfs metadata list', 'zabfs config list' and 'zabfs events', change the \
             passwords in ZooKeeper's ACLs, make a new backup, and export the key again.",
        )
    }
}

impl Procedure for Recovery {
    fn describe(&self) -> String {
        match self.stage {
            Stage::Begin => "a new authority would take the place of the old one at once, and the cluster would stop until its servers have it",
            _ if self.was_complete => "only the record of a complete replacement would be removed",
            _ => "the unfinished replacement would go on",
        }
        .into()
    }

    fn entry(&self) -> Option<Entry> {
        Some(Entry::new(KEY, COMMAND, &self.stage).outlasting_failure(!matches!(self.stage, Stage::Begin)))
    }

    fn next(&self, facts: &Facts) -> Plan {
        match &self.stage {
            Stage::Begin if self.was_complete => super::nothing_replaced(),
            Stage::Begin => self.make_authority(facts),
            Stage::Replace(number) => self.replace(facts, *number),
            Stage::Gather(_, access_keys) => self.gather(facts, access_keys),
        }
    }
}
