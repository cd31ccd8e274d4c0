//! The processes that read snapshots below `.snap`.

use std::rc::Rc;

use protocol::Errno;

use super::model::{Contents, Model, OFFSETS, XATTR, is_file};
use super::{Album, Shot};
use crate::sim::mounts::invariant::Invariant;
use crate::sim::mounts::models::WORD;
use crate::sim::mounts::process::Process;
use crate::sim::mounts::syscalls::{File, Path};

pub(in crate::sim::mounts) async fn read(process: Process, album: Rc<Album>) {
    let env = &process.env;
    loop {
        let (_, _active) = process.start_work().await;
        let unseen = album.pick(env, |shot| shot.seen.get().is_none() && !shot.is_doomed.get());
        let Some(shot) = unseen.or_else(|| album.pick(env, |_| true)) else { continue };
        let losses = process.status.losses();
        let result = if shot.seen.get().is_none() || env.chance(100) {
            check(&process, &shot).await
        } else {
            linger(&process, &shot).await
        };
        match result {
            Err(Errno::ESTALE | Errno::ENOENT) if shot.is_doomed.get() => {
                env.exercise(Invariant::DeletedSnapshotsAreRightOrStale, true)
            }
            Err(errno) => process.check_error("a read of a snapshot", errno, losses),
            Ok(()) => {}
        }
    }
}

impl Shot {
    fn path(&self) -> String {
        format!("{}/.snap/{}", self.directory, self.snapshot.name)
    }

    fn fail(&self, process: &Process, invariant: Invariant, details: &str) {
        let invariant =
            if self.is_doomed.get() { Invariant::DeletedSnapshotsAreRightOrStale } else { invariant };
        process.fail(invariant, &format!("{} (id {}) {details}", self.path(), self.snapshot.id));
    }
}

/// Reads all of a snapshot.
pub(super) async fn check(process: &Process, shot: &Shot) -> Result<(), Errno> {
    let found = read_tree(process, &shot.path()).await?.view(&shot.path());
    if let Some(seen) = shot.seen.get() {
        process.env.exercise(Invariant::SnapshotsNeverChange, true);
        if *seen != found {
            shot.fail(
                process,
                Invariant::SnapshotsNeverChange,
                &format!("had\n  {seen:?}\nand has\n  {found:?}"),
            );
        }
    }
    process.env.exercise(Invariant::SnapshotsShowOneInstant, !shot.candidates.is_empty());
    if !shot.candidates.is_empty() && !shot.candidates.contains(&found) {
        let candidates: Vec<_> = shot.candidates.iter().map(|view| format!("{view:?}")).collect();
        shot.fail(
            process,
            Invariant::SnapshotsShowOneInstant,
            &format!("has\n  {found:?}\nand none of\n  {}", candidates.join("\n  ")),
        );
    }
    shot.seen.get_or_init(|| found);
    Ok(())
}

/// Keeps a file open for a while, in which its snapshot may go.
async fn linger(process: &Process, shot: &Shot) -> Result<(), Errno> {
    let Process { env, kernel, caller, .. } = process;
    let files: Vec<_> =
        shot.seen.get().into_iter().flatten().filter(|(_, (_, file))| file.size > 0).collect();
    let Some((path, (_, seen))) = (!files.is_empty()).then(|| env.pick(&files)) else { return Ok(()) };
    let file = kernel.open(*caller, &Path::new(&format!("{}/{path}", shot.path())), libc::O_RDONLY).await?;
    let read = async {
        for offset in OFFSETS.into_iter().filter(|offset| *offset < seen.size) {
            let (found, wanted) = (word(process, &file, offset).await?, seen.words.get(&offset).copied());
            if found != wanted {
                shot.fail(
                    process,
                    Invariant::SnapshotsNeverChange,
                    &format!("had {wanted:?} at {offset} of {path}, and has {found:?}"),
                );
            }
            process.sleep(env.below(if process.is_wanted() { 1_000 } else { 1 })).await;
        }
        Ok(())
    };
    let result = read.await;
    kernel.close(*caller, file).await;
    result
}

async fn word(
    Process { kernel, caller, .. }: &Process,
    file: &File,
    offset: u64,
) -> Result<Option<u64>, Errno> {
    let bytes = kernel.pread(*caller, file, offset, WORD).await?;
    Ok(Some(bytes.try_into().map_or(u64::MAX, u64::from_le_bytes)).filter(|word| *word != 0))
}

/// What is below a directory, numbered by inode.
pub(super) async fn read_tree(process: &Process, top: &str) -> Result<Model, Errno> {
    let Process { env, kernel, caller, .. } = process;
    let (mut model, mut directories) = (Model::default(), vec![top.to_owned()]);
    while let Some(directory) = directories.pop() {
        for (name, inode) in kernel.list(*caller, &directory, env.chance(500)).await? {
            let path = format!("{directory}/{name}");
            model.names.insert(path.clone(), inode);
            if !is_file(&path) {
                directories.push(path);
                continue;
            }
            let file = kernel.open(*caller, &Path::new(&path), libc::O_RDONLY).await?;
            let contents = read_file(process, &file).await;
            kernel.close(*caller, file).await;
            model.files.insert(inode, contents?);
        }
    }
    Ok(model)
}

async fn read_file(process: &Process, file: &File) -> Result<Contents, Errno> {
    let stat = process.kernel.fstat(process.caller, file).await?;
    let xattr = match process.kernel.fgetxattr(process.caller, file, XATTR).await {
        Err(Errno::ENODATA) => Vec::new(),
        found => found?,
    };
    let mut contents = Contents { mode: stat.mode & 0o777, size: stat.size, xattr, ..Contents::default() };
    for offset in OFFSETS.into_iter().filter(|offset| *offset < stat.size) {
        contents.words.extend(word(process, file, offset).await?.map(|word| (offset, word)));
    }
    Ok(contents)
}
