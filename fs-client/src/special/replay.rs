//! The mount's side of `zabfs inotify`.
//!
//! FUSE has no notification that makes inotify report a creation, a write or a deletion to a directory's watchers: the kernel
//! reports only system calls made on this machine. So a thread *replays* other mounts' changes as such calls, and the mount
//! answers them without changing anything.
//!
//! Such a thread opens a watch with `O_RDWR | O_NOATIME`, and reads records of `+`, `-`, `=` or `!` (compacted), a path and NUL.
//! Before it creates, deletes or touches a name it writes `+`, `-` or `=`, the directory's inode number, `/` and the name, and
//! afterwards anything else. Only between these two writes are its calls not executed.

use super::nodes::Node;
use crate::fs::{Answer, UNCACHED, ZabFs};
use crate::fuse::{Operation, Reply, RequestHeader};
use protocol::coordination::watch::{ChangeKind, Event};
use protocol::{Errno, InodeId};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// The name that a thread is about to create, delete or touch.
#[derive(Clone)]
struct Intent {
    sign: u8,
    directory: InodeId,
    name: Vec<u8>,
}

/// The threads that replay, by the handles of their watches.
#[derive(Default)]
pub(super) struct Replays(RefCell<BTreeMap<u64, (u32, Option<Intent>)>>);

impl Replays {
    pub(super) fn begin(&self, handle: u64, thread: u32) {
        self.0.borrow_mut().insert(handle, (thread, None));
    }

    pub(super) fn end(&self, handle: u64) {
        self.0.borrow_mut().remove(&handle);
    }

    /// A write to a watch. It fails unless the writer's calls are answered here, and so are harmless.
    pub(super) fn announce(&self, handle: u64, thread: u32, text: &[u8]) -> Result<(), Errno> {
        let parse = || {
            let (sign, rest) = text.split_first().filter(|(sign, _)| b"+-=".contains(sign))?;
            let (number, name) = rest.split_at(rest.iter().position(|byte| *byte == b'/')?);
            let directory = InodeId(std::str::from_utf8(number).ok()?.parse().ok()?);
            Some(Intent { sign: *sign, directory, name: name[1..].to_vec() })
        };
        let mut replays = self.0.borrow_mut();
        replays.get_mut(&handle).filter(|(opener, _)| *opener == thread).ok_or(Errno::EPERM)?.1 = parse();
        Ok(())
    }

    fn intent(&self, thread: u32) -> Option<Intent> {
        self.0
            .borrow()
            .values()
            .filter(|(opener, _)| *opener == thread)
            .find_map(|(_, intent)| intent.clone())
    }
}

/// What a thread that replays reads of an event.
pub(super) fn record(event: &Event) -> Vec<u8> {
    let (sign, path): (&[u8], &[u8]) = match event {
        Event::Change(_, ChangeKind::Created, path) => (b"+", path),
        Event::Change(_, ChangeKind::Deleted, path) => (b"-", path),
        Event::Change(_, _, path) => (b"=", path),
        _ => (b"!", b""),
    };
    [sign, path, b"\0"].concat()
}

impl ZabFs {
    pub(crate) fn is_replaying(&self, thread: u32) -> bool {
        self.special.replays.intent(thread).is_some()
    }

    /// The answer to a thread that replays; `None` if the operation changes nothing and is executed as usual.
    pub(crate) async fn replay(
        self: &Rc<Self>,
        request: RequestHeader,
        operation: &Operation,
    ) -> Option<Answer> {
        let intent = self.special.replays.intent(request.pid)?;
        // The kernel looks the name up again before any other use, and finds the real file.
        let stand_in =
            |is_directory| Ok(Reply::Entry(self.special_entry(Node::StandIn(request.unique, is_directory))));
        Some(match operation {
            Operation::Lookup { name } => {
                let is_meant = intent.directory == self.inode(request.node) && intent.name == *name;
                match intent.sign {
                    b'-' if is_meant => stand_in(false),
                    b'+' if is_meant => Err(Errno::ENOENT),
                    _ => return None,
                }
            }
            Operation::MkNod { .. } => stand_in(false),
            Operation::MkDir { .. } => stand_in(true),
            Operation::Unlink { .. } => Ok(Reply::Done),
            Operation::SetAttr(_) => {
                self.attr(request.node).await.map(|attr| Reply::Attributes(attr, UNCACHED))
            }
            _ => return None,
        })
    }
}
