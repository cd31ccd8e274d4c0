//! The leader serves access control: joins, tokens, revocation and eviction. Signing is the driver's job.

use super::broadcast::Broadcast;
use super::flow::{Asker, Flow, Next, Step};
use super::journal::Kind;
use super::{ClientId, Core, Now, Turn, fleet};
use crate::cluster::access::{self, Servers, TokenFault, TokenRow, holder_key, token_key};
use crate::cluster::machines;
use crate::state::layers::{Disk, StoreError};
use crate::state::prep::load;
use crate::state::record::SessionKind;
use crate::tree::files::Prep;
use protocol::access::{
    AccessRefusals, Holder, JoinRequest, Reply, Request, machine_of, revoked_message, revoking_names,
};
use protocol::fleet::Certificate;
use protocol::identity::{NAME_BYTES_MAX, Role};
use protocol::meta::{MetaError, MetadataServers};
use protocol::{SessionId, call};
use std::collections::BTreeSet;

fn answer(reply: Reply) -> Step {
    Step::Answer(call::Reply::Access(reply))
}

fn done((): ()) -> Step {
    answer(Reply::Done)
}

impl<D: Disk, T> Core<D, T> {
    /// As [`handle_call`](Self::handle_call), for access control. The driver answers [`Request::Renew`] and
    /// [`Request::Refusals`] itself, and verifies the authority in [`Request::Enable`].
    pub fn handle_access(
        &mut self,
        client: ClientId,
        token: T,
        request: Request,
        quorum: &mut impl Broadcast,
        now: Now,
    ) {
        let asker = Asker::Client { client, token, is_call: true };
        self.turn(quorum, now).resume_request(asker, Step::BeginAccess(Box::new(request)));
    }

    /// A machine without a certificate asks to join. [`Action::Admit`](crate::core::Action::Admit) answers it exactly once.
    pub fn handle_join(&mut self, number: u64, request: JoinRequest, quorum: &mut impl Broadcast, now: Now) {
        self.handle_rejoin(number, request, Vec::new(), quorum, now);
    }

    /// As [`handle_join`](Self::handle_join), for a machine that has these certificates. The driver has verified them.
    pub fn handle_rejoin(
        &mut self,
        number: u64,
        request: JoinRequest,
        certificates: Vec<Certificate>,
        quorum: &mut impl Broadcast,
        now: Now,
    ) {
        let is_failed = self.is_failed;
        let mut turn = self.turn(quorum, now);
        // A deposed leader must not call a new token unknown.
        let next = if is_failed {
            Err(turn.not_leader())
        } else {
            turn.confirm(Step::Join(Box::new(request), certificates))
        };
        turn.go_on(Asker::Joiner(number), next);
    }

    /// What this core has refused. Its endpoint counts refused connections.
    pub fn access_refusals(&self) -> AccessRefusals {
        self.access_refusals
    }

    pub(crate) fn metadata_servers(&mut self, quorum: &mut dyn Broadcast, now: Now) -> MetadataServers {
        self.turn(quorum, now).metadata_members()
    }
}

