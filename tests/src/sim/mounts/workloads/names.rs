//! Processes that share a few names in two directories.
//!
//! A mount stops giving name timeouts in a directory where a name was recalled, so the processes move on to another group of
//! names every few seconds.

use std::cell::Cell;

use protocol::Errno;

use super::Tree;
use crate::sim::mounts::history::Object;
use crate::sim::mounts::invariant::Invariant;
use crate::sim::mounts::kernel::{Caller, Stat};
use crate::sim::mounts::models::{NAMES, Op, Tag};
use crate::sim::mounts::process::{Process, Syscall};
use crate::sim::mounts::syscalls::Path;

pub(super) const GROUPS: usize = 8;
const GROUP_MS: u64 = 8_000;

/// [`NAMES`] names, which alternate between two directories.
#[derive(Clone, Copy)]
struct Group {
    tree: Tree,
    index: usize,
}

impl Group {
    fn current(process: &Process, tree: Tree) -> Self {
        Self { tree, index: (process.env.time.get() / GROUP_MS) as usize % GROUPS }
    }

    fn names(self) -> Object {
        Object::Names(self.index)
    }

    fn parent(self, name: usize) -> Object {
        Object::Directory(2 * self.index + name % 2)
    }

    fn path(self, name: usize) -> Path {
        Path {
            directory: format!("t{}-{}-{}", self.tree.number, self.index, name % 2),
            name: format!("n{name}"),
        }
    }
}

/// Makes the directories, with a file in each. Returns the changes that the histories begin with.
pub(super) async fn make(process: &Process, tree: Tree) -> Result<Vec<(Object, Op)>, Errno> {
    let mut changes = Vec::new();
    for (group, name) in (0..2 * GROUPS).map(|index| (Group { tree, index: index / 2 }, index % 2)) {
        let (path, caller) = (group.path(name), creator(process));
        process.kernel.mkdir(caller, &path.directory).await?;
        let file = process.kernel.create(caller, &path, 0o644).await?;
        changes.push((group.names(), Op::Create(name, tag(process, file.last_stat()))));
        process.kernel.close(caller, file).await;
    }
    Ok(changes)
}

fn creator(process: &Process) -> Caller {
    Caller { gid: process.env.fresh_value() as Tag, ..process.caller }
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
        let group = Group::current(&process, tree);
        let (name, other) = (any_name(&process), any_name(&process));
        match (process.wants_change(), process.env.below(100)) {
            (true, 0..35) => create(&process, group, name).await,
            (true, 35..55) => unlink(&process, group, name).await,
            (true, 55..85) => rename(&process, group, name, other).await,
            (true, _) => link(&process, group, name, other).await,
            (false, 0..10) => list(&process, group, name).await,
            (false, 10..20) => stat_directory(&process, group, name).await,
            (false, 20..30) => process.kernel.shrink(),
            (false, _) => stat(&process, group, name).await,
        }
    }
}

