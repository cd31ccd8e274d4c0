//! Processes that take turns with an exclusive `flock`.

use fs_client::fuse::operation::LockKind;
use protocol::Errno;

use crate::sim::mounts::invariant::Invariant;
use crate::sim::mounts::process::Process;

pub(super) const NAME: &str = "lock";

pub(in crate::sim::mounts) async fn run(process: Process) {
    let Process { env, kernel, status, caller } = &process;
    loop {
        process.sleep(env.below(8_000)).await;
        let (tree, _active) = process.start_work().await;
        let losses = status.losses();
        let file = match kernel.open(*caller, &tree.fixed(NAME), libc::O_RDONLY).await {
            Ok(file) => file,
            Err(errno) => {
                process.check_error("open", errno, losses);
                continue;
            }
        };
        for _ in 0..=env.below(3) {
            match kernel.flock(*caller, &file, LockKind::Write, env.chance(500)).await {
                Ok(()) if status.losses() == losses => hold(&process).await,
                Err(Errno::EAGAIN) => env.exercise(Invariant::LocksExclude, true),
                Ok(()) => {}
                Err(errno) => process.check_error("flock", errno, losses),
            }
            // Otherwise closing releases it.
            if env.chance(300) || kernel.flock(*caller, &file, LockKind::Unlock, false).await.is_err() {
                break;
            }
        }
        kernel.close(*caller, file).await;
    }
}

async fn hold(process: &Process) {
    let Process { env, kernel, status, caller } = process;
    let Some(session) = status.session.get() else { return };
    {
        let history = &mut *env.history.borrow_mut();
        let lives = |session| !history.ended.contains_key(session);
        let other = history.lock_holders.values().find(|(_, other)| lives(other));
        if let Some((mount, other)) = other.filter(|_| lives(&session)) {
            process.fail(
                Invariant::LocksExclude,
                &format!("session {session} got the lock that {other} of mount {mount} holds"),
            );
        }
        history.lock_holders.insert(caller.pid, (kernel.mount, session));
    }
    process.sleep(env.below(1_000)).await;
    env.history.borrow_mut().lock_holders.remove(&caller.pid);
}
