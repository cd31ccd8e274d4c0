//! The identity directory: `ca.pem`, `cert.pem`, `key.pem`.

use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::SystemTime;

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::certificate::{PROVIDER, claim_of, expiry, lifetime, scope_of, sha256};
use super::{Fingerprint, IdentityError, PeerIdentity};
use crate::access::Scope;
use crate::text;

pub(super) const CA_FILE: &str = "ca.pem";
pub(super) const CERTIFICATE_FILE: &str = "cert.pem";
pub(super) const KEY_FILE: &str = "key.pem";

/// From so many days before its end on a certificate is complained about.
const WARN_DAYS: i64 = 60;

/// This process's certificate and key, and the authority whose certificates it accepts.
pub struct Identity {
    me: PeerIdentity,
    scope: Scope,
    authority: Fingerprint,
    authority_pem: String,
    roots: Arc<RootCertStore>,
    current: Mutex<Current>,
    /// Where a renewed certificate appears.
    dir: Option<PathBuf>,
    history: crate::history::Memory,
    /// Derived from the key: the same after a restart, unknown to anyone else.
    reset_secret: [u8; 32],
}

/// The certificate that handshakes present.
pub(super) struct Current {
    certified: CertifiedKey,
    /// When it ends, in seconds since 1970.
    expires: i64,
    /// When a third of its life is over, if the cluster renews it.
    renew_at: Option<i64>,
}

impl Current {
    fn new(certified: CertifiedKey) -> Result<Self, IdentityError> {
        let der = certified.end_entity_cert()?;
        let expires = expiry(der)?;
        let renew_at = claim_of(der)?.1.is_renewable.then_some(expires - lifetime(der)? * 2 / 3);
        Ok(Self { certified, expires, renew_at })
    }
}

fn seconds(time: SystemTime) -> i64 {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_secs()).unwrap_or(i64::MAX)
}

impl Identity {
    /// Loads `ca.pem`, `cert.pem` and `key.pem` from `dir`. Warns in the log if the certificate expires soon.
    ///
    /// # Errors
    /// A file is missing or damaged, key and certificate do not match, or the certificate holds no identity.
    pub fn load(dir: &Path) -> Result<Identity, IdentityError> {
        let read = |name: &str| read_text(&dir.join(name));
        let mut identity = Identity::from_pem(&read(CA_FILE)?, &read(CERTIFICATE_FILE)?, &read(KEY_FILE)?)?;
        (identity.dir, identity.history) =
            (Some(dir.to_owned()), crate::history::Memory::open(dir, identity.me.cluster));
        let days = identity.days_left(SystemTime::now());
        if days < WARN_DAYS && identity.renewal_time().is_none() {
            let PeerIdentity { role, name, .. } = identity.me();
            tracing::warn!(
                "the certificate in {} expires in {days} days, and then nobody talks to its holder: issue a new one with \
                 `zabfs cert issue --dir DIR --role {role} --name {name}`, and start again whoever uses it",
                dir.display()
            );
        }
        Ok(identity)
    }

    /// Whole days from `now` until the certificate expires; negative afterwards.
    pub fn days_left(&self, now: SystemTime) -> i64 {
        (self.current().expires - seconds(now)).div_euclid(86_400)
    }

    /// When the authority's certificate ends, in seconds since 1970.
    pub fn authority_end(&self) -> Option<i64> {
        expiry(&certificate_from_pem(self.authority_pem.as_bytes(), "the authority's certificate").ok()?).ok()
    }

    /// From when the certificate is to be renewed; `None` if it was issued offline.
    pub fn renewal_time(&self) -> Option<SystemTime> {
        let at = self.current().renew_at?;
        Some(SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(at.try_into().unwrap_or(0)))
    }

    /// The same from the files' contents.
    pub fn from_pem(ca: &str, certificate: &str, key: &str) -> Result<Identity, IdentityError> {
        let [ca, certificate, key] = [ca, certificate, key].map(text::normalize);
        let authority_pem = ca.to_string();
        let ca = certificate_from_pem(ca.as_bytes(), "the authority's certificate")?;
        let certificate = certificate_from_pem(certificate.as_bytes(), "the certificate")?;
        let key = PrivatePkcs8KeyDer::from_pem_slice(key.as_bytes()).map_err(|error| {
            IdentityError::Malformed { what: "the private key".to_owned(), why: error.to_string() }
        })?;
        let me = PeerIdentity::from_certificate(&certificate)?;
        let (scope, authority) = (scope_of(&certificate)?, Fingerprint(sha256(&ca)));
        let mut roots = RootCertStore::empty();
        roots.add(ca)?;
        let mut seed = b"zabfs stateless reset".to_vec();
        seed.extend_from_slice(key.secret_pkcs8_der());
        let reset_secret = sha256(&seed);
        let certified = CertifiedKey::from_der(vec![certificate], PrivateKeyDer::Pkcs8(key), &PROVIDER)?;
        Ok(Identity {
            me,
            scope,
            authority,
            authority_pem,
            roots: Arc::new(roots),
            current: Mutex::new(Current::new(certified)?),
            dir: None,
            history: Default::default(),
            reset_secret,
        })
    }

