//! Settings and credentials.

use crate::limits::CONNECTIONS_MAX_DEFAULT;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;
use subtle::ConstantTimeEq as _;

/// The settings of a [`Server`](crate::Server).
#[derive(Clone, Debug)]
pub struct Config {
    /// The session timeout that a client asks for is clamped to these milliseconds.
    pub session_timeout_ms: RangeInclusive<u32>,
    /// Further connections are closed at once.
    pub connections_max: usize,
    /// The digest identity that no ACL restricts.
    pub super_digest: Option<SuperDigest>,
    /// The users of SASL DIGEST-MD5. No ACL restricts the one named `super`.
    pub sasl_users: SaslUsers,
    /// The plaintext port, for the four-letter word `conf`.
    pub port: Option<u16>,
    /// Likewise the TLS port.
    pub tls_port: Option<u16>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            session_timeout_ms: 4_000..=40_000,
            connections_max: CONNECTIONS_MAX_DEFAULT,
            super_digest: None,
            sasl_users: SaslUsers::default(),
            port: None,
            tls_port: None,
        }
    }
}

/// Why a file of credentials cannot be used. It never quotes the file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages say it")]
pub enum CredentialsError {
    #[error("expected one line USER:HASH, where HASH is the base64 of the SHA-1 of USER:PASSWORD")]
    NotADigest,
    #[error("line {0} is not USER:PASSWORD")]
    NotAUser(usize),
    #[error("line {0} repeats a user")]
    RepeatedUser(usize),
    #[error("it lists no user; expected lines USER:PASSWORD")]
    NoUsers,
}

/// The lines that are neither blank nor comments, with their numbers.
fn entries(text: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
}

/// `USER:HASH`, as in ZooKeeper's `superDigest` property.
#[derive(Clone)]
pub struct SuperDigest(String);

impl SuperDigest {
    pub(crate) fn matches(&self, digest: &str) -> bool {
        self.0.as_bytes().ct_eq(digest.as_bytes()).into()
    }
}

impl FromStr for SuperDigest {
    type Err = CredentialsError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_sha1 = |hash| STANDARD.decode(hash).is_ok_and(|bytes| bytes.len() == 20);
        match entries(text).collect::<Vec<_>>()[..] {
            [(_, line)] if line.split_once(':').is_some_and(|(_, hash)| is_sha1(hash)) => {
                Ok(Self(line.into()))
            }
            _ => Err(CredentialsError::NotADigest),
        }
    }
}

impl fmt::Debug for SuperDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SuperDigest").finish_non_exhaustive()
    }
}

/// Lines `USER:PASSWORD`. Blank lines, lines that start with `#`, and spaces around a line are ignored.
#[derive(Clone, Default)]
pub struct SaslUsers(BTreeMap<String, String>);

impl SaslUsers {
    pub(crate) fn password(&self, user: &str) -> Option<&str> {
        self.0.get(user).map(String::as_str)
    }
}

impl FromStr for SaslUsers {
    type Err = CredentialsError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut users = BTreeMap::new();
        for (number, line) in entries(text) {
            let entry =
                line.split_once(':').filter(|(user, password)| !user.is_empty() && !password.is_empty());
            let (user, password) = entry.ok_or(CredentialsError::NotAUser(number))?;
            if users.insert(user.to_owned(), password.to_owned()).is_some() {
                return Err(CredentialsError::RepeatedUser(number));
            }
        }
        if users.is_empty() { Err(CredentialsError::NoUsers) } else { Ok(Self(users)) }
    }
}

impl fmt::Debug for SaslUsers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}
