//! Access control: join tokens, issued certificates, revocation and eviction.
//!
//! A [`Request`] travels on a channel of kind [`ACCESS`](crate::channel_kind::ACCESS), needs no session, and is answered
//! with [`Reply::Access`](crate::call::Reply::Access). A machine without a certificate sends one [`JoinRequest`] through
//! [`transport::join`](crate::transport::join).

#[doc(hidden)]
pub mod rights;
pub mod rotation;
mod scope;
mod token;

pub use scope::{NOBODY, Scope};
pub use token::{Secret, Token, TokenHash};

use crate::id::SessionId;
use crate::identity::{Role, sha256};
use crate::meta::{MetaError, MetadataServers};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;

/// Longest machine name in bytes. With a role and a number it fits a certificate's name.
pub(crate) const MACHINE_BYTES_MAX: usize = 40;
/// Most machines that one token admits.
pub const TOKEN_USES_MAX: u32 = 256;
/// Longest life of a token, in seconds.
pub const TOKEN_SECONDS_MAX: u64 = 30 * 86_400;
/// Bounds of the lifetime of a joined machine's certificates, in seconds.
pub const LIFETIME_SECONDS: std::ops::RangeInclusive<u64> = 10..=3650 * 86_400;

/// A request. All may be repeated. They are for administrators unless stated otherwise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Stores the authority in the cluster, which switches joining on → [`Reply::Done`]
    Enable(Enabling),
    /// → [`Reply::Authority`]
    ExportAuthority,
    /// → [`Reply::Done`]
    CreateToken(TokenHash, TokenTerms),
    /// → [`Reply::Tokens`]
    ListTokens,
    /// Ends the token with this [id](TokenHash::id) → [`Reply::Done`]
    DeleteToken(String),
    /// A page of certificates after this name; empty at the end → [`Reply::Certificates`]
    ListCertificates(Option<String>),
    /// Revokes a certificate, or all of a machine, and ends their sessions → [`Reply::Names`]
    Revoke {
        /// Of the certificate or the machine.
        name: String,
        /// Accepts a certificate name that the cluster has no record of.
        unlisted: bool,
    },
    /// Undoes the revocation of a certificate → [`Reply::Done`]
    Unrevoke(String),
    /// Ends and fences a client's session → [`Reply::Done`]
    Evict(SessionId),
    /// For any holder of a renewable certificate, on any server → [`Reply::Certificate`]
    Renew,
    /// For anyone: the counters of the server that is asked → [`Reply::Refusals`]
    Refusals,
    /// Each of these names who may send it → [`Reply::Fleet`]
    Fleet(crate::fleet::Request),
    /// Likewise → [`Reply::Rotation`]
    Rotation(rotation::Request),
}

/// The result of a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// It is committed.
    Done,
    /// The authority, with its key.
    Authority(AuthorityPem),
    /// Tokens, including recently expired ones.
    Tokens(Vec<TokenInfo>),
    /// In order of name.
    Certificates(Vec<Holder>),
    /// Names of certificates.
    Names(Vec<String>),
    /// The renewed certificate as PEM, for the same key.
    Certificate(String),
    /// Counters.
    Refusals(AccessRefusals),
    /// The answer to [`Request::Fleet`].
    Fleet(crate::fleet::Reply),
    /// The answer to [`Request::Rotation`].
    Rotation(rotation::Reply),
}

/// The certificates that servers refuse.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocations {
    /// The revision of the last change; 0 if there was none.
    pub version: u64,
    /// Their names, and [those that stand for a whole machine](whole_machine).
    pub names: BTreeSet<String>,
}

impl Revocations {
    /// Whether the certificate of this name is refused.
    pub fn covers(&self, name: &str) -> bool {
        revoking_names(name).any(|name| self.names.contains(&name))
    }
}

