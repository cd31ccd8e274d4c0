//! `-o write_through`: the kernel's cached writes, and a counter that two mounts raise in turn while one reads it.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use fs_client::fuse::operation::Write;
use fs_client::fuse::{Operation, Reply};
use protocol::Errno;
use protocol::map::INLINE_LIMIT_DEFAULT;

use super::Losses;
use super::invariant::Invariant;
use super::kernel::{Caller, Inode, Kernel, PAGE, Page, Stat};
use super::models::WORD;
use super::process::Process;
use super::syscalls::{File, Path};
use super::workloads::files::{filled, words_of};
use crate::sim::world::World;

const COUNT_MAX: u64 = 16;
/// The other mount writes the multiples of this.
const FOREIGN_EVERY: u64 = 6;

impl Inode {
    /// `fuse_retrieve`, within one page.
    pub(super) fn retrieve(&self, range: Range<u64>) -> Bytes {
        let length = range.end.min(self.stat.get().size).saturating_sub(range.start) as usize;
        let part = |page: &Page| page.borrow()[(range.start % PAGE) as usize..][..length].to_vec();
        self.pages.borrow().get(&(range.start / PAGE)).map(part).unwrap_or_default().into()
    }
}

impl Kernel {
    /// `fuse_perform_write`, within one page.
    pub(super) async fn write_through(&self, caller: Caller, file: &File, write: Write) -> Result<(), Errno> {
        let (inode, length) = (&file.dentry.inode, write.data.len());
        let (number, end) = (write.offset / PAGE, write.offset + length as u64);
        assert_eq!(number, (end - 1) / PAGE);
        let _lock = inode.lock.write().await;
        inode.truncation.set(Some(end).filter(|end| *end > inode.stat.get().size));
        let page_lock = self.scheduler.await_page(caller, inode.page_lock.lock()).await;
        if length as u64 == PAGE {
            inode.pages.borrow_mut().entry(number).or_insert_with(|| Rc::new(RefCell::new(vec![0; length])));
        }
        let page = inode.pages.borrow().get(&number).cloned();
        match &page {
            Some(page) => {
                page.borrow_mut()[(write.offset % PAGE) as usize..][..length].copy_from_slice(&write.data)
            }
            None => inode.filling.set(Some(number)),
        }
        // A page that is not up to date stays locked.
        let page_lock = page.is_none().then_some(page_lock);
        if self.env.chance(250) {
            // Memory is short.
            inode.pages.borrow_mut().remove(&number);
        }
        self.preempt(caller).await;
        let reply = self.request(caller, inode.node, Operation::Write(write)).await;
        if let Some(_unlocked) = page_lock {
            inode.filling.set(None);
        }
        self.preempt(caller).await;
        self.bump_version(inode);
        inode.expire();
        inode.truncation.set(None);
        assert_eq!(
            reply.inspect_err(|_| _ = inode.pages.borrow_mut().remove(&number))?,
            Reply::Written(length as u32)
        );
        inode.stat.update(|stat| Stat { size: stat.size.max(end), ..stat });
        Ok(())
    }
}

struct Counter {
    path: Path,
    /// The last value whose write has returned.
    value: Cell<u64>,
    is_finished: Cell<bool>,
    pause_ms: u64,
    /// Everybody closes the file between its calls.
    is_reopened: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Reader,
    Writer,
    ForeignWriter,
}

impl World {
    /// A read shows every write that has returned, although pages are evicted and filled beside it.
    pub(crate) fn demand_current_pages(&mut self) -> Result<(), String> {
        let ids = self.mount_ids();
        let counter = Rc::new(Counter {
            path: Path { directory: format!("counted-{}", self.time), name: "counter".to_owned() },
            value: Cell::new(0),
            is_finished: Cell::new(false),
            pause_ms: 2 * self.network.weather.delay_max_ms + self.shape.sync_max_ms + 1,
            is_reopened: self.mounts.env.chance(400),
        });
        let is_inline = self.shape.losses != Some(Losses::OneBadMachine);
        let made = counter.clone();
        self.run_program(ids[1], async move |Process { kernel, caller, .. }| {
            kernel.mkdir(*caller, &made.path.directory).await?;
            let file = kernel.create(*caller, &made.path, 0o644).await?;
            kernel.write(*caller, &file, Some(0), filled(PAGE / WORD, 0)).await?;
            if !is_inline {
                kernel.write(*caller, &file, Some(INLINE_LIMIT_DEFAULT.into()), filled(1, 0)).await?;
            }
            kernel.close(*caller, file).await;
            kernel.fsync_directory(*caller, &made.path.directory).await
        })?;
        self.host(ids[1]).set_write_through(true);
        self.host(ids[1]).set_overloaded(true);
        for part in [Part::Reader, Part::Reader, Part::Writer, Part::ForeignWriter] {
            let id = ids[usize::from(part != Part::ForeignWriter)];
            self.host(id).spawn(|process| counter.clone().take_part(process, part));
            self.step_mount(id)?;
        }
        self.wait_for_idle_mounts()?;
        self.host(ids[1]).set_overloaded(false);
        self.host(ids[1]).set_write_through(false);
        Ok(())
    }
}

impl Counter {
    async fn take_part(self: Rc<Self>, process: Process, part: Part) {
        let (Process { kernel, caller, status, .. }, _active) = (&process, process.activate());
        let losses = status.losses();
        let work = async {
            while !self.is_over() {
                let file = kernel.open(*caller, &self.path, libc::O_RDWR).await?;
                let result = self.count(&process, &file, part).await;
                kernel.close(*caller, file).await;
                result?;
                process.sleep(1 + process.env.below(8 * self.pause_ms)).await;
            }
            Ok(())
        };
        let result = work.await;
        self.is_finished.set(true);
        if let Err(errno) = result {
            process.check_error("a call on a counter", errno, losses);
        }
    }

    fn is_over(&self) -> bool {
        self.is_finished.get() || self.value.get() >= COUNT_MAX
    }

    async fn count(&self, process: &Process, file: &File, part: Part) -> Result<(), Errno> {
        let Process { env, kernel, caller, .. } = process;
        while !self.is_over() {
            let last = self.value.get();
            if part == Part::Reader {
                // A run of reads has the mount put the mtime in place.
                for _ in 0..env.pick(&[0, 0, 0, 70]) {
                    kernel.pread(*caller, file, 0, WORD).await?;
                }
                let words = words_of(&kernel.pread(*caller, file, 0, WORD).await?);
                if words.first().is_none_or(|found| *found < last) {
                    process.fail(
                        Invariant::Linearizable,
                        &format!("a read found {words:?} after {last} was written"),
                    );
                }
            } else if (last + 1).is_multiple_of(FOREIGN_EVERY) == (part == Part::ForeignWriter) {
                kernel.write(*caller, file, Some(0), filled(env.pick(&[1, PAGE / WORD]), last + 1)).await?;
                self.value.set(last + 1);
            }
            if self.is_reopened {
                break;
            }
            process.sleep(1 + env.below(self.pause_ms)).await;
        }
        kernel.fsync(*caller, file).await
    }
}
