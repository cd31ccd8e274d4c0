//! The processes that change the tree. They take turns, so its states have one order. After a doubt one of them reads it anew.

use std::rc::Rc;

use protocol::Errno;

use super::model::{Change, FIXED, Model, XATTR, is_file};
use super::reader::read_tree;
use super::{Album, Run, Turn};
use crate::sim::mounts::process::Process;
use crate::sim::mounts::syscalls::Path;

/// Forgets the run unless its change ends well.
struct Doubt<'a>(&'a Album);

impl Drop for Doubt<'_> {
    fn drop(&mut self) {
        if let Some(run) = self.0.run.borrow_mut().take_if(|run| run.is_changing.get()) {
            self.0.doubted.replace(Some(run));
        }
    }
}

pub(in crate::sim::mounts) async fn write(process: Process, album: Rc<Album>) {
    let env = &process.env;
    loop {
        let (_, _active) = process.start_work().await;
        let Some(_turn) =
            (album.is_open.get() && !album.is_restoring()).then(|| Turn::take(&album.is_written)).flatten()
        else {
            continue;
        };
        let (_doubt, losses) = (Doubt(&album), process.status.losses());
        let run = album.run.borrow().clone().filter(|run| run.holds(env));
        let result = match run {
            Some(run) => change_some(&process, &run).await,
            None => learn(&process, &album).await,
        };
        // Another mount may have lost the change that this one rests on.
        let is_explained = album.run.borrow().as_ref().is_none_or(|run| !run.holds(env));
        if let Some(errno) = result.err().filter(|errno| !is_explained && *errno != Errno::EAGAIN) {
            process.check_error("a change of a tree with snapshots", errno, losses);
        }
    }
}

async fn learn(process: &Process, album: &Album) -> Result<(), Errno> {
    let (Process { env, kernel, caller, .. }, old) = (process, album.run.take());
    // A change of a lost session may land until that has ended.
    let is_unsettled =
        |run: &Run| run.mounts.borrow().values().any(|(status, ..)| status.has_lingering_session(env));
    let old = old.or_else(|| album.doubted.take());
    if old.as_deref().is_some_and(is_unsettled) {
        album.doubted.replace(old);
        return Ok(());
    }
    let run = Run {
        states: Default::default(),
        is_changing: false.into(),
        has_returned: false.into(),
        inodes: Default::default(),
        power_losses: env.power_losses.get(),
        mounts: Default::default(),
    };
    run.join(process);
    let run = Rc::new(run);
    album.doubted.replace(Some(run.clone()));
    for directory in FIXED {
        kernel
            .mkdir(*caller, directory)
            .await
            .or_else(|errno| if errno == Errno::EEXIST { Ok(()) } else { Err(errno) })?;
    }
    let mut model = read_tree(process, FIXED[0]).await?;
    model.names.insert(FIXED[0].to_owned(), 0);
    // Far from the values that new files are numbered with.
    let number = |inode: u64| inode | 1 << 60;
    run.inodes.replace(model.names.values().map(|inode| (number(*inode), *inode)).collect());
    let names = model.names.into_iter().map(|(path, inode)| (path, number(inode))).collect();
    let files = model.files.into_iter().map(|(inode, file)| (number(inode), file)).collect();
    run.states.borrow_mut().push(Model { names, files });
    album.run.replace(Some(run));
    Ok(())
}

async fn change_some(process: &Process, run: &Run) -> Result<(), Errno> {
    let env = &process.env;
    run.join(process);
    while run.holds(env) && process.is_wanted() && !env.chance(150) {
        let mut model = run.states.borrow().last().cloned().unwrap_or_default();
        let Some(change) = model.choose(env) else { continue };
        env.log(|| format!("mount {} changes the album: {change:?}", process.kernel.mount));
        model.apply(&change);
        run.states.borrow_mut().push(model.clone());
        run.is_changing.set(true);
        run.has_returned.set(false);
        let result = make(process, run, &model, &change).await;
        let is_naming = matches!(change, Change::Link(..) | Change::Rename(..) | Change::Remove(_));
        if is_naming && process.status.refuses_name(result) {
            return Ok(());
        }
        result?;
        run.is_changing.set(false);
        process.sleep(env.below(env.pick(&[2, 30, 200]))).await;
    }
    Ok(())
}

/// EAGAIN if the kernel had an old name.
async fn make(process: &Process, run: &Run, model: &Model, change: &Change) -> Result<(), Errno> {
    let Process { kernel, caller, .. } = process;
    let path = match change {
        Change::Make(path, number) => {
            let inode = if is_file(path) {
                let file = kernel.create(*caller, &Path::new(path), 0o600).await?;
                let inode = file.last_stat().inode;
                kernel.checked_close(*caller, file).await.map(|()| inode)?
            } else {
                kernel.mkdir(*caller, path).await?;
                kernel.stat(*caller, &Path::new(path)).await?.inode
            };
            run.inodes.borrow_mut().insert(*number, inode);
            return Ok(());
        }
        Change::Link(from, to) => return kernel.link(*caller, &Path::new(from), &Path::new(to), drop).await,
        Change::Rename(from, to) => {
            return kernel
                .rename(*caller, &Path::new(from), &Path::new(to))
                .await?
                .map_or(Ok(()), |_| Err(Errno::EAGAIN));
        }
        Change::Remove(path) if is_file(path) => return kernel.unlink(*caller, &Path::new(path)).await,
        Change::Remove(path) => return kernel.rmdir(*caller, &Path::new(path)).await,
        Change::Chmod(path, mode) => return kernel.chmod(*caller, &Path::new(path), *mode).await,
        Change::Xattr(path, _)
        | Change::Write { path, .. }
        | Change::Truncate(path, _)
        | Change::Punch(path, ..) => path,
    };
    let file = kernel.open(*caller, &Path::new(path), libc::O_RDWR).await?;
    let is_meant = run.inodes.borrow().get(&model.names[path]) == Some(&file.last_stat().inode);
    let result = match change {
        _ if !is_meant => Err(Errno::EAGAIN),
        Change::Xattr(_, value) => {
            kernel.fsetxattr(*caller, &file, XATTR, value.to_le_bytes().to_vec().into()).await
        }
        Change::Write { offset, words, value, .. } => {
            kernel
                .write(*caller, &file, Some(*offset), value.to_le_bytes().repeat(*words as usize).into())
                .await
        }
        Change::Truncate(_, size) => kernel.ftruncate(*caller, &file, *size).await,
        Change::Punch(_, offset, length) => kernel.punch(*caller, &file, *offset, *length).await,
        _ => Ok(()),
    };
    // A close drains the buffer, which a snapshot has to do otherwise.
    run.has_returned.set(result.is_ok());
    process.sleep(process.env.pick(&[0, 0, 100])).await;
    result.and(kernel.checked_close(*caller, file).await)
}
