//! The rows of access control: the authority, tokens, certificates and revocations.

use crate::state::key::{self, Key};
use crate::state::{StoreError, View, load};
use protocol::access::{AuthorityPem, Holder, Revocations, TokenHash, TokenInfo, TokenTerms};
use serde::{Deserialize, Serialize};

/// Most certificates of one page of a listing.
const PAGE_MAX: usize = 1024;

type Result<T> = std::result::Result<T, StoreError>;

/// Present once joining is switched on.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct AuthorityRow {
    pub(crate) pem: AuthorityPem,
    /// Servers with this number or a higher one have joined with a token.
    pub(crate) first_id: u32,
    /// The next number of each role, in the order of `Role::ALL`.
    pub(crate) next_ids: [u32; 4],
    /// Certificates that were issued for tokens.
    pub(crate) issued: u32,
    /// Size and `min_size` of the default pool, while it grows by itself.
    pub(crate) pool: Option<(u32, u32)>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct TokenRow {
    pub(crate) terms: TokenTerms,
    /// Seconds since 1970.
    pub(crate) expires: i64,
    /// For each machine the digest of its keys and the names of its certificates.
    pub(crate) joined: Vec<([u8; 32], Vec<String>)>,
}

/// Why a token admits no machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TokenFault {
    Unknown,
    Expired,
    UsedUp,
}

impl TokenRow {
    /// The certificates of an earlier attempt with the same keys, or `None` for a machine that may join now.
    pub(crate) fn judge(
        &self,
        keys: &[u8; 32],
        now: i64,
    ) -> std::result::Result<Option<&[String]>, TokenFault> {
        match self.joined.iter().find(|(digest, _)| digest == keys) {
            Some((_, names)) => Ok(Some(names)),
            None if self.joined.len() >= self.terms.uses as usize => Err(TokenFault::UsedUp),
            None if now >= self.expires => Err(TokenFault::Expired),
            None => Ok(None),
        }
    }
}

/// The revision of the last change of the revoked names, and their number.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct RevocationHead {
    pub(crate) version: u64,
    pub(crate) count: u32,
}

pub(crate) fn authority_key() -> Key {
    vec![key::AUTHORITY]
}

pub(crate) fn token_key(hash: &TokenHash) -> Key {
    [&[key::TOKEN], &hash.0[..]].concat()
}

pub(crate) fn holder_key(name: &str) -> Key {
    [&[key::CERTIFICATE], name.as_bytes()].concat()
}

pub(super) fn revoked_key(name: &str) -> Key {
    [&[key::REVOKED], name.as_bytes()].concat()
}

pub(super) fn head_key() -> Key {
    key::system("revocations")
}

pub(crate) fn authority(state: &dyn View) -> Result<Option<AuthorityRow>> {
    load(state, &authority_key())
}

pub(crate) fn is_revoked(state: &dyn View, name: &str) -> Result<bool> {
    for name in protocol::access::revoking_names(name) {
        if state.get(&revoked_key(&name))?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The revoked names, if they have changed after the version `known`.
pub(crate) fn revocations(state: &dyn View, known: u64) -> Result<Option<Revocations>> {
    let head: RevocationHead = load(state, &head_key())?.unwrap_or_default();
    if head.version <= known {
        return Ok(None);
    }
    let mut list = Revocations { version: head.version, ..Revocations::default() };
    let rows = state.scan(&[key::REVOKED], &[key::REVOKED + 1], usize::MAX)?;
    list.names = rows.iter().map(|(row, _)| String::from_utf8_lossy(&row[1..]).into_owned()).collect();
    Ok(Some(list))
}

pub(super) fn tokens(state: &dyn View) -> Result<Vec<(TokenHash, TokenRow)>> {
    let mut tokens = Vec::new();
    for (row, _) in state.scan(&[key::TOKEN], &[key::TOKEN + 1], usize::MAX)? {
        tokens.extend(row[1..].try_into().ok().map(TokenHash).zip(load(state, &row)?));
    }
    Ok(tokens)
}

pub(super) fn token_infos(state: &dyn View) -> Result<Vec<TokenInfo>> {
    let info = |(hash, row): (TokenHash, TokenRow)| TokenInfo {
        id: hash.id(),
        used: row.joined.len() as u32,
        terms: row.terms,
        expires: row.expires,
    };
    Ok(tokens(state)?.into_iter().map(info).collect())
}

pub(super) fn holder_page(state: &dyn View, after: Option<&str>) -> Result<Vec<Holder>> {
    let from = [holder_key(after.unwrap_or_default()), vec![0]].concat();
    holders(state, &from, &[key::CERTIFICATE + 1])
}

/// The certificates of the machines with this name.
pub(crate) fn holders_on(state: &dyn View, machine: &str) -> Result<Vec<Holder>> {
    let prefix = holder_key(&format!("{machine}."));
    let mut found = holders(state, &prefix, &key::prefix_end(&prefix))?;
    found.retain(|holder| holder.machine.as_deref() == Some(machine));
    Ok(found)
}

fn holders(state: &dyn View, from: &[u8], to: &[u8]) -> Result<Vec<Holder>> {
    let mut found = Vec::new();
    for (row, _) in state.scan(from, to, PAGE_MAX)? {
        if let Some(mut holder) = load::<Holder>(state, &row)? {
            holder.revoked = is_revoked(state, &holder.name)?;
            found.push(holder);
        }
    }
    Ok(found)
}
