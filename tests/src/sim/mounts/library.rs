//! A machine without a kernel. Its processes make the same calls through the client library, and drop some of their futures.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::time::SystemTime;

use bytes::Bytes;
use fs_client::client::{
    self, Client, Credentials, Lock, LockOptions, Metadata, OpenOptions, SetAttributes, SetXattr,
};
use fs_client::fuse::operation::LockKind;
use protocol::{Errno, Timestamp};

use super::kernel::{Caller, Kernel, Stat};
use super::syscalls::{File, Path};

/// The result of a change whose future was dropped. It has taken effect by now, or never will.
pub(super) const DROPPED: Errno = Errno(libc::ECANCELED);

pub(super) struct Library {
    pub(super) client: Client,
    files: RefCell<BTreeMap<u64, Rc<client::File>>>,
    locks: RefCell<BTreeMap<u64, Lock>>,
    /// The processes that drop futures.
    pub(super) impatient: RefCell<BTreeSet<u32>>,
}

/// One call of a process.
#[derive(Clone, Copy)]
pub(super) struct LibraryCall<'a> {
    library: &'a Library,
    kernel: &'a Kernel,
    caller: Caller,
}

impl Library {
    pub(super) fn new(client: Client) -> Self {
        Self { client, files: RefCell::default(), locks: RefCell::default(), impatient: RefCell::default() }
    }
}

impl Kernel {
    /// `None` on a machine with a mount.
    pub(super) fn library(&self, caller: Caller) -> Option<LibraryCall<'_>> {
        self.library.get().map(|library| LibraryCall { library, kernel: self, caller })
    }
}

fn text(path: &Path) -> String {
    format!("{}/{}", path.directory, path.name)
}

fn stat_of(metadata: Metadata) -> Stat {
    let stamp = |time: SystemTime| {
        let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Timestamp { seconds: since.as_secs() as i64, nanoseconds: since.subsec_nanos() }
    };
    Stat {
        inode: metadata.ino(),
        size: metadata.size(),
        mtime: stamp(metadata.modified()),
        ctime: stamp(metadata.changed()),
        mode: metadata.permissions(),
        nlink: metadata.nlink(),
        uid: metadata.uid(),
        gid: metadata.gid(),
    }
}

