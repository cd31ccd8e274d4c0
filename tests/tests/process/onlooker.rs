//! A thread that keeps reading a whole tree through its own mount, so that another mount's leases are recalled at
//! arbitrary moments.

use std::fs::{self, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

/// Between two directory entries, to leave the processors to the test.
const PAUSE: Duration = Duration::from_millis(10);
/// How much of a file is read.
const READ_BYTES: u64 = 64 << 10;
/// What a path may give that is removed or replaced during the walk.
const RACES: [i32; 9] = [
    libc::EACCES,
    libc::EAGAIN,
    libc::EISDIR,
    libc::ELOOP,
    libc::ENAMETOOLONG,
    libc::ENOENT,
    libc::ENOTDIR,
    libc::ENXIO,
    libc::ESTALE,
];

/// The handle of the thread.
#[derive(Debug, Default)]
pub(crate) struct Onlooker {
    is_stopped: AtomicBool,
    failure: OnceLock<String>,
}

impl Onlooker {
    /// Walks the tree at `root` again and again.
    pub(crate) fn start(self: Arc<Self>, root: PathBuf) {
        thread::spawn(move || {
            while !self.is_stopped.load(Ordering::SeqCst) {
                self.visit(&root);
            }
        });
    }

    /// Errors no longer count. It does not wait for the thread, whose mount may hang.
    pub(crate) fn stop(&self) {
        self.is_stopped.store(true, Ordering::SeqCst);
    }

    /// The first error that no race explains.
    pub(crate) fn result(&self) -> anyhow::Result<()> {
        self.failure.get().map_or(Ok(()), |failure| Err(anyhow::anyhow!("on the strict mount, {failure}")))
    }

    fn visit(&self, path: &Path) {
        thread::sleep(PAUSE);
        if let Err(error) = self.read(path)
            && !error.raw_os_error().is_some_and(|errno| RACES.contains(&errno))
            && !self.is_stopped.swap(true, Ordering::SeqCst)
        {
            self.failure.get_or_init(|| format!("{}: {error}", path.display()));
        }
    }

    fn read(&self, path: &Path) -> io::Result<()> {
        let metadata = fs::symlink_metadata(path)?;
        if metadata.is_file() {
            let file =
                OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOFOLLOW).open(path)?;
            io::copy(&mut file.take(READ_BYTES), &mut io::sink())?;
        } else if metadata.is_dir() {
            let entries =
                fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
            entries.iter().for_each(|entry| self.visit(entry));
        }
        Ok(())
    }
}
