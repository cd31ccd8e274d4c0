//! Tickets: how data servers know that the metadata leader let a client at a file.
//!
//! ```text
//! ticket = first 16 bytes of HMAC-SHA256(secret, SHA-256 of the client's certificate ‖ inode as u64, little endian)
//! ```
//!
//! A client with a [`Scope`](crate::access::Scope) gets two halves of 8 bytes instead. The first also signs `r`, and admits
//! reads. The second also signs `w` and a session, and admits writes in that session's name only: data servers detect
//! repeated writes by session, so a false one could suppress another client's. It is zero if the client may not write.
//!
//! A ticket for a snapshot also signs `s` and the snapshot's id, and admits only reads of that snapshot.
//!
//! The secret is part of the replicated metadata. Data servers are told it when they open their session, clients never; a
//! cluster that is restored from a backup makes a new one.

use crate::id::{InodeId, SessionId};
use crate::identity::Fingerprint;
use aws_lc_rs::constant_time;
use ring::hmac;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Bytes of a ticket.
const TICKET_BYTES: usize = 16;
const HALF: usize = TICKET_BYTES / 2;

/// Lets the client with one certificate at the chunks of one file. The default lets nobody at anything.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ticket([u8; TICKET_BYTES]);

/// What tickets are made with.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TicketSecret(pub [u8; 32]);

impl fmt::Debug for TicketSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TicketSecret(..)")
    }
}

/// A secret, ready for use.
pub struct TicketKey {
    secret: TicketSecret,
    key: hmac::Key,
}

impl TicketKey {
    /// From the secret.
    pub fn new(secret: TicketSecret) -> Self {
        Self { secret, key: hmac::Key::new(hmac::HMAC_SHA256, &secret.0) }
    }

    /// What it was made from.
    pub fn secret(&self) -> TicketSecret {
        self.secret
    }

    /// The ticket of a client for a file.
    pub fn ticket(&self, holder: &Fingerprint, inode: InodeId) -> Ticket {
        self.sign(holder, inode, &[])
    }

    /// The ticket of a client with a scope. It admits reads, and the writes of `writer`.
    pub fn limited_ticket(&self, holder: &Fingerprint, inode: InodeId, writer: Option<SessionId>) -> Ticket {
        let mut ticket = self.sign(holder, inode, b"r");
        let write = writer.map(|session| self.sign_writer(holder, inode, session)).unwrap_or_default();
        ticket.0[HALF..].copy_from_slice(&write.0[HALF..]);
        ticket
    }

    /// Whether a ticket of either kind lets this client read this file.
    pub fn admits_reader(&self, holder: &Fingerprint, inode: InodeId, ticket: Ticket) -> bool {
        self.admits(holder, inode, ticket)
            || constant_time::verify_slices_are_equal(
                &self.sign(holder, inode, b"r").0[..HALF],
                &ticket.0[..HALF],
            )
            .is_ok()
    }

    /// Whether a ticket of either kind lets this client write this file in the name of `session`.
    pub fn admits_writer(
        &self,
        holder: &Fingerprint,
        inode: InodeId,
        session: SessionId,
        ticket: Ticket,
    ) -> bool {
        let expected = || self.sign_writer(holder, inode, session);
        self.admits(holder, inode, ticket)
            || constant_time::verify_slices_are_equal(&expected().0[HALF..], &ticket.0[HALF..]).is_ok()
    }

    /// The ticket of a client for a file as a snapshot has it.
    pub fn snapshot_ticket(&self, holder: &Fingerprint, inode: InodeId, snapshot: u64) -> Ticket {
        self.sign(holder, inode, &[&b"s"[..], &snapshot.to_le_bytes()].concat())
    }

    /// Whether a ticket lets this client read this file in this snapshot.
    pub fn admits_to_snapshot(
        &self,
        holder: &Fingerprint,
        inode: InodeId,
        snapshot: u64,
        ticket: Ticket,
    ) -> bool {
        constant_time::verify_slices_are_equal(&self.snapshot_ticket(holder, inode, snapshot).0, &ticket.0)
            .is_ok()
    }

    fn sign_writer(&self, holder: &Fingerprint, inode: InodeId, session: SessionId) -> Ticket {
        self.sign(holder, inode, &[&b"w"[..], &session.0.to_le_bytes()].concat())
    }

    /// `purpose` has at most 9 bytes.
    fn sign(&self, holder: &Fingerprint, inode: InodeId, purpose: &[u8]) -> Ticket {
        let (mut signed, end) = ([0; 49], 40 + purpose.len());
        signed[..32].copy_from_slice(&holder.0);
        signed[32..40].copy_from_slice(&inode.0.to_le_bytes());
        signed[40..end].copy_from_slice(purpose);
        let tag = hmac::sign(&self.key, &signed[..end]);
        let mut ticket = [0; TICKET_BYTES];
        ticket.copy_from_slice(&tag.as_ref()[..TICKET_BYTES]);
        Ticket(ticket)
    }

    /// Whether the ticket is this client's for this file. Takes equally long whatever is wrong with it.
    pub fn admits(&self, holder: &Fingerprint, inode: InodeId, ticket: Ticket) -> bool {
        constant_time::verify_slices_are_equal(&self.ticket(holder, inode).0, &ticket.0).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ticket_is_of_one_client_and_one_file() {
        let key = TicketKey::new(TicketSecret([7; 32]));
        let (client, other) = (Fingerprint([1; 32]), Fingerprint([2; 32]));
        let ticket = key.ticket(&client, InodeId(5));
        assert!(key.admits(&client, InodeId(5), ticket));
        assert!(!key.admits(&client, InodeId(6), ticket));
        assert!(!key.admits(&other, InodeId(5), ticket));
        assert!(!key.admits(&client, InodeId(5), Ticket::default()));
        assert!(!TicketKey::new(TicketSecret([8; 32])).admits(&client, InodeId(5), ticket));
    }

    #[test]
    fn the_secret_is_not_printed() {
        assert_eq!(format!("{:?}", TicketSecret([0x5a; 32])), "TicketSecret(..)");
    }
}
