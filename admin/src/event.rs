//! What a procedure tells the program that runs it.

use std::path::Path;

/// Progress of a procedure. The texts are only for display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Something is achieved.
    Done(String),
    /// A dry run has passed its checks. The text says what the command would do.
    Checked(String),
    /// The operator is to do something now.
    Notice(String),
    /// Something is wrong, and the procedure goes on.
    Warning(String),
    /// A background task has failed, and is tried again.
    Failure(String),
    /// The procedure waits for this. It is repeated while that lasts.
    Waiting(String),
    /// So much is left of a drain. It is repeated while that lasts.
    Progress(u64, String),
}

/// The program that runs a procedure.
pub trait Operator {
    /// Shows an event.
    fn report(&self, event: Event);

    /// Whether to use an empty directory of the root file system as a disk.
    fn accepts_root_disk(&self, _path: &Path) -> bool {
        true
    }

    /// Begins to supervise the servers of the machine in `dir`, in this process. A setup without systemd asks for that.
    fn serve(&self, _dir: &Path) {}
}
