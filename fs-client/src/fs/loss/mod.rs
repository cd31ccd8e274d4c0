//! What a mount does when deferred work is dropped with its session (`cache=full`).
//!
//! That work is never sent again, which would defeat fencing. Programs go on believing in it, and their later changes may
//! build on it, as `rm -r a` does on `cp -r a b`. So the mount *stops*: it refuses changes and syncs until somebody resumes it.
//!
//! | module | job |
//! |---|---|
//! | `remains` | what is left of the work, as files and a list |
//! | `rescue` | saving that on the local disk |
//! | `removals` | the lesser protection of `-o errors=continue` |

mod remains;
mod removals;
mod rescue;

use super::ZabFs;
use super::fence::Effect;
use crate::core::behind::Dropped;
use crate::fuse::Operation;
use crate::mount_options::ErrorMode;
use protocol::presence::Stop;
use protocol::text::escape_word;
use protocol::{Errno, mutant};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::rc::Rc;
use tokio::task::JoinHandle;

#[derive(Default)]
pub(super) struct Losses {
    pub(super) mode: Cell<ErrorMode>,
    /// Where remains are saved, the first that works. Without any they are not.
    directories: RefCell<Vec<PathBuf>>,
    /// Those that may be running.
    rescues: RefCell<Vec<JoinHandle<()>>>,
    removals: removals::Removals,
}

impl ZabFs {
    pub(crate) fn set_rescue_directories(&self, directories: Vec<PathBuf>) {
        self.losses.directories.replace(directories);
    }

    /// The session is lost, and with it these changes and everything that is buffered.
    pub(super) fn lose_work(self: &Rc<Self>, dropped: Dropped) {
        let inodes: BTreeSet<_> = dropped.inodes.iter().map(|unsent| unsent.inode).collect();
        let written: BTreeSet<_> =
            dropped.inodes.iter().filter(|unsent| unsent.lacks_bytes).map(|unsent| unsent.inode).collect();
        for file in
            self.handles.files().iter().filter(|file| file.may_write() && written.contains(&file.inode()))
        {
            file.late_error.set(Some(Errno::EIO));
            if file.dirty.get() && !mutant!("lost-writes-are-not-reported") {
                file.lose_writes();
            }
        }
        for directory in self.handles.directories().iter().filter(|open| inodes.contains(&open.inode)) {
            directory.has_lost.set(true);
        }
        let count = inodes.len();
        if !mutant!("lost-changes-are-not-reported") {
            self.note_losses(inodes);
        }
        let consequence = match self.losses.mode.get() {
            ErrorMode::RemountRo if !mutant!("changes-go-on-after-a-loss") => {
                self.meta.set_presence(Some(Stop::new(None)));
                format!(
                    "changes and fsync fail until 'zabfs resume {}'",
                    escape_word(&self.config.mountpoint)
                )
            }
            _ => {
                self.refuse_removals();
                "fsync and .zabfs/sync say EIO".to_owned()
            }
        };
        tracing::error!(
            "deferred changes of {count} files and directories may be lost with the session; {consequence}"
        );
        self.start_rescue(dropped);
        self.discard_buffers();
    }

    /// Refuses what a stopped mount does not do. A change that passes is checked again before it is sent or deferred.
    pub(super) fn check_running(&self, thread: u32, operation: &Operation) -> Result<(), Errno> {
        if !self.meta.is_stopped() {
            return self.losses.removals.check(thread, operation);
        }
        match operation {
            Operation::Write(write) if !write.from_cache => {
                self.handles.file(write.handle)?.check_change().and(Err(Errno::EROFS))
            }
            Operation::Open { flags, .. } if *flags as i32 & libc::O_ACCMODE != libc::O_RDONLY => {
                Err(Errno::EROFS)
            }
            _ if Effect::of(operation) == Effect::Changes => Err(Errno::EROFS),
            _ => Ok(()),
        }
    }

    /// The last step of every sync: it promises earlier changes too.
    pub(super) fn check_unbroken(&self) -> Result<(), Errno> {
        if self.meta.is_stopped() { Err(Errno::EIO) } else { Ok(()) }
    }

    /// A sync of everything has reported the losses.
    pub(super) fn allow_removals(&self) {
        self.losses.removals.allow();
    }

    /// Somebody knows of the loss, and wants changes to go on.
    pub(crate) fn resume(&self) {
        if self.meta.is_stopped() {
            tracing::warn!("the mount is resumed, and takes changes again");
            self.meta.set_presence(None);
            self.untold.clear();
        }
    }

    /// A line about a stop; nothing while the mount runs.
    pub(crate) fn stop_text(&self) -> String {
        let line =
            |stop: Stop| format!("STOPPED: this mount has {}\n", stop.describe(&self.config.mountpoint));
        self.meta.stop().map(line).unwrap_or_default()
    }
}
