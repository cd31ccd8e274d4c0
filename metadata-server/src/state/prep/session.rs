//! Sessions: opening, closing, expiring, and what goes with them.

use super::{Prep, Result};
use crate::state::key;
use crate::state::layers::View;
use crate::state::record::{Session, SessionKind, encode};
use crate::state::restore::Origin;
use protocol::data_call::STAMP_FLOORS;
use protocol::map::BLOCKED_MAX;
use protocol::meta::{ClientInfo, MetaError, MetaReply, Push};
use protocol::{Errno, InodeId, MapEpoch, SessionId};
use zab::mutant;

/// Changes in bytes after which a transaction that releases things is large enough: the rest follows in others.
/// The last thing may be a full lock table, and a transaction has 4 MiB.
const RELEASE_BYTES_MAX: usize = 256 << 10;
/// Likewise of the events of named locks, all of which have to fit a page of the event log.
const RELEASE_EVENT_BYTES_MAX: usize = 256 << 10;
/// Most things that one transaction looks at to release them.
const RELEASE_ROWS_MAX: usize = 2048;
/// A restore has fewer write leases than this.
const FILLS_MAX: usize = 64;

/// A session to open.
pub struct NewSession {
    /// Drawn by the client; the same nonce gives the same session.
    pub nonce: u128,
    /// Milliseconds of silence after which it expires.
    pub timeout_ms: u32,
    /// Name in the certificate.
    pub certificate: String,
    /// Who, for people.
    pub info: ClientInfo,
    /// Mount or data server.
    pub kind: SessionKind,
}

