//! Processes that create, fill and remove files below one directory, whose quota is small. Each mount has a directory there.

use bytes::Bytes;
use protocol::{Errno, SessionId};

use crate::sim::mounts::invariant::Invariant;
use crate::sim::mounts::process::Process;
use crate::sim::mounts::syscalls::{File, Path};

/// In the root. The operator makes it.
pub(in crate::sim) const DIRECTORY: &str = "limited";
pub(in crate::sim) const INODES_MAX: u64 = 16;
pub(in crate::sim) const BYTES_MAX: u64 = 160 << 10;
const NAMES: u64 = 12;

/// What a file counts for.
#[derive(Clone, Copy, Debug)]
pub(in crate::sim::mounts) struct Charge {
    bytes: u64,
    /// With whose end it may be lost.
    session: Option<SessionId>,
}

pub(in crate::sim::mounts) async fn run(process: Process) {
    let Process { env, kernel, status, .. } = &process;
    // Each mount has its own names, so no other call races with these.
    let directory = format!("{DIRECTORY}/{}", kernel.mount);
    loop {
        process.sleep(env.below(4_000)).await;
        let (tree, _active) = process.start_work().await;
        let losses = status.losses();
        if status.has_lingering_session(env) {
            continue;
        }
        match burst(&process, &directory, tree.files > 1).await {
            Err(Errno::EDQUOT) => env.exercise(Invariant::QuotasHold, true),
            result => {
                result.unwrap_or_else(|errno| process.check_error("a call below a quota", errno, losses))
            }
        }
    }
}

async fn burst(process: &Process, directory: &str, with_chunks: bool) -> Result<(), Errno> {
    let Process { env, kernel, status, caller } = process;
    let losses = status.losses();
    match kernel.mkdir(*caller, directory).await {
        Ok(()) | Err(Errno::EEXIST) => {}
        Err(errno) => return Err(errno),
    }
    for _ in 0..env.pick(&[1, 4, 10]) {
        let path = Path { directory: directory.to_owned(), name: env.below(NAMES).to_string() };
        let (key, session) = (format!("{directory}/{}", path.name), status.session.get());
        match kernel.create(*caller, &path, 0o644).await {
            Ok(file) => {
                let charge = Charge { bytes: 0, session };
                let filled = fill(process, (&key, charge), &file, with_chunks).await;
                let closed = kernel.checked_close(*caller, file).await;
                if closed == Err(Errno::EDQUOT) {
                    process.fail(Invariant::QuotasHold, "close gave EDQUOT");
                }
                closed.and(filled)?;
            }
            Err(Errno::EEXIST) => {
                env.below_quota.borrow_mut().remove(&key);
                let unlinked = kernel.unlink(*caller, &path).await;
                if !status.refuses_name(unlinked) {
                    unlinked?;
                }
            }
            Err(errno) => return Err(errno),
        }
        if status.losses() > losses || !process.is_wanted() {
            break;
        }
    }
    Ok(())
}

async fn fill(
    process: &Process,
    (key, mut charge): (&str, Charge),
    file: &File,
    with_chunks: bool,
) -> Result<(), Errno> {
    let Process { env, kernel, caller, .. } = process;
    note(process, key, charge);
    for _ in 0..env.below(4) {
        let length = env.pick(&[100, 5_000, if with_chunks { 20_000 } else { 5_000 }]);
        kernel.write(*caller, file, None, Bytes::from(vec![1; length])).await?;
        // A full data server may yet refuse what is in chunks.
        charge.bytes += if with_chunks { 0 } else { length as u64 };
        note(process, key, charge);
    }
    Ok(())
}

/// A call has returned. What surely exists has to fit.
fn note(process: &Process, key: &str, charge: Charge) {
    let Process { env, status, .. } = process;
    let mut files = env.below_quota.borrow_mut();
    files.insert(key.to_owned(), Charge { session: charge.session.filter(|_| status.is_full), ..charge });
    if status.is_full && charge.session.is_none() {
        files.remove(key);
    }
    files.retain(|_, charge| {
        charge.session.is_none_or(|session| !env.history.borrow().ended.contains_key(&session))
    });
    let bytes: u64 = files.values().map(|charge| charge.bytes).sum();
    if files.len() as u64 >= INODES_MAX || bytes > BYTES_MAX {
        process.fail(Invariant::QuotasHold, &format!("there are {} files with {bytes} bytes", files.len()));
    }
}