/// See [`super::follow`].
pub(super) async fn follow(process: &Process, tree: Tree, index: usize, asks: bool) {
    let group = Group { tree, index };
    let call = process.begin(group.names(), "stat");
    for name in 0..NAMES {
        let path = group.path(name);
        if let Some(cached) =
            process.kernel.peek(&path.directory, Some(&path.name)).filter(|cached| cached.has_name)
        {
            call.saw(Op::Resolved(name, cached.stat.gid), call.names_since);
            if cached.has_attributes {
                call.saw(Op::LinkCount(cached.stat.gid, cached.stat.nlink), call.names_since);
            }
        }
        if let Some(cached) =
            process.kernel.peek(&path.directory, None).filter(|cached| cached.has_attributes)
        {
            call.saw_mtime(group.parent(name), cached.stat.mtime, call.attributes_since);
        }
    }
    if asks {
        stat(process, group, any_name(process)).await;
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

async fn create(process: &Process, group: Group, name: usize) {
    let caller = creator(process);
    let call = process.begin(group.names(), "create");
    call.attempts(Op::Create(name, caller.gid));
    call.will_change_mtime(group.parent(name));
    let created = process.kernel.create(caller, &group.path(name), 0o644).await;
    finish_on_free(call, name, created.as_ref().map(drop).map_err(|errno| *errno));
    if let Ok(file) = created {
        tag(process, file.last_stat());
        process.kernel.close(caller, file).await;
    }
}

async fn unlink(process: &Process, group: Group, name: usize) {
    let call = process.begin(group.names(), "unlink");
    call.attempts(Op::Unlink(name));
    call.will_change_mtime(group.parent(name));
    let result = process.kernel.unlink(process.caller, &group.path(name)).await;
    if !process.status.refuses_name(result) {
        finish_on_existing(call, name, result);
    }
}

async fn rename(process: &Process, group: Group, from: usize, to: usize) {
    let call = process.begin(group.names(), "rename");
    call.attempts(Op::Rename(from, to));
    let result = process.kernel.rename(process.caller, &group.path(from), &group.path(to)).await;
    if process.status.refuses_name(result.map(drop)) {
        return;
    }
    // Otherwise the call counts as a rename, also if the kernel has done nothing. So two of them cannot both move one name.
    if let Ok(Some(stat)) = result
        && call.names_since + 2 < call.invoked
    {
        call.refused();
        [from, to]
            .into_iter()
            .for_each(|name| call.saw(Op::Resolved(name, tag(process, stat)), call.names_since));
    }
    finish_on_existing(call, from, result.map(drop));
}

/// The kernel resolves the old name first, so that is a step of its own.
async fn link(process: &Process, group: Group, from: usize, to: usize) {
    let (call, source) = (process.begin(group.names(), "link"), Cell::new(None));
    call.will_change_mtime(group.parent(to));
    let resolved = |stat: Option<Stat>| {
        source.set(stat.map(|stat| tag(process, stat)));
        call.refused();
        if let Some(tag) = source.get() {
            call.saw(Op::Resolved(from, tag), call.names_since);
            call.attempts(Op::Link(to, tag));
        }
    };
    let result = process.kernel.link(process.caller, &group.path(from), &group.path(to), resolved).await;
    match (result, source.get()) {
        _ if process.status.refuses_name(result) => {}
        (Err(Errno::ENOENT | Errno::ESTALE), Some(tag)) => {
            call.refused();
            call.saw(Op::LinkCount(tag, 0), call.invoked);
            call.finish(Ok(()));
        }
        (Err(Errno::EEXIST), _) => finish_on_free(call, to, result),
        _ => finish_on_existing(call, from, result),
    }
}

async fn stat(process: &Process, group: Group, name: usize) {
    let call = process.begin(group.names(), "stat");
    let result = process.kernel.stat(process.caller, &group.path(name)).await;
    if let Ok(stat) = result {
        call.saw(Op::Resolved(name, tag(process, stat)), call.names_since);
        call.saw(Op::LinkCount(stat.gid, stat.nlink), call.names_since);
    }
    finish_on_existing(call, name, result.map(drop));
}

async fn stat_directory(process: &Process, group: Group, sibling: usize) {
    let call = process.begin(group.names(), "stat of a directory");
    let result = process.kernel.stat_directory(process.caller, &group.path(sibling).directory).await;
    let result = result.map(|stat| call.saw_mtime(group.parent(sibling), stat.mtime, call.attributes_since));
    call.finish(result);
}

/// A listing is not atomic: each name is an observation of its own.
async fn list(process: &Process, group: Group, sibling: usize) {
    let call = process.begin(group.names(), "readdir");
    let result =
        process.kernel.list(process.caller, &group.path(sibling).directory, process.env.chance(600)).await;
    if let Ok(entries) = &result {
        for name in (0..NAMES).filter(|name| group.parent(*name) == group.parent(sibling)) {
            let tag = match entries.iter().find(|(listed, _)| *listed == group.path(name).name) {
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
        let group = Group::current(&process, tree);
        let (name, losses) = (any_name(&process), status.losses());
        let call = process.begin(group.names(), "open");
        let opened = kernel.open(*caller, &group.path(name), libc::O_RDONLY).await;
        if let Ok(file) = &opened {
            call.saw(Op::Resolved(name, tag(&process, file.last_stat())), call.names_since);
        }
        finish_on_existing(call, name, opened.as_ref().map(drop).map_err(|errno| *errno));
        let Ok(file) = opened else { continue };
        process.sleep(env.below(env.pick(&[100, 2_000, 8_000]))).await;
        let call = process.begin(group.names(), "fstat");
        let read = kernel.pread(*caller, &file, 0, 8).await;
        match read.and(kernel.fstat(*caller, &file).await) {
            Ok(stat) => {
                env.counts.borrow_mut().orphan_reads += u64::from(stat.nlink == 0);
                env.exercise(Invariant::OpenFilesSurvive, stat.nlink == 0);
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
