//! `zabfs cert rotate-ca --compromised`.
//!
//! The thief can be an administrator, so the new key never goes to a server that still trusts the old one. The operator carries it to
//! a majority of the metadata servers, which then elect a leader among themselves. Zab keeps every committed change.

use super::files::{self, PENDING, trust_of};
use super::{Flags, KEY, Place, laggards};
use crate::event::Event;
use crate::journal::Entry;
use crate::plan::{Catch as _, Facts, Plan, Procedure, action, enter};
use protocol::identity::TrustState;
use protocol::text::escape_path;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::time::Duration;

pub(super) const COMMAND: &str = "cert rotate-ca --compromised";
/// For one look for a leader.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Default, Serialize, Deserialize)]
enum Stage {
    /// The new authority is made, unless the operator has brought one.
    #[default]
    Begin,
    /// It certifies this machine, and then takes its place in the cluster.
    Replace,
    /// The other servers return. With the names of the S3 access keys.
    Gather(Vec<String>),
}

#[derive(Clone)]
struct Recovery {
    flags: Flags,
    place: Place,
    /// The directory of the new authority.
    pending: PathBuf,
    stage: Stage,
}

pub(super) fn begin(facts: &Facts, flags: Flags, place: Place) -> Plan<Box<dyn Procedure>> {
    let home = match (facts.machine_if_any()?, &place.site) {
        (Some(machine), _) if machine.metadata.is_some() => &machine.dir,
        (None, Some(site)) => site,
        _ => fail!("run this on a machine with a metadata server, or give the --dir of 'zabfs init'"),
    };
    let pending = home.join(PENDING);
    let stage = facts.unfinished()?.iter().find_map(|entry| entry.intent_of(COMMAND)).unwrap_or_default();
    if matches!(stage, Stage::Begin)
        && let Some(brought) = files::read(facts, &pending)?
    {
        let (trust, own) =
            (trust_of(&brought)?, files::latest_trust(facts, std::slice::from_ref(&place.admin))?);
        let cluster = protocol::identity::PeerIdentity::from_pem(&brought.certificate)?.cluster;
        ensure!(
            cluster == place.cluster
                && !trust.is_rotating()
                && own.is_none_or(|own| own.fingerprint(trust.newest()).is_none()),
            "{} has no new authority for this cluster; remove it",
            escape_path(&pending)
        );
    }
    Ok(Box::new(Recovery { flags, place, pending, stage }))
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
        if files::read(facts, &self.pending)?.is_none() {
            let after = files::latest_trust(facts, &self.own_dirs(facts)?)?.map_or(0, |own| own.newest());
            facts.once(action::write_authority(
                &self.pending,
                files::generate(facts, self.place.cluster, after, None)?,
            ))?;
        }
        facts.once(action::sync(&self.pending))?;
        self.enter(Stage::Replace)
    }

    fn replace(&self, facts: &Facts) -> Plan {
        let Some(authority) = files::read(facts, &self.pending)? else { return self.enter(Stage::Begin) };
        if let Some(site) = &self.place.site {
            facts.once(action::write_authority(&site.join(files::CURRENT), &authority))?;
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
                "First copy {} to the same place on the other machines with a metadata server. Then run this command there too.",
                escape_path(&self.pending)
            )))?;
        }
        // A leader that has just lost its followers may still answer the first request.
        let cluster = facts.cluster().within(SEARCH_TIMEOUT);
        let recover = |stored: &Option<_>| {
            cluster.recover(stored.is_some().then(|| authority.clone()), authority.ticket_secret())
        };
        match cluster.trust().and_then(recover).caught()? {
            Ok(keys) => self.enter(Stage::Gather(keys.clone())),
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
        files::discard_pending(facts, self.pending.parent().unwrap_or(&self.pending))?;
        facts.done("The cluster has the new authority and a new secret for tickets. All tokens and clients' sessions have ended.")?;
        if !access_keys.is_empty() {
            facts.warn(format_args!(
                "the thief has the secrets of these S3 access keys; replace each with 'zabfs s3 key': {}",
                laggards::list(access_keys)
            ))?;
        }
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
        let own = facts.machine_if_any()?.map(|machine| &machine.name);
        locked_out.retain(|laggard| Some(&laggard.host) != own);
        laggards::tell_return(facts, &laggards::names(&locked_out))?;
        facts.done(
            "Look for the thief's changes in 'zabfs cert list', 'zabfs metadata list', 'zabfs config list' and 'zabfs events', change the \
             passwords in ZooKeeper's ACLs, and make a new backup.",
        )
    }
}

impl Procedure for Recovery {
    fn describe(&self) -> String {
        "a new authority would take the place of the old one at once, and the cluster would stop until its servers have it".into()
    }

    fn entry(&self) -> Option<Entry> {
        Some(Entry::new(KEY, COMMAND, &self.stage).outlasting_failure(!matches!(self.stage, Stage::Begin)))
    }

    fn next(&self, facts: &Facts) -> Plan {
        match &self.stage {
            Stage::Begin => self.make_authority(facts),
            Stage::Replace => self.replace(facts),
            Stage::Gather(access_keys) => self.gather(facts, access_keys),
        }
    }
}
