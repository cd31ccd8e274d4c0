//! The requests of one restore.

use super::{Event, Host, disturbed};
use crate::source::{Source, WRONG_KIND};
use anyhow::{Result, anyhow, bail};
use fs_client::meta::{LockAsk, MetaFailure};
use fs_client::snapshot::SnapshotReader;
use protocol::crc32c::crc32c_append;
use protocol::meta::{LockHolderInfo, LockRequest, LockResource};
use protocol::snapshot::restore::{Job, Op, Outcome, Visited};
use protocol::snapshot::{Reply, Request};
use protocol::{Errno, InodeId};
use std::rc::Rc;

pub(super) struct Leader {
    pub(super) reader: SnapshotReader,
    pub(super) source: Source,
    pub(super) job: Job,
    /// The generation of the session that has the locks.
    locked_in: Option<u64>,
}

impl Leader {
    pub(super) fn new(reader: SnapshotReader, job: Job) -> Self {
        Self { source: Source(Rc::new(reader.clone())), reader, job, locked_in: None }
    }

    pub(super) async fn ask(&self, op: Op) -> Result<Outcome> {
        if self.locked_in.is_some_and(|generation| generation != self.reader.meta().generation()) {
            bail!(MetaFailure::SessionLost);
        }
        match self.reader.ask(Request::Restore(Box::new((self.job.clone(), op)))).await.map_err(explain)? {
            Reply::Restored(outcome) => Ok(outcome),
            _ => bail!(WRONG_KIND),
        }
    }

    pub(super) async fn visit(&self, op: Op) -> Result<Vec<Visited>> {
        match self.ask(op).await? {
            Outcome::Visited(all) if !all.is_empty() => Ok(all),
            _ => bail!(WRONG_KIND),
        }
    }

    /// Waits for restores at, above and below the job's place. Each path has one byte among the root directory's POSIX locks.
    pub(super) async fn lock(&mut self, host: &mut dyn Host) -> Result<()> {
        let (meta, place, mut hash) = (self.reader.meta(), &self.job.place, 0);
        let generation = meta.generation();
        for depth in 0..=place.len() {
            let byte = (depth as u64) << 32 | u64::from(hash);
            let ask = LockAsk {
                resource: LockResource::Posix(InodeId::ROOT),
                request: LockRequest {
                    owner: 0,
                    exclusive: depth == place.len(),
                    start: byte,
                    end: byte,
                    pid: 0,
                },
                holder: LockHolderInfo { host: String::new(), command: "zabfs snapshot restore".into() },
                generation: Some(generation),
            };
            let mut locked = meta.try_lock(ask.clone()).await;
            if locked == Err(Errno::EAGAIN) {
                host.report(Event::Waiting);
                locked = meta.lock(ask).await;
            }
            locked.map_err(|errno| {
                explain(if meta.generation() == generation { errno.into() } else { MetaFailure::SessionLost })
            })?;
            hash = place.get(depth).map_or(hash, |name| crc32c_append(hash, name.as_bytes()));
        }
        self.locked_in = Some(generation);
        Ok(())
    }
}

fn explain(failure: MetaFailure) -> anyhow::Error {
    let cause = match failure {
        MetaFailure::Errno(Errno::EAGAIN) => return disturbed(),
        MetaFailure::Errno(Errno::ESTALE) => "the snapshot has been deleted",
        MetaFailure::Errno(Errno::EEXIST) => "the new path exists already",
        MetaFailure::Errno(Errno::ENOTDIR) => {
            "a file or a symbolic link is in the place of a directory above it"
        }
        MetaFailure::Errno(Errno::ENOSPC) => "the metadata servers are full",
        _ => return failure.into(),
    };
    anyhow!(failure).context(cause)
}
