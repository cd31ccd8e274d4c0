//! Who may ask for what: everybody by certificate, and clients by ticket.

use protocol::data::{DataError, DataRequest};
use protocol::identity::{Fingerprint, PeerIdentity, Role};
use protocol::ticket::{TicketKey, TicketSecret};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

/// Certificates of which it is remembered that something was refused; then all are forgotten, and logged again.
const TOLD_MAX: usize = 1024;

/// See the module.
#[derive(Default)]
pub(super) struct Admission {
    /// From the first session with the metadata cluster on.
    tickets: RefCell<Option<TicketKey>>,
    refused: Cell<u64>,
    told: RefCell<BTreeSet<Fingerprint>>,
}

impl Admission {
    /// The metadata cluster makes its tickets with this secret.
    pub(super) fn set_tickets(&self, secret: TicketSecret) {
        let mut tickets = self.tickets.borrow_mut();
        if tickets.as_ref().map(TicketKey::secret) != Some(secret) {
            *tickets = Some(TicketKey::new(secret));
        }
    }

    /// Requests refused so far.
    pub(super) fn refused(&self) -> u64 {
        self.refused.get()
    }

    /// Lets a request in, or says why not: the first of each peer also in the log.
    pub(super) fn admit(&self, peer: &PeerIdentity, request: &DataRequest) -> Result<(), DataError> {
        let refusal = match check_certificate(peer, request) {
            Ok(()) => self.check_ticket(peer, request),
            Err(why) => Err(DataError::Refused(why.to_owned())),
        };
        refusal.inspect_err(|error| self.note(peer, error))
    }

    /// Counts a refusal if it is the peer's fault, and logs the first of each peer.
    pub(super) fn note(&self, peer: &PeerIdentity, error: &DataError) {
        if !matches!(error, DataError::Refused(_) | DataError::WrongTicket(_) | DataError::Malformed(_)) {
            return;
        }
        self.refused.set(self.refused.get() + 1);
        let mut told = self.told.borrow_mut();
        if told.len() >= TOLD_MAX {
            told.clear();
        }
        if told.insert(peer.fingerprint) {
            tracing::warn!("refused a request of {peer}: {error}; what follows is counted");
        }
    }

    fn check_ticket(&self, peer: &PeerIdentity, request: &DataRequest) -> Result<(), DataError> {
        let (DataRequest::Read { context, .. }
        | DataRequest::Write { context, .. }
        | DataRequest::Zero { context, .. }) = request
        else {
            return Ok(());
        };
        let tickets = self.tickets.borrow();
        let Some(key) = tickets.as_ref() else {
            let why = "this data server has not heard from the metadata cluster since it started";
            return Err(DataError::Unavailable(why.to_owned()));
        };
        let inode = context.object.inode;
        let is_admitted = match request {
            DataRequest::Write { request, .. } | DataRequest::Zero { request, .. } => {
                key.admits_writer(&peer.fingerprint, inode, request.session, context.ticket)
            }
            _ => key.admits_reader(&peer.fingerprint, inode, context.ticket),
        };
        match is_admitted {
            true => Ok(()),
            false => Err(DataError::WrongTicket(inode)),
        }
    }
}