impl LibraryCall<'_> {
    async fn run<T>(self, name: &str, call: impl Future<Output = client::Result<T>>) -> Result<T, Errno> {
        let Kernel { env, mount, in_flight, .. } = self.kernel;
        env.counts.borrow_mut().library_calls += 1;
        env.log(|| format!("library {mount} pid {} calls {name}", self.caller.pid));
        in_flight.set(in_flight.get() + 1);
        let result = call.await;
        in_flight.set(in_flight.get() - 1);
        env.log(|| {
            format!("library {mount} pid {} has {:?} from {name}", self.caller.pid, result.as_ref().map(drop))
        });
        result.map_err(|error| Errno(error.errno()))
    }

    /// The result of `call`, unless the process drops its future first.
    async fn unless_dropped<T>(
        self,
        may_drop: bool,
        call: impl Future<Output = client::Result<T>>,
    ) -> client::Result<Option<T>> {
        let (env, call) = (&self.kernel.env, pin!(call));
        if !may_drop || !env.chance(200) {
            return call.await.map(Some);
        }
        tokio::select! {
            biased;
            result = call => result.map(Some),
            () = self.kernel.executor.sleep(env.pick(&[0, 1, 5, 50])) => {
                env.counts.borrow_mut().dropped_futures += 1;
                Ok(None)
            }
        }
    }

    /// Makes a change. If its future is dropped, `later` conflicts with it and so has to wait for it.
    async fn change(
        self,
        name: &str,
        change: impl Future<Output = client::Result<()>>,
        later: impl Future<Output = client::Result<Metadata>>,
    ) -> Result<(), Errno> {
        let may_drop = self.library.impatient.borrow().contains(&self.caller.pid);
        match self.run(name, self.unless_dropped(may_drop, change)).await? {
            Some(()) => Ok(()),
            None => {
                let _ = self.run("stat after a dropped change", later).await;
                Err(DROPPED)
            }
        }
    }

    fn file(self, file: &File) -> Rc<client::File> {
        self.library.files.borrow()[&file.handle].clone()
    }

    async fn opened(self, file: client::File) -> Result<File, Errno> {
        let (stat, handle) =
            (stat_of(self.run("fstat", file.metadata()).await?), self.kernel.env.fresh_value());
        self.library.files.borrow_mut().insert(handle, Rc::new(file));
        Ok(File::without_dentry(handle, stat))
    }

    pub(super) async fn stat(self, path: &Path) -> Result<Stat, Errno> {
        self.run("stat", self.library.client.metadata(text(path))).await.map(stat_of)
    }

    pub(super) async fn fstat(self, file: &File) -> Result<Stat, Errno> {
        self.run("fstat", self.file(file).metadata()).await.map(stat_of)
    }

    pub(super) async fn chmod(self, path: &Path, mode: u32) -> Result<(), Errno> {
        let client = &self.library.client;
        self.change(
            "chmod",
            client.set_attributes(text(path), SetAttributes::new().permissions(mode)),
            client.metadata(text(path)),
        )
        .await
    }

    pub(super) async fn ftruncate(self, file: &File, size: u64) -> Result<(), Errno> {
        let file = self.file(file);
        self.change("ftruncate", file.set_len(size), file.metadata()).await
    }

    pub(super) async fn punch(self, file: &File, offset: u64, length: u64) -> Result<(), Errno> {
        self.run("punch", self.file(file).punch_hole(offset, length)).await
    }

    pub(super) async fn fsetxattr(self, file: &File, name: &str, value: Bytes) -> Result<(), Errno> {
        let file = self.file(file);
        self.change("fsetxattr", file.set_xattr(name, value, SetXattr::Either), file.metadata()).await
    }

    pub(super) async fn fgetxattr(self, file: &File, name: &str) -> Result<Vec<u8>, Errno> {
        self.run("fgetxattr", self.file(file).xattr(name)).await
    }

    pub(super) async fn mkdir(self, path: &str) -> Result<(), Errno> {
        self.run("mkdir", self.library.client.create_dir_with_mode(path, 0o755)).await
    }

    pub(super) async fn create(self, path: &Path, mode: u32) -> Result<File, Errno> {
        let client = self.library.client.with_credentials(Credentials::new(0, self.caller.gid).umask(0));
        let options = OpenOptions::new().read(true).write(true).create_new(true).mode(mode);
        self.opened(self.run("create", client.open(text(path), options)).await?).await
    }

    pub(super) async fn link(
        self,
        from: &Path,
        to: &Path,
        resolved: impl Fn(Option<Stat>),
    ) -> Result<(), Errno> {
        let source = self.open(from, libc::O_RDONLY).await?;
        resolved(Some(source.last_stat()));
        let linked = self.run("link", self.file(&source).link(&self.library.client, text(to))).await;
        self.library.files.borrow_mut().remove(&source.handle);
        linked
    }

    pub(super) async fn unlink(self, path: &Path) -> Result<(), Errno> {
        let client = &self.library.client;
        self.change("unlink", client.remove_file(text(path)), client.metadata(text(path))).await
    }

    pub(super) async fn rmdir(self, path: &Path) -> Result<(), Errno> {
        self.run("rmdir", self.library.client.remove_dir(text(path))).await
    }

    pub(super) async fn rename(self, from: &Path, to: &Path) -> Result<(), Errno> {
        let client = &self.library.client;
        self.change("rename", client.rename(text(from), text(to)), client.metadata(text(to))).await
    }

    pub(super) async fn list(self, directory: &str) -> Result<Vec<(String, u64)>, Errno> {
        let list = async {
            let (mut listing, mut names) =
                (self.library.client.read_dir(format!("/{directory}")).await?, Vec::new());
            while let Some(entry) = listing.next_entry().await? {
                names.push((entry.file_name().to_string_lossy().into_owned(), entry.ino()));
            }
            Ok(names)
        };
        self.run("readdir", list).await
    }

    pub(super) async fn fsync_directory(self, path: &str) -> Result<(), Errno> {
        self.run("fsync of a directory", async {
            self.library.client.open_dir(format!("/{path}")).await?.sync().await
        })
        .await
    }

    pub(super) async fn sync(self) -> Result<(), Errno> {
        self.run("sync", self.library.client.sync_all()).await
    }

    pub(super) async fn open(self, path: &Path, flags: i32) -> Result<File, Errno> {
        let options = OpenOptions::new()
            .read(true)
            .write(flags & libc::O_ACCMODE != libc::O_RDONLY)
            .truncate(flags & libc::O_TRUNC != 0);
        self.opened(self.run("open", self.library.client.open(text(path), options)).await?).await
    }

    pub(super) async fn close(self, file: &File) -> Result<(), Errno> {
        self.library.locks.borrow_mut().remove(&file.handle);
        let file = self.library.files.borrow_mut().remove(&file.handle).and_then(Rc::into_inner);
        self.run("close", file.expect("a process closes a file once, between its calls").close()).await
    }

    pub(super) async fn pread(self, file: &File, offset: u64, size: u64) -> Result<Vec<u8>, Errno> {
        self.run("read", self.file(file).read_at(offset, size as usize)).await.map(Vec::from)
    }

    pub(super) async fn write(self, file: &File, offset: Option<u64>, data: Bytes) -> Result<(), Errno> {
        let file = self.file(file);
        match offset {
            Some(offset) => self.change("write", file.write_at(offset, data), file.metadata()).await,
            None => self.change("append", file.append(data), file.metadata()).await,
        }
    }

    pub(super) async fn fsync(self, file: &File) -> Result<(), Errno> {
        self.run("fsync", self.file(file).sync()).await
    }

    pub(super) async fn flock(self, file: &File, kind: LockKind, wait: bool) -> Result<(), Errno> {
        let (held, open) = (self.library.locks.borrow_mut().remove(&file.handle), self.file(file));
        if let Some(held) = held {
            self.run("unlock", held.unlock()).await?;
        }
        let options = match kind {
            LockKind::Unlock => return Ok(()),
            LockKind::Read => LockOptions::shared(),
            LockKind::Write => LockOptions::exclusive(),
        };
        let may_drop = self.library.impatient.borrow().contains(&self.caller.pid);
        let lock = match wait {
            true => self.run("lock", self.unless_dropped(may_drop, open.lock(options))).await?,
            false => self.run("try_lock", open.try_lock(options)).await?,
        };
        self.library.locks.borrow_mut().insert(file.handle, lock.ok_or(Errno::EAGAIN)?);
        Ok(())
    }
}
