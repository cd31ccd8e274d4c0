//! The events of a transaction, and the size of the log that keeps them.
//!
//! A transaction's key changes lose order, repetition and deleted paths, so its events are a row of their own.

use super::set::directory_data_changed;
use super::{CHANGE_BYTES_MAX, Result, current_export, is_export_served, put_export, served_tree};
use crate::state::{self, Inode, View, encode_row, key};
use crate::tree::Prep;
use crate::tree::znode::Fault;
use crate::tree::znode::log::page_bytes;
use crate::tree::znode::record::ExportRow;
use crate::tree::znode::tree::Node;
use protocol::FileKind;
use protocol::znode::path::{self, DATA_NAME};
use protocol::znode::{Acl, Event, EventKind};

/// A transaction's events take several rows beyond this size. One that is a single entry of the log has fewer.
const EVENT_ROW_BYTES: usize = CHANGE_BYTES_MAX;
/// What a row takes beside its value.
const ROW_BYTES: u64 = 32;
/// Most rows that one transaction trims.
const TRIMMED_MAX: usize = 16_384;

/// The events of the transaction so far.
#[derive(Default)]
pub(crate) struct Events {
    list: Vec<Event>,
    /// Where the rows end, apart from the last.
    row_ends: Vec<usize>,
    /// How many of them are of named locks or opened znodes.
    incidental: usize,
    /// At least what they take when encoded.
    pub(crate) bytes: usize,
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

/// `node` was created, or is about to be deleted.
pub(super) fn note_child(
    prep: &mut Prep<'_>,
    kind: EventKind,
    path: String,
    node: &Node,
    parent: &Node,
) -> Result<()> {
    let (tree, mut event) = (served_tree(prep)?, Event::new(kind, path));
    event.acl = listeners(prep, kind, node)?;
    event.parent_acl = tree.rights(parent)?.into_listeners();
    prep.events.incidental += usize::from(kind == EventKind::Opened);
    prep.events.push(event);
    Ok(())
}

pub(super) fn note_opened_below(prep: &mut Prep<'_>, path: &str) {
    prep.events.incidental += 1;
    prep.events.push(Event::new(EventKind::OpenedBelow, path.into()));
}

/// Clients hear of a closed znode when it is opened: until then they could not read it, and would lose their watches.
fn listeners(prep: &Prep<'_>, kind: EventKind, node: &Node) -> Result<Option<Vec<Acl>>> {
    let rights = served_tree(prep)?.rights(node)?;
    let is_silent = rights.is_closed() && kind != EventKind::Deleted;
    Ok(if is_silent { Some(Vec::new()) } else { rights.into_listeners() })
}

pub(super) fn note_data(prep: &mut Prep<'_>, path: String, node: &Node) -> Result<()> {
    let mut event = Event::new(EventKind::DataChanged, path);
    event.acl = listeners(prep, event.kind, node)?;
    prep.events.push(event);
    Ok(())
}

/// The last step of every transaction: writes its events to the log.
pub(crate) fn log_events(prep: &mut Prep<'_>) -> state::Result<()> {
    if !is_export_served(prep)? {
        return Ok(());
    }
    // An operation that notes any event notes all of its own.
    if prep.events.list.len() == prep.events.incidental {
        for file in written_files(prep) {
            note_if_exported(prep, &file)?;
        }
    }
    if !prep.events.list.is_empty() {
        let ends = prep.events.row_ends.iter().copied().chain([prep.events.list.len()]);
        let mut start = 0;
        for (index, end) in (0..).zip(ends) {
            let row = encode_row(&&prep.events.list[std::mem::replace(&mut start, end)..end]);
            prep.draft.put(vec![key::NEW_EVENTS, index], row);
        }
    }
    Ok(())
}

/// The files whose data this transaction changes, whichever way: a write, a truncation, or the end of a lease.
fn written_files(prep: &Prep<'_>) -> Vec<Inode> {
    let rows = prep.draft.writes().iter().take_while(|(row, _)| row[0] <= key::INODE);
    let inodes = rows.filter_map(|(_, value)| postcard::from_bytes::<Inode>(value.as_ref()?).ok());
    let is_written = |inode: &Inode| inode.modified == prep.revision && inode.created != prep.revision;
    inodes.filter(|inode| inode.attr.kind == FileKind::File && is_written(inode)).collect()
}

pub(crate) fn note_if_exported(prep: &mut Prep<'_>, file: &Inode) -> state::Result<()> {
    match note_written(prep, file) {
        Err(Fault::Prep(error)) => Err(error),
        // Damage around a file must not keep a session from ending.
        Ok(()) | Err(Fault::Znode(_)) => Ok(()),
    }
}

/// A contender of a named lock has come or gone. `path` is `None` if ZooKeeper's clients cannot name it.
pub(crate) fn note_lock_event(
    prep: &mut Prep<'_>,
    kind: EventKind,
    path: impl FnOnce() -> Option<String>,
) -> state::Result<()> {
    if let Some(path) = is_export_served(prep)?.then(path).flatten() {
        prep.events.incidental += 1;
        prep.events.push(Event::new(kind, path));
    }
    Ok(())
}

fn note_written(prep: &mut Prep<'_>, file: &Inode) -> Result<()> {
    let tree = served_tree(prep)?;
    let Some((parent, path)) = tree.locate(file)? else { return Ok(()) };
    match path::split(&path) {
        Some((directory, DATA_NAME)) => {
            let mut node = tree.directory(parent)?;
            directory_data_changed(prep, &mut node, directory)
        }
        _ => {
            let node = tree.node(file.attr.inode, parent)?;
            note_data(prep, path, &node)
        }
    }
}

/// Deletes the oldest rows from before format 11, towards a log of `bytes`. `false` if another transaction has to go on.
pub(crate) fn trim_events(prep: &mut Prep<'_>, bytes: u64) -> state::Result<bool> {
    let Some(mut export) = current_export(prep)? else { return Ok(true) };
    let excess_rows = (export.event_bytes.saturating_sub(bytes) / ROW_BYTES) as usize + 1;
    let limit = excess_rows.min(TRIMMED_MAX);
    let mut rows =
        prep.draft.scan(&key::event(export.trimmed_through + 1), &[key::EVENT + 1], limit)?.into_iter();
    let is_whole_log = rows.len() < limit;
    while export.event_bytes > bytes
        && let Some((row, value)) = rows.next()
    {
        export.event_bytes = export.event_bytes.saturating_sub(value.len() as u64 + ROW_BYTES);
        export.trimmed_through = key::number_at(&row, 1).unwrap_or(export.trimmed_through);
        prep.draft.delete(row);
    }
    let last = export.trimmed_through;
    for (row, value) in prep.draft.scan(&key::event_row(last, 1), &key::event(last + 1), usize::MAX)? {
        export.event_bytes = export.event_bytes.saturating_sub(value.len() as u64 + ROW_BYTES);
        prep.draft.delete(row);
    }
    if bytes == 0 && export.event_bytes == 0 || is_whole_log && export.event_bytes > bytes {
        export = ExportRow { event_bytes: 0, trimmed_through: prep.revision, ..export };
    }
    put_export(prep, Some(export));
    Ok(export.event_bytes <= bytes)
}
