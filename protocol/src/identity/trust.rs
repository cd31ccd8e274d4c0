//! The authorities that a process trusts: the contents of `ca.pem`.
//!
//! Each authority of a cluster has a number, which is 0 for the first and higher for each successor. While one replaces another,
//! the file has three certificates: the old authority's, the new one's, and a *cross-certificate*, in which the old one signs the
//! new one's key. Holders of new certificates present that too, so peers that know only the old authority accept them.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use serde::{Deserialize, Serialize};
use x509_parser::x509::X509Name;

use super::certificate::{PROVIDER, expiry, parse, sha256};
use super::{Fingerprint, IdentityError};

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
/// The common name of the first authority. Its successors append `-NUMBER`.
const NAME: &str = "ca";

/// The numbers of the authorities that one process uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrustState {
    /// The oldest that it trusts.
    pub oldest: u32,
    /// The newest that it trusts.
    pub newest: u32,
    /// The issuer of its certificate.
    pub issuer: u32,
}

impl TrustState {
    /// Whether the process has come at least as far as `goal`.
    pub fn has_reached(self, goal: Self) -> bool {
        self.oldest >= goal.oldest && self.newest >= goal.newest && self.issuer >= goal.issuer
    }
}

/// The certificates in a `ca.pem`.
#[derive(Clone, Debug)]
pub struct Trust {
    pem: String,
    /// Oldest first; never empty.
    roots: Vec<Entry>,
    crosses: Vec<Entry>,
    store: Arc<RootCertStore>,
}

#[derive(Clone, Debug)]
struct Entry {
    number: u32,
    der: CertificateDer<'static>,
    pem: String,
}

pub(super) fn authority_name(number: u32) -> String {
    if number == 0 { NAME.to_owned() } else { format!("{NAME}-{number}") }
}

fn number_in(name: &X509Name<'_>) -> u32 {
    let number = || name.iter_common_name().next()?.as_str().ok()?.strip_prefix(NAME)?.strip_prefix('-');
    number().and_then(|number| number.parse().ok()).unwrap_or(0)
}

/// The number of the authority that a certificate (DER) names as its issuer.
///
/// # Errors
/// It does not parse.
pub fn issuer_of(der: &[u8]) -> Result<u32, IdentityError> {
    Ok(number_in(parse(der)?.issuer()))
}

impl Trust {
    /// Reads a `ca.pem`. Certificates of another cluster than the first one's are ignored.
    ///
    /// # Errors
    /// It has no authority, or a damaged certificate.
    pub fn from_pem(pem: &str) -> Result<Self, IdentityError> {
        let malformed =
            |why: String| IdentityError::Malformed { what: "the authority's certificate".to_owned(), why };
        let pem = crate::text::normalize(pem).to_string();
        let (mut roots, mut crosses, mut cluster) = (Vec::new(), Vec::new(), None);
        for block in pem.split(BEGIN).skip(1).map(|rest| format!("{BEGIN}{}\n", rest.trim_end())) {
            let der =
                CertificateDer::from_pem_slice(block.as_bytes()).map_err(|why| malformed(why.to_string()))?;
            let (organization, number, is_root) = {
                let certificate = parse(&der).map_err(|_| malformed("it does not parse".to_owned()))?;
                let subject = certificate.subject();
                let organization = subject.iter_organization().next().map(|name| name.as_slice().to_vec());
                (organization, number_in(subject), subject.as_raw() == certificate.issuer().as_raw())
            };
            if *cluster.get_or_insert_with(|| organization.clone()) == organization {
                if is_root { &mut roots } else { &mut crosses }.push(Entry { number, der, pem: block });
            }
        }
        if roots.is_empty() {
            return Err(malformed("the file has none".to_owned()));
        }
        roots.sort_by_key(|root| root.number);
        let mut store = RootCertStore::empty();
        roots.iter().try_for_each(|root| store.add(root.der.clone()))?;
        Ok(Self { pem, roots, crosses, store: Arc::new(store) })
    }

    /// The text of the file.
    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// The number of the oldest authority.
    pub fn oldest(&self) -> u32 {
        self.roots[0].number
    }

    /// The number of the newest, which issues certificates.
    pub fn newest(&self) -> u32 {
        self.issuing().number
    }

    /// Whether one authority is replacing another.
    pub fn is_rotating(&self) -> bool {
        self.oldest() != self.newest()
    }

    /// The text of the file once the rotation has ended.
    pub fn newest_pem(&self) -> &str {
        &self.issuing().pem
    }

    /// The state of a process that has this file, and a certificate of the newest authority.
    pub fn goal(&self) -> TrustState {
        TrustState { oldest: self.oldest(), newest: self.newest(), issuer: self.newest() }
    }

    /// Whether this is a later version of the file than `other`. A later one never brings back an authority that was dropped.
    pub fn succeeds(&self, other: &Self) -> bool {
        let [own, other] = [self, other].map(|trust| (trust.oldest(), trust.newest()));
        own != other && own.0 >= other.0 && own.1 >= other.1
    }

    /// The fingerprint of the authority with this number, if it is trusted.
    pub fn fingerprint(&self, number: u32) -> Option<Fingerprint> {
        self.roots.iter().find(|root| root.number == number).map(|root| Fingerprint(sha256(&root.der)))
    }

    /// The certificate of a trusted authority.
    pub(crate) fn root(&self, fingerprint: Fingerprint) -> Option<&CertificateDer<'static>> {
        self.roots.iter().map(|root| &root.der).find(|der| sha256(der) == fingerprint.0)
    }

    /// Whether a trusted authority has signed a chain. Its end is no reason to refuse it.
    pub(crate) fn has_signed(&self, chain: &[CertificateDer<'_>]) -> bool {
        let verify = || {
            let (leaf, intermediates) = chain.split_first()?;
            let end = Duration::from_secs(expiry(leaf).ok()?.try_into().unwrap_or(0));
            let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            let verifier = WebPkiClientVerifier::builder_with_provider(self.store.clone(), PROVIDER.clone());
            let verifier = verifier.build().ok()?;
            let at =
                |time| verifier.verify_client_cert(leaf, intermediates, UnixTime::since_unix_epoch(time));
            at(now).or_else(|_| at(end)).ok()
        };
        verify().is_some()
    }

    /// Whether a trusted authority has signed a certificate (DER), which may have expired.
    pub fn has_issued(&self, certificate: &[u8]) -> bool {
        self.has_signed(&[certificate.into()])
    }

    pub(crate) fn store(&self) -> &Arc<RootCertStore> {
        &self.store
    }

    pub(super) fn newest_der(&self) -> &CertificateDer<'static> {
        &self.issuing().der
    }

    /// What the holder of `leaf` presents.
    pub(super) fn chain(&self, leaf: CertificateDer<'static>, issuer: u32) -> Vec<CertificateDer<'static>> {
        let cross = self.crosses.iter().find(|cross| cross.number == issuer).map(|cross| cross.der.clone());
        std::iter::once(leaf).chain(cross).collect()
    }

    fn issuing(&self) -> &Entry {
        self.roots.last().expect("there is a root")
    }
}
