//! Verifies client certificates.
//!
//! rustls does that, except for X.509 version 1, which it refuses. ZooKeeper accepts that version, and `openssl x509 -req`
//! long made it by default. It has no extensions, so it is valid if it is in date and an authority signed it directly.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
};
use std::sync::Arc;
use webpki::RawPublicKeyEntity;
use x509_parser::prelude::{X509Certificate, X509Version, parse_x509_certificate};

#[derive(Debug)]
pub(super) struct ClientVerifier {
    standard: Arc<dyn ClientCertVerifier>,
    authorities: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ClientVerifier {
    pub(super) fn new(
        authorities: Vec<CertificateDer<'static>>,
        provider: Arc<CryptoProvider>,
    ) -> Result<Self, Box<dyn std::error::Error>> {
        let mut roots = RootCertStore::empty();
        authorities.iter().try_for_each(|authority| roots.add(authority.clone()))?;
        let algorithms = provider.signature_verification_algorithms;
        let standard = WebPkiClientVerifier::builder_with_provider(roots.into(), provider).build()?;
        Ok(Self { standard, authorities, algorithms })
    }

    fn has_issued(&self, authority: &CertificateDer, certificate: &X509Certificate) -> bool {
        parse_x509_certificate(authority).is_ok_and(|(_, authority)| {
            let (signed, signature) =
                (certificate.tbs_certificate.as_ref(), &certificate.signature_value.data);
            authority.subject().as_raw() == certificate.issuer().as_raw()
                && matches!(authority.name_constraints(), Ok(None))
                && has_signed(&authority, self.algorithms.all, signed, signature)
        })
    }
}

fn version_1<'a>(der: &'a CertificateDer) -> Option<X509Certificate<'a>> {
    let Ok(([], certificate)) = parse_x509_certificate(der) else { return None };
    (certificate.version() == X509Version::V1 && certificate.extensions().is_empty()).then_some(certificate)
}

fn has_signed(
    signer: &X509Certificate,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = SubjectPublicKeyInfoDer::from(signer.public_key().raw);
    RawPublicKeyEntity::try_from(&key).is_ok_and(|key| {
        algorithms.iter().any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok())
    })
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.standard.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let Some(certificate) = version_1(end_entity) else {
            return self.standard.verify_client_cert(end_entity, intermediates, now);
        };
        let (validity, now) = (certificate.validity(), now.as_secs().cast_signed());
        if !self.authorities.iter().any(|authority| self.has_issued(authority, &certificate)) {
            Err(CertificateError::UnknownIssuer.into())
        } else if now < validity.not_before.timestamp() {
            Err(CertificateError::NotValidYet.into())
        } else if now > validity.not_after.timestamp() {
            Err(CertificateError::Expired.into())
        } else {
            Ok(ClientCertVerified::assertion())
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(certificate) = version_1(der) else {
            return self.standard.verify_tls12_signature(message, der, signed);
        };
        match self.algorithms.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme) {
            Some((_, algorithms)) if has_signed(&certificate, algorithms, message, signed.signature()) => {
                Ok(HandshakeSignatureValid::assertion())
            }
            _ => Err(CertificateError::BadSignature.into()),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(certificate) = version_1(der) else {
            return self.standard.verify_tls13_signature(message, der, signed);
        };
        verify_tls13_signature_with_raw_key(
            message,
            &certificate.public_key().raw.into(),
            signed,
            &self.algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.standard.supported_verify_schemes()
    }
}
