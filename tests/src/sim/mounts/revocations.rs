//! A user keeps making a change on one mount, while root takes the right to it away on another, in a cluster that has healed.

use std::cell::Cell;
use std::rc::Rc;

use fs_client::fuse::Operation;
use fs_client::fuse::operation::SetAttr;
use protocol::Errno;

use super::invariant::Invariant;
use super::kernel::{Caller, Inode};
use super::process::Process;
use super::syscalls::Path;
use crate::sim::world::World;

const USER: u32 = 1000;
/// The user renames its file from one to the other.
const NAMES: [&str; 2] = ["own", "shared"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Revocation {
    /// Root makes the directory read-only.
    Close,
    /// Root gives one of the names to its own file. The directory is sticky.
    Occupy,
    /// Root takes back the name of a lock, whose mode the user keeps setting.
    TakeLock,
}

struct Race {
    revocation: Revocation,
    directory: String,
    round_trip_ms: u64,
    is_prepared: Cell<bool>,
    has_begun: Cell<bool>,
    is_revoked: Cell<bool>,
    has_ended: Cell<bool>,
}

impl World {
    pub(super) fn demand_lasting_revocations(
        &mut self,
        (root, user): (u32, u32),
        round_trip_ms: u64,
    ) -> Result<(), String> {
        for revocation in [Revocation::Close, Revocation::Occupy, Revocation::TakeLock] {
            let race = Rc::new(Race {
                revocation,
                directory: format!("revoked-{}-{revocation:?}", self.time),
                round_trip_ms,
                is_prepared: Cell::new(false),
                has_begun: Cell::new(false),
                is_revoked: Cell::new(false),
                has_ended: Cell::new(false),
            });
            for id in [root, user] {
                self.host(id).spawn(|process| race.clone().run(process, id == root));
                self.step_mount(id)?;
            }
            self.wait_for_idle_mounts()?;
        }
        Ok(())
    }
}

fn chmod(mode: u32) -> SetAttr {
    SetAttr { mode: Some(mode), ..SetAttr::default() }
}

fn chown(uid: u32) -> SetAttr {
    SetAttr { uid: Some(uid), ..SetAttr::default() }
}

impl Race {
    async fn run(self: Rc<Self>, process: Process, is_root: bool) {
        let (_active, losses) = (process.activate(), process.status.losses());
        let result = match is_root {
            _ if process.kernel.library.get().is_some() => Ok(()),
            true => self.revoke(&process).await,
            false => self.repeat(&process).await,
        };
        self.has_ended.set(true);
        result.unwrap_or_else(|errno| process.check_error("a call beside a revocation", errno, losses));
    }

    /// Returns early if the other side has ended.
    async fn wait_for(&self, process: &Process, event: &Cell<bool>) {
        while !event.get() && !self.has_ended.get() {
            process.sleep(self.round_trip_ms).await;
        }
    }

    fn path(&self, name: &str) -> Path {
        Path { directory: self.directory.clone(), name: name.to_owned() }
    }

    /// The directory, or the lock.
    async fn subject(&self, Process { kernel, caller, .. }: &Process) -> Result<Rc<Inode>, Errno> {
        let parent = if self.revocation == Revocation::TakeLock { ".zabfs/locks/" } else { "" };
        Ok(kernel.directory(*caller, &format!("{parent}{}", self.directory), false).await?.inode.clone())
    }

    async fn prepare(&self, process: &Process) -> Result<(), Errno> {
        let Process { kernel, caller, .. } = process;
        if self.revocation == Revocation::TakeLock {
            return kernel.setattr(*caller, &self.subject(process).await?, chown(USER)).await;
        }
        kernel.mkdir(*caller, &self.directory).await?;
        for (name, uid) in [(NAMES[0], USER), ("new", 0)] {
            let path = self.path(name);
            kernel.close(*caller, kernel.create(*caller, &path, 0o644).await?).await;
            kernel.setattr(*caller, &kernel.resolve(*caller, &path, false).await?.inode, chown(uid)).await?;
        }
        kernel.setattr(*caller, &self.subject(process).await?, chmod(0o1777)).await?;
        kernel.fsync_directory(*caller, &self.directory).await
    }

    async fn revoke(&self, process: &Process) -> Result<(), Errno> {
        let Process { env, kernel, caller, .. } = process;
        self.prepare(process).await?;
        self.is_prepared.set(true);
        let (subject, shared) = (self.subject(process).await?, self.path(NAMES[1]));
        self.wait_for(process, &self.has_begun).await;
        process.sleep(env.below(8 * self.round_trip_ms)).await;
        match self.revocation {
            Revocation::Close => kernel.setattr(*caller, &subject, chmod(0o755)).await?,
            Revocation::Occupy => _ = kernel.rename(*caller, &self.path("new"), &shared).await?,
            Revocation::TakeLock => kernel.setattr(*caller, &subject, chown(0)).await?,
        }
        let revoked = subject.stat.get();
        self.is_revoked.set(true);
        self.wait_for(process, &self.has_ended).await;
        let last = kernel.ask_attributes(*caller, &subject, None).await?;
        let has_lasted = match self.revocation {
            Revocation::Close => last.mtime == revoked.mtime,
            Revocation::Occupy => match kernel.stat(*caller, &shared).await {
                Err(Errno::ENOENT) => false,
                found => found?.uid == 0,
            },
            Revocation::TakeLock => last.uid == 0,
        };
        env.exercise(Invariant::RevokedRightsChangeNothing, self.has_begun.get());
        if !has_lasted {
            process.fail(
                Invariant::RevokedRightsChangeNothing,
                &format!("a change has followed {:?}", self.revocation),
            );
        }
        Ok(())
    }

    async fn repeat(&self, process: &Process) -> Result<(), Errno> {
        self.wait_for(process, &self.is_prepared).await;
        let mut names = NAMES;
        while !self.is_revoked.get() && !self.has_ended.get() {
            match self.change(process, names).await {
                // ESTALE is the mount's refusal of a caller whose capabilities it cannot see.
                Err(Errno::EACCES | Errno::EPERM | Errno::ESTALE) => break,
                result => result?,
            }
            self.has_begun.set(true);
            names.reverse();
            process.sleep(1 + process.env.below(self.round_trip_ms / 2 + 1)).await;
        }
        Ok(())
    }

    async fn change(&self, process: &Process, names: [&str; 2]) -> Result<(), Errno> {
        let (kernel, user) = (&process.kernel, Caller { uid: USER, ..process.caller });
        let subject = self.subject(process).await?;
        if self.revocation == Revocation::TakeLock {
            return kernel.setattr(user, &subject, chmod(0o600)).await;
        }
        let _lock = subject.lock.write().await;
        if kernel.attributes(user, &subject, None).await?.mode & 0o002 == 0 {
            return Err(Errno::EACCES);
        }
        let [name, new_name] = names.map(Vec::from);
        let rename = Operation::Rename { name, new_parent: subject.node, new_name, flags: 0 };
        kernel.request(user, subject.node, rename).await.map(|_| subject.expire())
    }
}
