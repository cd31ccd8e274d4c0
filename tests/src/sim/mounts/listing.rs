//! Decodes the replies to READDIR and READDIRPLUS, which the client builds in the kernel's format.

#![allow(clippy::host_endian_bytes, reason = "FUSE uses the machine's byte order")]

use std::time::Duration;

use fs_client::fuse::Reply;
use fs_client::fuse::encode::encode;
use protocol::Timestamp;

use super::kernel::{Found, Stat};

/// Of `struct fuse_entry_out` and `struct fuse_dirent`.
const ENTRY_BYTES: usize = 128;
const DIRENT_BYTES: usize = 24;

pub(super) struct Listed {
    pub(super) name: String,
    pub(super) inode: u64,
    pub(super) offset: u64,
    pub(super) found: Option<Found>,
}

pub(super) fn parse(reply: Reply, plus: bool) -> Vec<Listed> {
    let bytes = encode(reply, 0, 0).parts.concat();
    let (mut rest, mut entries) = (bytes.as_slice(), Vec::new());
    while !rest.is_empty() {
        let (entry, dirent) = rest.split_at(if plus { ENTRY_BYTES } else { 0 });
        let end = DIRENT_BYTES + u32_at(dirent, 16) as usize;
        entries.push(Listed {
            name: String::from_utf8_lossy(&dirent[DIRENT_BYTES..end]).into_owned(),
            inode: u64_at(dirent, 0),
            offset: u64_at(dirent, 8),
            found: plus.then(|| found(entry)).filter(|found| found.node != 0),
        });
        rest = &dirent[end.next_multiple_of(8)..];
    }
    entries
}

fn found(entry: &[u8]) -> Found {
    let stat = Stat {
        inode: u64_at(entry, 40),
        size: u64_at(entry, 48),
        mtime: Timestamp { seconds: u64_at(entry, 72) as i64, nanoseconds: u32_at(entry, 92) },
        ctime: Timestamp { seconds: u64_at(entry, 80) as i64, nanoseconds: u32_at(entry, 96) },
        mode: u32_at(entry, 100) & 0o7777,
        nlink: u32_at(entry, 104),
        uid: u32_at(entry, 108),
        gid: u32_at(entry, 112),
    };
    Found {
        node: u64_at(entry, 0),
        stat,
        entry_valid: Duration::new(u64_at(entry, 16), u32_at(entry, 32)),
        attr_valid: Duration::new(u64_at(entry, 24), u32_at(entry, 36)),
    }
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_ne_bytes(*bytes[at..].first_chunk().expect("a whole entry"))
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_ne_bytes(*bytes[at..].first_chunk().expect("a whole entry"))
}
