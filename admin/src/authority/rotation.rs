//! A rotation while the cluster serves.
//!
//! Its progress is the authority itself, which has two certificates until all holders have the new one. That is in the cluster's
//! metadata, or else in the directory of `zabfs init`.

use super::files::{self, trust_of};
use super::{Flags, KEY, Place, laggards};
use crate::client::Order;
use crate::command::Mode;
use crate::event::Event;
use crate::journal::Entry;
use crate::machine::state::NEW_AUTHORITY;
use crate::plan::{Facts, Plan, Procedure, Remote, enter};
use protocol::access::AuthorityPem;
use protocol::access::rotation::{Cause, Laggard};
use protocol::identity::TrustState;
use protocol::text::{escape_path, escape_word};
use serde::{Deserialize, Serialize};

const COMMAND: &str = "cert rotate-ca";

#[derive(Clone, Default, Serialize, Deserialize)]
enum Stage {
    /// The new authority is made and stored.
    #[default]
    Begin,
    /// Holders get certificates of the authority with this number.
    Spread(u32),
    /// Its predecessor is dropped, which locks these machines out.
    Drop(u32, Vec<String>),
}

#[derive(Clone)]
struct Rotation {
    flags: Flags,
    place: Place,
    stage: Stage,
    /// See [`Place::is_complete`].
    was_complete: bool,
}

pub(super) fn begin(facts: &Facts, flags: Flags, place: Place, mode: Mode) -> Plan<Box<dyn Procedure>> {
    let stage = facts.unfinished()?.iter().find_map(|entry| entry.intent_of(COMMAND)).unwrap_or_default();
    let mut rotation = Rotation { flags, place, stage, was_complete: false };
    let trust = trust_of(&rotation.current(facts)?)?;
    let is_obsolete = !trust.is_rotating()
        && matches!(rotation.stage, Stage::Spread(number) | Stage::Drop(number, _) if number < trust.newest());
    if is_obsolete {
        return Ok(Box::new(Rotation { stage: Stage::Begin, was_complete: true, ..rotation }));
    }
    rotation.stage = match rotation.stage {
        // A restore, or a run on another machine, has overtaken the recorded one.
        Stage::Spread(number) | Stage::Drop(number, _) if number != trust.newest() => Stage::Begin,
        Stage::Begin if trust.is_rotating() => Stage::Spread(trust.newest()),
        stage => stage,
    };
    let left_out = if let Stage::Drop(_, left_out) = &rotation.stage { &left_out[..] } else { &[] };
    rotation.was_complete = !matches!(rotation.stage, Stage::Begin)
        && rotation.place.is_complete(facts, trust.newest(), [&rotation.flags.without, left_out].concat())?;
    if !matches!(rotation.stage, Stage::Drop(..)) {
        rotation.check_holders(facts, trust.goal(), mode)?;
    }
    Ok(Box::new(rotation))
}

/// Whether the cluster stores its authority. An older one, from a restored backup, counts too.
fn is_stored(cluster: &Remote<'_>) -> Plan<bool> {
    Ok(cluster.trust()?.is_some())
}

impl Rotation {
    /// The authority that issues certificates now.
    fn current(&self, facts: &Facts) -> Plan<AuthorityPem> {
        let own = facts.identity(&self.place.admin)?.trust();
        if facts.cluster().trust()?.as_ref().is_some_and(|stored| stored.newest() >= own.newest()) {
            return facts.cluster().authority().cloned();
        }
        let Some(site) = &self.place.site else {
            fail!(
                "the key of the cluster's authority is not here; give --site with the directory of 'zabfs init' or 'zabfs cert \
                 export-ca', or --compromised if the key is lost"
            )
        };
        let found = match files::read(facts, &site.join(NEW_AUTHORITY))? {
            Some(pending) => pending,
            None => files::read(facts, &site.join(files::CURRENT))?
                .ok_or("the authority's files are gone; give --compromised")?,
        };
        let trust = trust_of(&found)?;
        ensure!(
            trust.fingerprint(own.newest()) == own.fingerprint(own.newest()),
            "{} does not have the authority that the cluster uses; give --compromised if its key is lost",
            escape_path(site)
        );
        Ok(found)
    }

    /// Checks `--without`. A dry run also names the holders that would be waited for.
    fn check_holders(&self, facts: &Facts, present: TrustState, mode: Mode) -> Plan {
        let (without, is_new, mut future) =
            (&self.flags.without, matches!(self.stage, Stage::Begin), present);
        (future.newest, future.issuer) = (u32::MAX, u32::MAX);
        let all = facts.cluster().behind(future, Vec::new())?;
        let is_left_out = |holder: &Laggard| without.iter().any(|name| holder.is_named(name));
        for name in without.iter().filter(|name| !all.iter().any(|holder| holder.is_named(name))) {
            let why = format!(
                "no machine, server or session is named {}; see 'zabfs cert list' and 'zabfs session list'",
                escape_word(name)
            );
            // Later, the session of a name may have ended.
            ensure!(!is_new, "{why}");
            facts.warn(why)?;
        }
        // Without a leader there would be no token with which they could return.
        let voters =
            Vec::from_iter(facts.cluster().first_members()?.members.iter().filter(|member| member.votes));
        let lost = voters.iter().filter(|voter| {
            all.iter().any(|one| one.name == format!("metadata-{}", voter.id.0) && is_left_out(one))
        });
        ensure!(
            lost.count() * 2 < voters.len(),
            "a majority of the metadata servers has to take part; leave fewer out"
        );
        if mode == Mode::DryRun {
            let goal = if is_new { future } else { present };
            let (mut behind, unrenewed) =
                (facts.cluster().behind(goal, without.clone())?.clone(), facts.cluster().unrenewed(goal)?);
            // A machine that runs would renew all its certificates.
            let runs = |host: &str| all.iter().any(|one| one.host == host && one.cause == Cause::OldFiles);
            behind.retain(|one| {
                !is_new || (one.cause != Cause::OldFiles && !(unrenewed.contains(one) && runs(&one.host)))
            });
            if !behind.is_empty() {
                facts.warn(format_args!("it would wait for {}", laggards::describe(&behind)))?;
            }
        }
        Ok(())
    }

