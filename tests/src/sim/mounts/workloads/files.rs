//! Processes that share a few files. Every write fills its words with a number that was never used before.

use bytes::Bytes;
use protocol::Errno;

use super::{FIRST_WORDS, Tree};
use crate::sim::mounts::history::Object;
use crate::sim::mounts::kernel::{PAGE, Stat};
use crate::sim::mounts::models::{Op, WORD};
use crate::sim::mounts::process::{Process, Syscall};
use crate::sim::mounts::syscalls::File;

/// Words from a file's first that writes begin in and truncations end at.
const WINDOW: u64 = 8;
const XATTR: &str = "user.value";

/// One of the shared files, open.
struct Shared<'a> {
    process: &'a Process,
    tree: Tree,
    index: usize,
    file: File,
    /// Sessions that the mount had lost before the file was opened.
    losses: usize,
}

pub(in crate::sim::mounts) fn filled(words: u64, value: u64) -> Bytes {
    value.to_le_bytes().repeat(words as usize).into()
}

pub(in crate::sim::mounts) fn words_of(bytes: &[u8]) -> Vec<u64> {
    // Part of a word matches nothing that was written.
    bytes.chunks(WORD as usize).map(|word| word.try_into().map_or(u64::MAX, u64::from_le_bytes)).collect()
}

/// Changes and reads the files through descriptors that it keeps for a while.
pub(in crate::sim::mounts) async fn run(process: Process) {
    loop {
        let (tree, _active) = process.start_work().await;
        let Some(shared) = Shared::open(&process, tree, libc::O_RDWR).await else { continue };
        let (writers, index) = (&process.status.writers, shared.index);
        writers.borrow_mut().entry(index).or_default().0 += 1;
        while process.is_wanted() && !process.env.chance(80) && shared.step().await {
            process.think().await;
        }
        process.kernel.close(process.caller, shared.file).await;
        writers
            .borrow_mut()
            .entry(index)
            .and_modify(|(open, at)| (*open, *at) = (*open - 1, process.env.time.get()));
    }
}

/// Reads the files through the page cache. A mount has one such process.
pub(in crate::sim::mounts) async fn map(process: Process) {
    loop {
        let (tree, active) = process.start_work().await;
        let Some(shared) = Shared::open(&process, tree, libc::O_RDONLY).await else { continue };
        let sends_file = process.env.chance(300);
        while process.is_wanted() && !process.env.chance(40) && shared.read_page(sends_file).await {
            process.sleep(process.env.below(600)).await;
        }
        process.kernel.close(process.caller, shared.file).await;
        // A mapping keeps writers from their leases.
        drop(active);
        process.sleep(process.env.below(20_000)).await;
    }
}

/// Reads the files through read-only descriptors, for which a full mount uses the page cache.
pub(in crate::sim::mounts) async fn read(process: Process) {
    let env = &process.env;
    loop {
        let (tree, active) = process.start_work().await;
        let Some(shared) = Shared::open(&process, tree, libc::O_RDONLY).await else { continue };
        let first = FIRST_WORDS[shared.index];
        while process.is_wanted() && !env.chance(150) && shared.read(first + env.pick(&[0, 0, 4])).await {
            process.sleep(env.below(env.pick(&[5, 100, 600]))).await;
        }
        process.kernel.close(process.caller, shared.file).await;
        drop(active);
        // Sometimes soon enough to find the pages again.
        process.sleep(env.below(env.pick(&[300, 300, 15_000]))).await;
    }
}

/// See [`super::follow`].
pub(super) async fn follow(process: &Process, tree: Tree, index: usize, asks: bool) {
    let (call, path) = (process.begin(Object::File(index), "stat"), tree.file(index));
    match process.kernel.peek(&path.directory, Some(&path.name)).filter(|cached| cached.has_attributes) {
        Some(cached) => saw_stat(&call, index, cached.stat),
        // Rarely, or no writer would keep an exclusive lease.
        None if asks && process.env.chance(300) => {
            let result =
                process.kernel.stat(process.caller, &path).await.map(|stat| saw_stat(&call, index, stat));
            call.finish(result);
        }
        None => {}
    }
}

