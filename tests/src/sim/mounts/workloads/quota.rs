//! Processes that create and remove files in one directory, whose quota is small.

use protocol::Errno;

use crate::sim::mounts::invariant::Invariant;
use crate::sim::mounts::process::Process;
use crate::sim::mounts::syscalls::Path;

/// In the root. The operator makes it.
pub(in crate::sim) const DIRECTORY: &str = "limited";
pub(in crate::sim) const INODES_MAX: u64 = 4;
const NAMES: u64 = 7;

pub(in crate::sim::mounts) async fn run(process: Process) {
    let Process { env, kernel, status, caller } = &process;
    loop {
        process.sleep(env.below(2_000)).await;
        let (_, _active) = process.start_work().await;
        // Each mount has its own names, so no other call races with this one.
        let name = format!("{}-{}", kernel.mount, env.below(NAMES));
        let (path, losses) = (Path { directory: DIRECTORY.to_owned(), name }, status.losses());
        if status.has_lingering_session(env) {
            continue;
        }
        let result = match kernel.create(*caller, &path, 0o644).await {
            Ok(file) => {
                env.below_quota.borrow_mut().insert(path.name.clone());
                let count = env.below_quota.borrow().len() as u64;
                if count > INODES_MAX {
                    process.fail(Invariant::QuotasHold, &format!("there are {count} files"));
                }
                kernel.checked_close(*caller, file).await
            }
            Err(Errno::EEXIST) => {
                env.below_quota.borrow_mut().remove(&path.name);
                let unlinked = kernel.unlink(*caller, &path).await;
                if status.refuses_name(unlinked) { Ok(()) } else { unlinked }
            }
            Err(Errno::EDQUOT) => {
                env.exercise(Invariant::QuotasHold, true);
                Ok(())
            }
            Err(errno) => Err(errno),
        };
        result.unwrap_or_else(|errno| process.check_error("a call below a quota", errno, losses));
    }
}
