//! A way to a directory through a fenced view, for the workloads that need the kernel's second inode of a file.

use protocol::Errno;

use super::kernel::PAGE;
use super::process::Process;
use super::syscalls::{File, Path};

/// A named lock that is held, and the path below its view.
pub(super) struct View {
    lock: File,
    pub(super) path: Path,
}

impl View {
    pub(super) async fn enter(process: &Process, path: &Path) -> Result<Self, Errno> {
        let (Process { kernel, caller, .. }, name) = (process, &path.directory);
        let lock = kernel.open(*caller, &Path::new(&format!(".zabfs/locks/{name}")), libc::O_RDWR).await?;
        match kernel.pread(*caller, &lock, 0, PAGE).await {
            Ok(text) => {
                let token = String::from_utf8_lossy(&text);
                let directory = format!(".zabfs/fenced/{name}/{}/{name}", token.trim());
                Ok(Self { lock, path: Path { directory, name: path.name.clone() } })
            }
            Err(errno) => {
                kernel.close(*caller, lock).await;
                Err(errno)
            }
        }
    }

    pub(super) async fn leave(self, process: &Process) {
        process.kernel.close(process.caller, self.lock).await;
    }
}
