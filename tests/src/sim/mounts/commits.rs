//! In a cluster that has healed, deferred work is committed soon without a barrier, and at once by `fsync`.

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use metadata_server::state::key;
use metadata_server::state::layers::View;
use metadata_server::state::record::Inode;
use protocol::{Errno, InodeId};

use super::invariant::Invariant;
use super::losses::WINDOW;
use super::process::Process;
use super::syscalls::{File, Path};
use crate::sim::world::World;

const WRITTEN: &[u8] = b"deferred";
/// The end of a program is noticed at most so late.
const POLL_MS: u64 = 100;
/// A slower `fsync` is not watched any longer.
const SYNC_MS_MAX: u64 = 30_000;

impl World {
    /// A full mount creates a file, writes to it twice and leaves it open.
    pub(crate) fn demand_prompt_commits(&mut self) -> Result<(), String> {
        let full = self.mounts.hosts.iter().find(|(_, host)| host.status.is_full);
        let Some(mount) = full.map(|(id, _)| *id) else { return Ok(()) };
        let (leaders, bound) = (self.counts.leaders, WINDOW.as_millis() as u64 + self.slack_ms());
        let inode = Rc::new(Cell::new(None));
        let written = inode.clone();
        self.run_program(mount, async move |process| -> Result<(), Errno> {
            let (kernel, caller) = (process.kernel.clone(), process.caller);
            let file = create(process).await?;
            let result = write_twice(process, &file).await;
            written.set(result.ok().map(|()| InodeId(file.last_stat().inode)));
            let active = process.activate();
            process.kernel.executor.spawn(async move {
                kernel.executor.sleep(bound + 1).await;
                kernel.close(caller, file).await;
                drop(active);
            });
            result
        })
        .and_then(|_| self.run_until(self.time + bound - POLL_MS))?;
        if let Some(inode) = inode.get() {
            let when = format!("{bound} ms after mount {mount} wrote");
            self.check_committed(inode, leaders, Invariant::LossesAreBounded, &when)?;
        }
        self.wait_for_idle_mounts()
    }

    /// Such a file is committed when the `fsync` of another one returns. Random crashes come too late to show that.
    pub(crate) fn demand_synced_commits(&mut self) -> Result<(), String> {
        let (mount, leaders) = (self.mount_ids()[0], self.counts.leaders);
        let outcome = Rc::new(Cell::new(None));
        let synced = outcome.clone();
        self.host(mount).spawn(async move |process| {
            let (_active, losses) = (process.activate(), process.status.losses());
            let work = async {
                let Process { kernel, caller, .. } = &process;
                let other = create(&process).await?;
                let result = async {
                    kernel.fsync(*caller, &other).await?;
                    let file = create(&process).await?;
                    let (inode, written) =
                        (InodeId(file.last_stat().inode), write_twice(&process, &file).await);
                    written.and(kernel.checked_close(*caller, file).await)?;
                    kernel.fsync(*caller, &other).await.map(|()| inode)
                }
                .await;
                synced.set(Some(result));
                kernel.close(*caller, other).await;
                result
            };
            if let Err(errno) = work.await {
                synced.set(Some(Err(errno)));
                process.check_error("an fsync", errno, losses);
            }
        });
        self.step_mount(mount)?;
        let end = self.time + SYNC_MS_MAX;
        while outcome.get().is_none() && self.time < end {
            self.run_until(self.time + 1)?;
        }
        if let Some(Ok(inode)) = outcome.get() {
            let when = format!("when mount {mount} has synced");
            self.check_committed(inode, leaders, Invariant::SyncedChangesSurvive, &when)?;
        }
        self.wait_for_idle_mounts()
    }

    /// Both writes are committed, unless there have been more than `leaders` leaders: an election is a fault too.
    fn check_committed(
        &self,
        inode: InodeId,
        leaders: u64,
        invariant: Invariant,
        when: &str,
    ) -> Result<(), String> {
        let leader = self.leader().and_then(|leader| self.servers[&leader].running.as_ref());
        let Some(leader) = leader.filter(|_| self.counts.leaders == leaders) else { return Ok(()) };
        let row =
            leader.core.machine().committed().get(&key::inode(inode)).map_err(|error| error.to_string())?;
        let size = row.and_then(|row| postcard::from_bytes::<Inode>(&row).ok()).map(|row| row.attr.size);
        if size != Some(2 * WRITTEN.len() as u64) {
            return Err(invariant.violated(&format!("{when} {inode}, its committed size is {size:?}")));
        }
        Ok(())
    }
}

async fn create(Process { env, kernel, caller, .. }: &Process) -> Result<File, Errno> {
    let directory = format!("commit-{}", env.fresh_value());
    kernel.mkdir(*caller, &directory).await?;
    kernel.create(*caller, &Path { directory, name: "file".to_owned() }, 0o644).await
}

async fn write_twice(Process { kernel, caller, .. }: &Process, file: &File) -> Result<(), Errno> {
    let first = kernel.write(*caller, file, None, Bytes::from_static(WRITTEN)).await;
    first.and(kernel.write(*caller, file, None, Bytes::from_static(WRITTEN)).await)
}
