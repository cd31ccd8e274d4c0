//! The flags of chattr(1), and what else forbids writing a file.
//!
//! The kernel turns `FS_IOC_SETFLAGS` and `FS_IOC_FSSETXATTR` into IOCTL requests after it has checked the caller's
//! privileges. It does not enforce the flags: the metadata leader does, and this mount for writes to chunks.

#![allow(clippy::host_endian_bytes, reason = "the arguments of an ioctl are in this machine's byte order")]

use super::node::Node;
use super::{Answer, ZabFs};
use crate::backoff::Backoff;
use crate::fuse::{Interrupt, Reply};
use protocol::inode_flags::{FLAGS_XATTR, Flags};
use protocol::meta::{WriteOp, XattrMode};
use protocol::{Errno, FileView, InodeId};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::Instant;

const GET_FLAGS: u32 = libc::FS_IOC_GETFLAGS as u32;
const SET_FLAGS: u32 = libc::FS_IOC_SETFLAGS as u32;
/// `FS_IOC_FSGETXATTR` and `FS_IOC_FSSETXATTR`, on a `struct fsxattr` that begins with the flags.
const GET_FSXATTR: u32 = 0x801c_581f;
const SET_FSXATTR: u32 = 0x401c_5820;
const FSXATTR_BYTES: usize = 28;
/// In that struct each of the two flags is one bit lower.
const FSXATTR_SHIFT: u32 = 1;
/// The kernel reports the end of a program after `wait` has returned, so ETXTBSY stands only if it lasts this long.
const EXIT_GRACE: Duration = Duration::from_secs(1);

/// Whether an ioctl changes the inode.
pub(super) fn sets_flags(command: u32) -> bool {
    matches!(command, SET_FLAGS | SET_FSXATTR)
}

fn wanted_flags(command: u32, input: &[u8]) -> Result<Flags, Errno> {
    let (bits, rest) = input.split_first_chunk().ok_or(Errno::EINVAL)?;
    let bits = u32::from_ne_bytes(*bits);
    match command {
        SET_FLAGS => Flags::from_bits(bits),
        // Extent sizes and project ids.
        _ if rest.iter().any(|byte| *byte != 0) || bits.leading_zeros() < FSXATTR_SHIFT => {
            Err(Errno::EOPNOTSUPP)
        }
        _ => Flags::from_bits(bits << FSXATTR_SHIFT),
    }
}

/// Repeats a change for a moment while another mount seems to execute the file.
pub(super) async fn after_exits<T>(change: impl AsyncFn() -> Result<T, Errno>) -> Result<T, Errno> {
    let (until, mut backoff) = (Instant::now() + EXIT_GRACE, Backoff::short());
    loop {
        match change().await {
            Err(Errno::ETXTBSY) if Instant::now() < until => backoff.wait().await,
            result => return result,
        }
    }
}

impl ZabFs {
    pub(super) async fn ioctl(
        self: &Rc<Self>,
        node: u64,
        command: u32,
        (input, output_size): (&[u8], u32),
        caller: &Interrupt,
    ) -> Answer {
        let mut output = match command {
            GET_FLAGS | GET_FSXATTR => {
                let shift = if command == GET_FSXATTR { FSXATTR_SHIFT } else { 0 };
                (self.meta.flags(self.inode(node)).await?.bits() >> shift).to_ne_bytes().to_vec()
            }
            SET_FLAGS | SET_FSXATTR => {
                self.set_flags(node, wanted_flags(command, input)?, caller).await?;
                Vec::new()
            }
            _ => return Err(Errno::ENOTTY),
        };
        output.resize(FSXATTR_BYTES.min(output_size as usize), 0);
        Ok(Reply::Ioctl(0, output.into()))
    }

    async fn set_flags(self: &Rc<Self>, node: u64, flags: Flags, caller: &Interrupt) -> Result<(), Errno> {
        self.check_writable()?;
        let (inode, binding) = (self.inode(node), self.binding());
        // What was written before must not be refused later.
        self.fetch_mapped_pages(node, caller).await?;
        self.outlast_changes(node).await;
        self.settle_inode(inode).await;
        let (name, value) = (FLAGS_XATTR.to_vec(), flags.encode());
        self.meta
            .write_in(binding, WriteOp::Setxattr { inode, name, value, mode: XattrMode::Either })
            .await?;
        self.nodes.get(inode).flags.set(flags);
        Ok(())
    }

    /// Opens a file for writing, unless that is forbidden. `flags` are those of open(2).
    pub(super) async fn open_to_write(
        &self,
        inode: InodeId,
        handle: u64,
        flags: i32,
    ) -> Result<(Option<FileView>, Flags), Errno> {
        let (view, protection) = self.meta.open_to_write(inode, handle).await?;
        let appends = flags & (libc::O_APPEND | libc::O_TRUNC) == libc::O_APPEND;
        let refusal =
            protection.flags.check(appends).err().or(protection.is_running.then_some(Errno::ETXTBSY));
        if let Some(errno) = refusal {
            self.meta.close_file(inode, handle, false).await;
            return Err(errno);
        }
        Ok((view, protection.flags))
    }

    /// Checks a change of an open file's bytes. The leader is asked only if the flags that were seen last forbid it.
    pub(super) async fn check_flags(&self, node: &Node, appends: bool) -> Result<(), Errno> {
        if node.flags.get().check(appends).is_err() {
            node.flags.set(self.meta.flags(node.inode).await?);
        }
        node.flags.get().check(appends)
    }
}