impl Prep<'_> {
    /// Opens a session.
    pub fn open_session(&mut self, new: NewSession) -> Result<SessionId> {
        let mut counters = self.counters()?;
        let id = SessionId(counters.next_session);
        counters.next_session += 1;
        self.put_counters(&counters);
        let session = Session {
            nonce: new.nonce,
            timeout_ms: new.timeout_ms,
            certificate: new.certificate,
            info: new.info,
            kind: new.kind,
            opened: self.time,
        };
        self.draft.put(key::session(id), encode(&session));
        Ok(id)
    }

    /// Ends a session. `fenced`: it did not end in peace, so nothing that it sent may take effect any more. What
    /// it owned and does not fit into this transaction is released by [`Self::go_on_ending`].
    pub fn end_session(&mut self, id: SessionId, fenced: bool) -> Result<()> {
        let session: Session = self.load(&key::session(id))?.ok_or(MetaError::SessionExpired)?;
        // An interrupted restore may have writes under way.
        let leases = [0, u64::MAX].map(|inode| key::owned_hold(id, InodeId(inode)));
        let is_filling = |(row, _): &(key::Key, _)| {
            let file = InodeId(key::number_at(row, row.len() - 8).unwrap_or_default());
            matches!(Origin::load(&self.draft, file), Ok(Some(Origin::Filling { .. })))
        };
        let fenced = fenced || self.draft.scan(&leases[0], &leases[1], FILLS_MAX)?.iter().any(is_filling);
        // First of all, so that whoever is granted a lock by this carries the map epoch that fences the session.
        match session.kind {
            SessionKind::Data(server) => self.mark_down(server, id)?,
            SessionKind::Client if fenced && !mutant!("expiry-without-a-fence") => self.block(id)?,
            SessionKind::Client => {}
        }
        self.draft.delete(key::session(id));
        if self.draft.get(&key::grace(id))?.is_some() {
            self.draft.delete(key::grace(id));
        }
        let prefix = key::prefix1(key::REPLY, id.0);
        for (reply, _) in self.draft.scan(&prefix, &key::prefix_end(&prefix), usize::MAX)? {
            self.draft.delete(reply);
        }
        self.orphan_ephemerals(id)?;
        self.forget_scope(id)?;
        if let Some(next) = self.release_slice(id, &[])? {
            self.draft.put(key::ending(id), next);
        }
        self.pushes.retain(|(to, _)| *to != id);
        // Who leaves in peace knows.
        if fenced {
            self.pushes.push((id, Push::SessionExpired));
        }
        Ok(())
    }

    /// Releases more of what an ended session owned, until nothing is left and [`key::ENDING`] forgets it.
    pub fn go_on_ending(&mut self, id: SessionId) -> Result<()> {
        if let Some(from) = self.draft.get(&key::ending(id))? {
            match self.release_slice(id, &from)? {
                Some(next) => self.draft.put(key::ending(id), next),
                None => self.draft.delete(key::ending(id)),
            }
        }
        Ok(())
    }

    /// Returns the value of [`key::ENDING`] if there is more: where the search for write-behind leases goes on.
    fn release_slice(&mut self, id: SessionId, from: &[u8]) -> Result<Option<bytes::Bytes>> {
        let is_released = self.release_owned(id)?;
        let next = self.end_write_behind(id, from)?;
        Ok(next.map(Into::into).or((!is_released).then(bytes::Bytes::new)))
    }

    /// Releases what a session owns, what others may wait for first. `false`: there is more.
    pub(super) fn release_owned(&mut self, id: SessionId) -> Result<bool> {
        for kind in [key::OWNED_LOCK, key::OWNED_HOLD, key::OWNED_WRITER, key::OWNED_PIN] {
            let is_forgotten = (kind == key::OWNED_LOCK && mutant!("expiry-leaves-locks"))
                || (kind == key::OWNED_HOLD && mutant!("expiry-leaves-holds"))
                || (kind == key::OWNED_PIN && mutant!("expiry-leaves-pins"));
            if is_forgotten {
                continue;
            }
            let mut prefix = key::prefix1(key::OWNED, id.0);
            prefix.push(kind);
            let rows = self.draft.scan(&prefix, &key::prefix_end(&prefix), RELEASE_ROWS_MAX)?;
            let has_more = rows.len() == RELEASE_ROWS_MAX;
            for (owned, _) in rows {
                if self.is_release_full() {
                    return Ok(false);
                }
                let (_, what) = key::parse_owned(&owned).ok_or(Errno::EIO)?;
                match kind {
                    key::OWNED_HOLD => self.abandon_hold(id, inode_in(what)?)?,
                    key::OWNED_WRITER => self.abandon_writer(id, inode_in(what)?)?,
                    key::OWNED_PIN => self.unpin(id, inode_in(what)?)?,
                    _ => {
                        let resource = key::parse_lock(what).ok_or(Errno::EIO)?;
                        if !self.release_session(id, &resource)? {
                            return Ok(false);
                        }
                    }
                }
                self.draft.delete(owned);
            }
            if has_more {
                return Ok(false);
            }
        }
        self.release_claims(id)
    }

    /// Whether a transaction that releases things is large enough.
    pub(crate) fn is_release_full(&self) -> bool {
        self.draft.bytes() > RELEASE_BYTES_MAX || self.events.bytes > RELEASE_EVENT_BYTES_MAX
    }

    /// Whether the session is open. One whose end is under way, committed or not, is not: nothing more can become
    /// its own, as nobody would ever take it away again.
    pub(super) fn is_open(&self, id: SessionId) -> Result<bool> {
        Ok(self.draft.get(&key::session(id))?.is_some())
    }

    pub(crate) fn check_open(&self, id: SessionId) -> Result<()> {
        if self.is_open(id)? { Ok(()) } else { Err(MetaError::SessionExpired.into()) }
    }

    /// Releases the pins that a session turned out not to need: at least one, and as many as fit into one transaction, so ask
    /// again.
    pub fn release_pins(&mut self, id: SessionId, inodes: impl IntoIterator<Item = InodeId>) -> Result<()> {
        for inode in inodes {
            if self.draft.bytes() > RELEASE_BYTES_MAX {
                break;
            }
            self.unpin(id, inode)?;
        }
        Ok(())
    }

    /// The inodes that a session pins.
    pub fn pins(&self, id: SessionId) -> Result<Vec<InodeId>> {
        let mut prefix = key::prefix1(key::OWNED, id.0);
        prefix.push(key::OWNED_PIN);
        let keys = self.draft.scan(&prefix, &key::prefix_end(&prefix), usize::MAX)?;
        Ok(keys.iter().filter_map(|(k, _)| key::number_at(k, 10)).map(InodeId).collect())
    }

    /// The inodes that stored replies opened for a session, by sequence.
    pub fn opened_by_replies(&self, id: SessionId) -> Result<Vec<(u64, InodeId)>> {
        let prefix = key::prefix1(key::REPLY, id.0);
        let mut opened = Vec::new();
        for (reply, _) in self.draft.scan(&prefix, &key::prefix_end(&prefix), usize::MAX)? {
            if let (Some(sequence), Some(MetaReply::Opened(view))) =
                (key::number_at(&reply, 9), self.load(&reply)?)
            {
                opened.push((sequence, view.attr.inode));
            }
        }
        Ok(opened)
    }

    /// From this transaction on, grants carry the map epoch that fences the session, and every primary that
    /// serves a holder of such a grant refuses what the session sent.
    fn block(&mut self, id: SessionId) -> Result<()> {
        let epoch = self.raise_fence()?;
        self.draft.put(key::map_blocked(id), encode(&epoch));
        let prefix = vec![key::MAP, key::MAP_BLOCKED];
        let blocked = self.draft.scan(&prefix, &key::map_blocked(STAMP_FLOORS), BLOCKED_MAX + 1)?;
        if blocked.len() > BLOCKED_MAX {
            // The one that ended first, whose number may be larger than this one's.
            let ended =
                |row: &(_, bytes::Bytes)| postcard::from_bytes::<MapEpoch>(&row.1).unwrap_or_default();
            if let Some((oldest, _)) = blocked.into_iter().min_by_key(ended) {
                self.draft.delete(oldest);
            }
        }
        Ok(())
    }

    /// Data operations wait for the map of this transaction from now on. Returns its epoch.
    pub(super) fn raise_fence(&mut self) -> Result<MapEpoch> {
        let epoch = MapEpoch(self.map_epoch()?.0 + 1);
        self.draft.put(key::system("fence"), encode(&epoch));
        Ok(epoch)
    }
}

fn inode_in(what: &[u8]) -> Result<InodeId> {
    Ok(InodeId(key::number_at(what, 0).ok_or(Errno::EIO)?))
}
