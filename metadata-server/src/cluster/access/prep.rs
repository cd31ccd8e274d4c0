//! Changes of access control: the authority, tokens, joins and revocations.

use super::rows::{
    self, AuthorityRow, RevocationHead, TokenRow, authority_key, head_key, holder_key, revoked_key, token_key,
};
use crate::cluster::{Transaction, machines};
use crate::state::{DEFAULT_POOL, Result, View, encode, key, refused};
use protocol::access::{
    Enabling, Holder, JoinRequest, TokenHash, TokenTerms, check_machine_name, machine_of, whole_machine,
};
use protocol::identity::{NAME_BYTES_MAX, Role};
use protocol::map::Pool;
use protocol::text::escape;

/// Most tokens that have not expired.
const TOKENS_MAX: usize = 256;
/// An expired token is kept for this many seconds, to tell it from an unknown one, while there is room.
const EXPIRED_KEPT_S: i64 = 7 * 86_400;
/// Most certificates that are issued for tokens.
const ISSUED_MAX: u32 = 65_536;
/// Most revoked names. The list travels in one frame.
const REVOKED_MAX: u32 = 16_384;
/// A machine becomes a metadata server by default while there are fewer.
const METADATA_SERVERS_WANTED: usize = 5;
/// Size and `min_size` at which the default pool stops growing.
pub(crate) const POOL_GROWN: (u32, u32) = (3, 2);

/// What a join depends on outside the rows.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Servers {
    pub(crate) metadata_count: usize,
    pub(crate) highest_metadata: u32,
    pub(crate) highest_data: u32,
}

/// The roles of the certificates that a machine gets.
fn granted_roles(terms: &TokenTerms, wanted: &[Role], servers: Servers) -> Result<Vec<Role>> {
    let allows = |role: Role| terms.roles.contains(&role);
    if let Some(role) = wanted.iter().find(|role| !allows(**role)) {
        return refused(format!("the token does not allow the role {role}"));
    }
    let is_needed = servers.metadata_count < METADATA_SERVERS_WANTED || !allows(Role::Data);
    let is_wanted = |role: Role| match wanted {
        [] => allows(role) && (role != Role::Metadata || is_needed),
        _ => wanted.contains(&role),
    };
    let is_granted = |role: &Role| match role {
        // A data server can read everything in any case.
        Role::Client => allows(Role::Client) || is_wanted(Role::Data),
        // A metadata server stores the authority's key in any case.
        Role::Admin => is_wanted(Role::Metadata),
        _ => is_wanted(*role),
    };
    Ok(Role::ALL.into_iter().filter(is_granted).collect())
}

pub(crate) fn required_authority(txn: &dyn Transaction) -> Result<AuthorityRow> {
    rows::authority(txn.draft())?.map_or_else(
        || refused("joining is not switched on in this cluster; run 'zabfs token enable'".into()),
        Ok,
    )
}

/// A repetition only records further certificates.
pub(super) fn enable_joining(txn: &mut dyn Transaction, enabling: &Enabling) -> Result<()> {
    let pool = txn.load::<Pool>(&key::map_pool(DEFAULT_POOL))?.filter(|_| enabling.grows_pool);
    let mut row = rows::authority(txn.draft())?.unwrap_or_else(|| AuthorityRow {
        pem: enabling.authority.clone(),
        first_id: enabling.first_id,
        next_ids: [enabling.first_id.max(1); 4],
        issued: 0,
        pool: pool.map(|pool| (pool.size, pool.min_size)),
    });
    for holder in &enabling.issued {
        check_name(&holder.name)?;
        if let Some(role) = holder.role {
            let next = &mut row.next_ids[role as usize];
            *next = holder.id.saturating_add(1).max(*next);
        }
        if txn.load::<Holder>(&holder_key(&holder.name))?.is_none_or(|known| known.role.is_none()) {
            txn.put(holder_key(&holder.name), encode(holder));
        }
    }
    txn.put(authority_key(), encode(&row));
    txn.raise_format();
    Ok(())
}

pub(super) fn create_token(txn: &mut dyn Transaction, hash: &TokenHash, terms: &TokenTerms) -> Result<()> {
    required_authority(txn)?;
    terms.validate().or_else(refused)?;
    if txn.draft().get(&token_key(hash))?.is_some() {
        return Ok(());
    }
    let (now, mut tokens) = (txn.time().seconds, rows::tokens(txn.draft())?);
    tokens.sort_by_key(|(_, token)| token.expires);
    let mut count = tokens.len();
    for (old, token) in tokens {
        if token.expires <= now && (count >= TOKENS_MAX || token.expires + EXPIRED_KEPT_S <= now) {
            txn.delete(token_key(&old));
            count -= 1;
        }
    }
    if count >= TOKENS_MAX {
        return refused(format!("there are {TOKENS_MAX} tokens already; end some with 'zabfs token delete'"));
    }
    let row = TokenRow { terms: terms.clone(), expires: now + terms.ttl_s as i64, joined: Vec::new() };
    txn.put(token_key(hash), encode(&row));
    Ok(())
}

