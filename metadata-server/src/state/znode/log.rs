//! The event log, and the rows of one transaction that concern ZooKeeper's clients.

use super::{ZnodeSession, export};
use crate::state::key;
use crate::state::layers::{StoreError, View, Writes};
use bytes::Bytes;
use protocol::SessionId;
use protocol::znode::{Error, Event, EventPage};
use serde::de::DeserializeOwned;
use std::ops::Bound;
use zookeeper::Commit;

/// Most transactions of one page.
const PAGE_ROWS_MAX: usize = 1024;
/// Most bytes of a page, unless it has one transaction only. That may be the end of a session, and still fits a frame.
pub(crate) const PAGE_BYTES_MAX: usize = 1 << 20;

/// What an event takes in a page at most.
pub(crate) fn page_bytes(event: &Event) -> usize {
    event.path.len() + 16
}

/// The events after revision `after`, in a state that is at `revision`.
pub(crate) fn event_page(
    state: &dyn View,
    revision: u64,
    after: Option<u64>,
) -> Result<Result<EventPage, Error>, StoreError> {
    let Some(export) = export(state)?.filter(|export| export.is_served) else {
        return Ok(Err(Error::NotExported));
    };
    let after = after.unwrap_or(revision);
    let mut page = EventPage::default();
    (page.has_gap, page.through) = (after < export.trimmed_through, after.max(export.trimmed_through));
    let rows = state.scan(&key::event(page.through.saturating_add(1)), &[key::EVENT + 1], PAGE_ROWS_MAX)?;
    let mut bytes = 0;
    for (row, value) in &rows {
        let revision = key::number_at(row, 1).unwrap_or_default();
        if revision == page.through {
            continue;
        }
        let mut events = decode::<Vec<Event>>(value)?;
        // Only a large row has further ones.
        if value.len() > PAGE_BYTES_MAX {
            for (_, more) in
                state.scan(&key::event_row(revision, 1), &key::event(revision + 1), usize::MAX)?
            {
                events.append(&mut decode(&more)?);
            }
        }
        bytes += events.iter().map(page_bytes).sum::<usize>();
        if bytes > PAGE_BYTES_MAX && !page.events.is_empty() {
            return Ok(Ok(page));
        }
        page.through = revision;
        // Its readers are the superuser, and need no ACLs.
        page.events
            .extend(events.into_iter().map(|event| (page.through, Event::new(event.kind, event.path))));
    }
    if rows.len() < PAGE_ROWS_MAX {
        (page.is_last, page.through) = (true, page.through.max(revision));
    }
    Ok(Ok(page))
}

/// Rows of the last transaction, which are decoded only where ZooKeeper's clients are served.
#[derive(Debug, Default)]
pub(crate) struct CommitRows {
    events: Vec<Bytes>,
    receipt: Option<Bytes>,
    sessions: Vec<(SessionId, Option<Bytes>)>,
}

impl CommitRows {
    pub(crate) fn of(writes: &Writes) -> Self {
        let mut rows = Self::default();
        for (row, value) in
            writes.range::<[u8], _>((Bound::Included(&[key::ZNODE_SESSION][..]), Bound::Unbounded))
        {
            match row[0] {
                key::EVENT => rows.events.extend(value.clone()),
                key::RECEIPT => rows.receipt.clone_from(value),
                key::ZNODE_SESSION => {
                    rows.sessions.extend(key::number_at(row, 1).map(|id| (SessionId(id), value.clone())));
                }
                _ => {}
            }
        }
        rows
    }

    pub(crate) fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// `None` if the transaction concerns no client.
    pub(crate) fn decode(self) -> Result<Option<Commit>, StoreError> {
        if self.events.is_empty() && self.receipt.is_none() && self.sessions.is_empty() {
            return Ok(None);
        }
        let mut commit = Commit::default();
        for row in &self.events {
            commit.events.append(&mut decode(row)?);
        }
        commit.receipt = self.receipt.as_deref().map(decode).transpose()?;
        for (session, row) in self.sessions {
            let record = row.as_deref().map(decode::<ZnodeSession>).transpose()?;
            commit.sessions.push((session, record.map(|record| record.connection)));
        }
        Ok(Some(commit))
    }
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, StoreError> {
    postcard::from_bytes(bytes)
        .map_err(|error| StoreError(format!("a row of znodes does not decode: {error}")))
}
