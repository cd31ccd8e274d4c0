//! A machine's certificates, and the marks of history beside them.

use super::state::{Machine, Server};
use crate::client::Order;
use crate::env::Credentials;
use crate::plan::{Facts, Plan, action};
use protocol::access::{AuthorityPem, Holder, TokenTerms, machine_of};
use protocol::history::Mark;
use protocol::identity::{PendingKey, Role};
use protocol::text::escape_path;
use std::path::{Path, PathBuf};

/// A private key that a file keeps until its certificate is in place. A repeated request then gets the same certificate.
pub(crate) struct Key<'a> {
    pub(crate) pem: &'a str,
    /// SubjectPublicKeyInfo, as DER.
    pub(crate) public: Vec<u8>,
}

impl<'a> Key<'a> {
    /// The key in this file, which is made if it is missing.
    pub(crate) fn at(facts: &'a Facts, path: &Path) -> Plan<Self> {
        if !facts.exists(path)? {
            return facts.correct(action::create_key(path));
        }
        let Some(pem) = facts.text(path)? else {
            fail!("cannot read {}; run this as root", escape_path(path))
        };
        Ok(Self { pem, public: PendingKey::from_pem(pem)?.public() })
    }
}

/// The record of a machine's certificate that it issues itself, with the default lifetime.
pub(crate) fn holder(machine: &str, role: Role, id: u32) -> Holder {
    let mut holder = Holder::of_machine(machine, role, id);
    holder.lifetime_s = TokenTerms::default().lifetime_of(role);
    holder
}

/// Issues a certificate that was lost with its disk.
pub(crate) fn reissue(facts: &Facts, authority: &AuthorityPem, holder: &Holder, tls: &Path) -> Plan {
    if !facts.exists(&tls.join("cert.pem"))? {
        let credentials = facts.once(action::certify(authority, holder, None))?;
        facts.once(action::install(tls, credentials.clone()))?;
    }
    facts.once(action::sync(tls)).copied()
}

/// The same for the metadata server, with the authority of a running cluster.
pub(crate) fn recertify(facts: &Facts, server: &Server) -> Plan {
    if facts.is_present(server)? {
        return facts.once(action::sync(&server.identity_dir())).copied();
    }
    let holder = holder(&facts.machine()?.name, Role::Metadata, server.id);
    reissue(facts, facts.cluster().authority()?, &holder, &server.identity_dir())
}

/// The file of the key for a machine's next certificate of this role.
pub(crate) fn spare_key(machine: &Machine, role: Role) -> PathBuf {
    machine.dir.join(format!("new-{role}.key"))
}

/// The `ca.pem` for a further certificate of this machine.
pub(crate) fn own_trust(facts: &Facts) -> Plan<&str> {
    let Some(first) = facts.identity_dirs()?.first() else { fail!("this machine has no certificate") };
    Ok(&facts.credentials(first)?.authority)
}

/// Gets a further certificate for the [spare key](spare_key). The caller installs it, and then deletes that key.
pub(crate) fn enroll(facts: &Facts, role: Role) -> Plan<(&Holder, Credentials)> {
    let key = Key::at(facts, &spare_key(facts.machine()?, role))?;
    facts.cluster().order(Order::Reserve(role, key.public.clone()))?;
    let (holder, certificate) = facts.cluster().signed(key.public)?;
    let authority = own_trust(facts)?.to_owned();
    Ok((holder, Credentials { authority, certificate: certificate.clone(), key: key.pem.to_owned() }))
}

/// The directory above `tls` may hold only what an interrupted attempt has left: it may be another cluster's only copy.
pub(crate) fn check_unused(facts: &Facts, tls: &Path, cluster: &str, holder: &Holder) -> Plan {
    let home = tls.parent().unwrap_or(tls);
    let is_anothers =
        facts.holder(tls)?.is_some_and(|old| old.cluster.to_string() != cluster || old.name != holder.name);
    ensure!(
        !is_anothers && facts.names(home)?.iter().all(|name| home.join(name) == tls),
        "{} is in use; move it away, or choose another directory, and run this again. To go on with its cluster, see 'zabfs join' \
         and 'zabfs machine restore'",
        escape_path(home)
    );
    Ok(())
}

/// The machine that has taken over a disk which this one still lists.
pub(crate) fn other_owner<'a>(facts: &'a Facts, server: &Server) -> Plan<Option<&'a str>> {
    let owner = |tls: PathBuf| Plan::Ok(facts.holder(&tls)?.and_then(|holder| machine_of(&holder.name)));
    let machine = facts.machine()?;
    let Some(own) = owner(machine.user_identity_dir(Role::Client))? else { return Ok(None) };
    Ok(owner(server.identity_dir())?.filter(|other| *other != own && *other != machine.name))
}

/// The newest metadata that the machine has seen, with any of its certificates or in a restore.
pub(crate) fn newest_mark(facts: &Facts) -> Plan<Mark> {
    let mut newest =
        facts.machine()?.metadata.as_ref().map_or(Ok(Mark::default()), |own| last_restore(facts, own))?;
    for tls in facts.identity_dirs()? {
        newest = newest.max(facts.mark(tls, tls)?);
    }
    Ok(newest)
}

/// The beginning of the last generation that was restored into a metadata server's directory.
pub(crate) fn last_restore(facts: &Facts, server: &Server) -> Plan<Mark> {
    facts.mark(&server.dir, &server.identity_dir())
}
