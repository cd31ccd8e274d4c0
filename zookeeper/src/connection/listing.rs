//! A listing of more children than one turn reads.
//!
//! The children that are created and deleted between two pages are noted. So the reply is exact at the revision of the last page.

use super::Connection;
use crate::codes::{error, opcode};
use crate::context::Context;
use crate::jute;
use crate::local::Execution;
use crate::reply;
use crate::request::{Local, Query, Request};
use protocol::SessionId;
use protocol::znode::{Error, LISTING_BYTES_MAX, Read, Reading};
use std::collections::BTreeMap;

/// The work for one name, in reply bytes that take about as long.
const NAME_COST: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Listing {
    path: String,
    /// Of the next page.
    position: String,
    /// As they are sent.
    pub(super) names: Vec<u8>,
    count: usize,
    /// Whether each name that has changed since the first page exists.
    changes: BTreeMap<String, bool>,
}

impl Listing {
    fn push(&mut self, name: &[u8]) {
        self.names.extend(jute::count(name.len()).to_be_bytes());
        self.names.extend(name);
        self.count += 1;
    }

    fn apply_changes(&mut self) {
        if self.changes.is_empty() {
            return;
        }
        let (read, changes) = (std::mem::take(&mut self.names), std::mem::take(&mut self.changes));
        let changes: BTreeMap<&[u8], bool> =
            changes.iter().map(|(name, exists)| (name.as_bytes(), *exists)).collect();
        let mut names = jute::Reader::new(&read);
        self.count = 0;
        while let Ok(Some(name)) = names.buffer() {
            if !changes.contains_key(name) {
                self.push(name);
            }
        }
        changes.iter().filter(|(_, exists)| **exists).for_each(|(name, _)| self.push(name));
    }
}

impl Request {
    /// The query, and its path, if it asks for children.
    pub(super) fn as_listing(&self) -> Option<(&Query, &str)> {
        match self {
            Self::Local(Local::Query(query @ Query { read: Read::Children(path), .. })) => {
                Some((query, path))
            }
            _ => None,
        }
    }
}

impl Connection {
    /// A child of `parent` was created or deleted.
    pub(crate) fn note_child(&mut self, parent: &str, name: &str, exists: bool) {
        if let Some(listing) = self.listing.as_mut().filter(|listing| listing.path == parent) {
            listing.changes.insert(name.to_owned(), exists);
        }
    }

    /// Whether a request lists more children than one page has. It cannot be answered between two transactions.
    pub(super) fn is_long_listing(&self, session: SessionId, request: &Request, context: &Context) -> bool {
        let Some(((_, path), most)) = request.as_listing().zip(context.host.terms().page_names) else {
            return false;
        };
        let stat = context.host.read(session, self.identities.ids(), &Read::Stat(path.into()));
        matches!(stat, Ok(Reading::Stat(stat)) if stat.num_children as usize > most)
    }

    /// Reads a page for the first queued request, and answers that after the last one. Returns the cost; `None` if that request
    /// is no listing.
    pub(super) fn list_page(&mut self, session: SessionId, context: &mut Context) -> Option<usize> {
        let (_, path) = self.queued.front()?.request.as_listing()?;
        context.host.terms().page_names?;
        let mut listing = self.listing.take().unwrap_or_default();
        let read = Read::Page(path.into(), std::mem::take(&mut listing.position));
        let (result, cost) = match context.host.read(session, self.identities.ids(), &read) {
            Ok(Reading::Page(names, next, stat)) => {
                names.iter().for_each(|name| listing.push(name.as_bytes()));
                let cost = NAME_COST * names.len();
                match next {
                    _ if listing.names.len() > LISTING_BYTES_MAX => (Err(Error::TooLarge), cost),
                    None => (Ok(Reading::Children(Vec::new(), stat)), cost),
                    Some(position) => {
                        self.listing = Some(Listing { path: path.into(), position, ..listing });
                        context.shared.listers.insert(self.id);
                        return Some(cost);
                    }
                }
            }
            Ok(Reading::Children(names, stat)) => {
                names.iter().for_each(|name| listing.push(name.as_bytes()));
                (Ok(Reading::Children(Vec::new(), stat)), NAME_COST * names.len())
            }
            other => (other, 0),
        };
        context.shared.listers.remove(&self.id);
        Some(cost + self.answer_listing(session, listing, result, context))
    }

    fn answer_listing(
        &mut self,
        session: SessionId,
        mut listing: Listing,
        result: Result<Reading, Error>,
        context: &mut Context,
    ) -> usize {
        let entry = self.queued.pop_front().expect("the listing is first");
        let (query, _) = entry.request.as_listing().expect("the caller checked the kind");
        self.count_reply(Some("read"), entry.bytes, entry.received_at, context);
        let (connection, address, zxid) = (self.id, self.address, context.zxid());
        let identities = &mut self.identities;
        let result =
            Execution { context, connection, address, session, identities, cost: 0 }.conclude(query, result);
        let mut frame =
            reply::header(self.output.tail(), entry.xid, zxid, *result.as_ref().err().unwrap_or(&error::OK));
        if let Ok(Reading::Children(_, stat)) = result {
            listing.apply_changes();
            frame.int(jute::count(listing.count)).raw(&listing.names);
            if query.opcode == opcode::GET_CHILDREN2 {
                frame.stat(&stat);
            }
        }
        let bytes = frame.written();
        drop(frame);
        self.listed_bytes = self.listed_bytes.max(bytes);
        self.note_read_cost(bytes + NAME_COST * (1 + listing.count));
        bytes + NAME_COST
    }
}
