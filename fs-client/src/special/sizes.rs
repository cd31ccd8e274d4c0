//! The two sizes of a special file.
//!
//! `sendfile` and `splice` go through the page cache, and end at the kernel's size without a request. So the kernel is given a
//! size that is not 0. Its fills are refused, and the program falls back to `read`. `stat` still shows 0, because many programs
//! read no further than a size: it takes its result from the reply, which the kernel is made to discard.
//!
//! `O_TRUNC` resets the kernel's size. So a file that is opened that way gets a *private* node at every lookup.

use super::nodes::{FIRST, Node};
use crate::fs::ZabFs;
use protocol::coordination::VALUE_BYTES_MAX;
use protocol::{Attr, InodeId};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

/// Appends begin there, so it stays below any likely `ulimit -f`.
const KERNEL_SIZE: u64 = 64 << 10;
const _: () =
    assert!(KERNEL_SIZE > VALUE_BYTES_MAX as u64, "a short fill tells the kernel where a value ends");

/// What `stat` shows, the same for all private nodes of one file.
pub(super) fn inode_number(id: u64, node: &Node) -> InodeId {
    const NUMBERS: u64 = 1 << 48;
    let digest = || BuildHasherDefault::<DefaultHasher>::default().hash_one(node);
    InodeId(if node.is_private() { FIRST + NUMBERS + digest() % NUMBERS } else { id })
}

/// The attributes for a reply that the kernel is to take.
pub(super) fn for_kernel(node: &Node, attr: Attr) -> Attr {
    let size = if node.is_directory() { attr.size } else { KERNEL_SIZE };
    Attr { inode: inode_number(attr.inode.0, node), size, ..attr }
}

impl ZabFs {
    /// The attributes of a file for a GETATTR, in a reply that follows without a wait.
    pub(super) fn for_stat(&self, id: u64, node: &Node, attr: Attr) -> Attr {
        if node.is_private() && !self.special.nodes.borrow_mut().is_as_found(id, &attr) {
            return for_kernel(node, attr);
        }
        self.kernel.invalidate_attributes(id);
        Attr { size: attr.size, ..for_kernel(node, attr) }
    }
}
