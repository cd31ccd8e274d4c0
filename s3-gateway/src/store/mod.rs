//! Objects on the client library.
//!
//! | module | job |
//! |---|---|
//! | `intake`, `write` | a body becomes a file, and that an object |
//! | `read` | an object becomes a body |
//! | `list` | listings of keys, buckets and uploads |
//! | `multipart`, `assembly` | parts, and the object that they make |
//! | `settings`, `expiry` | a cache of the buckets' settings; deleting what is too old |
//! | `root` | following the root's path to a new directory |

mod assembly;
mod expiry;
mod intake;
mod list;
mod multipart;
mod read;
mod root;
mod settings;
mod write;

pub(crate) use assembly::{Chosen, Completion};
pub(crate) use expiry::Expiry;
pub(crate) use intake::{Intake, of_body};
pub(crate) use read::Source;

use crate::auth::{Key, Keys};
use crate::budget::Budget;
use crate::error::{Fault, Result};
use crate::http::Exchange;
use fs_client::client::objects::{Failure, Objects};
use protocol::object::{CommittedRead, Context, Op, Outcome, PublicRead, Read, Reading, Refusal};
use s3s::s3_error;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Bytes of one read or write, which lies between multiples of this in its file.
const PIECE_BYTES: u64 = protocol::data::IO_MAX as u64;
/// Bytes in the pieces of all uploads while they arrive and while they are written, and of all downloads.
const ARRIVAL_BYTES_MAX: usize = 32 << 20;
const UPLOAD_BYTES_MAX: usize = 48 << 20;
const DOWNLOAD_BYTES_MAX: usize = 48 << 20;
const ANONYMOUS_BYTES_MAX: usize = 16 << 20;
/// Calls to the cluster that are made at once for anonymous requests.
const ANONYMOUS_CALLS_MAX: usize = 16;
/// Health checks that ask the leader at once, and how long each waits.
const CHECKS_MAX: usize = 4;
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a call begins anew because an object or upload has changed.
const ROUNDS_MAX: usize = 16;

/// What all requests share.
pub(crate) struct Store {
    pub(crate) objects: Objects,
    pub(crate) keys: Keys,
    root: root::Root,
    settings: settings::Cache,
    arrivals: Budget,
    uploads: Budget,
    downloads: Budget,
    anonymous_downloads: Budget,
    anonymous_calls: Semaphore,
    checks: Arc<Semaphore>,
}

/// For whom a call is made.
#[derive(Clone)]
pub(crate) enum Caller {
    Key(Arc<Key>),
    Anonymous,
    Gateway,
    /// The gateway, for work that nobody waits for. It ends no silent mount's session.
    Background,
}

impl Caller {
    pub(crate) fn key(&self) -> Option<&Key> {
        if let Self::Key(key) = self { Some(key) } else { None }
    }
}

impl Store {
    pub(crate) fn new(objects: Objects) -> Self {
        Self {
            keys: Keys::new(objects.clone()),
            root: root::Root::new(objects.root()),
            objects,
            settings: settings::Cache::new(),
            arrivals: Budget::new(ARRIVAL_BYTES_MAX),
            uploads: Budget::new(UPLOAD_BYTES_MAX),
            downloads: Budget::new(DOWNLOAD_BYTES_MAX),
            anonymous_downloads: Budget::new(ANONYMOUS_BYTES_MAX),
            anonymous_calls: Semaphore::new(ANONYMOUS_CALLS_MAX),
            checks: Arc::new(Semaphore::new(CHECKS_MAX)),
        }
    }

    pub(crate) fn bucket(self: &Arc<Self>, name: &str, caller: Caller, exchange: Arc<Exchange>) -> Bucket {
        let (access_key, owner) = caller.key().map(|key| (key.credential.clone(), key.owner)).unzip();
        let context = Context {
            root: self.root.get(),
            bucket: name.to_owned(),
            access_key,
            owner: owner.unwrap_or_default(),
        };
        Bucket { store: self.clone(), caller, context, exchange }
    }

