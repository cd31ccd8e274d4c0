//! Reading a certificate, and the cryptography that identities and the transport share.

use std::sync::{Arc, LazyLock};

use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::{self, cipher_suite, kx_group};
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::authority::BACKDATED;
use super::terms::Terms;
use super::uri::{Claim, SCHEME};
use super::{Fingerprint, IdentityError, PeerIdentity};
use crate::access::Scope;

/// TLS 1.3 with the cheapest strong suite first: on machines of this class AES-128-GCM runs faster than the
/// memory copies around it.
pub(crate) static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    Arc::new(CryptoProvider {
        cipher_suites: vec![
            super::packet_cipher::aes_128_gcm(),
            cipher_suite::TLS13_AES_256_GCM_SHA384,
            cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
        ],
        kx_groups: vec![kx_group::X25519, kx_group::SECP256R1],
        ..aws_lc_rs::default_provider()
    })
});

impl PeerIdentity {
    /// Reads what a certificate (DER) says. Says nothing about who issued it: verify the chain first. A client's
    /// [`Scope`] is not part of the result: see [`Connection::scope`](crate::transport::Connection::scope).
    ///
    /// # Errors
    /// It is no certificate, or holds no identity, several, or one that this version does not understand.
    pub fn from_certificate(der: &[u8]) -> Result<PeerIdentity, IdentityError> {
        let (Claim { cluster, role, id, name, limits }, terms) = claim_of(der)?;
        let fingerprint = terms.first.unwrap_or_else(|| Fingerprint(sha256(der)));
        Ok(PeerIdentity { cluster, role, id, name, limits, fingerprint })
    }
}

pub(super) fn claim_of(der: &[u8]) -> Result<(Claim, Terms), IdentityError> {
    let certificate = parse(der)?;
    let mut claims = certificate
        .extensions()
        .iter()
        .filter_map(|extension| match extension.parsed_extension() {
            ParsedExtension::SubjectAlternativeName(names) => Some(&names.general_names),
            _ => None,
        })
        .flatten()
        .filter_map(|name| match name {
            GeneralName::URI(uri) if uri.starts_with(SCHEME) => Some(*uri),
            _ => None,
        });
    let uri = claims.next().ok_or(IdentityError::NoIdentity)?;
    if claims.next().is_some() {
        return Err(malformed("it holds several identities"));
    }
    Terms::parse(uri)
}

pub(crate) fn scope_of(der: &[u8]) -> Result<Scope, IdentityError> {
    Ok(claim_of(der)?.1.scope)
}

/// The seconds for which a certificate (DER) was issued.
pub(super) fn lifetime(der: &[u8]) -> Result<i64, IdentityError> {
    Ok(expiry(der)? - parse(der)?.validity().not_before.timestamp() - BACKDATED.as_secs() as i64)
}

/// The SubjectPublicKeyInfo of a certificate, both as DER.
pub(super) fn public_key(der: &[u8]) -> Result<Vec<u8>, IdentityError> {
    Ok(parse(der)?.public_key().raw.to_vec())
}

/// When a certificate (DER) that was issued offline ends, in seconds since 1970. `None` if the cluster renews it, or if it does not
/// parse.
pub fn offline_end(der: &[u8]) -> Option<i64> {
    claim_of(der).ok().filter(|(_, terms)| !terms.is_renewable)?;
    expiry(der).ok()
}

/// A new private key. The library's default curve differs between its releases.
pub(super) fn generate_key() -> Result<rcgen::KeyPair, IdentityError> {
    Ok(rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?)
}

pub(crate) fn to_hex(bytes: &[u8]) -> String {
    hex_simd::encode_to_string(bytes, hex_simd::AsciiCase::Lower)
}

pub(crate) fn from_hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    hex_simd::decode_to_vec(text).ok()?.try_into().ok()
}

/// When a certificate (DER) ends, in seconds since 1970.
pub(crate) fn expiry(der: &[u8]) -> Result<i64, IdentityError> {
    Ok(parse(der)?.validity().not_after.timestamp())
}

pub(super) fn parse(der: &[u8]) -> Result<X509Certificate<'_>, IdentityError> {
    let (rest, certificate) =
        X509Certificate::from_der(der).map_err(|error| malformed(format!("it does not parse: {error}")))?;
    if rest.is_empty() { Ok(certificate) } else { Err(malformed(format!("{} bytes follow it", rest.len()))) }
}

fn malformed(why: impl Into<String>) -> IdentityError {
    IdentityError::Malformed { what: "the peer's certificate".to_owned(), why: why.into() }
}

pub(crate) fn sha256(bytes: &[u8]) -> [u8; 32] {
    let suite =
        cipher_suite::TLS13_AES_128_GCM_SHA256.tls13().expect("the suite is of TLS 1.3, as its name says");
    let mut digest = [0; 32];
    digest.copy_from_slice(suite.common.hash_provider.hash(bytes).as_ref());
    digest
}

pub(crate) fn random_bytes<const N: usize>() -> Result<[u8; N], IdentityError> {
    let mut bytes = [0; N];
    PROVIDER.secure_random.fill(&mut bytes).map_err(|_| IdentityError::Malformed {
        what: "the system's random source".to_owned(),
        why: "it gave no bytes".to_owned(),
    })?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn sha256_is_sha256() {
        let digest = Fingerprint(sha256(b"abc")).to_string();
        assert_eq!(digest, "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
    }

    proptest! {
        #[test]
        fn damaged_certificates_never_panic(
            damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
            cut in any::<prop::sample::Index>(),
            garbage in prop::collection::vec(any::<u8>(), 0..200),
        ) {
            static SAMPLE: LazyLock<Vec<u8>> = LazyLock::new(super::super::authority::sample_certificate);
            let mut der = SAMPLE.clone();
            for (index, byte) in damage {
                let at = index.index(der.len());
                der[at] = byte;
            }
            let _ = PeerIdentity::from_certificate(&der);
            let _ = PeerIdentity::from_certificate(&der[..cut.index(der.len())]);
            let _ = PeerIdentity::from_certificate(&garbage);
        }
    }
}
