//! `zabfs cert rotate-ca --compromised`.
//!
//! The thief can be an administrator, so the new key never goes to a server that still trusts the old one. The operator carries it to
//! a majority of the metadata servers, which then elect a leader among themselves. Zab keeps every committed change.

use super::files::{self, trust_of};
use super::{Flags, KEY, Place, SEARCH_TIMEOUT, laggards};
use crate::client::Order;
use crate::event::Event;
use crate::journal::Entry;
use crate::machine::certificates;
use crate::machine::state::NEW_AUTHORITY;
use crate::plan::{Catch as _, Facts, Plan, Procedure, action, enter};
use protocol::access::{AuthorityPem, revoking_names};
use protocol::crc32c::crc32c;
use protocol::identity::{PeerIdentity, Role, TrustState};
use protocol::text::{escape_path, escape_word};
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
    let pending = home.join(NEW_AUTHORITY);
    let (mut stage, is_obsolete) = recorded(facts, &place)?;
    let mut was_complete = is_obsolete;
    if let Some(brought) = files::read(facts, &pending)? {
        let (trust, cluster) = (trust_of(&brought)?, PeerIdentity::from_pem(&brought.certificate)?.cluster);
        let is_new = trust.newest() > place.newest(facts)?;
        ensure!(
            cluster == place.cluster
                && if is_new { !trust.is_rotating() } else { is_obsolete || !matches!(stage, Stage::Begin) },
            "{} has no new authority for this cluster; remove it",
            escape_path(&pending)
        );
        // It counts, whatever an earlier replacement has left.
        if is_new {
            (stage, was_complete) = (Stage::Begin, false);
        }
    }
    if let Stage::Replace(number) | Stage::Gather(number, _) = stage {
        was_complete = place.is_complete(facts, number, flags.without.clone())?;
    }
    if matches!(stage, Stage::Replace(_)) && files::read(facts, &pending)?.is_none() {
        stage = Stage::Begin;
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
        let Some(authority) = files::read(facts, &self.pending)? else {
            fail!(
                "{} was removed meanwhile, as by a restore, and the replacement is unfinished; put it back and run this again, or run \
                 this again for another authority",
                escape_path(&self.pending)
            )
        };
        // Two machines have each made one, and the operator has chosen the other's.
        if trust_of(&authority)?.newest() != number {
            return self.enter(Stage::Replace(trust_of(&authority)?.newest()));
        }
        if let Some(site) = &self.place.site {
            facts.once(action::write_authority(&site.join(files::CURRENT), &authority))?;
            self.list_issued(facts, site)?;
        }
        self.own_dirs(facts)?.iter().try_for_each(|tls| files::recertify(facts, tls, &authority, true))?;
        if !self.was_complete {
            self.tell_copies(facts)?;
        }
        // A leader that has just lost its followers may still answer the first request.
        let cluster = facts.cluster().within(SEARCH_TIMEOUT);
        let recover = |stored: &Option<_>| {
            cluster.recover(stored.is_some().then(|| authority.clone()), authority.ticket_secret())
        };
        match cluster.trust().and_then(recover).caught()? {
            Ok(keys) => self.enter(Stage::Gather(number, keys.clone())),
            Err(error) if error.is_revoked() && self.reinstate(facts, &authority)? => {
                laggards::wait_for(facts, &self.flags, &error.to_string())
            }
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

    /// Undoes the revocation of this administrator, with a certificate whose name the thief could not foresee. Returns whether a
    /// leader has answered.
    fn reinstate(&self, facts: &Facts, authority: &AuthorityPem) -> Plan<bool> {
        let name = facts.identity(&self.place.admin)?.me().name.clone();
        let rescuer = certificates::holder(
            &format!("recovery-{:08x}", crc32c(authority.certificate.as_bytes())),
            Role::Admin,
            0,
        );
        let credentials = facts.once(action::certify(authority, &rescuer, None))?;
        let cluster = facts
            .cluster()
            .probing(credentials.clone(), facts.listed_servers()?.to_vec())
            .within(SEARCH_TIMEOUT);
        let Ok(known) = cluster.certificates().caught()? else { return Ok(false) };
        // The revocation of the whole machine has to go first.
        for covering in Vec::from_iter(revoking_names(&name)).into_iter().rev() {
            if known.iter().any(|holder| holder.name == covering && holder.revoked) {
                facts.warn(format_args!("the revocation of {} is undone", escape_word(&covering)))?;
                cluster.order(Order::Unrevoke(covering))?;
            }
        }
        Ok(true)
    }

    fn tell_copies(&self, facts: &Facts) -> Plan {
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
        Ok(())
    }

    fn gather(&self, facts: &Facts, access_keys: &[String]) -> Plan {
        self.discard_pending(facts)?;
        if !access_keys.is_empty() {
            facts.warn(format_args!(
                "the thief has the secrets of these S3 access keys; replace each with 'zabfs s3 key': {}",
                laggards::list(access_keys)
            ))?;
        }
        let revoked = facts.cluster().certificates()?.iter().filter(|holder| holder.revoked);
        let revoked = Vec::from_iter(revoked.map(|holder| holder.name.clone()));
        if !revoked.is_empty() {
            facts.warn(format_args!(
                "these certificates are revoked; undo that with 'zabfs cert unrevoke' where it is the thief's work: {}",
                laggards::list(&revoked)
            ))?;
        }
        let goal = facts.identity(&self.place.admin)?.trust().goal();
        if !self.was_complete {
            facts.done("The cluster has the new authority and a new secret for tickets. All tokens and clients' sessions have ended.")?;
            if facts.cluster().trust()?.is_some() {
                let notice = "Run 'zabfs token create --uses N' here, and 'zabfs join TOKEN' on each other machine that you trust.";
                facts.report(Event::Notice(notice.into()))?;
            }
            laggards::until_reached(facts, &self.flags, goal, &[])?;
            facts.done("The authority is replaced. Certificates of the old one are refused.")?;
        }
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
        )?;
        if self.was_complete { self.enter(Stage::Begin) } else { Ok(()) }
    }
}

impl Procedure for Recovery {
    fn describe(&self) -> String {
        match self.stage {
            _ if self.was_complete => "only the record of a complete replacement would be removed",
            Stage::Begin => "a new authority would take the place of the old one at once, and the cluster would stop until its servers have it",
            _ => "the unfinished replacement would go on",
        }
        .into()
    }

    fn entry(&self) -> Option<Entry> {
        Some(Entry::new(KEY, COMMAND, &self.stage).outlasting_failure(!matches!(self.stage, Stage::Begin)))
    }

    fn next(&self, facts: &Facts) -> Plan {
        match &self.stage {
            Stage::Begin if self.was_complete => {
                self.discard_pending(facts).and_then(|()| super::nothing_replaced())
            }
            Stage::Begin => self.make_authority(facts),
            Stage::Replace(number) => self.replace(facts, *number),
            Stage::Gather(_, access_keys) => self.gather(facts, access_keys),
        }
    }
}