/// The token expires now.
pub(super) fn delete_token(txn: &mut dyn Transaction, id: &str) -> Result<()> {
    let Some((hash, token)) = rows::tokens(txn.draft())?.into_iter().find(|(hash, _)| hash.id() == id) else {
        return refused(format!("there is no token '{}'; see 'zabfs token list'", escape(id)));
    };
    let expires = token.expires.min(txn.time().seconds);
    txn.put(token_key(&hash), encode(&TokenRow { expires, ..token }));
    Ok(())
}

/// Uses a token that has been [judged](TokenRow::judge) valid, and records the machine's certificates.
pub(super) fn join(
    txn: &mut dyn Transaction,
    request: &JoinRequest,
    mut token: TokenRow,
    servers: Servers,
) -> Result<Vec<Holder>> {
    assert!(token.joined.len() < token.terms.uses as usize, "the token is used up");
    check_machine_name(&request.machine).or_else(refused)?;
    let all = whole_machine(&request.machine);
    if rows::is_revoked(txn.draft(), &all)? {
        return refused(format!(
            "every certificate of a machine named {} is revoked; choose another --name, or run \"zabfs cert unrevoke '{all}'\"",
            request.machine
        ));
    }
    let mut holders = Vec::new();
    for role in granted_roles(&token.terms, &request.roles, servers)? {
        let mut holder = Holder::of_machine(&request.machine, role, take_number(txn, role, servers)?);
        (holder.joined, holder.lifetime_s) = (txn.revision(), token.terms.lifetime_of(role));
        (holder.read_only, holder.scope) = (token.terms.read_only, token.terms.scope.clone());
        machines::record_issued(txn, &holder, None)?;
        holders.push(holder);
    }
    token.joined.push((request.digest(), holders.iter().map(|holder| holder.name.clone()).collect()));
    txn.put(token_key(&request.secret.hash()), encode(&token));
    Ok(holders)
}

/// The number of a new certificate.
pub(crate) fn take_number(txn: &mut dyn Transaction, role: Role, servers: Servers) -> Result<u32> {
    let mut authority = required_authority(txn)?;
    let in_use = match role {
        Role::Metadata => servers.highest_metadata,
        Role::Data => servers.highest_data,
        Role::Client | Role::Admin => 0,
    };
    let id = authority.next_ids[role as usize].max(in_use.saturating_add(1));
    if id == u32::MAX || authority.issued >= ISSUED_MAX {
        return refused(format!("the cluster has no number left for another certificate of role {role}"));
    }
    (authority.next_ids[role as usize], authority.issued) = (id + 1, authority.issued + 1);
    txn.put(authority_key(), encode(&authority));
    Ok(id)
}

/// Revokes the certificate or machine `name`, unless `objection` has an error message for one of the certificates.
pub(super) fn revoke(
    txn: &mut dyn Transaction,
    name: &str,
    unlisted: bool,
    objection: impl Fn(&Holder) -> Option<String>,
) -> Result<Vec<String>> {
    check_name(name)?;
    let unknown = unknown_certificates(txn, name, unlisted)?;
    let holders = [holders_named(txn, name, unlisted)?, Vec::from_iter(unknown)].concat();
    if let Some(why) = holders.iter().find_map(objection) {
        return refused(why);
    }
    for holder in &holders {
        if txn.draft().get(&holder_key(&holder.name))?.is_none() {
            txn.put(holder_key(&holder.name), encode(holder));
        }
        set_revoked(txn, &holder.name, true)?;
    }
    Ok(holders.into_iter().map(|holder| holder.name).collect())
}

/// A record that stands for all certificates of the machine `name`, if it may have got some that a restore has forgotten.
fn unknown_certificates(txn: &mut dyn Transaction, name: &str, unlisted: bool) -> Result<Option<Holder>> {
    let restored_at = machines::restored_at(txn.draft())?;
    let exact: Option<Holder> = txn.load(&holder_key(name))?;
    let is_certificate = machine_of(name).is_some() || exact.is_some_and(|holder| holder.role.is_some());
    if restored_at == 0
        || is_certificate
        || check_machine_name(name).is_err()
        || rows::authority(txn.draft())?.is_none()
    {
        return Ok(None);
    }
    let known = rows::holders_on(txn.draft(), name)?;
    let is_meant = match known.iter().find(|holder| !holder.revoked) {
        Some(valid) => !unlisted && valid.joined <= restored_at,
        None => unlisted || !known.is_empty(),
    };
    if !is_meant {
        return Ok(None);
    }
    txn.raise_format();
    let holder = Holder { name: whole_machine(name), ..Holder::default() };
    Ok(Some(holder))
}

