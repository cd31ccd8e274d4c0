//! Reads the files of the TLS port.

use super::ZooKeeperTlsOptions;
use super::verifier::ClientVerifier;
use protocol::text::{self, escape_path};
use rustls::ServerConfig;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio_rustls::TlsAcceptor;

/// The file at fault, and why.
type Unusable = (PathBuf, String);

/// `purpose` names the port in an error. The gateways' ports take the same files.
///
/// # Errors
/// A message that names the file at fault.
#[doc(hidden)]
pub fn acceptor(options: &ZooKeeperTlsOptions, purpose: &str) -> Result<TlsAcceptor, String> {
    load(options).map_err(|(path, why)| format!("cannot use {} for {purpose}: {why}", escape_path(&path)))
}

fn load(options: &ZooKeeperTlsOptions) -> Result<TlsAcceptor, Unusable> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let identity = identity(options, &provider)?;
    let builder = ServerConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .expect("the default provider supports the default versions");
    let builder = match &options.client_authorities {
        Some(path) => {
            let verifier =
                ClientVerifier::new(certificates(path)?, provider).map_err(|why| unusable(path, why))?;
            builder.with_client_cert_verifier(Arc::new(verifier))
        }
        None => builder.with_no_client_auth(),
    };
    Ok(Arc::new(builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))).into())
}

fn identity(options: &ZooKeeperTlsOptions, provider: &CryptoProvider) -> Result<CertifiedKey, Unusable> {
    let chain = certificates(&options.certificate)?;
    let key = PrivateKeyDer::from_pem_slice(read(&options.key)?.as_bytes())
        .map_err(|_| unusable(&options.key, "it holds no unencrypted private key in PEM format"))?;
    let key = provider.key_provider.load_private_key(key).map_err(|why| unusable(&options.key, why))?;
    // The check of rustls refuses X.509 version 1, which clients accept.
    let (_, own) =
        x509_parser::parse_x509_certificate(&chain[0]).map_err(|why| unusable(&options.certificate, why))?;
    if key.public_key().is_some_and(|public| public.as_ref() != own.public_key().raw) {
        let why =
            format!("it is not the key of the first certificate in {}", escape_path(&options.certificate));
        return Err(unusable(&options.key, why));
    }
    Ok(CertifiedKey::new(chain, key))
}

/// At least one.
fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Unusable> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(read(path)?.as_bytes()).collect();
    found
        .ok()
        .filter(|found| !found.is_empty())
        .ok_or_else(|| unusable(path, "it holds no certificate in PEM format"))
}

fn read(path: &Path) -> Result<String, Unusable> {
    text::read(path).map_err(|why| match why.kind() {
        std::io::ErrorKind::InvalidData => {
            unusable(path, "it is not in PEM format; convert a JKS, PKCS #12 or DER file first")
        }
        _ => unusable(path, why),
    })
}

fn unusable(path: &Path, why: impl Display) -> Unusable {
    (path.to_owned(), why.to_string())
}
