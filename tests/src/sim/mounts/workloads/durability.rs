//! A process that writes, appends to, syncs, truncates, reads and removes a file that nobody else uses. When its mount is
//! killed, its successor finds out what became of the file.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::BTreeMap;
use std::rc::Rc;

use protocol::{Errno, InodeId};

use crate::sim::contents::{Block, FileModel, blocks, end_of};
use crate::sim::mounts::invariant::Invariant;
use crate::sim::mounts::process::Process;
use crate::sim::mounts::syscalls::{File, Path};

/// What is known about the file. It outlives the process.
pub(in crate::sim::mounts) struct Owned {
    model: RefCell<FileModel>,
    /// What may be found if a full mount drops deferred work: any change since the last `fsync` may be missing.
    fallback: RefCell<FileModel>,
    /// The mount's lost sessions and refused writes that `model` allows for.
    setbacks: Cell<usize>,
    inode: Cell<Option<InodeId>>,
    /// Every file that had the name, and whether it was removed.
    pub(in crate::sim::mounts) inodes: RefCell<BTreeMap<InodeId, bool>>,
}

impl Default for Owned {
    fn default() -> Self {
        Self {
            model: RefCell::new(FileModel::empty()),
            fallback: RefCell::new(FileModel::empty()),
            setbacks: Cell::new(0),
            inode: Cell::new(None),
            inodes: RefCell::default(),
        }
    }
}

struct Owner {
    process: Process,
    owned: Rc<Owned>,
    path: Path,
    /// The mount's lost sessions before this visit.
    losses: Cell<usize>,
    /// An `fsync` has ended the visit with the report of an earlier loss.
    is_loss_reported: Cell<bool>,
}

pub(in crate::sim::mounts) async fn run(process: Process, owned: Rc<Owned>) {
    let path = Path { directory: format!("owner-{}", process.kernel.mount), name: "contents".to_owned() };
    let owner = Owner { process, owned, path, losses: Cell::new(0), is_loss_reported: Cell::new(false) };
    let Process { env, status, .. } = &owner.process;
    loop {
        let (_, _active) = owner.process.start_work().await;
        if status.has_lingering_session(env) {
            continue;
        }
        owner.losses.set(status.losses());
        match owner.visit().await {
            Ok(()) => {}
            // Writes were lost, and a sync says so.
            Err(Errno::EIO) if owner.is_loss_reported.take() || env.trusts_only_syncs.get() => {}
            Err(errno) => owner.process.check_error("a call on a private file", errno, owner.losses.get()),
        }
    }
}

fn start_of(block: Block) -> u64 {
    end_of(block) - u64::from(block.place().1)
}

