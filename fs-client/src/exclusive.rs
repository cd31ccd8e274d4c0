//! Exclusive mounts (`docs/use/MOUNTING.md`): of all that have the same directory and name, one runs at a time.
//!
//! The mount's session locks one byte of the directory, which the name chooses. The kernel forwards no lock on a directory,
//! so no program on a mount can take or break it. Like any file lock, it outlasts a silence until another session asks for it.
//! The mount is [stopped](MetaClient::is_ousted) for good when that session ends.

use crate::meta::{LockAsk, MetaClient, MetaFailure};
use crate::os;
use protocol::crc32c::crc32c;
use protocol::meta::{LockEntry, LockHolderInfo, LockRequest, LockResource, MetaReply, ReadOp};
use protocol::text::escape;
use protocol::{Errno, InodeId};
use std::fmt;
use std::rc::Rc;

/// The options `exclusive` and `holder`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Exclusive {
    /// Mounts with different names do not exclude each other.
    pub name: String,
    /// What refused mounts are told about this one, besides its host and session.
    pub holder: String,
}

/// The session that keeps exclusive mounts of a directory out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder(LockEntry);

impl Holder {
    /// The number that `zabfs session evict` takes.
    pub fn session(&self) -> u64 {
        self.0.session.0
    }

    /// Whether it is an exclusive mount, which an eviction stops. Otherwise it has only
    /// [blocked](crate::client::Dir::block_exclusive_mounts) them.
    pub fn is_mount(&self) -> bool {
        self.0.request.exclusive
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LockHolderInfo { host, command } = &self.0.holder;
        let name = if command.is_empty() { "a mount" } else { command };
        write!(formatter, "{} (host {}, session {})", escape(name), escape(host), self.session())
    }
}

impl Exclusive {
    /// The options `exclusive=NAME` and `holder=HOLDER`.
    pub fn new(name: impl Into<String>, holder: impl Into<String>) -> Self {
        Self { name: name.into(), holder: holder.into() }
    }

    /// The locked byte. Released mounts depend on this function.
    fn offset(&self) -> u64 {
        crc32c(self.name.as_bytes()).into()
    }

    /// Makes the session's mount the exclusive one of `directory`. The error is a sentence.
    pub(crate) async fn acquire(&self, meta: &Rc<MetaClient>, directory: InodeId) -> Result<(), String> {
        let generation = meta.generation();
        match self.lock(meta, directory, generation, true).await {
            Ok(()) => {
                meta.stop_after(generation);
                Ok(())
            }
            Err(Errno::EAGAIN) => {
                Err(match self.holders(meta, directory).await.unwrap_or_default().first() {
                    Some(holder) => format!("it is in exclusive use by {holder}"),
                    None => "it was in exclusive use a moment ago; try again".to_owned(),
                })
            }
            Err(errno) => Err(format!("its exclusive lock was not granted: {errno}")),
        }
    }

    /// Keeps exclusive mounts out while the session lasts. EAGAIN if there is one.
    pub(crate) async fn block(&self, meta: &Rc<MetaClient>, directory: InodeId) -> Result<(), MetaFailure> {
        let (generation, holders) = (meta.generation(), self.holders(meta, directory).await?);
        if holders.iter().any(|holder| meta.session().is_some_and(|own| own.id == holder.0.session)) {
            return Ok(());
        }
        Ok(self.lock(meta, directory, generation, false).await?)
    }

    pub(crate) async fn holders(
        &self,
        meta: &MetaClient,
        directory: InodeId,
    ) -> Result<Vec<Holder>, MetaFailure> {
        let state = meta.read(ReadOp::LockState(LockResource::Posix(directory))).await?;
        let MetaReply::LockState { holders, .. } = state else {
            return Err(MetaFailure::Unexpected("a lock's state"));
        };
        let covers = |held: &LockEntry| (held.request.start..=held.request.end).contains(&self.offset());
        Ok(holders.into_iter().filter(covers).map(Holder).collect())
    }

    async fn lock(
        &self,
        meta: &Rc<MetaClient>,
        directory: InodeId,
        generation: u64,
        exclusive: bool,
    ) -> Result<(), Errno> {
        let (start, end) = (self.offset(), self.offset());
        let ask = LockAsk {
            resource: LockResource::Posix(directory),
            request: LockRequest { owner: 0, exclusive, start, end, pid: std::process::id() },
            holder: LockHolderInfo { host: os::host_name(), command: self.holder.clone() },
            generation: Some(generation),
        };
        meta.try_lock(ask).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_keeps_its_byte() {
        assert_eq!(["", "123456789"].map(|name| Exclusive::new(name, "").offset()), [0, 0xe306_9283]);
    }
}
