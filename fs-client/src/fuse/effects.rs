//! Which requests must not be answered EINTR while they go on, unless their caller is known to end.

use super::operation::{LockKind, Operation};
use protocol::InodeId;

/// False only for what changes nothing, or is undone if its caller is gone. A sync or a close uses up a late error.
pub(super) fn has_effect(node: u64, operation: &Operation) -> bool {
    match operation {
        Operation::Open { flags, .. } => *flags as i32 & libc::O_TRUNC != 0 && node < InodeId::LOCAL_BASE,
        // A page fault would end in SIGBUS.
        Operation::Read { lock_owner, .. } => lock_owner.is_none(),
        Operation::SetLock { lock, .. } => lock.lock.kind == LockKind::Unlock,
        Operation::Lookup { .. }
        | Operation::GetAttr { .. }
        | Operation::Statx { .. }
        | Operation::ReadLink
        | Operation::StatFs
        | Operation::GetXattr { .. }
        | Operation::ListXattr { .. }
        | Operation::OpenDir { .. }
        | Operation::ReadDir { .. }
        | Operation::GetLock(_)
        | Operation::Seek { .. }
        | Operation::Poll { .. }
        | Operation::Access { .. } => false,
        _ => true,
    }
}
