//! How a request goes on: it is answered, or it waits for something and takes another step then.

use super::call::Changed;
use super::lease::grant::Fetching;
use super::object::ObjectRead;
use super::scope::Basis;
use super::{Action, ClientId, Core, Output, Turn};
use crate::state::key;
use crate::state::layers::{Disk, StoreError};
use crate::state::prep::load;
use crate::tree::check::Mended;
use crate::tree::files::access_acl;
use crate::tree::guard::{READ, WRITE};
use crate::tree::leases::Outcome;
use crate::tree::trash::Viewer;
use protocol::call::{Reply, Response};
use protocol::meta::{
    BalanceOrder, ClientInfo, DataServerRegistration, DataServerReport, MetaError, MetaReply, MetaRequest,
    MetaResponse, ReadOp,
};
use protocol::terms::Terms;
use protocol::ticket::{TicketKey, TicketSecret};
use protocol::{DataServerId, EntryName, FileView, InodeId, MapEpoch, Revision, SessionId, znode};
use zab::{ReadError, Zxid, mutant};

/// A session that was heard within so many milliseconds has all its leases for a while yet.
const UNHURRIED_MS: u64 = 1_000;

/// Who waits for the end of it.
#[derive(Debug)]
pub(super) enum Asker<T> {
    /// A connection.
    Client {
        /// Which.
        client: ClientId,
        /// What its driver knows the request by.
        token: T,
        /// It came as a call.
        is_call: bool,
    },
    /// A machine without a certificate, by the number that the driver gave its request.
    Joiner(u64),
    /// The planner: it plans again when its last plan took effect.
    Planner,
    /// The purger: it goes on when an item is off the queue.
    Purger,
}

impl<T> Asker<T> {
    /// The connection; 0, which none has, for the leader's own work.
    pub(super) fn client(&self) -> ClientId {
        match self {
            Self::Client { client, .. } => *client,
            Self::Joiner(_) | Self::Planner | Self::Purger => 0,
        }
    }
}

/// What comes next.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "short-lived, and boxing the common answers would cost more")]
pub(super) enum Next {
    /// The end.
    Reply(MetaReply),
    /// The end of a call.
    Answer(Reply),
    /// Once this transaction is applied here.
    Applied(Zxid, Step),
    /// Once there is proof that this server led after now.
    Round(Step),
    /// Once this server has applied the revision.
    At(Revision, ReadOp),
    /// Its preparation has paused: this comes before anything else.
    Unfinished(Step),
    /// The driver goes on.
    Driver(Chore),
}

/// What the driver does for a client: it needs the disk.
#[derive(Debug)]
pub(super) enum Chore {
    Backup(Revision),
    BackupNext,
}

/// A step's result. An error is answered at once: what has to wait for proposals waits as [`Step::Say`].
pub(super) type Flow = Result<Next, MetaError>;

