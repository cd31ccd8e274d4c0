//! An S3 gateway: each subdirectory of a root is a bucket, and each regular file in it an object (`docs/use/S3.md`).
//!
//! The gateway keeps no state. The metadata leader checks conditions and publishes objects in one transaction
//! ([`protocol::object`]), and the crate `s3s` does signatures, routing and XML.
//!
//! | module | job |
//! |---|---|
//! | `http` | connections, their limits, and the checks that `s3s` lacks |
//! | `api` | translates each S3 call |
//! | `store` | objects, listings and multipart uploads on the client library |
//! | `keys` | access keys |
//! | `digest`, `labels` | checksums; headers and tags |

mod api;
mod budget;
mod digest;
mod error;
mod http;
mod keys;
mod labels;
mod stats;
mod store;

#[doc(hidden)]
pub use http::{chunks, screen};

use fs_client::client::objects::Objects;
use fs_client::client::{Dir, Error};
use futures_util::future::BoxFuture;
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::service::S3ServiceBuilder;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio_rustls::TlsAcceptor;

/// The settings of a gateway.
#[derive(Clone)]
#[non_exhaustive]
pub struct Options {
    /// Without it, connections are not encrypted.
    pub tls: Option<TlsAcceptor>,
    /// Multipart uploads that began so long ago are aborted.
    pub upload_expiry: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self { tls: None, upload_expiry: Duration::from_secs(7 * 24 * 3600) }
    }
}

/// A gateway for the buckets in one directory.
pub struct Gateway {
    store: Arc<store::Store>,
    options: Options,
}

impl Gateway {
    /// The client of `root` should not [outlast silence](fs_client::client::Builder::outlast_silence), or the unfinished
    /// objects of a killed gateway keep their space for a day.
    ///
    /// # Errors
    /// The cluster has no objects yet, or the client's certificate has limits.
    pub async fn new(root: &Dir, options: Options) -> Result<Self, Error> {
        let objects = Objects::new(root);
        objects.access_key(String::new()).await?;
        Ok(Self { store: Arc::new(store::Store::new(objects)), options })
    }

    /// Serves until `stop`, and then gives the requests in progress a few seconds to finish.
    pub async fn serve(self, listener: TcpListener, stop: impl Future<Output = ()>) {
        // `stop` stays outside the box, as it need not be `Send`.
        let (stopping, stopped) = oneshot::channel();
        let mut serving = self.serve_boxed(listener, stopped);
        tokio::select! {
            () = stop => drop(stopping),
            () = &mut serving => return,
        }
        serving.await;
    }

    /// Neither generic nor `async`, so that this crate compiles the future, and its callers do not.
    fn serve_boxed(self, listener: TcpListener, stopped: oneshot::Receiver<()>) -> BoxFuture<'static, ()> {
        Box::pin(self.serve_until(listener, async { drop(stopped.await) }))
    }

    async fn serve_until(self, listener: TcpListener, stop: impl Future<Output = ()>) {
        let keys = keys::Keys::new(self.store.objects.clone());
        let mut builder = S3ServiceBuilder::new(api::Api { store: self.store.clone(), keys: keys.clone() });
        let mut config = S3Config::default();
        config.xml_max_body_size = http::DOCUMENT_BYTES_MAX;
        builder.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
        builder.set_auth(keys.clone());
        builder.set_access(keys.clone());
        builder.set_validation(keys);
        let front = Arc::new(http::Front::new(builder.build(), self.options.tls));
        tokio::select! {
            () = front.clone().serve(listener, stop) => {}
            () = protocol::metrics::offer(|| front.stats.metrics()) => {}
            () = self.store.expire_uploads(self.options.upload_expiry) => {}
        }
    }
}
