//! Processes that share a few names in two directories.

use std::cell::Cell;

use protocol::Errno;

use super::Tree;
use crate::sim::mounts::history::Object;
use crate::sim::mounts::invariant::Invariant;
use crate::sim::mounts::kernel::{Caller, Stat};
use crate::sim::mounts::models::{NAMES, Op, Tag};
use crate::sim::mounts::process::{Process, Syscall};
use crate::sim::mounts::syscalls::Path;

fn directory_of(name: usize) -> usize {
    name % 2
}

fn path(tree: Tree, name: usize) -> Path {
    Path { directory: tree.directory(directory_of(name)), name: format!("n{name}") }
}

fn any_name(process: &Process) -> usize {
    process.env.below(NAMES as u64) as usize
}

fn tag(process: &Process, stat: Stat) -> Tag {
    process.env.history.borrow_mut().tags.insert(stat.inode, stat.gid);
    stat.gid
}

/// Changes and looks up names.
pub(in crate::sim::mounts) async fn run(process: Process) {
    loop {
        let (tree, _active) = process.start_work().await;
        let (name, other) = (any_name(&process), any_name(&process));
        match (process.wants_change(), process.env.below(100)) {
            (true, 0..35) => create(&process, tree, name).await,
            (true, 35..55) => unlink(&process, tree, name).await,
            (true, 55..85) => rename(&process, tree, name, other).await,
            (true, _) => link(&process, tree, name, other).await,
            (false, 0..10) => list(&process, tree, directory_of(name)).await,
            (false, 10..20) => stat_directory(&process, tree, directory_of(name)).await,
            (false, 20..22) => process.kernel.shrink(),
            (false, _) => stat(&process, tree, name).await,
        }
    }
}

/// Ends a call for which `name` had to exist.
fn finish_on_existing(call: Syscall<'_>, name: usize, result: Result<(), Errno>) {
    if result == Err(Errno::ENOENT) {
        call.refused();
        call.saw(Op::Resolved(name, 0), call.invoked);
        call.finish(Ok(()));
    } else {
        call.finish(result);
    }
}

/// Ends a call for which `name` had to be free.
fn finish_on_free(call: Syscall<'_>, name: usize, result: Result<(), Errno>) {
    if result == Err(Errno::EEXIST) {
        call.refused();
        call.saw(Op::Exists(name), call.invoked);
        call.finish(Ok(()));
    } else {
        call.finish(result);
    }
}

async fn create(process: &Process, tree: Tree, name: usize) {
    let caller = Caller { gid: process.env.fresh_value() as Tag, ..process.caller };
    let call = process.begin(Object::Names, "create");
    call.attempts(Op::Create(name, caller.gid));
    call.will_change_mtime(Object::Directory(directory_of(name)));
    let created = process.kernel.create(caller, &path(tree, name), 0o644).await;
    finish_on_free(call, name, created.as_ref().map(drop).map_err(|errno| *errno));
    if let Ok(file) = created {
        tag(process, file.last_stat());
        process.kernel.close(caller, file).await;
    }
}

async fn unlink(process: &Process, tree: Tree, name: usize) {
    let call = process.begin(Object::Names, "unlink");
    call.attempts(Op::Unlink(name));
    call.will_change_mtime(Object::Directory(directory_of(name)));
    let result = process.kernel.unlink(process.caller, &path(tree, name)).await;
    finish_on_existing(call, name, result);
}

async fn rename(process: &Process, tree: Tree, from: usize, to: usize) {
    let call = process.begin(Object::Names, "rename");
    call.attempts(Op::Rename(from, to));
    let result = process.kernel.rename(process.caller, &path(tree, from), &path(tree, to)).await;
    if let Ok(Some(stat)) = result {
        call.refused();
        [from, to]
            .into_iter()
            .for_each(|name| call.saw(Op::Resolved(name, tag(process, stat)), call.names_since));
    }
    finish_on_existing(call, from, result.map(drop));
}

