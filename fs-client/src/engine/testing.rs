//! Views and an engine for tests.

use super::{Engine, EngineConfig, OpenFile};
use crate::data::tests::Setup;
use protocol::lease::WriteMode;
use protocol::ticket::Ticket;
use protocol::{Attr, FileKind, FileView, InodeId, Layout, PoolId, Timestamp};
use std::rc::Rc;

/// An engine on small servers.
pub(crate) fn engine(setup: &Setup) -> Rc<Engine> {
    let config = EngineConfig { read_only: false, name: "test".to_owned(), outlasts_silence: true };
    Engine::start(setup.client.meta().clone(), setup.client.clone(), config, None)
}

/// Opens a file for writing without asking the leader, as if that had granted the extending lease.
pub(crate) fn open_held(engine: &Engine, view: FileView) -> Rc<OpenFile> {
    let file = engine.files.register(engine.files.next_number(), view.attr.inode, true, Some(view));
    file.node.lease.assume(file.inode(), WriteMode::Extending);
    file
}

pub(crate) fn attr(inode: u64, size: u64) -> Attr {
    let time = Timestamp { seconds: 1, nanoseconds: 0 };
    Attr {
        inode: InodeId(inode),
        kind: FileKind::File,
        mode: 0o644,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        size,
        blocks: 0,
        atime: time,
        mtime: time,
        ctime: time,
        btime: time,
    }
}

pub(crate) fn inline_view(inode: u64, bytes: &[u8], data_revision: u64) -> FileView {
    let layout = Layout::Inline(bytes.to_vec());
    FileView { layout, ..chunk_view(inode, bytes.len() as u64, data_revision) }
}

pub(crate) fn chunk_view(inode: u64, size: u64, data_revision: u64) -> FileView {
    FileView {
        attr: attr(inode, size),
        data_revision,
        pool: PoolId(1),
        chunk_size: 4096,
        layout: Layout::Chunks,
        truncations: vec![],
        sealed_at: 0,
        ticket: Ticket::default(),
    }
}