    /// The newest metadata that this certificate's holders have seen.
    pub fn history(&self) -> &crate::history::Memory {
        &self.history
    }

    /// What the own certificate says.
    pub fn me(&self) -> &PeerIdentity {
        &self.me
    }

    pub(crate) fn roots(&self) -> &Arc<RootCertStore> {
        &self.roots
    }

    /// What the certificate confines this process to.
    pub fn scope(&self) -> &Scope {
        &self.scope
    }

    /// The fingerprint of the authority's certificate, which join tokens carry.
    pub fn authority(&self) -> Fingerprint {
        self.authority
    }

    pub(crate) fn authority_pem(&self) -> &str {
        &self.authority_pem
    }

    /// For a handshake. The disk is read only while a renewal is due.
    pub(crate) fn certified(&self) -> Arc<SingleCertAndKey> {
        if self.renewal_time().is_some_and(|at| at <= SystemTime::now())
            && let Some(dir) = &self.dir
        {
            match read_text(&dir.join(CERTIFICATE_FILE)).and_then(|pem| self.accept_renewal(&pem)) {
                Ok(renewed) => *self.current() = renewed,
                Err(error) => tracing::debug!("the certificate is not reloaded: {error}"),
            }
        }
        Arc::new(self.current().certified.clone().into())
    }

    pub(super) fn accept_renewal(&self, pem: &str) -> Result<Current, IdentityError> {
        let der = certificate_from_pem(pem.as_bytes(), "the renewed certificate")?;
        if PeerIdentity::from_certificate(&der)? != self.me {
            let why = "it names another identity".to_owned();
            return Err(IdentityError::Malformed { what: "the renewed certificate".to_owned(), why });
        }
        let certified = CertifiedKey::new(vec![der], self.current().certified.key.clone());
        certified.keys_match()?;
        Current::new(certified)
    }

    /// The certificate as DER.
    pub fn certificate(&self) -> Vec<u8> {
        self.current().certified.cert[0].to_vec()
    }

    fn current(&self) -> MutexGuard<'_, Current> {
        self.current.lock().expect("nothing panics while the lock is held")
    }

    pub(crate) fn reset_secret(&self) -> &[u8; 32] {
        &self.reset_secret
    }
}

impl PeerIdentity {
    /// As [`from_certificate`](Self::from_certificate), from PEM.
    ///
    /// # Errors
    /// As there.
    pub fn from_pem(certificate: &str) -> Result<PeerIdentity, IdentityError> {
        PeerIdentity::from_certificate(&certificate_from_pem(certificate.as_bytes(), "the certificate")?)
    }

    /// Whose identity directory `dir` is, by its certificate alone; `None` if it has neither a certificate nor a key.
    ///
    /// # Errors
    /// It has one of the two, and the certificate is missing or damaged.
    pub fn of_directory(dir: &Path) -> Result<Option<PeerIdentity>, IdentityError> {
        let path = dir.join(CERTIFICATE_FILE);
        if !path.exists() && !dir.join(KEY_FILE).exists() {
            return Ok(None);
        }
        let certificate = certificate_from_pem(read_text(&path)?.as_bytes(), "the certificate")?;
        PeerIdentity::from_certificate(&certificate).map(Some)
    }
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Identity").field("me", &self.me).finish_non_exhaustive()
    }
}

/// Who may read a file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    OwnerOnly,
    Everyone,
}

pub(super) fn certificate_from_pem(pem: &[u8], what: &str) -> Result<CertificateDer<'static>, IdentityError> {
    CertificateDer::from_pem_slice(pem)
        .map_err(|error| IdentityError::Malformed { what: what.to_owned(), why: error.to_string() })
}

pub(super) fn read_text(path: &Path) -> Result<String, IdentityError> {
    let text = text::read(path);
    text.map_err(|source| file_error("read", path, source))
}

pub(super) fn create_directory(dir: &Path) -> Result<(), IdentityError> {
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|source| file_error("create", dir, source))
}