    /// The machines of `--without` that have no certificate of the new authority, as far as the cluster knows.
    fn locked_out(&self, facts: &Facts, goal: TrustState) -> Plan<Vec<String>> {
        if self.flags.without.is_empty() {
            return Ok(Vec::new());
        }
        let (unrenewed, joined) = (facts.cluster().unrenewed(goal)?, facts.cluster().certificates()?);
        let has_joined = |host: &str| joined.iter().any(|holder| holder.machine.as_deref() == Some(host));
        let mut behind = facts.cluster().behind(goal, Vec::new())?.clone();
        behind.retain(|one| {
            unrenewed.contains(one) || !has_joined(&one.host) || matches!(one.cause, Cause::OldRelease(_))
        });
        behind.retain(|one| self.flags.without.iter().any(|name| one.is_named(name)));
        Ok(laggards::names(&behind))
    }

    fn enter(&self, stage: Stage) -> Plan {
        enter(Self { stage, ..self.clone() })
    }

    fn make_successor(&self, facts: &Facts) -> Plan {
        let current = self.current(facts)?;
        let trust = trust_of(&current)?;
        if trust.is_rotating() {
            return self.enter(Stage::Spread(trust.newest()));
        }
        let successor = files::generate(facts, self.place.cluster, trust.newest(), Some(&current))?;
        match &self.place.site {
            Some(site) if !is_stored(&facts.cluster())? => files::save(facts, site, successor)?,
            _ => facts.cluster().order(Order::BeginRotation(successor.clone()))?,
        }
        self.enter(Stage::Spread(trust_of(successor)?.newest()))
    }

    /// The authority with this number.
    fn successor(&self, facts: &Facts, number: u32) -> Plan<AuthorityPem> {
        let current = self.current(facts)?;
        ensure!(
            trust_of(&current)?.newest() == number,
            "the cluster has got another authority meanwhile; run this again"
        );
        Ok(current)
    }

    /// Brings the files on this machine up to date. Joined machines fetch theirs.
    fn write_files(&self, facts: &Facts, authority: &AuthorityPem, what: &str) -> Plan {
        if let Some(site) = &self.place.site {
            files::save(facts, site, authority)?;
            files::discard_pending(facts, site)?;
        }
        self.place
            .offline_dirs(facts)?
            .iter()
            .try_for_each(|tls| files::recertify(facts, tls, authority, false))?;
        let Some(site) = &self.place.site else { return Ok(()) };
        facts.report(Event::Notice(format!(
            "{what} Copy each {}/NAME/tls/*.pem to its machine now; nothing needs a restart.",
            escape_path(site)
        )))
    }

    fn spread(&self, facts: &Facts, number: u32) -> Plan {
        let authority = self.successor(facts, number)?;
        if facts.cluster().trust()?.as_ref().is_some_and(|stored| stored.newest() < number) {
            facts.cluster().order(Order::BeginRotation(authority.clone()))?;
        }
        facts.done("The new authority issues certificates. Both are trusted.")?;
        self.write_files(facts, &authority, "Step 1 of 2: the certificates are new.")?;
        let goal = trust_of(&authority)?.goal();
        laggards::until_reached(facts, &self.flags, goal, &[])?;
        self.enter(Stage::Drop(number, self.locked_out(facts, goal)?))
    }

    fn drop_predecessor(&self, facts: &Facts, number: u32, left_out: &[String]) -> Plan {
        if is_stored(&facts.cluster())? {
            facts.cluster().order(Order::FinishRotation(number))?;
        }
        let authority = files::alone(&self.successor(facts, number)?)?;
        self.write_files(facts, &authority, "Step 2 of 2: ca.pem has only the new authority.")?;
        laggards::until_reached(facts, &self.flags, trust_of(&authority)?.goal(), left_out)?;
        if !self.was_complete {
            facts.done("The authority is replaced. Certificates of the old one are refused.")?;
        }
        laggards::tell_return(facts, left_out)?;
        match &self.place.site {
            Some(site) => facts.done(format_args!("Back {} up again.", escape_path(&site.join(files::CURRENT)))),
            None => facts.done("Make a backup now, and run 'zabfs cert export-ca' again: older backups do not have the new key."),
        }?;
        if self.was_complete { self.enter(Stage::Begin) } else { Ok(()) }
    }
}

impl Procedure for Rotation {
    fn describe(&self) -> String {
        match self.stage {
            _ if self.was_complete => "only the record of a complete rotation would be removed".into(),
            Stage::Begin => {
                "a new authority would renew every certificate, and then the old one would be refused".into()
            }
            _ => "the unfinished rotation would go on".into(),
        }
    }

    fn entry(&self) -> Option<Entry> {
        Some(Entry::new(KEY, COMMAND, &self.stage).outlasting_failure(!matches!(self.stage, Stage::Begin)))
    }

    fn next(&self, facts: &Facts) -> Plan {
        match &self.stage {
            Stage::Begin if self.was_complete => super::nothing_replaced(),
            Stage::Begin => self.make_successor(facts),
            Stage::Spread(number) => self.spread(facts, *number),
            Stage::Drop(number, left_out) => self.drop_predecessor(facts, *number, left_out),
        }
    }
}
