//! Finding the threads that may be using a file's cached pages. All of it can block.

use super::progress::activity;
use super::{Device, files};
use crate::core::padding::Activity;
use protocol::InodeId;

#[derive(Clone, Copy)]
pub(super) struct Sought {
    pub(super) device: Device,
    pub(super) inode: InodeId,
    /// A process that hides its descriptors counts as having one.
    pub(super) with_hidden: bool,
}

impl Sought {
    /// Those of these processes that have a descriptor. The mount reads none of its files.
    pub(super) fn holders(self, processes: Vec<u32>) -> Vec<u32> {
        let is_holder = |pid: &u32| *pid != std::process::id() && self.is_held(&files::threads(*pid));
        processes.into_iter().filter(is_holder).collect()
    }

    /// As the first of one process's threads shows that has not ended.
    fn is_held(self, threads: &[u32]) -> bool {
        for thread in threads {
            let has_it = files::descriptors(*thread, self.device).iter().any(|(_, open)| *open == self.inode);
            if has_it || activity(*thread) != Activity::Gone {
                return has_it || self.with_hidden && files::is_hidden(*thread);
            }
        }
        false
    }
}

/// Of these processes but the mount, the threads that neither sleep nor have ended.
pub(super) fn awake(processes: impl IntoIterator<Item = u32>) -> Vec<u32> {
    let is_awake = |thread: &u32| matches!(activity(*thread), Activity::Runnable(_) | Activity::AwaitsPage);
    let others = processes.into_iter().filter(|pid| *pid != std::process::id());
    others.flat_map(files::threads).filter(is_awake).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;
    use std::process::{Command, Stdio};

    #[test]
    fn a_child_is_found_while_it_sleeps_and_counts_when_it_wakes() {
        let file = tempfile::tempfile().unwrap();
        let metadata = file.metadata().unwrap();
        let device = (rustix::fs::major(metadata.dev()), rustix::fs::minor(metadata.dev()));
        let mut shell = Command::new("sh");
        shell.args(["-c", "read line; while :; do :; done"]);
        let mut child = shell.stdin(Stdio::piped()).stdout(file.try_clone().unwrap()).spawn().unwrap();
        let awake = |child: u32| awake([child, std::process::id()]);
        while !awake(child.id()).is_empty() {}
        let holders =
            |inode| Sought { device, inode: InodeId(inode), with_hidden: false }.holders(files::all());
        assert!(holders(metadata.ino()).contains(&child.id()) && holders(u64::MAX).is_empty());
        drop(child.stdin.take());
        while awake(child.id()) != [child.id()] {}
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(activity(child.id()), Activity::Gone);
    }
}