/// Writes a file so that it is there completely or not at all, also after a crash.
pub(super) fn write_atomically(path: &Path, text: &str, access: Access) -> Result<(), IdentityError> {
    let temporary = path.with_extension("tmp");
    let mode = match access {
        Access::OwnerOnly => 0o600,
        Access::Everyone => 0o644,
    };
    // One left behind by a crash could carry another mode.
    let _ = std::fs::remove_file(&temporary);
    let write = || -> std::io::Result<()> {
        let mut file =
            std::fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        std::fs::rename(&temporary, path)?;
        match path.parent() {
            Some(parent) => std::fs::File::open(parent)?.sync_all(),
            None => Ok(()),
        }
    };
    write().map_err(|source| file_error("write", path, source))
}

fn file_error(action: &'static str, path: &Path, source: std::io::Error) -> IdentityError {
    IdentityError::File { action, path: path.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::time::Duration;

    use super::super::{Authority, ClusterId, IdentityError, Limits, Role};
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn what_the_authority_issues_loads_with_its_role_and_limits() {
        let dir = tempfile::tempdir().expect("a directory");
        let cluster = ClusterId([9; 16]);
        Authority::create(&dir.path().join("ca"), cluster).expect("is made");
        let authority = Authority::open(&dir.path().join("ca")).expect("opens");
        assert_eq!(authority.cluster(), cluster);
        let limits = Limits { read_only: true };
        let tls = dir.path().join("client/tls");
        authority
            .issue(Role::Client, "laptop", 4, &limits, HOUR)
            .expect("issues")
            .write_to(&tls)
            .expect("writes");

        let identity = Identity::load(&tls).expect("loads");
        let me = identity.me();
        assert_eq!((me.cluster, me.role, me.id, me.name.as_str()), (cluster, Role::Client, 4, "laptop"));
        assert_eq!(me.limits, limits);
        let in_two_days = SystemTime::now() + 48 * HOUR;
        assert_eq!((identity.days_left(SystemTime::now()), identity.days_left(in_two_days)), (0, -2));
        let key = std::fs::metadata(tls.join(KEY_FILE)).expect("is there").permissions().mode();
        assert_eq!(key & 0o777, 0o600);
    }

    #[test]
    fn an_authority_is_never_overwritten() {
        let dir = tempfile::tempdir().expect("a directory");
        Authority::create(dir.path(), ClusterId([1; 16])).expect("is made");
        let again = Authority::create(dir.path(), ClusterId([2; 16]));
        assert!(matches!(again, Err(IdentityError::Exists { .. })));
    }

    #[test]
    fn a_key_of_another_certificate_is_refused() {
        let dir = tempfile::tempdir().expect("a directory");
        let authority = Authority::create(dir.path(), ClusterId([1; 16])).expect("is made");
        let issue = |id| authority.issue(Role::Data, "data", id, &Limits::NONE, HOUR).expect("issues");
        let (one, two) = (issue(1), issue(2));
        assert!(Identity::from_pem(&one.ca_pem, &one.certificate_pem, &one.key_pem).is_ok());
        assert!(Identity::from_pem(&one.ca_pem, &one.certificate_pem, &two.key_pem).is_err());
        assert!(Identity::from_pem(&one.ca_pem, "no certificate", &one.key_pem).is_err());
    }

    #[test]
    fn pem_files_load_however_they_were_saved() {
        let forms: [fn(&str) -> Vec<u8>; 3] = [
            |pem| format!("\u{feff}{}", pem.replace('\n', "\r\n")).into(),
            |pem| pem.trim_end().replace('\n', "\r").into(),
            |pem| format!("\u{feff}{pem}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        ];
        for form in forms {
            let dir = tempfile::tempdir().expect("a directory");
            let save = |name: &str| {
                let path = dir.path().join(name);
                std::fs::write(&path, form(&read_text(&path).expect("reads"))).expect("writes");
            };
            Authority::create(dir.path(), ClusterId([1; 16])).expect("is made");
            [CA_FILE, "ca.key"].into_iter().for_each(save);
            let authority = Authority::open(dir.path()).expect("opens");
            let issued = authority.issue(Role::Data, "data", 7, &Limits::NONE, HOUR).expect("issues");
            issued.write_to(dir.path()).expect("writes");
            [CA_FILE, CERTIFICATE_FILE, KEY_FILE].into_iter().for_each(save);
            assert_eq!(Identity::load(dir.path()).expect("loads").me().id, 7);
        }
    }
}