fn check_certificate(peer: &PeerIdentity, request: &DataRequest) -> Result<(), &'static str> {
    match (request, peer.role) {
        (DataRequest::TrimInode { .. } | DataRequest::Measure { .. }, Role::Metadata) => Ok(()),
        (DataRequest::TrimInode { .. }, _) => Err("only metadata servers cut and delete objects"),
        (DataRequest::Measure { .. }, _) => Err("only metadata servers ask how long objects are"),
        (DataRequest::List { .. } | DataRequest::Scrub { .. }, Role::Admin) => Ok(()),
        (DataRequest::List { .. }, _) => Err("only administrators list objects"),
        (DataRequest::Scrub { .. }, _) => Err("only administrators begin scrubs"),
        (DataRequest::Write { .. } | DataRequest::Zero { .. }, Role::Client | Role::Admin)
            if peer.limits.read_only =>
        {
            Err("it is read-only")
        }
        (_, Role::Client | Role::Admin) => Ok(()),
        _ => Err("only clients read and write objects"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::data::ObjectContext;
    use protocol::identity::{ClusterId, Limits};
    use protocol::ticket::Ticket;
    use protocol::{InodeId, MapEpoch, ObjectId, PoolId, RequestId, SessionId};

    const SECRET: TicketSecret = TicketSecret([3; 32]);

    fn peer(role: Role, number: u8, read_only: bool) -> PeerIdentity {
        PeerIdentity {
            cluster: ClusterId([1; 16]),
            role,
            name: format!("{role}-{number}"),
            id: number.into(),
            limits: Limits { read_only },
            fingerprint: Fingerprint([number; 32]),
        }
    }

    fn context(inode: u64, ticket: Ticket) -> ObjectContext {
        let object = ObjectId { pool: PoolId(1), inode: InodeId(inode), chunk: 0 };
        ObjectContext { object, pg_num: 1, chunk_size: 4096, truncations: vec![], fence: MapEpoch(0), ticket }
    }

    fn read(inode: u64, ticket: Ticket) -> DataRequest {
        let context = context(inode, ticket);
        DataRequest::Read { context, offset: 0, length: 1, floor: None, near: false, lease: false }
    }

    fn write(inode: u64, ticket: Ticket) -> DataRequest {
        let request = RequestId { session: SessionId(1), sequence: 1, low_water: 1 };
        DataRequest::Write { request, context: context(inode, ticket), offset: 0, crc: 0 }
    }

    #[test]
    fn clients_reach_the_files_that_they_have_tickets_for() {
        let (admission, client) = (Admission::default(), peer(Role::Client, 1, false));
        let ticket = TicketKey::new(SECRET).ticket(&client.fingerprint, InodeId(5));
        let early = admission.admit(&client, &read(5, ticket));
        assert!(matches!(early, Err(DataError::Unavailable(_))), "it cannot know: {early:?}");
        assert_eq!(admission.refused(), 0);
        admission.set_tickets(SECRET);
        assert_eq!(admission.admit(&client, &read(5, ticket)), Ok(()));
        assert_eq!(admission.admit(&client, &write(5, ticket)), Ok(()));
        let wrong = Err(DataError::WrongTicket(InodeId(6)));
        assert_eq!(admission.admit(&client, &write(6, ticket)), wrong, "of another file");
        assert_eq!(admission.admit(&client, &read(6, Ticket::default())), wrong);
        let other = peer(Role::Client, 2, false);
        assert_eq!(admission.admit(&other, &read(5, ticket)), Err(DataError::WrongTicket(InodeId(5))));
        assert_eq!(admission.refused(), 3);
    }

    #[test]
    fn a_limited_ticket_admits_only_the_writes_of_its_session() {
        let (admission, client) = (Admission::default(), peer(Role::Client, 1, false));
        admission.set_tickets(SECRET);
        for (writer, may_write) in [(None, false), (Some(SessionId(2)), false), (Some(SessionId(1)), true)] {
            let ticket = TicketKey::new(SECRET).limited_ticket(&client.fingerprint, InodeId(5), writer);
            assert_eq!(admission.admit(&client, &read(5, ticket)), Ok(()));
            assert!(admission.admit(&client, &read(6, ticket)).is_err());
            assert_eq!(admission.admit(&client, &write(5, ticket)).is_ok(), may_write);
        }
    }

    #[test]
    fn certificates_say_who_writes() {
        let admission = Admission::default();
        admission.set_tickets(SECRET);
        let reader = peer(Role::Client, 1, true);
        let ticket = TicketKey::new(SECRET).ticket(&reader.fingerprint, InodeId(5));
        assert_eq!(admission.admit(&reader, &read(5, ticket)), Ok(()));
        assert!(matches!(admission.admit(&reader, &write(5, ticket)), Err(DataError::Refused(_))));
        let measure = DataRequest::Measure { context: context(5, Ticket::default()) };
        assert_eq!(admission.admit(&peer(Role::Metadata, 1, false), &measure), Ok(()));
        assert!(matches!(admission.admit(&reader, &measure), Err(DataError::Refused(_))));
        let data = peer(Role::Data, 3, false);
        assert!(matches!(admission.admit(&data, &read(5, ticket)), Err(DataError::Refused(_))));
        assert_eq!(admission.refused(), 3);
    }
}
