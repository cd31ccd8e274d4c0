//! The holder's side of joining and renewing: keys that never leave their machine.

use std::path::Path;

use rcgen::{KeyPair, PublicKeyData as _, SubjectPublicKeyInfo};

use super::certificate::{claim_of, expiry, generate_key, lifetime};
use super::store::{Access, CA_FILE, CERTIFICATE_FILE, create_directory, read_text, write_atomically};
use super::{Identity, IdentityError, Issued, Trust, issuer_of};
use crate::access::{Holder, machine_of};
use crate::fleet::Certificate;

/// A private key that waits for its certificate.
pub struct PendingKey(KeyPair);

impl PendingKey {
    /// Reads the key in this file, or generates and stores one.
    ///
    /// # Errors
    /// The file is damaged or cannot be written.
    pub fn open(path: &Path) -> Result<Self, IdentityError> {
        if path.exists() {
            return Ok(Self(KeyPair::from_pem(&read_text(path)?)?));
        }
        let key = generate_key()?;
        path.parent().map(create_directory).transpose()?;
        write_atomically(path, &key.serialize_pem(), Access::OwnerOnly)?;
        Ok(Self(key))
    }

    /// A new private key, as PEM.
    ///
    /// # Errors
    /// The system has no random source.
    pub fn generate_pem() -> Result<String, IdentityError> {
        Ok(generate_key()?.serialize_pem())
    }

    /// The key in this text.
    ///
    /// # Errors
    /// It does not parse.
    pub fn from_pem(pem: &str) -> Result<Self, IdentityError> {
        Ok(Self(KeyPair::from_pem(pem)?))
    }

    /// SubjectPublicKeyInfo, as DER.
    pub fn public(&self) -> Vec<u8> {
        self.0.subject_public_key_info()
    }

    /// Writes an identity directory.
    ///
    /// # Errors
    /// The certificate is not for this key, or `dir` cannot be written.
    pub fn install(&self, ca: &str, certificate: &str, dir: &Path) -> Result<(), IdentityError> {
        let key_pem = self.0.serialize_pem();
        Identity::from_pem(ca, certificate, &key_pem)?;
        Issued { ca_pem: ca.to_owned(), certificate_pem: certificate.to_owned(), key_pem }.write_to(dir)
    }
}

/// # Errors
/// No certificate can be issued for this SubjectPublicKeyInfo (DER).
pub fn check_public_key(der: &[u8]) -> Result<(), IdentityError> {
    SubjectPublicKeyInfo::from_der(der)?;
    Ok(())
}

impl Certificate {
    /// Reads a certificate (DER) without verifying it. `None` if it was issued offline.
    ///
    /// # Errors
    /// It does not parse.
    pub fn from_der(der: &[u8]) -> Result<Option<Self>, IdentityError> {
        let (claim, terms) = claim_of(der)?;
        let Some(machine) = machine_of(&claim.name).filter(|_| terms.is_renewable) else { return Ok(None) };
        let holder = Holder {
            lifetime_s: lifetime(der)?.try_into().unwrap_or(0),
            read_only: claim.limits.read_only,
            scope: terms.scope,
            ..Holder::of_machine(machine, claim.role, claim.id)
        };
        Ok(Some(Self { holder, expires: expiry(der)?, issuer: issuer_of(der)? }))
    }
}

impl Identity {
    /// Checks a certificate (PEM) that is to replace this one.
    ///
    /// # Errors
    /// It is no renewal of this certificate.
    pub fn check_renewal(&self, certificate: &str) -> Result<(), IdentityError> {
        self.accept_renewal(certificate)
    }

    /// Whether `offered` is to replace this identity's `ca.pem`: it is later, and has the issuer of the certificate.
    pub fn accepts(&self, offered: &Trust) -> bool {
        offered.succeeds(&self.trust()) && offered.has_issued(&self.certificate())
    }

    /// Writes a later `ca.pem`, a renewed certificate or both into the directory that this identity was loaded from. It leaves out
    /// a `ca.pem` that another process has overtaken. Running processes pick the files up.
    ///
    /// # Errors
    /// It has no directory or cannot write there, or the certificate is no renewal of this one.
    pub fn install(&self, trust: Option<&Trust>, certificate: Option<&str>) -> Result<(), IdentityError> {
        let dir = self.directory().ok_or_else(|| IdentityError::Malformed {
            what: "the certificate".to_owned(),
            why: "it was not loaded from a directory".to_owned(),
        })?;
        let turn = std::fs::File::open(dir).and_then(|turn| turn.lock().map(|()| turn));
        let _turn =
            turn.map_err(|source| IdentityError::File { action: "lock", path: dir.to_owned(), source })?;
        self.reload()?;
        if let Some(trust) = trust.filter(|trust| self.accepts(trust)) {
            write_atomically(&dir.join(CA_FILE), trust.pem(), Access::Everyone)?;
            self.reload()?;
        }
        certificate.map_or(Ok(()), |certificate| self.install_renewal(certificate, dir))?;
        self.reload()
    }

    /// Replaces the certificate in `dir`, from which this identity was loaded. Running processes pick it up.
    ///
    /// # Errors
    /// It is no renewal of this certificate, or cannot be written.
    pub fn install_renewal(&self, certificate: &str, dir: &Path) -> Result<(), IdentityError> {
        self.accept_renewal(certificate)?;
        write_atomically(&dir.join(CERTIFICATE_FILE), certificate, Access::Everyone)
    }
}