/// The machine in a certificate's name of the form `MACHINE.ROLE-ID`.
pub fn machine_of(name: &str) -> Option<&str> {
    let (machine, rest) = name.rsplit_once('.')?;
    let (role, id) = rest.split_once('-')?;
    (role.parse::<Role>().is_ok() && id.parse::<u32>().is_ok()).then_some(machine)
}

/// The name whose revocation covers every certificate of a machine, also those that the cluster has no record of.
pub fn whole_machine(machine: &str) -> String {
    format!("{machine}.*")
}

/// The names whose revocation covers a certificate.
pub fn revoking_names(name: &str) -> impl Iterator<Item = String> {
    std::iter::once(name.to_owned()).chain(machine_of(name).map(whole_machine))
}

/// The authority's certificate and private key.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorityPem {
    /// As in `ca.pem`.
    pub certificate: String,
    /// As in `ca.key`.
    pub key: String,
}

impl AuthorityPem {
    /// A value with these fields.
    pub fn new(certificate: &str, key: &str) -> Self {
        Self { certificate: certificate.to_owned(), key: key.to_owned() }
    }

    /// A secret for tickets that only the holders of this key can know.
    pub fn ticket_secret(&self) -> crate::ticket::TicketSecret {
        let key = String::from_iter(self.key.split_whitespace());
        crate::ticket::TicketSecret(sha256(format!("zabfs tickets {key}").as_bytes()))
    }
}

impl fmt::Debug for AuthorityPem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AuthorityPem(..)")
    }
}

/// The arguments of [`Request::Enable`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enabling {
    /// It must be the one that issued the servers' certificates.
    pub authority: AuthorityPem,
    /// The certificates that were issued so far.
    pub issued: Vec<Holder>,
    /// Joining machines get numbers from here on.
    pub first_id: u32,
    /// The default pool gets one replica per host, up to three.
    pub grows_pool: bool,
}

/// What a token allows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenTerms {
    /// Any of metadata, data and client.
    pub roles: Vec<Role>,
    /// How many machines it admits.
    pub uses: u32,
    /// Seconds until it expires.
    pub ttl_s: u64,
    /// Of the certificates, in seconds. `None`: one year for clients, ten for the others.
    pub lifetime_s: Option<u64>,
    /// Only with the role client alone.
    pub read_only: bool,
    /// Likewise.
    pub scope: Scope,
}

impl TokenTerms {
    /// # Errors
    /// A value is out of bounds, or a token for servers has a client's limits.
    pub fn validate(&self) -> Result<(), String> {
        if self.roles.is_empty() || self.roles.len() > 3 || self.roles.contains(&Role::Admin) {
            return Err("the roles of a token are metadata, data and client".into());
        }
        if !(1..=TOKEN_USES_MAX).contains(&self.uses) {
            return Err(format!("a token admits 1 to {TOKEN_USES_MAX} machines"));
        }
        if !(1..=TOKEN_SECONDS_MAX).contains(&self.ttl_s) {
            return Err("a token lasts between 1 second and 30 days".into());
        }
        if self.lifetime_s.is_some_and(|seconds| !LIFETIME_SECONDS.contains(&seconds)) {
            return Err("a certificate lasts between 10 seconds and 3650 days".into());
        }
        if (self.read_only || self.scope.is_limited()) && self.roles != [Role::Client] {
            return Err("only a token for the role client alone can have limits".into());
        }
        self.scope.validate()
    }

    /// Of a certificate of this role, in seconds. A cluster must start again after years without power.
    pub fn lifetime_of(&self, role: Role) -> u64 {
        self.lifetime_s.unwrap_or(if role == Role::Client { 365 * 86_400 } else { *LIFETIME_SECONDS.end() })
    }
}

/// A token as it is listed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenInfo {
    /// See [`TokenHash::id`].
    pub id: String,
    /// What it allows.
    pub terms: TokenTerms,
    /// Machines that have joined with it.
    pub used: u32,
    /// Seconds since 1970.
    pub expires: i64,
}

