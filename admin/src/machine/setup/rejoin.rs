//! `zabfs join` on a machine whose certificates have expired, or whose authority has been replaced. It keeps its name, its servers
//! and their data. In the second case it gets new keys.

use super::join::Flags;
use crate::env::Credentials;
use crate::journal::Entry;
use crate::machine::certificates::Key;
use crate::machine::cluster_file::listed;
use crate::machine::service;
use crate::machine::state::{JOINING, REJOINING};
use crate::plan::{Catch as _, Facts, Plan, Procedure, action, enter};
use protocol::access::{JoinRequest, Joined, Token};
use protocol::identity::{Identity, PeerIdentity, Role, Trust};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::Duration;

const KEY: &str = "rejoin";
/// For the question whether the machine's own cluster still accepts it.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The new certificates. They are recorded, since the token would take a request with some of them for another machine's.
#[derive(Clone, Serialize, Deserialize)]
struct Renewed {
    #[serde(flatten)]
    joined: Joined,
    /// The cluster's `ca.pem`.
    authority: String,
    has_new_keys: bool,
}

struct Rejoin {
    flags: Flags,
    renewed: Option<Renewed>,
}

/// Whether the token's authority is neither the certificate's issuer nor an earlier one.
pub(super) fn is_replaced(identity: &Identity, token: &Token) -> bool {
    let (state, trust) = (identity.trust_state(), identity.trust());
    [state.oldest, state.issuer]
        .iter()
        .all(|number| trust.fingerprint(*number) != Some(token.authority) || *number > state.issuer)
}

/// The identity directories whose authority is replaced, and the others that can be read.
fn sort_dirs(facts: &Facts, token: &Token) -> Plan<[Vec<PathBuf>; 2]> {
    let [mut replaced, mut others] = [Vec::new(), Vec::new()];
    for tls in facts.identity_dirs()? {
        match facts.identity(tls).caught()? {
            Ok(identity) if is_replaced(identity, token) => replaced.push(tls.clone()),
            Ok(_) => others.push(tls.clone()),
            Err(_) => {}
        }
    }
    Ok([replaced, others])
}

/// The procedure, if one of the machine's certificates is of no use any more.
pub(super) fn begin_if_due(facts: &Facts, flags: &Flags) -> Plan<Option<Box<dyn Procedure>>> {
    let recorded = facts.unfinished()?.iter().find(|entry| entry.key == KEY);
    let renewed: Option<Renewed> = recorded.and_then(|entry| entry.intent_of("join"));
    if facts.exists(&facts.dir()?.join(JOINING))? {
        return Ok(None);
    }
    let ([replaced, others], mut is_due) = (sort_dirs(facts, &flags.token)?, renewed.is_some());
    for tls in &others {
        is_due = is_due || !replaced.is_empty() || facts.identity(tls)?.days_left(facts.now()?) < 0;
    }
    // A token does not name its cluster. While a leader accepts this machine, it is another's.
    let is_accepted = || {
        Plan::Ok(
            facts.cluster().within(PROBE_TIMEOUT).health().caught()?.is_ok_and(|status| status.is_leaders()),
        )
    };
    if !is_due && (replaced.is_empty() || is_accepted()?) {
        return Ok(None);
    }
    Ok(Some(Box::new(Rejoin { flags: flags.clone(), renewed })))
}

fn new_key(facts: &Facts, role: Role) -> Plan<Key<'_>> {
    Key::at(facts, &facts.dir()?.join(REJOINING).join(format!("{role}.key")))
}

impl Rejoin {
    fn ask(&self, facts: &Facts) -> Plan<Renewed> {
        let (token, mut request) = (&self.flags.token, JoinRequest::default());
        (request.secret, request.machine) = (token.secret, facts.machine()?.name.clone());
        let [replaced, _] = sort_dirs(facts, token)?;
        let has_new_keys = !replaced.is_empty();
        for role in Role::ALL.into_iter().filter(|_| has_new_keys) {
            request.keys[role as usize] = new_key(facts, role)?.public;
        }
        let dirs = if has_new_keys { &replaced } else { facts.identity_dirs()? };
        let old =
            dirs.iter().map(|tls| facts.identity(tls).map(Identity::certificate)).collect::<Plan<_>>()?;
        let admission = facts.admission(token, request, old).during("cannot rejoin")?;
        let offered = Trust::from_pem(&admission.authority)?.oldest();
        for tls in facts.identity_dirs()? {
            ensure!(
                facts.identity(tls).caught()?.map_or(0, |own| own.trust().oldest()) <= offered,
                "cannot rejoin: the token's servers trust an older authority than this machine, whose key may be stolen. Finish \
                 'zabfs cert rotate-ca --compromised' there; or run 'zabfs leave --force' here, and join with --replace"
            );
        }
        Ok(Renewed { joined: admission.joined.clone(), authority: admission.authority.clone(), has_new_keys })
    }
}

impl Renewed {
    fn install(&self, facts: &Facts, tls: &Path) -> Plan {
        let old = facts.credentials(tls)?;
        let own = PeerIdentity::from_pem(&old.certificate)?;
        match self.joined.certificates.iter().find(|(holder, _)| holder.name == own.name) {
            None if self.has_new_keys => {}
            None => fail!("the cluster has not renewed every certificate"),
            Some((_, certificate)) if *certificate == old.certificate => _ = facts.once(action::sync(tls))?,
            Some((_, certificate)) if self.has_new_keys => {
                let (authority, key) = (self.authority.clone(), new_key(facts, own.role)?.pem.to_owned());
                facts.once(action::install(
                    tls,
                    Credentials { authority, certificate: certificate.clone(), key },
                ))?;
            }
            Some((_, certificate)) => {
                facts.once(action::trust(tls, &Trust::from_pem(&self.authority)?))?;
                facts.once(action::renew(tls, certificate.clone()))?;
            }
        }
        Ok(())
    }
}

impl Procedure for Rejoin {
    fn describe(&self) -> String {
        "this machine would ask for new certificates".into()
    }

    fn entry(&self) -> Option<Entry> {
        // A failure may leave a new key beside an old certificate.
        Some(
            Entry::new(KEY, "join", &self.renewed)
                .outlasting_failure(self.renewed.as_ref().is_some_and(|new| new.has_new_keys)),
        )
    }

    fn next(&self, facts: &Facts) -> Plan {
        let machine = facts.machine()?;
        let Some(renewed) = &self.renewed else {
            return enter(Self { flags: self.flags.clone(), renewed: Some(self.ask(facts)?) });
        };
        facts.identity_dirs()?.iter().try_for_each(|tls| renewed.install(facts, tls))?;
        if renewed.has_new_keys {
            facts.once(action::delete(&machine.dir.join(REJOINING)))?;
        }
        let servers = renewed.joined.servers.clone();
        facts.update_listing(move |entries| *entries = listed(&servers, entries))?;
        let foreground = self.flags.site.foreground;
        if machine.has_servers() {
            let serving = || service::until_all_serve(facts);
            let is_started = service::is_served(facts)? || (!foreground && service::ensure_running(facts)?);
            if is_started { serving() } else { service::install_and(facts, foreground, serving) }?;
        }
        // Until it has checked in, a token could claim this machine's names once more.
        _ = crate::machine::upkeep::fetch_settings(facts).caught()?;
        facts.done(format_args!(
            "{} has rejoined its cluster, with new certificates and all its data.",
            machine.name
        ))
    }
}
