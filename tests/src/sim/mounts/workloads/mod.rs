//! What the processes on each mount do.
//!
//! | file | processes |
//! |---|---|
//! | `names` | create, link, rename, unlink, stat and list a few names; keep files open that others unlink |
//! | `files` | write, append to, truncate, chmod, read, stat and map a few files |
//! | `locks` | take turns with `flock` |
//! | `fenced` | take turns with a named lock, and append to a log through its view |
//! | `quota` | fill and empty a directory that has a quota |
//! | `objects` | count with conditional PUTs through the library; share a bucket with mounts |
//! | `gateways` | change an object that is public, downloaded, claimed and about to expire |
//! | `private` | change a tree of their own in bursts, and check it after a lost session; look into other mounts' trees |
//! | `durability` | write, sync, truncate and remove a file of their own, while data servers lose power |

pub(super) mod durability;
pub(super) mod fenced;
pub(super) mod files;
mod gateways;
pub(super) mod locks;
pub(super) mod names;
pub(super) mod objects;
pub(super) mod private;
pub(super) mod quota;

use protocol::Errno;

use super::history::Object;
use super::invariant::Invariant;
use super::models::{CHUNK_WORDS, Op, WORD};
use super::process::{Process, SOON_MS};
use super::syscalls::Path;

/// How much the processes change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// They close their files and make no calls.
    Idle,
    /// Changes are rare, so caches fill.
    Quiet,
    /// This mount changes a lot, and the others look now and then.
    Solo(u32),
    /// Half of all calls are changes.
    Contended,
}

/// Where the words of each shared file begin: one file stays inline, one grows past the inline limit, and one is used on both
/// sides of a chunk boundary.
const FIRST_WORDS: [u64; 3] = [0, protocol::map::INLINE_LIMIT_DEFAULT as u64 / WORD - 4, CHUNK_WORDS - 4];
/// With so many processes in calls, no further one starts: the mount is probably stuck.
const ACTIVE_MAX: u32 = 16;
const FIRST_MODE: u32 = 0o600;

/// The directories and files of one round.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tree {
    number: u64,
    /// How many of the shared files there are.
    files: usize,
}

impl Tree {
    pub(super) fn fixed(self, name: &str) -> Path {
        Path { directory: format!("t{}", self.number), name: name.to_owned() }
    }

    fn file(self, index: usize) -> Path {
        self.fixed(&format!("f{index}"))
    }
}

/// Runs the moment a change has returned on another mount, when a stale cache is most likely to show. It takes all that the
/// kernel would answer by itself, and sometimes asks the daemon too.
pub(super) async fn follow(process: Process, object: Object) {
    let (Some(tree), _active) = (process.env.tree.get(), process.activate()) else { return };
    let asks = process.status.active.get() < ACTIVE_MAX && process.env.chance(300);
    match object {
        Object::Names(index) => names::follow(&process, tree, index, asks).await,
        Object::File(index) => files::follow(&process, tree, index, asks).await,
        Object::Private(owner) => private::visit(&process, owner).await,
        Object::Directory(_) => {}
    }
}

/// Starts when the machine resumes, and takes what the kernel still has when the daemon should have noticed.
pub(super) async fn look_after_suspension(process: Process, lasted_ms: u64) {
    let version = process.kernel.version.get();
    process.sleep(SOON_MS + 10).await;
    // The margin of every timeout covers a shorter one.
    let is_due = lasted_ms > 100 && process.status.has_caught_up(&process.env);
    process.env.exercise(Invariant::SuspensionsAreNoticed, is_due);
    if is_due && let Some(node) = process.kernel.unchanged_since(version) {
        process.fail(Invariant::SuspensionsAreNoticed, &format!("the kernel still has node {node}"));
    }
    let Some(tree) = process.env.tree.get() else { return };
    for index in 0..names::GROUPS {
        names::follow(&process, tree, index, false).await;
    }
    for index in 0..tree.files {
        files::follow(&process, tree, index, false).await;
    }
}

/// Makes the tree of the next round, with files in chunks if `with_chunks`.
pub(super) async fn prepare(process: Process, with_chunks: bool) {
    let _active = process.activate();
    loop {
        let tree = Tree {
            number: process.env.fresh_value(),
            files: if with_chunks { FIRST_WORDS.len() } else { 1 },
        };
        let losses = process.status.losses();
        match make(&process, tree).await {
            // Part of the tree may be lost.
            Ok(_) if process.status.is_full && process.status.losses() > losses => {}
            Ok(changes) => {
                for (object, op) in changes {
                    let call = process.begin(object, "the preparation");
                    call.attempts(op);
                    call.finish(Ok(()));
                }
                process.begin(Object::File(0), "the preparation").synced();
                return process.env.tree.set(Some(tree));
            }
            Err(errno) => process.check_error("the preparation", errno, losses),
        }
        process.sleep(100).await;
    }
}

/// Returns the changes that the histories begin with.
async fn make(process: &Process, tree: Tree) -> Result<Vec<(Object, Op)>, Errno> {
    let Process { kernel, caller, .. } = process;
    let mut changes = names::make(process, tree).await?;
    for (index, first) in FIRST_WORDS.into_iter().enumerate().take(tree.files) {
        changes.extend([Op::Truncate(first + 2), Op::Chmod(FIRST_MODE)].map(|op| (Object::File(index), op)));
    }
    kernel.mkdir(*caller, &tree.file(0).directory).await?;
    let files = (0..tree.files).map(|index| (tree.file(index), FIRST_WORDS[index] + 2));
    for (path, words) in files.chain([(tree.fixed(locks::NAME), 0), (tree.fixed(fenced::LOG), 0)]) {
        let file = kernel.create(*caller, &path, FIRST_MODE).await?;
        let truncated = kernel.ftruncate(*caller, &file, words * WORD).await;
        kernel.close(*caller, file).await;
        truncated?;
    }
    if process.status.is_full {
        kernel.fsync_directory(*caller, &tree.file(0).directory).await?;
    }
    Ok(changes)
}
