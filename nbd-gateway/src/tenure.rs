//! The right to write an image: its lock, which ends with a session, and its [claim](protocol::claim), which does not.

use fs_client::client::{Dir, Error, File, Lock, LockOptions, OpenOptions};
use protocol::claim::Step;
use std::path::PathBuf;

/// An image's file for the time of one session. The library binds each write to the session that holds the lock, and data
/// servers refuse a session that has ended.
pub(crate) struct Tenure {
    pub(crate) file: File,
    /// `None` if it is only read.
    lock: Option<Lock>,
}

/// What a server has found when it took an image.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Claim {
    /// The cluster cannot record it now.
    Unrecorded,
    New,
    /// It has had the claim already, for a guest that never left.
    Kept,
}

/// Which server writes which file.
#[derive(Clone)]
pub(crate) struct Writer {
    pub(crate) server: String,
    pub(crate) root: Dir,
    pub(crate) path: PathBuf,
    pub(crate) options: OpenOptions,
    pub(crate) inode: u64,
}

fn whole_file() -> LockOptions {
    LockOptions::exclusive().range(..=i64::MAX as u64)
}

/// Whether the error says that the server is fenced.
pub(crate) fn is_fence(error: &Error) -> bool {
    error.errno() == libc::EBUSY
}

impl Tenure {
    pub(crate) fn of_reader(file: File) -> Self {
        Self { file, lock: None }
    }

    pub(crate) async fn is_lost(&self) -> bool {
        match &self.lock {
            Some(lock) => lock.is_lost().await,
            None => false,
        }
    }
}

impl Writer {
    /// `false` if the cluster cannot record claims: before `upgrade finish`, or while its metadata disks are full.
    pub(crate) async fn step(&self, file: &File, step: impl FnOnce(String) -> Step) -> Result<bool, Error> {
        match file.claim(step(self.server.clone())).await {
            Err(error) if [libc::EOPNOTSUPP, libc::ENOSPC].contains(&error.errno()) => Ok(false),
            result => result.map(|()| true),
        }
    }

    /// Compares the file with the last one that this server has claimed at its path, and records it if it is claimed.
    pub(crate) async fn reach(&self, file: &File) -> Result<bool, Error> {
        self.step(file, |server| Step::Reach(server, self.path.as_os_str().as_encoded_bytes().to_vec())).await
    }

    /// Waits for the lock.
    pub(crate) async fn begin(&self, file: File) -> Result<(Tenure, Claim), Error> {
        self.reach(&file).await?;
        self.step(&file, Step::Announce).await?;
        let lock = Some(file.lock(whole_file()).await?);
        let claim = match self.step(&file, Step::Continue).await {
            Ok(true) => Claim::Kept,
            _ if self.step(&file, Step::Take).await? => Claim::New,
            _ => Claim::Unrecorded,
        };
        self.reach(&file).await?;
        Ok((Tenure { file, lock }, claim))
    }

    pub(crate) async fn open(&self) -> Result<File, Error> {
        self.root.open(&self.path, self.options).await
    }

    /// Takes a lost lock again, unless another client may have locked or written the file since.
    pub(crate) async fn resume(&self) -> Option<Tenure> {
        let file = self.open().await.ok()?;
        if file.metadata().await.ok()?.ino() != self.inode || !self.step(&file, Step::Continue).await.ok()? {
            return None;
        }
        let lock = Some(file.try_lock(whole_file()).await.ok()??);
        self.step(&file, Step::Continue).await.ok()?.then_some(Tenure { file, lock })
    }

    /// Whether the file was removed, or its path leads to another one. One that was only renamed loses nothing.
    pub(crate) async fn is_replaced(&self, file: &File) -> Result<bool, Error> {
        if let Ok(found) = self.root.inode_at(&self.path).await {
            return Ok(found != self.inode);
        }
        match file.metadata().await {
            Err(error) if [libc::ENOENT, libc::ESTALE].contains(&error.errno()) => Ok(true),
            found => Ok(found?.nlink() == 0),
        }
    }
}