fn saw_stat(call: &Syscall<'_>, index: usize, Stat { size, mode, mtime, .. }: Stat) {
    let size = if size.is_multiple_of(WORD) { size / WORD } else { u64::MAX };
    call.saw(Op::Stat { size, mode }, call.attributes_since);
    call.saw_mtime(Object::File(index), mtime, call.attributes_since);
}

/// Each page of a read through the page cache is an observation of its own, and so is its length.
fn saw_cached(call: &Syscall<'_>, offset: u64, words: u64, found: &[u64]) {
    let since = call.attributes_since;
    let length = found.len() as u64;
    // A truncation between two pages ends the read there, as on a local disk.
    let done = if length < words && (offset + length).is_multiple_of(PAGE / WORD) { length } else { 0 };
    call.saw(Op::Length { offset: offset + done, words: words - done, found: length - done }, since);
    let (first, second) = found.split_at(found.len().min((PAGE / WORD - offset % (PAGE / WORD)) as usize));
    for (offset, found) in [(offset, first), (offset + first.len() as u64, second)] {
        if !found.is_empty() {
            call.saw(Op::CachedRead { offset, found: found.to_vec() }, since);
        }
    }
}

impl<'a> Shared<'a> {
    async fn open(process: &'a Process, tree: Tree, flags: i32) -> Option<Self> {
        // The last file has the most to go wrong.
        let index = (process.env.below(tree.files as u64 + 1) as usize).min(tree.files - 1);
        let call = process.begin(Object::File(index), "open");
        let (losses, opened) =
            (call.losses, process.kernel.open(process.caller, &tree.file(index), flags).await);
        call.finish(opened.as_ref().map(drop).map_err(|errno| *errno));
        Some(Self { process, tree, index, file: opened.ok()?, losses })
    }

