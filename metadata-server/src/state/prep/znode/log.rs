//! The events of a transaction, and the size of the log that keeps them.
//!
//! A transaction's key changes lose order, repetition and deleted paths, so its events are a row of their own.

use super::Result;
use crate::state::key;
use crate::state::layers::View;
use crate::state::prep::{self, Prep};
use crate::state::record::{Inode, encode_row};
use crate::state::znode::{ExportRow, Fault, Node, page_bytes};
use protocol::FileKind;
use protocol::znode::path::{self, DATA_NAME};
use protocol::znode::{Acl, Event, EventKind};

/// A transaction's events take several rows beyond this size. One that is a single entry of the log has fewer.
const EVENT_ROW_BYTES: usize = super::CHANGE_BYTES_MAX;
/// What a row takes beside its value.
const ROW_BYTES: u64 = 32;
/// Most rows that one transaction trims.
const TRIMMED_MAX: usize = 16_384;

/// The events of the transaction so far.
#[derive(Default)]
pub(in crate::state::prep) struct Events {
    list: Vec<Event>,
    /// Where the rows end, apart from the last.
    row_ends: Vec<usize>,
    /// How many of them are of named locks or opened znodes.
    incidental: usize,
    /// At least what they take when encoded.
    pub(in crate::state::prep) bytes: usize,
    /// What they take in a page of the log, which has all or none of them.
    pub(super) page_bytes: usize,
}

impl Events {
    fn push(&mut self, event: Event) {
        let entries = event.acl.iter().chain(&event.parent_acl).flatten();
        let acl_bytes: usize = entries.map(|entry| entry.id.scheme.len() + entry.id.id.len() + 12).sum();
        self.bytes += event.path.len() + acl_bytes + 16;
        if self.bytes > (self.row_ends.len() + 1) * EVENT_ROW_BYTES {
            self.row_ends.push(self.list.len());
        }
        self.page_bytes += page_bytes(&event);
        self.list.push(event);
    }
}

