//! An S3 gateway: each subdirectory of a root is a bucket, and each regular file in it an object (`docs/use/S3.md`).
//!
//! The gateway keeps no state. The metadata leader checks conditions and publishes objects in one transaction
//! ([`protocol::object`]), and the crate `s3s` reads and writes XML.
//!
//! | module | job |
//! |---|---|
//! | `http` | connections, their limits, and the way of each request |
//! | `request` | what a request says |
//! | `auth` | who has made it |
//! | `api`, `form` | translate each S3 call; uploads by HTML form |
//! | `settings` | CORS rules, policies and lifecycle rules |
//! | `store` | objects, listings, multipart uploads and expiry on the client library |
//! | `digest`, `labels` | checksums; headers and tags |

mod api;
mod auth;
mod budget;
mod digest;
mod error;
mod form;
mod http;
mod labels;
mod request;
mod settings;
mod stats;
mod store;

#[doc(hidden)]
pub use {auth::chunks, request::screen};

use fs_client::client::objects::Objects;
use fs_client::client::{Dir, Error};
use futures_util::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio_rustls::TlsAcceptor;

/// The settings of a gateway.
#[derive(Clone)]
pub struct Options {
    /// Without it, connections are not encrypted.
    pub tls: Option<TlsAcceptor>,
    /// Multipart uploads that began so long ago are aborted.
    pub upload_expiry: Duration,
    /// Host names in lower case, below which buckets have theirs. With any, other host names with dots are refused.
    pub domains: Vec<String>,
    /// Pages of these origins may use buckets without CORS rules. Each has at most one `*`.
    pub cors_origins: Vec<String>,
    /// Each request gets a line of JSON on standard output.
    pub access_log: bool,
    /// The root's path in the file system. A directory that takes it later is served instead.
    pub root_path: Option<std::path::PathBuf>,
    /// The length of a day in lifecycle rules, for tests.
    #[doc(hidden)]
    pub day_seconds: u32,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            tls: None,
            upload_expiry: Duration::from_secs(7 * 24 * 3600),
            domains: Vec::new(),
            cors_origins: Vec::new(),
            access_log: false,
            root_path: None,
            day_seconds: protocol::object::lifecycle::DAY_SECONDS,
        }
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
        let (upload_age, day_seconds) = (self.options.upload_expiry, self.options.day_seconds);
        let following = self.store.clone().follow_root(self.options.root_path.clone());
        let front = Arc::new(http::Front::new(self.store.clone(), self.options));
        let expiry = store::Expiry { store: self.store, stats: front.stats.clone(), upload_age, day_seconds };
        tokio::select! {
            () = front.clone().serve(listener, stop) => {}
            () = protocol::metrics::offer(|| front.stats.metrics()) => {}
            () = expiry.run() => {}
            () = following => {}
        }
    }
}
