//! A gateway's certificate, which is read again when its files change.

use metadata_server::server::{ZooKeeperTlsOptions, tls_acceptor};
use std::os::unix::fs::MetadataExt as _;
use std::sync::{Arc, Mutex, PoisonError};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::server::{ClientHello, ResolvesServerCert};
use tokio_rustls::rustls::sign::CertifiedKey;

const PURPOSE: &str = "TLS";

/// The inode, size and change time of the certificate and the key.
type Stamps = [Option<(u64, u64, i64, i64)>; 2];

#[derive(Debug)]
struct Renewing {
    options: ZooKeeperTlsOptions,
    loaded: Mutex<(Stamps, Arc<dyn ResolvesServerCert>)>,
}

fn stamps(options: &ZooKeeperTlsOptions) -> Stamps {
    [&options.certificate, &options.key].map(|path| {
        path.metadata().ok().map(|found| (found.ino(), found.len(), found.ctime(), found.ctime_nsec()))
    })
}

pub(super) fn acceptor(options: ZooKeeperTlsOptions) -> Result<TlsAcceptor, String> {
    let (seen, mut config) =
        (stamps(&options), ServerConfig::clone(tls_acceptor(&options, PURPOSE)?.config()));
    config.cert_resolver = Arc::new(Renewing { options, loaded: Mutex::new((seen, config.cert_resolver)) });
    Ok(Arc::new(config).into())
}

impl ResolvesServerCert for Renewing {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let (seen, resolver) = &mut *self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        if std::mem::replace(seen, stamps(&self.options)) != *seen {
            match tls_acceptor(&self.options, PURPOSE) {
                Ok(renewed) => *resolver = renewed.config().cert_resolver.clone(),
                Err(why) => tracing::warn!("{why}; the earlier certificate stays in use"),
            }
        }
        resolver.resolve(hello)
    }
}