/// What a request does when what it waited for has come.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "the large one is the answer to a write, the common case")]
pub(super) enum Step {
    /// Everything that the answer rests on is applied.
    Say(MetaResponse),
    /// Likewise, of a call.
    Answer(Reply),
    /// It was held when it arrived.
    Begin(Box<MetaRequest>),
    BeginCall(Box<protocol::call::Call>),
    BeginAccess(Box<protocol::access::Request>),
    /// A change that came as a call is applied.
    Changed(Changed),
    /// A batch is applied.
    Batched(Outcome, Option<std::ops::Range<u64>>),
    Fetch(Box<Fetching>),
    Renew {
        low_water: u64,
        /// It answers a reassertion.
        is_first: bool,
    },
    ReadZnode(znode::Read),
    ZnodeEvents(Option<u64>),
    ShowExport,
    ShowSettings,
    ReadQuota(protocol::quota::Request),
    ReadSnapshot(protocol::snapshot::Request),
    ReadObjects(Box<ObjectRead>),
    ReadAccessKeys(protocol::object::KeyRequest),
    /// For this user, at and below this path, after this entry.
    ListTrash {
        user: Viewer,
        path: Vec<u8>,
        after: u64,
        is_survey: bool,
    },
    ReadCoordination(protocol::coordination::Read),
    ReadAccess(Box<protocol::access::Request>),
    History(protocol::history::Mark),
    Join(Box<protocol::access::JoinRequest>, Vec<protocol::fleet::Certificate>),
    /// The revocation of these certificates is applied.
    Revoked(Vec<String>),
    /// The cluster is formed.
    Dispatch(Box<MetaRequest>),
    Read(ReadOp),
    /// This server led after it was asked: what it has applied is what had been answered before.
    Synced,
    /// Likewise: what a check looks at is as of now.
    Look(InodeId, Vec<(InodeId, EntryName)>),
    /// What everybody before has changed is applied.
    Balance {
        nonce: u128,
        order: BalanceOrder,
    },
    /// The repair is applied.
    Mended(InodeId, Vec<(InodeId, EntryName)>, Box<Mended>),
    /// Likewise: that is what the backup has to contain.
    Backup,
    Subscribe(MapEpoch),
    /// Earlier attempts to open the session are decided.
    OpenSession(Box<Opening>),
    /// The session is there already, and this server leads.
    Resume(SessionId),
    /// The session is open.
    Opened(SessionId),
    Attach(Box<Attaching>),
    /// Attached; whatever could pin inodes for the session is decided.
    Attached(SessionId),
    Heartbeat {
        session: SessionId,
        low_water: u64,
    },
    Closed,
    OpenFile {
        session: SessionId,
        inode: InodeId,
        handle: u64,
    },
    View {
        session: SessionId,
        inode: InodeId,
    },
    /// Earlier changes of the server's record are decided.
    Register(Box<DataServerRegistration>),
    /// This server leads.
    Registering(Box<DataServerRegistration>),
    Registered(Box<DataServerRegistration>, SessionId),
    DataHeartbeat {
        session: SessionId,
        report: DataServerReport,
    },
    /// No plan that replaces the data server is in flight.
    GrantDataSession(SessionId),
    RenewPrimaryLease(DataServerId, SessionId),
    /// Likewise.
    GrantPrimaryLease,
    ShowVersions,
    FinishUpgrade,
}

/// A session to be opened.
#[derive(Debug)]
pub(super) struct Opening {
    pub(super) nonce: u128,
    pub(super) timeout_ms: u32,
    pub(super) info: ClientInfo,
}

/// A connection that says for which session it speaks.
#[derive(Debug)]
pub(super) struct Attaching {
    pub(super) session: SessionId,
    pub(super) nonce: u128,
    pub(super) open: Vec<(InodeId, u64)>,
}

