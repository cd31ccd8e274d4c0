//! The cluster's certificate authority: one key in one directory, made by `zabfs init`.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PublicKeyData as _, SanType, SerialNumber, SubjectPublicKeyInfo,
};

use super::certificate::{claim_of, expiry, generate_key, lifetime, public_key, random_bytes};
use super::store::{
    Access, CA_FILE, CERTIFICATE_FILE, KEY_FILE, create_directory, read_text, write_atomically,
};
use super::terms::Terms;
use super::trust::{Trust, authority_name};
use super::uri::Claim;
use super::{ClusterId, Fingerprint, IdentityError, Limits, PeerIdentity, Role};
use crate::access::{AuthorityPem, Holder, Scope};

/// The authority's private key, beside `ca.pem`.
const CA_KEY_FILE: &str = "ca.key";

/// Certificates count from this long before they were made, so that a machine whose clock is behind accepts them.
pub(super) const BACKDATED: Duration = Duration::from_secs(3600);

/// The authority itself lives this long.
const CA_VALIDITY: Duration = Duration::from_secs(20 * 365 * 86_400);

/// The certificate authority of one cluster. Whoever holds its directory can be anyone in the cluster: keep it on
/// one machine, offline if possible. A cluster that admits joining machines has a copy in its metadata.
pub struct Authority {
    cluster: ClusterId,
    /// Its own certificate is the newest.
    trust: Trust,
    issuer: Issuer<'static, KeyPair>,
}

/// A certificate with its key, as the files of an identity directory hold them.
pub struct Issued {
    pub ca_pem: String,
    pub certificate_pem: String,
    pub key_pem: String,
}

impl Authority {
    /// Makes an authority for a new cluster and writes `ca.pem` and `ca.key` (0600) into `dir`.
    ///
    /// # Errors
    /// `dir` holds an authority already, or cannot be written.
    pub fn create(dir: &Path, cluster: ClusterId) -> Result<Authority, IdentityError> {
        let (certificate_path, key_path) = (dir.join(CA_FILE), dir.join(CA_KEY_FILE));
        if let Some(path) = [&certificate_path, &key_path].into_iter().find(|path| path.exists()) {
            return Err(IdentityError::Exists { path: path.clone() });
        }
        let authority = Authority::generate(cluster)?;
        authority.write_to(dir).map(|()| authority)
    }

    /// Makes an authority for a new cluster, in memory.
    ///
    /// # Errors
    /// The system has no random source.
    pub fn generate(cluster: ClusterId) -> Result<Authority, IdentityError> {
        let key = generate_key()?;
        Authority::from_pem(&ca_params(cluster, 0)?.self_signed(&key)?.pem(), &key.serialize_pem())
    }

    /// Makes an authority with this number and key (PEM), which has nothing to do with the cluster's earlier ones.
    ///
    /// # Errors
    /// The key does not parse.
    pub fn replacement(cluster: ClusterId, number: u32, key: &str) -> Result<Authority, IdentityError> {
        Authority::from_pem(&ca_params(cluster, number)?.self_signed(&KeyPair::from_pem(key)?)?.pem(), key)
    }

    /// Makes the authority that takes over from this one. Its [`trust`](Self::trust) has both.
    ///
    /// # Errors
    /// The key (PEM) does not parse.
    ///
    /// # Panics
    /// `number` is not higher than this one's.
    pub fn successor(&self, number: u32, key: &str) -> Result<Authority, IdentityError> {
        assert!(number > self.trust.newest(), "a successor has a higher number");
        let root = Authority::replacement(self.cluster, number, key)?;
        let cross = ca_params(self.cluster, number)?.signed_by(root.issuer.key(), &self.issuer)?;
        Authority::from_pem(&[self.trust.newest_pem(), root.trust.newest_pem(), &cross.pem()].concat(), key)
    }

    /// The `ca.pem` that goes with its certificates.
    pub fn trust(&self) -> &Trust {
        &self.trust
    }

    /// Opens the authority in `dir`.
    pub fn open(dir: &Path) -> Result<Authority, IdentityError> {
        let certificate_pem = read_text(&dir.join(CA_FILE))?;
        let key_pem = read_text(&dir.join(CA_KEY_FILE))?;
        Authority::import(&AuthorityPem { certificate: certificate_pem, key: key_pem })
    }

    /// The cluster whose certificates this authority issues.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Issues a certificate and its key. `validity` counts from now.
    ///
    /// # Errors
    /// The name or the limits are not allowed for the role.
    pub fn issue(
        &self,
        role: Role,
        name: &str,
        id: u32,
        limits: &Limits,
        validity: Duration,
    ) -> Result<Issued, IdentityError> {
        self.issue_scoped(role, name, id, (limits, &Scope::default()), validity)
    }

