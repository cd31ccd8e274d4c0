//! The mounts of a world with [accidents](crate::sim::accidents): they make sparse files, and look for foreign bytes in them.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use protocol::Errno;

use super::process::Process;
use super::syscalls::Path;
use super::{Event, Mounts};
use crate::sim::admin::address;
use crate::sim::world::{Happening, World};

/// A file has its number in one of so many words, which end it. Two files with one inode number show as two words.
const WORDS: u64 = 1024;
const FIRST_BYTE: u64 = 256 << 10;

fn path(number: u64) -> Path {
    Path { directory: String::new(), name: format!("file-{number}") }
}

async fn make(Process { kernel, caller, .. }: &Process, number: u64) -> Result<(), Errno> {
    let file = kernel.create(*caller, &path(number), 0o644).await?;
    let filling = async {
        kernel.ftruncate(*caller, &file, FIRST_BYTE + 8 * WORDS).await?;
        let word = Bytes::copy_from_slice(&number.to_le_bytes());
        kernel.write(*caller, &file, Some(FIRST_BYTE + number % WORDS * 8), word).await?;
        kernel.fsync(*caller, &file).await
    };
    let result = filling.await;
    kernel.close(*caller, file).await;
    result
}

async fn read(Process { kernel, caller, .. }: &Process, number: u64) -> Result<Vec<u64>, Errno> {
    let file = kernel.open(*caller, &path(number), libc::O_RDONLY).await?;
    let bytes = kernel.pread(*caller, &file, FIRST_BYTE, 8 * WORDS).await;
    kernel.close(*caller, file).await;
    Ok(bytes?.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)).filter(|word| *word != 0).collect())
}

impl World {
    /// Ends all mounts, and starts new ones. Only the first machine remembers which history it has seen.
    pub(crate) fn reboot_clients(&mut self) -> Result<(), String> {
        let ids = self.mount_ids();
        ids.iter().for_each(|id| self.kill_mount(*id, u64::MAX));
        let mut history = self.host(ids[0]).history.take();
        let mut mounts = Mounts::new(self.rng.next(), &self.shape, self.trace.is_on());
        mounts.routes.last_number = self.mounts.routes.last_number;
        mounts.servers.replace(self.ids().into_iter().map(address).collect());
        self.mounts = mounts;
        for id in ids {
            self.host(id).history = Some(history.take().unwrap_or_default());
            self.schedule_in(0, Happening::Mount(Event::Wake(id)));
        }
        self.run_until(self.time + 1)
    }

    /// `ETIMEDOUT` if the program still runs after `timeout_ms`.
    fn attempt<T: 'static>(
        &mut self,
        (machine, timeout_ms): (usize, u64),
        program: impl AsyncFnOnce(&Process) -> Result<T, Errno> + 'static,
    ) -> Result<Result<T, Errno>, String> {
        let (mount, end, result) =
            (self.mount_ids()[machine], self.time + timeout_ms, Rc::new(RefCell::new(None)));
        let slot = result.clone();
        self.host(mount).spawn(|process| async move { _ = slot.replace(Some(program(&process).await)) });
        self.step_mount(mount)?;
        while result.borrow().is_none() && self.time < end {
            self.run_until(self.time + 10)?;
        }
        Ok(result.take().unwrap_or(Err(Errno(libc::ETIMEDOUT))))
    }

    /// Makes and syncs a file on a machine, within a time.
    pub(crate) fn make_file(
        &mut self,
        terms: (usize, u64),
        number: u64,
    ) -> Result<Result<(), Errno>, String> {
        self.attempt(terms, async move |process| make(process, number).await)
    }

    /// The numbers in a file.
    pub(crate) fn read_file(
        &mut self,
        terms: (usize, u64),
        number: u64,
    ) -> Result<Result<Vec<u64>, Errno>, String> {
        self.attempt(terms, async move |process| read(process, number).await)
    }
}
