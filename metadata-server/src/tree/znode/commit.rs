//! The rows of one transaction that concern ZooKeeper's clients.

use super::log::decode;
use super::record::ZnodeSession;
use crate::state::txn::Row;
use crate::state::{StoreError, key};
use protocol::SessionId;
use zookeeper::{Commit, Server};

/// An empty buffer keeps at most this capacity.
const IDLE_BYTES_MAX: usize = 64 << 10;

/// Rows of the last transaction, which are decoded only where they are asked for.
#[derive(Debug, Default)]
pub(crate) struct CommitRows {
    bytes: Vec<u8>,
    /// Each row's table, the number in its key, and its value in `bytes`.
    rows: Vec<(u8, u64, Option<std::ops::Range<usize>>)>,
}

impl CommitRows {
    pub(crate) fn clear(&mut self) {
        self.bytes.clear();
        self.bytes.shrink_to(IDLE_BYTES_MAX);
        self.rows.clear();
    }

    pub(crate) fn note(&mut self, rows: &[Row<'_>]) {
        for &(row, value) in rows {
            let table = match (row.first(), value) {
                (Some(&key::EVENT | &key::NEW_EVENTS), Some(_)) => key::EVENT,
                (Some(&table @ (key::RECEIPT | key::ZNODE_SESSION)), _) => table,
                _ => continue,
            };
            let start = self.bytes.len();
            self.bytes.extend_from_slice(value.unwrap_or_default());
            let place = value.map(|_| start..self.bytes.len());
            self.rows.push((table, key::number_at(row, 1).unwrap_or_default(), place));
        }
    }

    pub(crate) fn has_events(&self) -> bool {
        self.rows.iter().any(|(table, ..)| *table == key::EVENT)
    }

    /// `None` if the transaction concerns no client; with a `server`, none of that one.
    pub(crate) fn take(&mut self, server: Option<&Server>) -> Result<Option<Commit>, StoreError> {
        let mut commit = Commit::default();
        for (table, number, place) in self.rows.drain(..) {
            match (table, place.map(|place| &self.bytes[place])) {
                (key::EVENT, _) if server.is_some_and(|server| !server.wants_events()) => {}
                // A receipt begins with its tag.
                (key::RECEIPT, Some(value))
                    if server
                        .zip(decode(value).ok())
                        .is_some_and(|(server, tag)| !server.wants_receipt(tag)) => {}
                (key::EVENT, Some(value)) if commit.events.is_empty() => commit.events = decode(value)?,
                (key::EVENT, Some(value)) => commit.events.append(&mut decode(value)?),
                (key::RECEIPT, value) => commit.receipt = value.map(decode).transpose()?,
                (_, value) => {
                    let record = value.map(decode::<ZnodeSession>).transpose()?;
                    commit.sessions.push((SessionId(number), record.map(|record| record.connection)));
                }
            }
        }
        Ok((commit != Commit::default()).then_some(commit))
    }
}