fn holders_named(txn: &mut dyn Transaction, name: &str, unlisted: bool) -> Result<Vec<Holder>> {
    let exact: Option<Holder> = txn.load(&holder_key(name))?;
    if let Some(holder) = exact {
        return Ok(vec![holder]);
    }
    let all = rows::holders_on(txn.draft(), name)?;
    let valid: Vec<Holder> = all.iter().filter(|holder| !holder.revoked).cloned().collect();
    match valid.first() {
        // Machines choose their own names, so one may share that of an offline certificate.
        _ if unlisted => {
            let holder = Holder { name: name.to_owned(), ..Holder::default() };
            txn.put(holder_key(name), encode(&holder));
            Ok(vec![holder])
        }
        Some(first) if valid.iter().any(|other| other.joined != first.joined) => refused(format!(
            "several machines have joined as '{name}'; revoke their certificates by the names in 'zabfs cert list'"
        )),
        Some(_) => Ok(valid),
        None if !all.is_empty() => Ok(all),
        None => refused(format!(
            "the cluster knows no certificate or machine '{}'; see 'zabfs cert list', or give --unlisted for a \
             certificate from 'zabfs cert issue', or for a machine that joined after a restored backup",
            escape(name)
        )),
    }
}

pub(super) fn unrevoke(txn: &mut dyn Transaction, name: &str) -> Result<()> {
    check_name(name)?;
    if txn.draft().get(&holder_key(name))?.is_none() {
        return refused(format!(
            "the cluster knows no certificate '{}'; see 'zabfs cert list'",
            escape(name)
        ));
    }
    set_revoked(txn, name, false)?;
    match machine_of(name) {
        Some(machine) if rows::is_revoked(txn.draft(), name)? => refused(format!(
            "every certificate of its machine is revoked; run \"zabfs cert unrevoke '{}'\" first",
            whole_machine(machine)
        )),
        _ => Ok(()),
    }
}

pub(crate) fn set_revoked(txn: &mut dyn Transaction, name: &str, is_revoked: bool) -> Result<()> {
    if txn.draft().get(&revoked_key(name))?.is_some() == is_revoked {
        return Ok(());
    }
    let head: RevocationHead = txn.load(&head_key())?.unwrap_or_default();
    let count = if is_revoked { head.count + 1 } else { head.count.saturating_sub(1) };
    if count > REVOKED_MAX {
        return refused(format!(
            "{REVOKED_MAX} certificates are revoked already; drop expired ones with 'zabfs cert unrevoke'"
        ));
    }
    match is_revoked {
        true => txn.put(revoked_key(name), bytes::Bytes::new()),
        false => txn.delete(revoked_key(name)),
    }
    txn.put(head_key(), encode(&RevocationHead { version: txn.revision(), count }));
    txn.raise_format();
    Ok(())
}

/// Sets size and `min_size` of the default pool, unless they are no longer `from`.
pub(crate) fn grow_pool(txn: &mut dyn Transaction, from: (u32, u32), to: (u32, u32)) -> Result<()> {
    let authority = required_authority(txn)?;
    let pool = txn.load::<Pool>(&key::map_pool(DEFAULT_POOL))?;
    let Some(pool) = pool.filter(|pool| (pool.size, pool.min_size) == from) else {
        return refused("the pool has been changed".into());
    };
    txn.put(key::map_pool(DEFAULT_POOL), encode(&Pool { size: to.0, min_size: to.1, ..pool }));
    let pool = Some(to).filter(|to| *to != POOL_GROWN);
    txn.put(authority_key(), encode(&AuthorityRow { pool, ..authority }));
    Ok(())
}

/// After a restore no token is valid: it may have been used since the backup.
pub(crate) fn forget_tokens(txn: &mut dyn Transaction) -> Result<()> {
    for (hash, _) in rows::tokens(txn.draft())? {
        txn.delete(token_key(&hash));
    }
    Ok(())
}

fn check_name(name: &str) -> Result<()> {
    if name.is_empty() || name.len() > NAME_BYTES_MAX {
        return refused(format!("a certificate's name has 1 to {NAME_BYTES_MAX} bytes"));
    }
    Ok(())
}