impl<D: Disk, T> Core<D, T> {
    /// Whoever is shown where a file's bytes are may ask data servers for them.
    fn with_tickets(&mut self, client: ClientId, mut reply: Reply) -> Response {
        let Some((holder, session)) =
            self.clients.get(&client).map(|client| (client.peer.fingerprint, client.session))
        else {
            return Ok(reply);
        };
        let scope = self.scope(client);
        let lacks = |core: &Self, view: &FileView, wanted| {
            scope.as_ref().is_some_and(|scope| {
                let acl =
                    scope.needs_acl(&view.attr).then(|| access_acl(&core.machine.committed(), &view.attr));
                !acl.unwrap_or(Ok(None)).is_ok_and(|acl| scope.permits_with(&view.attr, acl.as_ref(), wanted))
            })
        };
        if let Reply::Fetched(fetched) = &mut reply {
            // A page of entries may have views of files that only root may read.
            fetched.items.iter_mut().for_each(|item| drop(item.view.take_if(|view| lacks(self, view, READ))));
        }
        if let Reply::BatchedWithTerms(_, Terms { staging, .. }) = &mut reply {
            let key = self.ticket_key()?;
            staging.take_if(|_| key.is_none());
            for ((inode, ticket), key) in
                staging.iter_mut().flat_map(|staging| &mut staging.tickets).zip(key.iter().cycle())
            {
                *ticket = match scope {
                    Some(_) => key.limited_ticket(&holder, *inode, session),
                    None => key.ticket(&holder, *inode),
                };
            }
        }
        let views: Vec<&mut FileView> = match &mut reply {
            Reply::Meta(reply) | Reply::Changed(reply, _) => reply.view_mut().into_iter().collect(),
            Reply::Leased(grant, _) | Reply::LeasedWithStamp(grant, ..) => grant.view.iter_mut().collect(),
            Reply::Fetched(fetched) => {
                fetched.items.iter_mut().filter_map(|item| item.view.as_deref_mut()).collect()
            }
            _ => Vec::new(),
        };
        if !views.is_empty()
            && self.ticket_key()?.is_some()
            && let Some(key) = &self.tickets
        {
            for view in views {
                let (inode, writer) = (view.attr.inode, session.filter(|_| !lacks(self, view, WRITE)));
                view.ticket = match scope {
                    Some(_) => key.limited_ticket(&holder, inode, writer),
                    None => key.ticket(&holder, inode),
                };
            }
        }
        Ok(reply)
    }

    /// Answers a request or a call.
    pub(super) fn answer(&mut self, token: T, is_call: bool, response: Response) {
        match response {
            _ if is_call => self.outputs.push_back(Action::Answer { token, response }),
            Ok(Reply::Meta(reply)) => self.reply(token, Ok(reply)),
            Err(error) => self.reply(token, Err(error)),
            Ok(other) => unreachable!("{other:?} answers a call only"),
        }
    }

    /// What tickets are made with. None before the first data server, and nobody needs one then.
    pub(super) fn ticket_key(&mut self) -> Result<Option<&TicketKey>, MetaError> {
        if self.tickets.is_none() {
            let secret = load::<TicketSecret>(&self.machine.committed(), &key::system("tickets"));
            self.tickets = self.stored(secret)?.map(TicketKey::new);
        }
        Ok(self.tickets.as_ref())
    }

    pub(super) fn reply(&mut self, token: T, response: MetaResponse) {
        self.emit(Output::Reply { token, response });
    }

    /// Stops the server because its store failed.
    pub(super) fn store_failed(&mut self, error: &StoreError) -> MetaError {
        self.fail(error.to_string());
        MetaError::NotLeader { leader: None }
    }

    /// Takes what a store said, or stops the server.
    pub(super) fn stored<V>(&mut self, result: Result<V, StoreError>) -> Result<V, MetaError> {
        result.map_err(|error| self.store_failed(&error))
    }
}