/// The cluster's record of a certificate and its renewals.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// The name in the certificate.
    pub name: String,
    /// `None` if only its revocation is known.
    pub role: Option<Role>,
    /// Its number within the role.
    pub id: u32,
    /// `None` if it was issued offline; its limits are then unknown.
    pub machine: Option<String>,
    /// The revision of the join, which all certificates of one machine share.
    pub joined: u64,
    /// In seconds; 0 if it was issued offline.
    pub lifetime_s: u64,
    /// It may not change files.
    pub read_only: bool,
    /// Its further limits.
    pub scope: Scope,
    /// Servers refuse it.
    pub revoked: bool,
}

impl Holder {
    /// The record of a machine's certificate, named `MACHINE.ROLE-ID`.
    pub fn of_machine(machine: &str, role: Role, id: u32) -> Self {
        let name = format!("{machine}.{role}-{id}");
        Self { name, role: Some(role), id, machine: Some(machine.to_owned()), ..Self::default() }
    }
}

/// # Errors
/// The name cannot be part of a certificate's name.
pub fn check_machine_name(name: &str) -> Result<(), String> {
    if name.len() <= MACHINE_BYTES_MAX && crate::identity::uri::name_is_valid(name) {
        return Ok(());
    }
    Err(format!("a machine's name has 1 to {MACHINE_BYTES_MAX} letters, digits, '.', '_' or '-'"))
}

/// What a joining machine sends once it has verified the server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// From the token.
    pub secret: Secret,
    /// Its name, which is also its failure domain.
    pub machine: String,
    /// Empty: the servers that the token allows and the cluster needs, or else a client.
    pub roles: Vec<Role>,
    /// A public key (SubjectPublicKeyInfo, DER) for each role, in the order of [`Role::ALL`].
    pub keys: [Vec<u8>; 4],
}

impl JoinRequest {
    /// The public key for a role.
    pub fn key(&self, role: Role) -> &[u8] {
        &self.keys[role as usize]
    }

    /// Whether it has a key for each role. A machine that rejoins sends them only if its authority has been replaced.
    pub fn has_keys(&self) -> bool {
        self.keys.iter().all(|key| !key.is_empty())
    }

    /// Identifies a repetition, which does not use the token up again.
    pub fn digest(&self) -> [u8; 32] {
        sha256(self.keys.each_ref().map(|key| sha256(key)).as_flattened())
    }
}

/// What a machine gets for its token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joined {
    /// Its certificates as PEM.
    pub certificates: Vec<(Holder, String)>,
    /// The metadata servers.
    pub servers: MetadataServers,
}

/// The answer to a [`JoinRequest`].
pub type JoinResponse = Result<Joined, MetaError>;

/// What one server has refused since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessRefusals {
    /// Joins with a token that had expired or was deleted.
    pub expired_tokens: u64,
    /// Joins with a token that was used up.
    pub reused_tokens: u64,
    /// Joins with a token that this cluster did not issue.
    pub foreign_tokens: u64,
    /// Connections and sessions refused or closed for a revoked certificate.
    pub revoked_certificates: u64,
    /// Requests outside a certificate's subtree.
    pub outside_subtree: u64,
    /// Requests that need root, from a certificate with root squashed.
    pub squashed: u64,
}

impl std::ops::Add for AccessRefusals {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            expired_tokens: self.expired_tokens + other.expired_tokens,
            reused_tokens: self.reused_tokens + other.reused_tokens,
            foreign_tokens: self.foreign_tokens + other.foreign_tokens,
            revoked_certificates: self.revoked_certificates + other.revoked_certificates,
            outside_subtree: self.outside_subtree + other.outside_subtree,
            squashed: self.squashed + other.squashed,
        }
    }
}

const REVOKED: &str = "has been revoked by an administrator";

/// The error message for a revoked certificate.
pub fn revoked_message(name: &str) -> String {
    format!("the certificate '{name}' {REVOKED}")
}

/// Whether an error message contains a [`revoked_message`].
pub fn is_revoked_message(message: &str) -> bool {
    message.contains(REVOKED)
}