impl<D: Disk, T> Turn<'_, D, T> {
    pub(super) fn begin_access(&mut self, client: ClientId, request: Request) -> Flow {
        let is_admin = self.core.clients.get(&client).is_some_and(|client| client.peer.role == Role::Admin);
        if !is_admin && !matches!(&request, Request::Fleet(request) if fleet::is_for_machines(request)) {
            self.core.refused.set(self.core.refused.get() + 1);
            return Err(MetaError::Refused(
                "only administrators manage tokens, certificates and sessions".into(),
            ));
        }
        if self.core.is_failed || !self.core.is_leader() || !self.core.machine.is_formed() {
            return Err(self.not_leader());
        }
        self.check_not_revoked(client)?;
        match request {
            Request::Fleet(request) => self.begin_fleet(client, request),
            Request::Enable(enabling) => self.change(|prep| access::enable_joining(prep, &enabling), done),
            Request::CreateToken(hash, terms) => {
                tracing::info!("an administrator creates the token {}: {terms:?}", hash.id());
                self.change(|prep| access::create_token(prep, &hash, &terms), done)
            }
            Request::DeleteToken(id) if id.len() <= NAME_BYTES_MAX => {
                self.change(|prep| access::delete_token(prep, &id), done)
            }
            Request::Revoke { name, unlisted } => self.revoke(client, &name, unlisted),
            Request::Unrevoke(name) => {
                let text = format!("the certificate {name} is accepted again");
                self.change_and_note(|prep| access::unrevoke(prep, &name), |()| (Kind::Access, text), done)
            }
            Request::Evict(session) => {
                let result = self.evict(session).map(done);
                self.settle(result.unwrap_or_else(|error| Step::Say(Err(error))))
            }
            Request::ExportAuthority | Request::ListTokens | Request::ListCertificates(_) => {
                self.confirm(Step::ReadAccess(Box::new(request)))
            }
            _ => Err(MetaError::Refused("this server does not know the request".into())),
        }
    }

    /// Covers the moment until the driver has closed the connection.
    pub(super) fn check_not_revoked(&mut self, client: ClientId) -> Result<(), MetaError> {
        let Some(peer) = self.core.clients.get(&client).map(|client| client.peer.clone()) else {
            return Ok(());
        };
        let is_revoked = access::is_revoked(&self.core.machine.proposed(), &peer.name);
        if !self.core.stored(is_revoked)? {
            return Ok(());
        }
        self.core.access_refusals.revoked_certificates += 1;
        Err(MetaError::Refused(revoked_message(&peer.name)))
    }

    pub(super) fn read_access(&mut self, client: ClientId, request: &Request) -> Flow {
        if let Request::Fleet(request) = request {
            return self.read_fleet(client, request);
        }
        let read = || -> Result<Option<Reply>, StoreError> {
            let state = self.core.machine.committed();
            Ok(match request {
                Request::ListTokens => Some(Reply::Tokens(access::token_infos(&state)?)),
                Request::ListCertificates(after) => {
                    Some(Reply::Certificates(access::holder_page(&state, after.as_deref())?))
                }
                _ => access::authority(&state)?.map(|row| Reply::Authority(row.pem)),
            })
        };
        let reply = read();
        let missing =
            || MetaError::Refused("the cluster does not store its authority, as joining is off".into());
        Ok(Next::Answer(call::Reply::Access(self.core.stored(reply)?.ok_or_else(missing)?)))
    }

    /// After a quorum round.
    pub(super) fn join(&mut self, request: &JoinRequest, certificates: &[Certificate]) -> Flow {
        let token = load::<TokenRow>(&self.core.machine.proposed(), &token_key(&request.secret.hash()));
        let Some(token) = self.core.stored(token)? else { return self.refuse_token(TokenFault::Unknown) };
        match token.judge(&request.digest(), self.core.machine.time(self.now.wall).seconds) {
            Err(fault) => return self.refuse_token(fault),
            Ok(Some(names)) => {
                let found = |name: &String| load::<Holder>(&self.core.machine.proposed(), &holder_key(name));
                let holders: Result<Vec<_>, _> = names.iter().map(found).collect();
                let holders = self.core.stored(holders)?.into_iter().flatten().collect();
                return self.settle(answer(Reply::Certificates(holders)));
            }
            Ok(None) => {}
        }
        let servers = self.servers();
        let admit = |prep: &mut Prep<'_>| match certificates {
            [] => access::join(prep, request, token, servers),
            _ => machines::rejoin(prep, request, token, certificates),
        };
        let event = |holders: &Vec<Holder>| {
            let names: Vec<&str> = holders.iter().map(|holder| holder.name.as_str()).collect();
            let verb = if certificates.is_empty() { "joined" } else { "rejoined" };
            (Kind::Machine, format!("{} has {verb} as {}", request.machine, names.join(", ")))
        };
        self.change_and_note(admit, event, |holders| answer(Reply::Certificates(holders)))
    }

    pub(super) fn servers(&self) -> Servers {
        let members = self.metadata_members().members;
        Servers {
            metadata_count: members.len(),
            highest_metadata: members.last().map_or(0, |member| member.id.0),
            highest_data: self.core.machine.map().data_servers.keys().next_back().map_or(0, |id| id.0),
        }
    }

    fn refuse_token(&mut self, fault: TokenFault) -> Flow {
        let counts = &mut self.core.access_refusals;
        let (count, why) = match fault {
            TokenFault::Unknown => (&mut counts.foreign_tokens, "is not known to this cluster"),
            TokenFault::Expired => (&mut counts.expired_tokens, "has expired"),
            TokenFault::UsedUp => (&mut counts.reused_tokens, "has been used already"),
        };
        *count += 1;
        let why = format!("the token {why}; make a new one with 'zabfs token create'");
        self.settle(Step::Say(Err(MetaError::Refused(why))))
    }

    fn revoke(&mut self, client: ClientId, name: &str, unlisted: bool) -> Flow {
        let own = self.core.clients.get(&client).map(|client| client.peer.name.clone());
        let members: BTreeSet<u32> =
            self.metadata_members().members.iter().map(|member| member.id.0).collect();
        let peers = self.core.clients.values().map(|client| &client.peer);
        let connected = peers.filter(|peer| peer.role == Role::Metadata && members.contains(&peer.id));
        let mut member_names: BTreeSet<String> = connected.map(|peer| peer.name.clone()).collect();
        member_names.extend(members.iter().map(|id| format!("metadata-{id}")));
        let objection = |Holder { name, role, id, .. }: &Holder| {
            let covers = |other: &String| revoking_names(other).any(|other| other == *name);
            if member_names.iter().any(covers) || (*role == Some(Role::Metadata) && members.contains(id)) {
                return Some(format!(
                    "'{name}' is a member of the metadata quorum; run 'zabfs metadata remove' first"
                ));
            }
            own.iter()
                .any(covers)
                .then(|| format!("'{name}' is the certificate of this request; use another one"))
        };
        let known = access::holders_on(&self.core.machine.proposed(), name);
        let restored_at = machines::restored_at(&self.core.machine.proposed());
        let is_unknown = self.core.stored(restored_at)? > 0
            && self.core.stored(known)?.iter().all(|holder| holder.revoked);
        let is_its =
            |certificate: &str| certificate == name || (is_unknown && machine_of(certificate) == Some(name));
        let has_session = self.core.leader.clocks.values().any(|clock| is_its(&clock.session.certificate));
        self.change(|prep| access::revoke(prep, name, unlisted || has_session, objection), Step::Revoked)
    }

    /// The revocation is committed. Sessions that cannot be ended now expire, as their connections are closed.
    pub(super) fn revoked(&mut self, names: Vec<String>) -> Flow {
        tracing::warn!("an administrator has revoked the certificates {}", names.join(", "));
        self.note(Kind::Access, format!("revoked: {}", names.join(", ")));
        let clocks = self.core.leader.clocks.iter();
        let sessions: Vec<SessionId> = clocks
            .filter(|(_, clock)| revoking_names(&clock.session.certificate).any(|name| names.contains(&name)))
            .map(|(id, _)| *id)
            .collect();
        for session in sessions {
            let _ = self.evict(session);
        }
        self.settle(answer(Reply::Names(names)))
    }

    /// A data server's session is never ended early: it serves reads for as long as it believes in it.
    fn evict(&mut self, session: SessionId) -> Result<(), MetaError> {
        if self.core.leader.clocks.get(&session).is_none_or(|clock| clock.session.kind != SessionKind::Client)
        {
            return Err(MetaError::Refused(format!(
                "no client has the session {session}; see 'zabfs session list'"
            )));
        }
        tracing::warn!("an administrator evicts session {session}");
        match self.end_session_and_note(session, "an administrator has evicted it") {
            Ok(()) | Err(MetaError::SessionExpired) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
