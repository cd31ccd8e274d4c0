//! The identities that a connection has proven.

use crate::Config;
use crate::limits::{IDENTITIES_MAX, IDENTITY_BYTES_MAX};
use crate::sasl::{self, Nonce};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use protocol::znode::Id;
use sha1::{Digest as _, Sha1};
use std::net::IpAddr;

/// The SASL user whom no ACL restricts.
const SASL_SUPERUSER: &str = "super";

/// Why authentication failed, for the log.
pub(crate) type AuthFailure = &'static str;

#[derive(Debug)]
pub(crate) struct Identities {
    ids: Vec<Id>,
    /// Of the SASL challenge that awaits its response.
    nonce: Option<Nonce>,
}

impl Identities {
    pub(crate) fn new(address: IpAddr) -> Self {
        Self { ids: vec![Id::new("ip", &address.to_canonical().to_string())], nonce: None }
    }

    pub(crate) fn ids(&self) -> &[Id] {
        &self.ids
    }

    /// What they add to a forwarded request.
    pub(crate) fn bytes(&self) -> usize {
        self.ids.iter().map(|id| id.scheme.len() + id.id.len()).sum()
    }

    pub(crate) fn add(&mut self, id: Id) -> Result<(), AuthFailure> {
        if self.ids.contains(&id) {
            return Ok(());
        }
        if self.ids.len() == IDENTITIES_MAX || id.id.len() > IDENTITY_BYTES_MAX {
            return Err("it has too many identities, or one that is too long");
        }
        self.ids.push(id);
        Ok(())
    }

    /// Handles an auth request. Any digest password is accepted: a wrong one yields an identity that no ACL names.
    pub(crate) fn authenticate(
        &mut self,
        scheme: &str,
        credentials: &[u8],
        config: &Config,
    ) -> Result<(), AuthFailure> {
        match scheme {
            "digest" => {
                let user = credentials.split(|byte| *byte == b':').next().unwrap_or_default();
                let digest = format!(
                    "{}:{}",
                    String::from_utf8_lossy(user),
                    STANDARD.encode(Sha1::digest(credentials))
                );
                if config.super_digest.as_ref().is_some_and(|known| known.matches(&digest)) {
                    self.add(Id::superuser())?;
                }
                self.add(Id::new(scheme, &digest))
            }
            "ip" | "x509" if self.ids.iter().any(|id| id.scheme == scheme) => Ok(()),
            "x509" => Err("it asked for x509 authentication without a client certificate"),
            _ => Err("it asked for an unknown authentication scheme"),
        }
    }

    /// Handles a SASL token, and returns the one to send back. `fresh` is used if a challenge is due.
    pub(crate) fn sasl_step(
        &mut self,
        token: &[u8],
        fresh: Nonce,
        config: &Config,
    ) -> Result<String, AuthFailure> {
        let Some(nonce) = self.nonce.take() else {
            self.nonce = Some(fresh);
            return Ok(sasl::challenge(&fresh));
        };
        let (user, proof) = sasl::verify(token, &nonce, &config.sasl_users)
            .ok_or("its SASL DIGEST-MD5 response matches no user and password of --zookeeper-sasl-users")?;
        self.add(Id::new("sasl", &user))?;
        if user == SASL_SUPERUSER {
            self.add(Id::superuser())?;
        }
        Ok(proof)
    }
}

/// An identity as whoAmI shows it: without a password's hash.
pub(crate) fn user_name(id: &Id) -> &str {
    if id.scheme == "digest" { id.id.split(':').next().unwrap_or_default() } else { &id.id }
}