impl<D: Disk, T> Turn<'_, D, T> {
    /// Follows a request until it is answered or waits.
    pub(super) fn go_on(&mut self, asker: Asker<T>, mut next: Flow) {
        loop {
            let step = match next {
                Ok(Next::Reply(reply)) => return self.finish(asker, Ok(reply)),
                Ok(Next::Answer(reply)) => return self.respond(asker, Ok(reply)),
                Err(error) => return self.finish(asker, Err(error)),
                Ok(Next::At(at_least, op)) => return self.read_when_there(asker, at_least, op),
                Ok(Next::Driver(chore)) => return self.hand_over(asker, chore),
                Ok(Next::Unfinished(step)) => return self.core.turns.held.push_front((asker, step)),
                Ok(Next::Applied(..) | Next::Round(_)) if !self.core.is_leader() => {
                    return self.finish(asker, Err(self.not_leader()));
                }
                Ok(Next::Applied(zxid, step))
                    if zxid > self.core.applied_zxid() && !mutant!("answer-before-commit") =>
                {
                    debug_assert!(self.core.waiters.back().is_none_or(|(last, ..)| *last <= zxid));
                    return self.core.waiters.push_back((zxid, asker, step));
                }
                Ok(Next::Applied(_, step)) => step,
                Ok(Next::Round(step)) => {
                    self.core.next_read += 1;
                    let asked = match self.may_wait_for_a_round(asker.client(), &step) {
                        true => self.quorum.read_index_soon(self.core.next_read),
                        false => self.quorum.read_index(self.core.next_read),
                    };
                    match asked {
                        Ok(()) => {
                            self.core.reads.insert(self.core.next_read, (asker, step));
                            return;
                        }
                        Err(ReadError::NotLeading) => return self.refuse(asker),
                        Err(ReadError::Overloaded) => {
                            return self.finish(asker, Err(MetaError::Overloaded));
                        }
                    }
                }
            };
            next = self.step(asker.client(), step);
        }
    }

    /// Whether it is the heartbeat of a session that is in no hurry, as its last one was not long ago.
    fn may_wait_for_a_round(&self, client: ClientId, step: &Step) -> bool {
        let is_heartbeat = matches!(
            step,
            Step::Heartbeat { .. }
                | Step::Renew { is_first: false, .. }
                | Step::DataHeartbeat { .. }
                | Step::RenewPrimaryLease(..)
        );
        let clock = || self.core.leader.clocks.get(&self.core.clients.get(&client)?.session?);
        is_heartbeat && clock().is_some_and(|clock| self.now.ms.saturating_sub(clock.heard) < UNHURRIED_MS)
    }

    /// This server does not lead.
    pub(super) fn refuse(&mut self, asker: Asker<T>) {
        let error = self.not_leader();
        self.finish(asker, Err(error));
    }

    /// The revision that is applied here.
    pub(super) fn revision(&self) -> Revision {
        Revision(self.core.machine.progress().revision)
    }

    fn hand_over(&mut self, asker: Asker<T>, chore: Chore) {
        let Asker::Client { client, token, .. } = asker else { return };
        self.core.emit(match chore {
            Chore::Backup(at_least) => Output::Backup { client, token, at_least },
            Chore::BackupNext => Output::BackupNext { client, token },
        });
    }

    pub(super) fn finish(&mut self, asker: Asker<T>, response: MetaResponse) {
        self.respond(asker, response.map(Reply::Meta));
    }

    fn respond(&mut self, asker: Asker<T>, response: Response) {
        match asker {
            Asker::Client { client, token, is_call } => {
                let response = response.and_then(|reply| self.core.with_tickets(client, reply));
                self.core.answer(token, is_call, response);
            }
            Asker::Joiner(number) => self.core.outputs.push_back(Action::Admit { number, response }),
            Asker::Planner => {
                if let Err(error) = &response {
                    tracing::debug!("the plan was not carried out: {error}");
                }
                self.core.planner.ended(self.now.ms, response.is_ok());
            }
            Asker::Purger => self.purge_ended(),
        }
    }

    /// One step of a request of `client`.
    pub(super) fn step(&mut self, client: ClientId, step: Step) -> Flow {
        self.blocked = None;
        if let Step::OpenFile { inode, .. } | Step::View { inode, .. } = step {
            self.guard(client, Basis::Committed, |guard| guard.check(inode, READ))?;
        }
        match step {
            Step::Say(response) => response.map(Next::Reply),
            Step::Answer(reply) => Ok(Next::Answer(reply)),
            Step::Begin(request) => self.begin(client, *request),
            Step::BeginCall(call) => self.begin_call(client, *call),
            Step::BeginAccess(request) => self.begin_access(client, *request),
            Step::Changed(changed) => self.changed(client, changed),
            Step::Batched(outcome, wanted) => self.batched(client, outcome, wanted),
            Step::Fetch(fetching) => self.fetch(client, fetching),
            Step::Renew { low_water, .. } => self.renew_leases(client, low_water),
            Step::ReadZnode(read) => self.read_znode(client, &read),
            Step::ZnodeEvents(after) => self.read_events(client, after),
            Step::ShowExport => self.show_export(),
            Step::ShowSettings => self.show_settings(),
            Step::ReadQuota(request) => self.read_quota(client, &request),
            Step::ReadSnapshot(request) => self.read_snapshot(client, &request),
            Step::ReadObjects(asked) => self.read_objects(client, &asked),
            Step::ReadAccessKeys(request) => self.read_access_keys(&request),
            Step::ListTrash { user, path, after, is_survey } => {
                self.list_trash(client, &user, &path, (after, is_survey))
            }
            Step::ReadCoordination(read) => self.read_coordination(client, &read),
            Step::ReadAccess(request) => self.read_access(client, &request),
            Step::History(seen) => self.answer_history(client, seen),
            Step::Join(request, certificates) => self.join(&request, &certificates),
            Step::Revoked(names) => self.revoked(names),
            Step::Dispatch(request) => self.dispatch(client, *request),
            Step::Read(op) => self.read(client, &op),
            Step::Look(inode, names) => self.look(inode, &names),
            Step::Mended(inode, names, mended) => self.mended(inode, &names, *mended),
            Step::Balance { nonce, order } => self.balance_now(nonce, order),
            Step::Synced => Ok(Next::Reply(MetaReply::Revision(self.revision()))),
            Step::Backup if !self.end_write_behind()? => Err(MetaError::Busy),
            Step::Backup => Ok(Next::Driver(Chore::Backup(self.revision()))),
            Step::Subscribe(known) => self.subscribe(client, known),
            Step::OpenSession(opening) => self.open_session(client, *opening),
            Step::Resume(session) => self.resume(client, session),
            Step::Opened(session) => self.opened_first(client, session),
            Step::Attach(attaching) => self.attach(client, &attaching),
            Step::Attached(session) => self.drop_needless_pins(session),
            Step::Heartbeat { session, low_water } => self.heartbeat(session, low_water),
            Step::Closed => self.closed(client),
            Step::OpenFile { session, inode, handle } => self.open_file(session, inode, handle),
            Step::View { session, inode } => self.view(session, inode),
            Step::Register(said) => self.register(said),
            Step::Registering(said) => self.registering(client, said),
            Step::Registered(said, session) => self.registered(client, &said, session),
            Step::DataHeartbeat { session, report } => self.data_heartbeat(client, session, report),
            Step::GrantDataSession(session) => self.data_session_reply(session).map(Next::Reply),
            Step::RenewPrimaryLease(server, session) => self.renew_primary_lease(server, session),
            Step::GrantPrimaryLease => self.grant_primary_lease(),
            Step::ShowVersions => self.show_versions(client),
            Step::FinishUpgrade => self.finish_upgrade(client),
        }
    }

    /// Goes on with everything that waited for what is applied by now.
    pub(super) fn ring(&mut self) {
        let applied = self.core.applied_zxid();
        while self.core.waiters.front().is_some_and(|(zxid, ..)| *zxid <= applied) {
            let Some((_, asker, step)) = self.core.waiters.pop_front() else { return };
            self.resume_request(asker, step);
        }
    }

    /// Once everything proposed so far is applied.
    pub(super) fn settle(&self, step: Step) -> Flow {
        Ok(Next::Applied(self.core.last_proposed, step))
    }

    /// Once there is proof that this server led after now.
    pub(super) fn confirm(&self, step: Step) -> Flow {
        Ok(Next::Round(step))
    }

    /// Once a read of committed state is linearizable: at once under the leader's lease.
    pub(super) fn confirm_read(&mut self, client: ClientId, step: Step) -> Flow {
        if self.quorum.lease_valid() || mutant!("read-without-a-round") {
            self.step(client, step)
        } else {
            self.confirm(step)
        }
    }
}
