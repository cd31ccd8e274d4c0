//! Processes that take turns with a named lock, and append their tokens to a log through its fenced view.

use protocol::Errno;

use super::Tree;
use super::files::{filled, words_of};
use crate::sim::mounts::invariant::Invariant;
use crate::sim::mounts::kernel::PAGE;
use crate::sim::mounts::models::WORD;
use crate::sim::mounts::process::Process;
use crate::sim::mounts::syscalls::{File, Path};

pub(super) const LOG: &str = "log";
const LOCK: &str = "writer";

pub(in crate::sim::mounts) async fn run(process: Process) {
    let Process { env, kernel, status, caller } = &process;
    loop {
        // Rarely: meanwhile the mount's session cannot become stale.
        process.sleep(env.below(30_000)).await;
        let (tree, _active) = process.start_work().await;
        let losses = status.losses();
        let result =
            match kernel.open(*caller, &Path::new(&format!(".zabfs/locks/{LOCK}")), libc::O_RDWR).await {
                Ok(lock) => {
                    let result = hold(&process, tree, &lock).await;
                    kernel.close(*caller, lock).await;
                    result
                }
                Err(errno) => Err(errno),
            };
        match result {
            // The view of a token that has ended does not exist.
            Err(Errno::ENOENT) if status.losses() > losses => {}
            Err(errno) => process.check_error("a call of a lock's holder", errno, losses),
            Ok(()) => {}
        }
    }
}

async fn hold(process: &Process, tree: Tree, lock: &File) -> Result<(), Errno> {
    let Process { kernel, caller, .. } = process;
    let text = kernel.pread(*caller, lock, 0, PAGE).await?;
    let token: u64 = String::from_utf8_lossy(&text).trim().parse().map_err(|_| Errno::EINVAL)?;
    let ordinary = tree.fixed(LOG);
    let fenced = Path::new(&format!(".zabfs/fenced/{LOCK}/{token}/{}/{LOG}", ordinary.directory));
    let log = kernel.open(*caller, &fenced, libc::O_RDWR).await?;
    let result = append(process, &log, &ordinary, token).await;
    kernel.close(*caller, log).await;
    result
}

async fn append(process: &Process, log: &File, ordinary: &Path, token: u64) -> Result<(), Errno> {
    let Process { env, kernel, caller, status } = process;
    let losses = status.losses();
    for _ in 0..3 {
        let before = kernel.stat(*caller, ordinary).await?.size;
        kernel.write(*caller, log, None, filled(1, token)).await?;
        let after = kernel.stat(*caller, ordinary).await?.size;
        let tokens = words_of(&kernel.pread(*caller, log, 0, PAGE).await?);
        if status.losses() > losses {
            break;
        }
        env.exercise(Invariant::ViewsAreFenced, tokens.first() != Some(&token));
        if after < before + WORD || !tokens.is_sorted() {
            let details = format!("the size went from {before} to {after}, and the log has {tokens:?}");
            process.fail(Invariant::ViewsAreFenced, &details);
        }
        process.sleep(env.below(600)).await;
    }
    Ok(())
}