impl Owner {
    fn model(&self) -> RefMut<'_, FileModel> {
        let (status, owned) = (&self.process.status, &self.owned);
        let setbacks = status.setbacks();
        if owned.setbacks.replace(setbacks) != setbacks {
            owned.model.replace(owned.fallback.borrow().clone());
        }
        owned.model.borrow_mut()
    }

    /// A change is on its way.
    fn attempt(&self, change: impl Fn(&mut FileModel)) {
        change(&mut self.model());
        change(&mut self.owned.fallback.borrow_mut());
    }

    /// Awaits an `fsync` of the file or a directory.
    async fn sync(&self, path: &str, fsync: impl Future<Output = Result<(), Errno>>) -> Result<(), Errno> {
        let setbacks = self.process.status.setbacks();
        let result = fsync.await;
        self.is_loss_reported.set(self.process.status.note_fsync(path, setbacks, result));
        result
    }

    async fn visit(&self) -> Result<(), Errno> {
        let Process { env, kernel, caller, .. } = &self.process;
        let file = self.open().await?;
        let mut result = Ok(());
        while result.is_ok() && self.process.is_wanted() && !env.chance(200) {
            result = self.step(&file).await;
            self.process.think().await;
        }
        kernel.close(*caller, file).await;
        if !env.chance(80) {
            return result;
        }
        let unlinked = kernel.unlink(*caller, &self.path).await;
        if self.process.status.refuses_name(unlinked) { result } else { unlinked }
    }

    async fn open(&self) -> Result<File, Errno> {
        let (Process { kernel, caller, status, .. }, owned) = (&self.process, &self.owned);
        let file = match kernel.open(*caller, &self.path, libc::O_RDWR).await {
            Err(Errno::ENOENT) => {
                // The file is gone for good only when its removal is committed.
                if status.is_full && owned.inode.get().is_some() {
                    self.sync("", kernel.fsync_directory(*caller, "")).await?;
                    if status.losses() > self.losses.get() {
                        return Err(Errno::EIO);
                    }
                }
                owned.inodes.borrow_mut().extend(owned.inode.take().map(|inode| (inode, true)));
                owned.model.replace(FileModel::empty());
                owned.fallback.replace(FileModel::empty());
                match kernel.mkdir(*caller, &self.path.directory).await {
                    Ok(()) | Err(Errno::EEXIST) => kernel.create(*caller, &self.path, 0o600).await?,
                    Err(errno) => return Err(errno),
                }
            }
            opened => opened?,
        };
        let inode = InodeId(file.last_stat().inode);
        owned.inode.set(Some(inode));
        owned.inodes.borrow_mut().insert(inode, false);
        Ok(file)
    }

    fn check(&self, checked: Result<(), String>) {
        let env = &self.process.env;
        env.exercise(Invariant::SyncedDataSurvives, env.trusts_only_syncs.get());
        if let Err(details) = checked {
            self.process.fail(
                Invariant::SyncedDataSurvives,
                &format!("in file {:?} {details}", self.owned.inode.get()),
            );
        }
    }

    /// Ends the visit if a full mount has lost its session: the last result may rest on work that it has dropped.
    fn check_session(&self) -> Result<(), Errno> {
        let status = &self.process.status;
        if status.is_full && status.losses() > self.losses.get() { Err(Errno::EIO) } else { Ok(()) }
    }

    async fn step(&self, file: &File) -> Result<(), Errno> {
        let Process { env, kernel, caller, .. } = &self.process;
        let size = kernel.fstat(*caller, file).await?.size;
        self.check_session()?;
        self.check(self.model().shown(size, env.trusts_only_syncs.get()));
        let all: Vec<Block> = blocks().collect();
        let (below, beyond) = all.split_at(all.partition_point(|block| end_of(*block) <= size));
        let block = env.pick(&all);
        match env.below(100) {
            0..4 => self.truncate(file, 0).await,
            4..25 => self.truncate(file, end_of(block)).await,
            25..50 => self.read(file, below).await,
            50..65 if !beyond.is_empty() => {
                let (mut end, chunk) = (size, beyond[0].object);
                for block in beyond.iter().filter(|block| block.object == chunk) {
                    // The gap before a chunk's first block is too large to be written.
                    let gap = Some(start_of(*block) - end).filter(|gap| *gap < 1 << 16);
                    self.write(file, *block, gap, end).await?;
                    end = end_of(*block);
                }
                Ok(())
            }
            _ => self.write(file, block, None, size).await,
        }
    }

    async fn truncate(&self, file: &File, size: u64) -> Result<(), Errno> {
        self.attempt(|model| model.may_resize(size));
        self.process.kernel.ftruncate(self.process.caller, file, size).await?;
        self.check_session()?;
        self.model().resized(size);
        Ok(())
    }

    async fn read(&self, file: &File, blocks: &[Block]) -> Result<(), Errno> {
        let Process { env, kernel, caller, status } = &self.process;
        let losses = status.losses();
        for block in blocks {
            let bytes = kernel.pread(*caller, file, start_of(*block), block.place().1.into()).await?;
            // The end of a session may have changed the size.
            if status.losses() == losses {
                let found = |number| self.model().found(*block, number, env.trusts_only_syncs.get());
                self.check(block.number_in(&bytes).and_then(found));
            }
        }
        Ok(())
    }

    /// Writes a block of a file of `size` bytes; with a `gap`, appends so many zeros and the block.
    async fn write(&self, file: &File, block: Block, gap: Option<u64>, size: u64) -> Result<(), Errno> {
        let Process { env, kernel, caller, .. } = &self.process;
        let number = env.fresh_value();
        self.attempt(|model| model.may_resize(size.max(end_of(block))));
        self.attempt(|model| model.may_write(block, number));
        let data = [&vec![0; gap.unwrap_or(0) as usize][..], &block.filled_with(number)].concat();
        kernel.write(*caller, file, gap.is_none().then(|| start_of(block)), data.into()).await?;
        self.check_session()?;
        self.owned.model.borrow_mut().written(block, number);
        if env.chance(500) {
            self.sync(&self.path.name, kernel.fsync(*caller, file)).await?;
            // Whatever happened to the mount meanwhile: a loss of this write had to be reported.
            let mut model = self.model();
            model.synced(block, number);
            self.owned.fallback.replace(model.clone());
        }
        Ok(())
    }
}