impl Prep<'_> {
    /// `node` was created, or is about to be deleted.
    pub(super) fn note_child(
        &mut self,
        kind: EventKind,
        path: String,
        node: &Node,
        parent: &Node,
    ) -> Result<()> {
        let (tree, mut event) = (self.tree()?, Event::new(kind, path));
        event.acl = self.listeners(kind, node)?;
        event.parent_acl = tree.rights(parent)?.into_listeners();
        self.events.incidental += usize::from(kind == EventKind::Opened);
        self.events.push(event);
        Ok(())
    }

    pub(super) fn note_opened_below(&mut self, path: &str) {
        self.events.incidental += 1;
        self.events.push(Event::new(EventKind::OpenedBelow, path.into()));
    }

    /// Clients hear of a closed znode when it is opened: until then they could not read it, and would lose their watches.
    fn listeners(&self, kind: EventKind, node: &Node) -> Result<Option<Vec<Acl>>> {
        let rights = self.tree()?.rights(node)?;
        let is_silent = rights.is_closed() && kind != EventKind::Deleted && self.is_full_zookeeper()?;
        Ok(if is_silent { Some(Vec::new()) } else { rights.into_listeners() })
    }

    pub(super) fn note_data(&mut self, path: String, node: &Node) -> Result<()> {
        let mut event = Event::new(EventKind::DataChanged, path);
        event.acl = self.listeners(event.kind, node)?;
        self.events.push(event);
        Ok(())
    }

    /// The last step of every transaction: writes its events to the log.
    pub(in crate::state::prep) fn log_events(&mut self) -> prep::Result<()> {
        let Some(mut export) = self.export()?.filter(|export| export.is_served) else { return Ok(()) };
        // An operation that notes any event notes all of its own.
        if self.events.list.len() == self.events.incidental {
            for file in self.written_files() {
                self.note_if_exported(&file)?;
            }
        }
        if !self.events.list.is_empty() {
            let ends = self.events.row_ends.iter().copied().chain([self.events.list.len()]);
            let (mut start, has_blocks) = (0, self.is_full_zookeeper()?);
            for (index, end) in (0..).zip(ends) {
                let row = encode_row(&&self.events.list[std::mem::replace(&mut start, end)..end]);
                if has_blocks {
                    self.draft.put(vec![key::NEW_EVENTS, index], row);
                } else {
                    export.event_bytes += row.len() as u64 + ROW_BYTES;
                    self.draft.put(key::event_row(self.revision, index), row);
                }
            }
            if !has_blocks {
                self.put_export(Some(export));
            }
        }
        Ok(())
    }

    /// The files whose data this transaction changes, whichever way: a write, a truncation, or the end of a lease.
    fn written_files(&self) -> Vec<Inode> {
        let rows = self.draft.writes().iter().take_while(|(row, _)| row[0] <= key::INODE);
        let inodes = rows.filter_map(|(_, value)| postcard::from_bytes::<Inode>(value.as_ref()?).ok());
        let is_written = |inode: &Inode| inode.modified == self.revision && inode.created != self.revision;
        inodes.filter(|inode| inode.attr.kind == FileKind::File && is_written(inode)).collect()
    }

    pub(in crate::state::prep) fn note_if_exported(&mut self, file: &Inode) -> prep::Result<()> {
        match self.note_written(file) {
            Err(Fault::Prep(error)) => Err(error),
            // Damage around a file must not keep a session from ending.
            Ok(()) | Err(Fault::Znode(_)) => Ok(()),
        }
    }

    /// A contender of a named lock has come or gone. `path` is `None` if ZooKeeper's clients cannot name it.
    pub(in crate::state::prep) fn note_lock_event(
        &mut self,
        kind: EventKind,
        path: impl FnOnce() -> Option<String>,
    ) -> prep::Result<()> {
        if let Some(path) = self.is_export_served()?.then(path).flatten() {
            self.events.incidental += 1;
            self.events.push(Event::new(kind, path));
        }
        Ok(())
    }

    fn note_written(&mut self, file: &Inode) -> Result<()> {
        let tree = self.tree()?;
        let Some((parent, path)) = tree.locate(file)? else { return Ok(()) };
        match path::split(&path) {
            Some((directory, DATA_NAME)) => {
                let mut node = tree.directory(parent)?;
                self.directory_data_changed(&mut node, directory)
            }
            _ => {
                let node = tree.node(file.attr.inode, parent)?;
                self.note_data(path, &node)
            }
        }
    }

    /// Deletes the oldest rows from before format 11, towards a log of `bytes`. `false` if another transaction has to go on.
    pub(crate) fn trim_events(&mut self, bytes: u64) -> prep::Result<bool> {
        let Some(mut export) = self.export()? else { return Ok(true) };
        let excess_rows = (export.event_bytes.saturating_sub(bytes) / ROW_BYTES) as usize + 1;
        let limit = excess_rows.min(TRIMMED_MAX);
        let mut rows =
            self.draft.scan(&key::event(export.trimmed_through + 1), &[key::EVENT + 1], limit)?.into_iter();
        let is_whole_log = rows.len() < limit;
        while export.event_bytes > bytes
            && let Some((row, value)) = rows.next()
        {
            export.event_bytes = export.event_bytes.saturating_sub(value.len() as u64 + ROW_BYTES);
            export.trimmed_through = key::number_at(&row, 1).unwrap_or(export.trimmed_through);
            self.draft.delete(row);
        }
        let last = export.trimmed_through;
        for (row, value) in self.draft.scan(&key::event_row(last, 1), &key::event(last + 1), usize::MAX)? {
            export.event_bytes = export.event_bytes.saturating_sub(value.len() as u64 + ROW_BYTES);
            self.draft.delete(row);
        }
        if bytes == 0 && export.event_bytes == 0 || is_whole_log && export.event_bytes > bytes {
            export = ExportRow { event_bytes: 0, trimmed_through: self.revision, ..export };
        }
        self.put_export(Some(export));
        Ok(export.event_bytes <= bytes)
    }
}
