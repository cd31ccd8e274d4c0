//! Objects on the client library.
//!
//! | module | job |
//! |---|---|
//! | `intake`, `write` | a body becomes a file, and that an object |
//! | `read` | an object becomes a body |
//! | `list` | listings of keys, buckets and uploads |
//! | `multipart`, `assembly` | parts, and the object that they make |

mod assembly;
mod intake;
mod list;
mod multipart;
mod read;
mod write;

pub(crate) use assembly::{Chosen, Completion};
pub(crate) use intake::Intake;
pub(crate) use read::Source;

use crate::budget::Budget;
use crate::error::{Fault, Result};
use crate::http::Exchange;
use fs_client::client::objects::Objects;
use protocol::object::{Context, Op, Outcome, Read, Reading, Refusal};
use s3s::s3_error;
use std::sync::Arc;

/// Bytes of one read or write, which lies between multiples of this in its file.
const PIECE_BYTES: u64 = protocol::data::IO_MAX as u64;
/// Bytes in the pieces of all uploads, and of all downloads.
const UPLOAD_BYTES_MAX: usize = 48 << 20;
const DOWNLOAD_BYTES_MAX: usize = 48 << 20;
/// How often a call begins anew because an object or upload has changed.
const ROUNDS_MAX: usize = 16;

/// What all requests share.
pub(crate) struct Store {
    pub(crate) objects: Objects,
    uploads: Budget,
    downloads: Budget,
}

impl Store {
    pub(crate) fn new(objects: Objects) -> Self {
        Self { objects, uploads: Budget::new(UPLOAD_BYTES_MAX), downloads: Budget::new(DOWNLOAD_BYTES_MAX) }
    }
}

/// A bucket, for one request.
#[derive(Clone)]
pub(crate) struct Bucket {
    pub(crate) store: Arc<Store>,
    pub(crate) context: Context,
    pub(crate) exchange: Arc<Exchange>,
}

impl Bucket {
    pub(crate) async fn change(&self, op: Op) -> Result<Outcome> {
        Ok(self.store.objects.change(self.context.clone(), op).await?)
    }

    pub(crate) async fn read(&self, read: Read) -> Result<Reading> {
        Ok(self.store.objects.read(self.context.clone(), read).await?)
    }

    /// Repeats a change that takes several transactions.
    pub(crate) async fn change_fully(&self, op: Op) -> Result<()> {
        while self.change(op.clone()).await? == Outcome::Unfinished {}
        Ok(())
    }

    /// A client that has given up may have written the key through another gateway since.
    fn check_present(&self) -> Result<()> {
        if self.exchange.state().is_abandoned {
            return Err(s3_error!(RequestTimeout, "The client has closed the connection.").into());
        }
        Ok(())
    }
}

/// Repeats `work` while it meets a change.
pub(crate) async fn persistently<T, F: Future<Output = Result<T>>>(work: impl Fn() -> F) -> Result<T> {
    for _ in 1..ROUNDS_MAX {
        match work().await {
            Err(Fault::Refused(Refusal::Changed)) => {}
            result => return result,
        }
    }
    work().await
}

/// A file that a read has just named may be gone.
fn changed_if_gone(error: fs_client::client::Error) -> Fault {
    if [libc::ENOENT, libc::ESTALE].contains(&error.errno()) { Refusal::Changed.into() } else { error.into() }
}