    /// As [`issue`](Self::issue), with a scope.
    ///
    /// # Errors
    /// As there.
    pub fn issue_scoped(
        &self,
        role: Role,
        name: &str,
        id: u32,
        (limits, scope): (&Limits, &Scope),
        validity: Duration,
    ) -> Result<Issued, IdentityError> {
        let terms = Terms { scope: scope.clone(), ..Terms::default() };
        let claim = Claim { cluster: self.cluster, role, id, name: name.to_owned(), limits: *limits };
        let key = generate_key()?;
        let certificate = leaf_params(&claim, &terms, validity)?.signed_by(&key, &self.issuer)?;
        Ok(Issued {
            ca_pem: self.trust.pem().to_owned(),
            certificate_pem: certificate.pem(),
            key_pem: key.serialize_pem(),
        })
    }

    /// Issues a renewable certificate, as PEM, for a SubjectPublicKeyInfo (DER).
    ///
    /// # Errors
    /// The key does not parse, or the record is not that of a valid certificate.
    pub fn certify(&self, holder: &Holder, key: &[u8]) -> Result<String, IdentityError> {
        self.certify_as(holder, key, None)
    }

    /// As [`certify`](Self::certify). A process whose certificate has the fingerprint `first` can take the new one.
    ///
    /// # Errors
    /// As there.
    pub fn certify_as(
        &self,
        holder: &Holder,
        key: &[u8],
        first: Option<Fingerprint>,
    ) -> Result<String, IdentityError> {
        let role = holder.role.ok_or(IdentityError::NoIdentity)?;
        let limits = Limits { read_only: holder.read_only };
        let claim = Claim { cluster: self.cluster, role, id: holder.id, name: holder.name.clone(), limits };
        let terms = Terms { scope: holder.scope.clone(), is_renewable: true, first };
        self.sign(&claim, &terms, key, Duration::from_secs(holder.lifetime_s))
    }

    /// Renews a verified certificate (DER) with the same key, identity, limits and lifetime. Returns PEM.
    ///
    /// # Errors
    /// It was issued offline, so its end is deliberate.
    pub fn renew(&self, certificate: &[u8]) -> Result<String, IdentityError> {
        let (claim, terms) = claim_of(certificate)?;
        if !terms.is_renewable {
            let why = "only certificates from 'zabfs join' are renewed; use 'zabfs cert issue'".to_owned();
            return Err(IdentityError::Malformed { what: format!("the certificate '{}'", claim.name), why });
        }
        self.reissue(certificate, None)
    }

    /// Signs what a certificate (DER) of any authority says, for its own key or another (SubjectPublicKeyInfo, DER). One that was
    /// issued offline keeps its end. Returns PEM.
    ///
    /// # Errors
    /// It does not parse, or is of another cluster.
    pub fn reissue(&self, certificate: &[u8], key: Option<&[u8]>) -> Result<String, IdentityError> {
        let (claim, terms) = claim_of(certificate)?;
        if claim.cluster != self.cluster {
            let why = format!("it is of cluster {}", claim.cluster);
            return Err(IdentityError::Malformed { what: format!("the certificate '{}'", claim.name), why });
        }
        let first = Some(PeerIdentity::from_certificate(certificate)?.fingerprint);
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs().cast_signed();
        let seconds = if terms.is_renewable { lifetime(certificate)? } else { expiry(certificate)? - now };
        let key = key.map_or_else(|| public_key(certificate), |key| Ok(key.to_vec()))?;
        self.sign(
            &claim,
            &Terms { first, ..terms },
            &key,
            Duration::from_secs(seconds.try_into().unwrap_or(0)),
        )
    }

    /// The certificate and the private key.
    pub fn export(&self) -> AuthorityPem {
        AuthorityPem { certificate: self.trust.pem().to_owned(), key: self.issuer.key().serialize_pem() }
    }

    /// The inverse of [`export`](Self::export).
    ///
    /// # Errors
    /// A part does not parse, or the key is not the certificate's.
    pub fn import(pem: &AuthorityPem) -> Result<Authority, IdentityError> {
        let authority = Authority::from_pem(&pem.certificate, &pem.key)?;
        if public_key(authority.trust.newest_der())? != authority.issuer.key().subject_public_key_info() {
            let why = "it does not belong to the authority's certificate".to_owned();
            return Err(IdentityError::Malformed { what: "the authority's key".to_owned(), why });
        }
        Ok(authority)
    }

