//! Who may ask for what: everybody by certificate, and clients by ticket.

use protocol::InodeId;
use protocol::data::{DataError, DataRequest};
use protocol::data_call::{Question, Versioning};
use protocol::identity::{Fingerprint, PeerIdentity, Role};
use protocol::ranges::FileRange;
use protocol::ticket::{Ticket, TicketKey, TicketSecret};
use std::cell::{Cell, Ref, RefCell};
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

    /// As [`admit`](Self::admit), for a request that may have to do with snapshots.
    pub(super) fn admit_versioned(
        &self,
        peer: &PeerIdentity,
        request: &DataRequest,
        versioning: Option<&Versioning>,
    ) -> Result<(), DataError> {
        let refusal = match (versioning, request) {
            (None, _)
            | (
                Some(Versioning::Stamp(_)),
                DataRequest::Write { .. } | DataRequest::Zero { .. } | DataRequest::TrimInode { .. },
            )
            | (Some(Versioning::Synced(_)), DataRequest::Write { .. })
            | (Some(Versioning::Referable | Versioning::Fragment(_)), DataRequest::Read { .. }) => {
                return self.admit(peer, request);
            }
            (Some(Versioning::At(snapshot)), DataRequest::Read { context, .. }) => {
                self.check_snapshot(peer, context.object.inode, *snapshot, context.ticket)
            }
            (Some(Versioning::Revert(revert)), DataRequest::Zero { context, .. }) => {
                self.admit(peer, request)?;
                self.check_snapshot(peer, context.object.inode, revert.snapshot, revert.ticket)
            }
            (Some(Versioning::Survey(survey)), DataRequest::List { .. })
                if survey.question == Question::Lost =>
            {
                let FileRange { inode, ticket, .. } = survey.range;
                let is_admitted = self.key()?.admits_reader(&peer.fingerprint, inode, ticket);
                if is_admitted { Ok(()) } else { Err(DataError::WrongTicket(inode)) }
            }
            (Some(Versioning::Survey(survey)), DataRequest::List { .. }) => {
                self.check_snapshot(peer, survey.range.inode, survey.snapshot, survey.range.ticket)
            }
            (Some(Versioning::Barrier(_) | Versioning::Prune(_)), DataRequest::Sync { .. }) => {
                match peer.role {
                    Role::Metadata => Ok(()),
                    _ => {
                        Err(DataError::Refused("only metadata servers take and delete snapshots".to_owned()))
                    }
                }
            }
            (Some(_), _) => {
                Err(DataError::Malformed("this request has nothing to do with snapshots".to_owned()))
            }
        };
        refusal.inspect_err(|error| self.note(peer, error))
    }

    fn check_snapshot(
        &self,
        peer: &PeerIdentity,
        inode: InodeId,
        snapshot: u64,
        ticket: Ticket,
    ) -> Result<(), DataError> {
        let is_admitted = self.key()?.admits_to_snapshot(&peer.fingerprint, inode, snapshot, ticket);
        if is_admitted { Ok(()) } else { Err(DataError::WrongTicket(inode)) }
    }

    fn key(&self) -> Result<Ref<'_, TicketKey>, DataError> {
        let why = "this data server has not heard from the metadata cluster since it started";
        Ref::filter_map(self.tickets.borrow(), Option::as_ref)
            .map_err(|_| DataError::Unavailable(why.to_owned()))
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
        let (key, inode) = (self.key()?, context.object.inode);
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
    use protocol::{MapEpoch, ObjectId, PoolId, RequestId, SessionId};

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
    fn a_ticket_for_a_snapshot_admits_only_reads_of_that() {
        let (admission, client, key) =
            (Admission::default(), peer(Role::Client, 1, false), TicketKey::new(SECRET));
        admission.set_tickets(SECRET);
        let admits = |request, versioning| {
            admission.admit_versioned(&client, &request, Option::as_ref(&versioning)).is_ok()
        };
        let ticket = key.snapshot_ticket(&client.fingerprint, InodeId(5), 70);
        assert!(admits(read(5, ticket), Some(Versioning::At(70))));
        assert!(
            !admits(read(5, ticket), Some(Versioning::At(71)))
                && !admits(read(6, ticket), Some(Versioning::At(70)))
        );
        assert!(!admits(read(5, ticket), None) && !admits(write(5, ticket), Some(Versioning::At(70))));
        assert!(!admits(read(5, key.ticket(&client.fingerprint, InodeId(5))), Some(Versioning::At(70))));
        let sync = DataRequest::Sync { pgs: Vec::new(), written: Vec::new() };
        let pruning = protocol::data_call::Pruning {
            inode: InodeId(5),
            snapshots: Vec::new(),
            revision: 99,
            fence: MapEpoch(0),
        };
        assert!(!admits(sync, Some(Versioning::Prune(pruning))));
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
