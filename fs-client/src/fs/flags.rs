//! The flags of chattr(1).
//!
//! The kernel turns `FS_IOC_SETFLAGS` and `FS_IOC_FSSETXATTR` into IOCTL requests after it has checked the caller's
//! privileges. It does not enforce the flags: the metadata leader does, and the engine for writes to chunks.

#![allow(clippy::host_endian_bytes, reason = "the arguments of an ioctl are in this machine's byte order")]

use super::{Answer, ZabFs};
use crate::callers;
use crate::fuse::{Interrupt, Reply, RequestHeader};
use protocol::Errno;
use protocol::inode_flags::Flags;
use std::rc::Rc;

const GET_FLAGS: u32 = libc::FS_IOC_GETFLAGS as u32;
const SET_FLAGS: u32 = libc::FS_IOC_SETFLAGS as u32;
/// `FS_IOC_FSGETXATTR` and `FS_IOC_FSSETXATTR`, on a `struct fsxattr` that begins with the flags.
const GET_FSXATTR: u32 = 0x801c_581f;
const SET_FSXATTR: u32 = 0x401c_5820;
const FSXATTR_BYTES: usize = 28;
/// In that struct each of the two flags is one bit lower.
const FSXATTR_SHIFT: u32 = 1;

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

impl ZabFs {
    pub(super) async fn ioctl(
        self: &Rc<Self>,
        request @ RequestHeader { node, .. }: RequestHeader,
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
                self.set_flags(request, wanted_flags(command, input)?, caller).await?;
                Vec::new()
            }
            _ => return Err(Errno::ENOTTY),
        };
        output.resize(FSXATTR_BYTES.min(output_size as usize), 0);
        Ok(Reply::Ioctl(0, output.into()))
    }

    async fn set_flags(
        self: &Rc<Self>,
        request: RequestHeader,
        flags: Flags,
        caller: &Interrupt,
    ) -> Result<(), Errno> {
        let (node, change) = (request.node, self.engine.begin(caller)?);
        // The kernel lets an owner set the flags that it has just read. That must not undo another mount's change.
        let is_privileged = self
            .kernel
            .callers()
            .device()
            .and_then(|_| callers::rights::may_change_flags(request.pid, request.uid));
        if !is_privileged.unwrap_or(request.uid == 0) {
            return if self.meta.flags(self.inode(node)).await? == flags {
                Ok(())
            } else {
                Err(Errno::EPERM)
            };
        }
        // What was written before must not be refused later.
        self.fetch_mapped_pages(request, caller).await?;
        self.outlast_changes(node).await;
        self.engine.namespace.set_flags(change, self.inode(node), flags).await
    }
}
