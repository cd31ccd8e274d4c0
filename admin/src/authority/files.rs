//! The files of an authority, and the certificates beside it.

use crate::machine::state::NEW_AUTHORITY;
use crate::plan::{Catch as _, Facts, Plan, action};
use protocol::access::AuthorityPem;
use protocol::identity::{ClusterId, PeerIdentity, Trust, issuer_of};
use protocol::text::escape_path;
use std::path::{Path, PathBuf};

/// The authority's directory below that of `zabfs init`.
pub(super) const CURRENT: &str = "ca";
/// 2026-01-01 in seconds since 1970.
const NUMBERS_FROM: i64 = 1_767_225_600;

pub(super) fn trust_of(authority: &AuthorityPem) -> Plan<Trust> {
    Ok(Trust::from_pem(&authority.certificate)?)
}

/// The same authority without its predecessor.
pub(super) fn alone(authority: &AuthorityPem) -> Plan<AuthorityPem> {
    Ok(AuthorityPem::new(trust_of(authority)?.newest_pem(), &authority.key))
}

/// The authority in `dir`; `None` unless its certificate is there, which is written last.
pub(super) fn read(facts: &Facts, dir: &Path) -> Plan<Option<AuthorityPem>> {
    if !facts.exists(&dir.join("ca.pem"))? {
        return Ok(None);
    }
    let Some((certificate, key)) = facts.text(&dir.join("ca.pem"))?.zip(facts.text(&dir.join("ca.key"))?)
    else {
        fail!("cannot read ca.pem and ca.key in {}", escape_path(dir))
    };
    let authority = AuthorityPem::new(certificate, key);
    protocol::identity::Authority::import(&authority)
        .map_err(|error| format!("{}: {error}", escape_path(dir)))?;
    Ok(Some(authority))
}

/// Removes the pending authority in `home`. Its certificate goes first, so that no half of it passes for whole.
pub(super) fn discard_pending(facts: &Facts, home: &Path) -> Plan {
    for path in [home.join(NEW_AUTHORITY).join("ca.pem"), home.join(NEW_AUTHORITY)] {
        if facts.exists(&path)? {
            return facts.correct(action::delete(&path));
        }
    }
    facts.once(action::sync(home)).copied()
}

/// Makes `site/ca` this authority. Its two files cannot change at once, so a whole copy is pending meanwhile.
pub(super) fn save(facts: &Facts, site: &Path, authority: &AuthorityPem) -> Plan {
    let (current, pending) = (site.join(CURRENT), site.join(NEW_AUTHORITY));
    if read(facts, &current).caught()?.ok().flatten().as_ref() != Some(authority) {
        if read(facts, &pending).caught()?.ok().flatten().as_ref() != Some(authority) {
            discard_pending(facts, site)?;
            facts.once(action::write_authority(&pending, authority))?;
        }
        facts.once(action::write_authority(&current, authority))?;
    }
    facts.once(action::sync(&current)).copied()
}

/// A new authority, in memory. Its number follows the clock, so that it also outranks those that a restore has forgotten.
pub(super) fn generate<'a>(
    facts: &'a Facts,
    cluster: ClusterId,
    after: u32,
    predecessor: Option<&AuthorityPem>,
) -> Plan<&'a AuthorityPem> {
    let by_clock = u32::try_from(crate::plan::timestamp(facts.now()?).seconds - NUMBERS_FROM).unwrap_or(0);
    let number =
        after.checked_add(1).ok_or("the cluster has no number left for another authority")?.max(by_clock);
    facts.once(action::generate_authority(cluster, number, predecessor))
}

/// The identity directories of this cluster that `zabfs init` and `zabfs cert issue` have written below `site`.
pub(super) fn issued_below(facts: &Facts, site: &Path, cluster: ClusterId) -> Plan<Vec<PathBuf>> {
    let mut found = Vec::new();
    for tls in facts.names(site)?.iter().map(|name| site.join(name).join("tls")) {
        found.extend(facts.holder(&tls)?.is_some_and(|holder| holder.cluster == cluster).then_some(tls));
    }
    Ok(found)
}

/// Gives an identity directory the authority's `ca.pem`, and one of its certificates. With `rekeys` that is for a new key.
pub(super) fn recertify(facts: &Facts, tls: &Path, authority: &AuthorityPem, rekeys: bool) -> Plan {
    let (credentials, trust) = (facts.credentials(tls)?, trust_of(authority)?);
    let der = PeerIdentity::der_of(&credentials.certificate)?;
    if issuer_of(&der)? != trust.newest() || !trust.has_issued(&der) {
        facts.once(action::reissue(tls, authority, rekeys))?;
    } else if credentials.identity()?.accepts(&trust) {
        facts.once(action::trust(tls, &trust))?;
    }
    facts.once(action::sync(tls)).copied()
}

/// The latest `ca.pem` in these identity directories.
pub(super) fn latest_trust(facts: &Facts, dirs: &[PathBuf]) -> Plan<Option<Trust>> {
    let mut all = Vec::new();
    for tls in dirs {
        all.extend(facts.text(&tls.join("ca.pem"))?.and_then(|pem| Trust::from_pem(pem).ok()));
    }
    Ok(all.into_iter().max_by_key(|trust| (trust.newest(), trust.oldest())))
}
