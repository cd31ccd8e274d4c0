//! A join token as text: `zabfs1-AUTHORITY-SECRET@HOST:PORT[,HOST:PORT…]`.

use crate::identity::{Fingerprint, IdentityError, from_hex, random_bytes, sha256, to_hex};
use crate::transport::HostPort;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

const PREFIX: &str = "zabfs1-";
/// Most addresses in a token.
const SERVERS_MAX: usize = 16;

/// The part of a token that admits a machine.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(pub [u8; 16]);

impl Secret {
    /// What the cluster stores in its place.
    pub fn hash(&self) -> TokenHash {
        TokenHash(sha256(&self.0))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// SHA-256 of a [`Secret`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenHash(pub [u8; 32]);

impl TokenHash {
    /// Names the token in listings and logs.
    pub fn id(&self) -> String {
        to_hex(&self.0[..6])
    }
}

/// All that a machine needs to join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    /// Of the authority's certificate. The secret is sent only to a metadata server of this authority.
    pub authority: Fingerprint,
    /// Proves that an administrator admits the machine.
    pub secret: Secret,
    /// Metadata servers.
    pub servers: Vec<HostPort>,
}

impl Token {
    /// A token with a new secret.
    ///
    /// # Errors
    /// The system's random source failed.
    pub fn generate(authority: Fingerprint, mut servers: Vec<HostPort>) -> Result<Self, IdentityError> {
        servers.truncate(SERVERS_MAX);
        Ok(Self { authority, secret: Secret(random_bytes()?), servers })
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let servers: Vec<String> = self.servers.iter().map(HostPort::to_string).collect();
        write!(f, "{PREFIX}{}-{}@{}", self.authority, to_hex(&self.secret.0), servers.join(","))
    }
}

impl FromStr for Token {
    /// It never quotes the secret.
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // Terminals and mail programs wrap long lines.
        let text: String = text.chars().filter(|c| !c.is_whitespace() && *c != '\u{feff}').collect();
        let rest = text
            .strip_prefix(PREFIX)
            .ok_or_else(|| format!("a token starts with '{PREFIX}'; 'zabfs token create' prints one"))?;
        let damaged = || "the token is incomplete or damaged; copy it again".to_owned();
        let (keys, servers) = rest.split_once('@').ok_or_else(damaged)?;
        let (authority, secret) = keys.split_once('-').ok_or_else(damaged)?;
        let (authority, secret) = from_hex(authority).zip(from_hex(secret)).ok_or_else(damaged)?;
        let servers = servers.split(',').take(SERVERS_MAX).map(str::parse).collect::<Result<_, _>>();
        let servers = servers.map_err(|error| format!("{}: {error}", damaged()))?;
        Ok(Self { authority: Fingerprint(authority), secret: Secret(secret), servers })
    }
}
