//! The identity directory: `ca.pem`, `cert.pem`, `key.pem`.

use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::SystemTime;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::sync::watch;

use super::certificate::{PROVIDER, claim_of, expiry, lifetime, scope_of, sha256};
use super::{Fingerprint, IdentityError, PeerIdentity, Trust, TrustState, issuer_of};
use crate::access::Scope;
use crate::text;

pub(super) const CA_FILE: &str = "ca.pem";
pub(super) const CERTIFICATE_FILE: &str = "cert.pem";
pub(super) const KEY_FILE: &str = "key.pem";

/// From so many days before its end on a certificate is complained about.
const WARN_DAYS: i64 = 60;

/// This process's certificate and key, and the authorities whose certificates it accepts. One that was loaded from a directory
/// follows its files, as long as they name the same holder.
pub struct Identity {
    me: PeerIdentity,
    scope: Scope,
    current: Mutex<Current>,
    /// That of `current`.
    state: watch::Sender<TrustState>,
    dir: Option<PathBuf>,
    history: crate::history::Memory,
    /// Derived from the key: the same after a restart, unknown to anyone else.
    reset_secret: [u8; 32],
}

/// The files that handshakes use.
struct Current {
    /// Of the three files.
    digest: [[u8; 32]; 3],
    trust: Arc<Trust>,
    certified: CertifiedKey,
    state: TrustState,
    /// When the certificate ends, in seconds since 1970.
    expires: i64,
    /// If the cluster renews it: when a third of its life is over, or at once if there is a newer authority.
    renew_at: Option<i64>,
}

fn key_from_pem(pem: &str) -> Result<PrivatePkcs8KeyDer<'static>, IdentityError> {
    PrivatePkcs8KeyDer::from_pem_slice(text::normalize(pem).as_bytes()).map_err(|error| {
        IdentityError::Malformed { what: "the private key".to_owned(), why: error.to_string() }
    })
}

fn read_files(dir: &Path) -> Result<[String; 3], IdentityError> {
    let read = |name: &str| read_text(&dir.join(name));
    Ok([read(CA_FILE)?, read(CERTIFICATE_FILE)?, read(KEY_FILE)?])
}

fn digest_of(files: [&str; 3]) -> [[u8; 32]; 3] {
    files.map(|file| sha256(file.as_bytes()))
}

impl Current {
    fn new(files @ [ca, certificate, key]: [&str; 3]) -> Result<Self, IdentityError> {
        let trust = Arc::new(Trust::from_pem(ca)?);
        let der = certificate_from_pem(text::normalize(certificate).as_bytes(), "the certificate")?;
        let (expires, state) = (expiry(&der)?, TrustState { issuer: issuer_of(&der)?, ..trust.goal() });
        let due = if state.issuer < state.newest { 0 } else { expires - lifetime(&der)? * 2 / 3 };
        let renew_at = claim_of(&der)?.1.is_renewable.then_some(due);
        let key = PrivateKeyDer::Pkcs8(key_from_pem(key)?);
        let certified = CertifiedKey::from_der(trust.chain(der, state.issuer), key, &PROVIDER)?;
        Ok(Self { digest: digest_of(files), trust, certified, state, expires, renew_at })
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
        let [ca, certificate, key] = read_files(dir)?;
        let mut identity = Identity::from_pem(&ca, &certificate, &key)?;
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
        expiry(self.trust().newest_der()).ok()
    }

    /// From when the certificate is to be renewed; `None` if it was issued offline.
    pub fn renewal_time(&self) -> Option<SystemTime> {
        let at = self.current().renew_at?;
        Some(SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(at.try_into().unwrap_or(0)))
    }

    /// The same from the files' contents.
    pub fn from_pem(ca: &str, certificate: &str, key: &str) -> Result<Identity, IdentityError> {
        let current = Current::new([ca, certificate, key])?;
        let der = current.certified.end_entity_cert()?;
        Ok(Identity {
            me: PeerIdentity::from_certificate(der)?,
            scope: scope_of(der)?,
            state: watch::Sender::new(current.state),
            current: Mutex::new(current),
            dir: None,
            history: Default::default(),
            reset_secret: sha256(&[b"zabfs stateless reset", key_from_pem(key)?.secret_pkcs8_der()].concat()),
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

    /// The authorities that it trusts now.
    pub fn trust(&self) -> Arc<Trust> {
        self.current().trust.clone()
    }

    /// The numbers of those, and of its issuer.
    pub fn trust_state(&self) -> TrustState {
        *self.state.borrow()
    }

    pub(crate) fn trust_changes(&self) -> watch::Receiver<TrustState> {
        self.state.subscribe()
    }

    /// The directory that it was loaded from.
    pub fn directory(&self) -> Option<&Path> {
        self.dir.as_deref()
    }

    /// What the certificate confines this process to.
    pub fn scope(&self) -> &Scope {
        &self.scope
    }

    /// The fingerprint of the newest authority's certificate, which join tokens carry.
    pub fn authority(&self) -> Fingerprint {
        Fingerprint(sha256(self.trust().newest_der()))
    }

    /// For a handshake. The disk is read only while a renewal is due.
    pub(crate) fn certified(&self) -> Arc<SingleCertAndKey> {
        if self.renewal_time().is_some_and(|at| at <= SystemTime::now()) {
            self.follow_files();
        }
        Arc::new(self.current().certified.clone().into())
    }

    /// Reloads the files. While they are being replaced one by one they may not fit together; the old ones count until they do.
    pub(crate) fn follow_files(&self) {
        if let Err(error) = self.reload() {
            tracing::debug!("the certificate is not reloaded: {error}");
        }
    }

    pub(super) fn reload(&self) -> Result<(), IdentityError> {
        let Some(dir) = &self.dir else { return Ok(()) };
        let before = self.current().digest;
        let files = read_files(dir)?;
        let files = files.each_ref().map(String::as_str);
        if digest_of(files) == before {
            return Ok(());
        }
        let new = Current::new(files)?;
        self.check_successor(new.certified.end_entity_cert()?, &new.trust)?;
        let mut current = self.current();
        // Otherwise another thread has read the files meanwhile, and perhaps later ones.
        if current.digest == before {
            self.state.send_if_modified(|state| std::mem::replace(state, new.state) != new.state);
            *current = new;
        }
        Ok(())
    }

    fn check_successor(&self, der: &CertificateDer<'_>, trust: &Trust) -> Result<(), IdentityError> {
        let why = if PeerIdentity::from_certificate(der)? != self.me || scope_of(der)? != self.scope {
            "it names another identity"
        } else if !trust.has_issued(der) {
            "its authority is not in ca.pem"
        } else {
            return Ok(());
        };
        Err(IdentityError::Malformed { what: "the renewed certificate".to_owned(), why: why.to_owned() })
    }

    pub(super) fn accept_renewal(&self, pem: &str) -> Result<(), IdentityError> {
        let der = certificate_from_pem(pem.as_bytes(), "the renewed certificate")?;
        self.check_successor(&der, &self.trust())?;
        if issuer_of(&der)? < self.trust_state().issuer {
            let why = "it is from an older authority".to_owned();
            return Err(IdentityError::Malformed { what: "the renewed certificate".to_owned(), why });
        }
        let key = self.current().certified.key.clone();
        Ok(CertifiedKey::new(vec![der], key).keys_match()?)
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

    /// The DER of a certificate in PEM.
    ///
    /// # Errors
    /// It has none.
    pub fn der_of(certificate: &str) -> Result<Vec<u8>, IdentityError> {
        Ok(certificate_from_pem(text::normalize(certificate).as_bytes(), "the certificate")?.to_vec())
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