/// The kernel resolves the old name first, so that is a step of its own.
async fn link(process: &Process, tree: Tree, from: usize, to: usize) {
    let (call, source) = (process.begin(Object::Names, "link"), Cell::new(None));
    call.will_change_mtime(Object::Directory(directory_of(to)));
    let resolved = |stat: Option<Stat>| {
        source.set(stat.map(|stat| tag(process, stat)));
        call.refused();
        if let Some(tag) = source.get() {
            call.saw(Op::Resolved(from, tag), call.names_since);
            call.attempts(Op::Link(to, tag));
        }
    };
    let result = process.kernel.link(process.caller, &path(tree, from), &path(tree, to), resolved).await;
    match (result, source.get()) {
        (Err(Errno::ENOENT | Errno::ESTALE), Some(tag)) => {
            call.refused();
            call.saw(Op::LinkCount(tag, 0), call.invoked);
            call.finish(Ok(()));
        }
        (Err(Errno::EEXIST), _) => finish_on_free(call, to, result),
        _ => finish_on_existing(call, from, result),
    }
}

async fn stat(process: &Process, tree: Tree, name: usize) {
    let call = process.begin(Object::Names, "stat");
    let result = process.kernel.stat(process.caller, &path(tree, name)).await;
    if let Ok(stat) = result {
        call.saw(Op::Resolved(name, tag(process, stat)), call.names_since);
        call.saw(Op::LinkCount(stat.gid, stat.nlink), call.names_since);
    }
    finish_on_existing(call, name, result.map(drop));
}

async fn stat_directory(process: &Process, tree: Tree, index: usize) {
    let call = process.begin(Object::Names, "stat of a directory");
    let result = process.kernel.stat_directory(process.caller, &tree.directory(index)).await;
    let result =
        result.map(|stat| call.saw_mtime(Object::Directory(index), stat.mtime, call.attributes_since));
    call.finish(result);
}

/// A listing is not atomic: each name is an observation of its own.
async fn list(process: &Process, tree: Tree, index: usize) {
    let call = process.begin(Object::Names, "readdir");
    let result = process.kernel.list(process.caller, &tree.directory(index), process.env.chance(600)).await;
    if let Ok(entries) = &result {
        for name in (0..NAMES).filter(|name| directory_of(*name) == index) {
            let tag = match entries.iter().find(|(listed, _)| *listed == path(tree, name).name) {
                Some((_, inode)) => process.env.history.borrow().tags.get(inode).copied(),
                None => Some(0),
            };
            call.saw(tag.map_or(Op::Exists(name), |tag| Op::Resolved(name, tag)), call.invoked);
        }
    }
    call.finish(result.map(drop));
}

/// Opens a file, and reads it when others have had time to unlink it.
pub(in crate::sim::mounts) async fn keep_open(process: Process) {
    let Process { env, kernel, status, caller } = &process;
    loop {
        let (tree, _active) = process.start_work().await;
        let (name, losses) = (any_name(&process), status.losses());
        let call = process.begin(Object::Names, "open");
        let opened = kernel.open(*caller, &path(tree, name), libc::O_RDONLY).await;
        if let Ok(file) = &opened {
            call.saw(Op::Resolved(name, tag(&process, file.last_stat())), call.names_since);
        }
        finish_on_existing(call, name, opened.as_ref().map(drop).map_err(|errno| *errno));
        let Ok(file) = opened else { continue };
        process.sleep(env.below(env.pick(&[100, 2_000, 8_000]))).await;
        let call = process.begin(Object::Names, "fstat");
        let read = kernel.pread(*caller, &file, 0, 8).await;
        match read.and(kernel.fstat(*caller, &file).await) {
            Ok(stat) => {
                env.counts.borrow_mut().orphan_reads += u64::from(stat.nlink == 0);
                call.saw(Op::LinkCount(stat.gid, stat.nlink), call.names_since);
            }
            Err(_) if status.losses() > losses => {}
            Err(errno) => {
                process.fail(
                    Invariant::OpenFilesSurvive,
                    &format!("{errno:?} for inode {}", file.last_stat().inode),
                );
            }
        }
        call.finish(Ok(()));
        kernel.close(*caller, file).await;
    }
}