    fn own_bucket(self: &Arc<Self>, name: &str) -> Bucket {
        self.bucket(name, Caller::Gateway, Arc::default())
    }

    fn background_bucket(self: &Arc<Self>, name: &str) -> Bucket {
        self.bucket(name, Caller::Background, Arc::default())
    }

    /// Whether a leader with a quorum answers, and the root exists.
    pub(crate) async fn check_health(self: &Arc<Self>) -> Result<()> {
        let check = async {
            let (turn, root) = (self.checks.clone().acquire_owned().await, self.background_bucket(""));
            // The call waits for a leader, and keeps its turn for so long. No bucket's name begins with this byte.
            tokio::spawn(async move { (root.read(Read::Buckets(vec![0xff])).await, drop(turn)).0 }).await
        };
        match tokio::time::timeout(CHECK_TIMEOUT, check).await {
            Ok(Ok(Ok(_))) => Ok(()),
            Ok(Ok(Err(fault))) if fault.is(Refusal::NoRoot) => Err(fault),
            _ => Err(s3_error!(ServiceUnavailable, "No metadata leader answers.").into()),
        }
    }
}

/// A bucket, for one request.
#[derive(Clone)]
pub(crate) struct Bucket {
    pub(crate) store: Arc<Store>,
    pub(crate) caller: Caller,
    pub(crate) context: Context,
    pub(crate) exchange: Arc<Exchange>,
}

impl Bucket {
    pub(crate) fn is_anonymous(&self) -> bool {
        matches!(self.caller, Caller::Anonymous)
    }

    /// An anonymous caller waits for this before each call to the cluster.
    async fn turn(&self) -> Option<SemaphorePermit<'_>> {
        if self.is_anonymous() { self.store.anonymous_calls.acquire().await.ok() } else { None }
    }

    /// Makes a call, and again if the access key was imported anew.
    async fn ask<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        writes: bool,
        call: impl Fn(Context) -> F,
    ) -> Result<T> {
        match (call(self.context.clone()).await, self.caller.key()) {
            (Err(Failure::Refused(Refusal::NoSuchAccessKey)), Some(old)) => {
                let new = self.store.keys.renew(old, &self.context.bucket, writes).await?;
                Ok(call(Context { access_key: Some(new.credential.clone()), ..self.context.clone() }).await?)
            }
            (result, _) => Ok(result?),
        }
    }

    pub(crate) async fn change(&self, op: Op) -> Result<Outcome> {
        assert!(!self.is_anonymous(), "no call that anonymous callers can make is a change");
        self.ask(true, |context| self.store.objects.change(context, op.clone())).await
    }

    pub(crate) async fn read(&self, read: Read) -> Result<Reading> {
        if matches!(self.caller, Caller::Background) {
            return Ok(self.store.objects.read(self.context.clone(), committed(read)).await?);
        }
        let Some(_turn) = self.turn().await else {
            return self.ask(false, |context| self.store.objects.read(context, read.clone())).await;
        };
        // The leader takes a plain read without a key for the gateway's own.
        let read = match read {
            Read::Bucket => Read::Public(PublicRead::Bucket),
            Read::Head(key) => Read::Public(PublicRead::Head(key)),
            Read::Get(key) => Read::Public(PublicRead::Get(key)),
            Read::List(list) => Read::Public(PublicRead::List(list)),
            Read::Public(_) | Read::Confirm(_) => read,
            _ => return Err(Refusal::NotPublic.into()),
        };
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

fn committed(read: Read) -> Read {
    Read::Committed(match read {
        Read::Buckets(from) => CommittedRead::Buckets(from),
        Read::Settings => CommittedRead::Settings,
        Read::Uploads(from) => CommittedRead::Uploads(from),
        Read::List(list) => CommittedRead::List(list),
        other => return other,
    })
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