    fn begin(&self, name: &'static str) -> Syscall<'a> {
        let mut call = self.process.begin(Object::File(self.index), name);
        call.losses = self.losses;
        call
    }

    /// Makes one call, or a few of a kind without a pause; returns whether the descriptor is still of use.
    async fn step(&self) -> bool {
        let env = &self.process.env;
        let (is_change, kind) = (self.process.wants_change(), env.below(100));
        let is_io = kind < if is_change { 66 } else { 40 };
        for _ in 0..if is_io { env.pick(&[1, 1, 2, 5]) } else { 1 } {
            if !self.call(is_change, kind).await {
                return false;
            }
        }
        true
    }

    async fn call(&self, is_change: bool, kind: u64) -> bool {
        let (env, first) = (&self.process.env, FIRST_WORDS[self.index]);
        match (is_change, kind) {
            (true, 0..35) => self.write(Some(first + env.below(WINDOW))).await,
            // Mostly across the boundary.
            (true, 35..50) => self.write(Some(first + 3)).await,
            (true, 50..66) => self.write(None).await,
            (true, 66..68) => self.truncate(0).await,
            (true, 68..78) => self.truncate(first + env.pick(&[env.below(WINDOW), WINDOW + 2])).await,
            (true, 78..88) => self.chmod().await,
            (true, 88..93) => self.set_xattr().await,
            (true, _) => self.fsync().await,
            (false, 0..40) => self.read(first + env.pick(&[0, 0, 0, 4])).await,
            (false, 40..44) => self.read(0).await,
            (false, 44..50) => self.get_xattr().await,
            (false, 50..58) => self.list().await,
            (false, _) => self.stat().await,
        }
    }

    async fn write(&self, offset: Option<u64>) -> bool {
        let Process { env, kernel, caller, .. } = self.process;
        let (call, words, value) = (self.begin("write"), 1 + env.below(3), env.fresh_value());
        call.attempts(offset.map_or(Op::Append { words, value }, |offset| Op::Write {
            offset,
            words,
            value,
        }));
        call.will_change_mtime(Object::File(self.index));
        call.finish(
            kernel.write(*caller, &self.file, offset.map(|offset| offset * WORD), filled(words, value)).await,
        )
    }

    async fn truncate(&self, size: u64) -> bool {
        let call = self.begin("ftruncate");
        call.attempts(Op::Truncate(size));
        call.finish(self.process.kernel.ftruncate(self.process.caller, &self.file, size * WORD).await)
    }

    async fn chmod(&self) -> bool {
        let (call, mode) = (self.begin("chmod"), self.process.env.fresh_value() as u32 % 0o1000);
        call.attempts(Op::Chmod(mode));
        call.finish(self.process.kernel.chmod(self.process.caller, &self.tree.file(self.index), mode).await)
    }

    async fn set_xattr(&self) -> bool {
        let (call, value) = (self.begin("fsetxattr"), self.process.env.fresh_value());
        call.attempts(Op::SetXattr(value));
        call.finish(
            self.process.kernel.fsetxattr(self.process.caller, &self.file, XATTR, filled(1, value)).await,
        )
    }

    async fn get_xattr(&self) -> bool {
        let call = self.begin("fgetxattr");
        let value = match self.process.kernel.fgetxattr(self.process.caller, &self.file, XATTR).await {
            Err(Errno::ENODATA) => Ok(0),
            value => value.map(|bytes| words_of(&bytes).first().copied().unwrap_or(u64::MAX)),
        };
        let result = value.map(|value| call.saw(Op::Xattr(value), call.invoked));
        call.finish(result)
    }

    async fn fsync(&self) -> bool {
        let (Process { kernel, caller, status, .. }, call) = (self.process, self.begin("fsync"));
        let setbacks = status.setbacks();
        let result = kernel.fsync(*caller, &self.file).await.map(|()| call.synced());
        !status.note_fsync(&self.tree.file(self.index).name, setbacks, result) && call.finish(result)
    }

    /// Brings the attributes of all files into the kernel.
    async fn list(&self) -> bool {
        let (call, directory) = (self.begin("readdir"), self.tree.file(self.index).directory);
        call.finish(self.process.kernel.list(self.process.caller, &directory, true).await.map(drop))
    }

    async fn read(&self, offset: u64) -> bool {
        let (call, words) = (self.begin("read"), self.process.env.pick(&[4, 8, 32]));
        let read =
            self.process.kernel.pread(self.process.caller, &self.file, offset * WORD, words * WORD).await;
        let result = read.map(|bytes| match self.file.is_direct {
            true => call.saw(Op::Read { offset, words, found: words_of(&bytes) }, call.invoked),
            false => saw_cached(&call, offset, words, &words_of(&bytes)),
        });
        call.finish(result)
    }

    async fn stat(&self) -> bool {
        let (Process { env, kernel, caller, .. }, call) = (self.process, self.begin("stat"));
        let stat = match env.chance(500) {
            true => kernel.stat(*caller, &self.tree.file(self.index)).await,
            false => kernel.fstat(*caller, &self.file).await,
        };
        let result = stat.map(|stat| saw_stat(&call, self.index, stat));
        call.finish(result)
    }

    /// Through a mapping, or by `sendfile` after `fstat`.
    async fn read_page(&self, sends_file: bool) -> bool {
        let (Process { env, kernel, caller, status }, call) = (self.process, self.begin("a page fault"));
        let mut since = status.shared_pages_since(env, self.index);
        if sends_file {
            match kernel.fstat(*caller, &self.file).await {
                Ok(stat) => saw_stat(&call, self.index, stat),
                Err(errno) => return call.finish(Err(errno)),
            }
            if call.attributes_since + 1 == call.invoked {
                since = call.invoked;
            }
        }
        let offset = FIRST_WORDS[self.index] + env.pick(&[0, 4]);
        let page = kernel.page(*caller, &self.file, offset * WORD / PAGE).await;
        let found =
            page.map(|bytes| words_of(&bytes[(offset * WORD % PAGE) as usize..][..4 * WORD as usize]));
        let result = found.map(|found| call.saw(Op::Page { offset, found }, since));
        call.finish(result)
    }
}
