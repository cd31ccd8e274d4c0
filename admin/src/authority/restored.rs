//! The authority of a restored cluster. A backup never brings back one that this machine has seen replaced.

use super::files::{self, trust_of};
use super::laggards;
use crate::machine::state::NEW_AUTHORITY;
use crate::plan::{Facts, Plan, action};
use metadata_server::backup::inventory::Inventory;
use protocol::access::AuthorityPem;
use protocol::identity::{PeerIdentity, Trust};
use protocol::text::escape_path;
use std::path::PathBuf;

/// The `ca.pem` in these identity directories, if it has a newer authority than the backup.
pub(crate) fn newer_than(facts: &Facts, stored: &AuthorityPem, dirs: &[PathBuf]) -> Plan<Option<Trust>> {
    let newest = trust_of(stored)?.newest();
    Ok(files::latest_trust(facts, dirs)?.filter(|seen| seen.newest() > newest))
}

/// Says what a restore will do about a newer authority, and checks the one that the operator has brought. Returns whether the other
/// machines will have to join again.
pub(crate) fn check(facts: &Facts, backup: &Inventory, dirs: &[PathBuf]) -> Plan<bool> {
    let Some(stored) = &backup.authority else { return Ok(false) };
    let Some(seen) = newer_than(facts, stored, dirs)? else { return Ok(false) };
    if !backup.access_keys.is_empty() {
        facts.warn(format_args!(
            "the backup is from before the authority was replaced, and brings back these S3 access keys; if they were stolen, delete \
             them before a gateway starts: {}",
            laggards::list(&backup.access_keys)
        ))?;
    }
    let pending = facts.dir()?.join(NEW_AUTHORITY);
    let Some(brought) = files::read(facts, &pending)? else {
        return facts.warn(format_args!(
            "the backup is older than the cluster's authority, so the restored cluster gets a new one, and the other machines need \
             'zabfs join TOKEN'. To keep the present one, first copy the directory ca of 'zabfs cert export-ca' to {}",
            escape_path(&pending)
        )).map(|()| true);
    };
    let [own, backups] =
        [&brought, stored].map(|pem| PeerIdentity::from_pem(&pem.certificate).map(|own| own.cluster));
    ensure!(
        own? == backups? && trust_of(&brought)?.newest() >= seen.newest(),
        "{} does not have the cluster's present authority; remove it",
        escape_path(&pending)
    );
    Ok(trust_of(&brought)?.newest() > seen.newest())
}

/// The authority that takes the place of the backup's, if these identity directories have seen a later one.
pub(crate) fn substitute(
    facts: &Facts,
    stored: &AuthorityPem,
    dirs: &[PathBuf],
) -> Plan<Option<AuthorityPem>> {
    let Some(seen) = files::latest_trust(facts, dirs)? else { return Ok(None) };
    let (pending, backups) = (facts.dir()?.join(NEW_AUTHORITY), trust_of(stored)?);
    let found = match files::read(facts, &pending)? {
        _ if seen.newest() <= backups.newest() => stored.clone(),
        Some(brought) => brought,
        None => {
            let cluster = PeerIdentity::from_pem(&stored.certificate)?.cluster;
            let new = files::generate(facts, cluster, seen.newest(), None)?;
            facts.once(action::write_authority(&pending, new)).map(|()| new.clone())?
        }
    };
    // It may be from the middle of a rotation.
    let found = if seen.oldest() > trust_of(&found)?.oldest() { files::alone(&found)? } else { found };
    Ok((found != *stored).then_some(found))
}

/// Gives this machine's identity directories certificates of the substitute.
pub(crate) fn recertify(facts: &Facts, substitute: &AuthorityPem) -> Plan {
    facts.identity_dirs()?.iter().try_for_each(|tls| files::recertify(facts, tls, substitute, false))
}

/// Removes the substitute's files, once the restored cluster has it.
pub(crate) fn forget(facts: &Facts) -> Plan {
    files::discard_pending(facts, facts.dir()?)
}
