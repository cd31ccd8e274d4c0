//! [`Invariant::LossesAreBounded`] in a cluster that has healed: deferred work is committed without a barrier.

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use metadata_server::state::key;
use metadata_server::state::layers::View;
use metadata_server::state::record::Inode;
use protocol::{Errno, InodeId};

use super::invariant::Invariant;
use super::losses::WINDOW;
use super::syscalls::Path;
use crate::sim::world::World;

const WRITTEN: &[u8] = b"deferred";
/// The end of a program is noticed at most so late.
const POLL_MS: u64 = 100;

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
            let directory = format!("commit-{}", process.env.fresh_value());
            kernel.mkdir(caller, &directory).await?;
            let file = kernel.create(caller, &Path { directory, name: "file".to_owned() }, 0o644).await?;
            let mut result = Ok(());
            for _ in 0..2 {
                result = result.and(kernel.write(caller, &file, None, Bytes::from_static(WRITTEN)).await);
            }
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
        let leader = self.leader().and_then(|leader| self.servers[&leader].running.as_ref());
        // An election is a fault too.
        if let (Some(inode), Some(leader), true) = (inode.get(), leader, self.counts.leaders == leaders) {
            let row = leader
                .core
                .machine()
                .committed()
                .get(&key::inode(inode))
                .map_err(|error| error.to_string())?;
            let size = row.and_then(|row| postcard::from_bytes::<Inode>(&row).ok()).map(|row| row.attr.size);
            if size != Some(2 * WRITTEN.len() as u64) {
                let details =
                    format!("{bound} ms after mount {mount} wrote {inode}, its committed size is {size:?}");
                return Err(Invariant::LossesAreBounded.violated(&details));
            }
        }
        self.wait_for_idle_mounts()
    }
}