    /// Writes the directory that [`open`](Self::open) reads.
    ///
    /// # Errors
    /// `dir` holds an authority already, or cannot be written.
    pub fn write_to(&self, dir: &Path) -> Result<(), IdentityError> {
        let key_path = dir.join(CA_KEY_FILE);
        if key_path.exists() {
            return Err(IdentityError::Exists { path: key_path });
        }
        create_directory(dir)?;
        // The key first: a certificate whose key is missing would look like a finished authority.
        write_atomically(&key_path, &self.export().key, Access::OwnerOnly)?;
        write_atomically(&dir.join(CA_FILE), self.trust.pem(), Access::Everyone)
    }

    /// Whether it is the newest authority that `identity` trusts.
    pub fn is_trusted_by(&self, identity: &super::Identity) -> bool {
        super::sha256(self.trust.newest_der()) == identity.authority().0
    }

    fn sign(
        &self,
        claim: &Claim,
        terms: &Terms,
        key: &[u8],
        validity: Duration,
    ) -> Result<String, IdentityError> {
        let key = SubjectPublicKeyInfo::from_der(key)?;
        Ok(leaf_params(claim, terms, validity)?.signed_by(&key, &self.issuer)?.pem())
    }

    fn from_pem(certificate_pem: &str, key_pem: &str) -> Result<Authority, IdentityError> {
        let trust = Trust::from_pem(certificate_pem)?;
        let cluster = PeerIdentity::from_certificate(trust.newest_der())?.cluster;
        let issuer = Issuer::from_ca_cert_der(trust.newest_der(), KeyPair::from_pem(key_pem)?)?;
        Ok(Authority { cluster, trust, issuer })
    }
}

impl Issued {
    /// Writes `ca.pem`, `cert.pem` and `key.pem` (0600) into `dir`, each at once or not at all. What is there
    /// already is replaced.
    pub fn write_to(&self, dir: &Path) -> Result<(), IdentityError> {
        create_directory(dir)?;
        let file = |name: &str| -> PathBuf { dir.join(name) };
        write_atomically(&file(CA_FILE), &self.ca_pem, Access::Everyone)?;
        write_atomically(&file(KEY_FILE), &self.key_pem, Access::OwnerOnly)?;
        write_atomically(&file(CERTIFICATE_FILE), &self.certificate_pem, Access::Everyone)
    }
}

fn ca_params(cluster: ClusterId, number: u32) -> Result<CertificateParams, IdentityError> {
    // The authority names itself like its certificates do, so that opening it tells the cluster. It can be no
    // peer: it lacks the extended key usages that the handshake demands.
    let claim =
        Claim { cluster, role: Role::Admin, id: 0, name: authority_name(number), limits: Limits::NONE };
    let mut params = common_params(&claim, &Terms::default(), CA_VALIDITY)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn leaf_params(claim: &Claim, terms: &Terms, validity: Duration) -> Result<CertificateParams, IdentityError> {
    let mut params = common_params(claim, terms, validity)?;
    params.is_ca = IsCa::ExplicitNoCa;
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if claim.role.is_server() {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    Ok(params)
}

fn common_params(
    claim: &Claim,
    terms: &Terms,
    validity: Duration,
) -> Result<CertificateParams, IdentityError> {
    let uri = terms.to_uri(claim)?;
    let mut params = CertificateParams::default();
    params.subject_alt_names = vec![SanType::URI(uri.as_str().try_into()?)];
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, format!("zabfs {}", claim.cluster));
    params.distinguished_name.push(DnType::CommonName, claim.name.as_str());
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let start = rcgen::date_time_ymd(1970, 1, 1);
    params.not_before = start + now.saturating_sub(BACKDATED);
    params.not_after = start + (now + validity);
    let mut serial: [u8; 16] = random_bytes()?;
    // A serial number is a positive integer without a leading zero (RFC 5280, 4.1.2.2).
    serial[0] = serial[0] & 0x7f | 0x40;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    Ok(params)
}

#[cfg(test)]
pub(super) fn sample_certificate() -> Vec<u8> {
    let dir = tempfile::tempdir().expect("a directory");
    let authority = Authority::create(dir.path(), ClusterId([5; 16])).expect("is made");
    let limits = Limits { read_only: true };
    let issued =
        authority.issue(Role::Client, "laptop", 3, &limits, Duration::from_secs(60)).expect("issues");
    super::store::certificate_from_pem(issued.certificate_pem.as_bytes(), "sample").expect("parses").to_vec()
}
