//! READDIR and READDIRPLUS.
//!
//! The kernel's offset 0 is the start, 1 comes after `.`, 2 after `..`, and the server's cookies follow from there.
//! Names that did not fit wait in the handle for the next call; a call that continues elsewhere (seekdir, rewind)
//! asks anew, and so does one that wants attributes.

use super::handles::Handle;
use super::{Answer, ZabFs};
use crate::core::cache::Listed;
use crate::engine::is_alias;
use crate::fuse::{Directory, DirectoryEntry, Reply, RequestHeader};
use protocol::{Errno, FileKind, InodeId};
use std::rc::Rc;

const AFTER_DOT: u64 = 1;
const AFTER_DOTS: u64 = 2;
/// Bytes of an entry in the kernel's form, about: to ask for no more than an answer takes, and some.
const ENTRY_BYTES_PLAIN: u32 = 32;
const ENTRY_BYTES_PLUS: u32 = 160;

impl ZabFs {
    pub(super) async fn readdir(
        self: &Rc<Self>,
        request: RequestHeader,
        handle: u64,
        offset: u64,
        size: u32,
        plus: bool,
    ) -> Answer {
        let Some(Handle::Directory(open)) = self.handles.get(handle) else { return Err(Errno::EBADF) };
        let (inode, namespace, mut reply) =
            (self.inode(request.node), &self.engine.namespace, Directory::new(size));
        let cursor = namespace.seek(&open.listing, offset.checked_sub(AFTER_DOTS)).await;
        let parent = if inode == self.config.root { inode } else { cursor.parent };
        if offset >= AFTER_DOTS
            || list_dots((self.shown_number(inode), self.shown_number(parent)), offset, plus, &mut reply)
        {
            let limit = size / if plus { ENTRY_BYTES_PLUS } else { ENTRY_BYTES_PLAIN };
            // Old attributes would pass for new ones, and the kernel would cut what was written into mapped files that grew
            // meanwhile.
            namespace
                .list(&open.listing, cursor, (limit, plus && !is_alias(inode)), |entry| {
                    self.list((request.pid, inode), entry, plus, &mut reply)
                })
                .await?;
        }
        Ok(Reply::Directory(reply))
    }

    /// `false`: the answer is full.
    fn list(
        self: &Rc<Self>,
        (thread, directory): (u32, InodeId),
        entry: &Listed,
        plus: bool,
        listing: &mut Directory,
    ) -> bool {
        let (inode, kind, _) = entry.target;
        let shown = DirectoryEntry {
            inode: self.shown_number(inode).0,
            offset: offset_after(entry),
            kind,
            name: entry.name.as_bytes(),
        };
        if !plus {
            return listing.push(&shown);
        }
        if !listing.fits_plus(&shown) {
            return false;
        }
        let shown_entry = |attr| match is_alias(directory) {
            true => self.snapshot_entry(directory, attr),
            false => {
                let entry = self.entry(attr, Some((directory, &entry.name)));
                self.offer_entry(thread, self.node_id(directory), &entry);
                entry
            }
        };
        listing.push_plus(&shown, entry.attr.map(shown_entry).as_ref())
    }
}

fn list_dots((inode, parent): (InodeId, InodeId), offset: u64, plus: bool, listing: &mut Directory) -> bool {
    let mut dot = |inode: InodeId, offset, name: &[u8]| {
        let entry = DirectoryEntry { inode: inode.0, offset, kind: FileKind::Directory, name };
        if plus { listing.push_plus(&entry, None) } else { listing.push(&entry) }
    };
    (offset >= AFTER_DOT || dot(inode, AFTER_DOT, b".")) && dot(parent, AFTER_DOTS, b"..")
}

fn offset_after(entry: &Listed) -> u64 {
    // Cookies are below 2^63; two of them cannot be told from their neighbours, in no directory that exists.
    entry.target.2.saturating_add(AFTER_DOTS).min(i64::MAX as u64)
}
