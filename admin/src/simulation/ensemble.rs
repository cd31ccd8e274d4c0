//! The metadata servers of one generation. The real [`Core`] decides; the quorum below it commits at once while a majority runs.

use bytes::Bytes;
use metadata_server::core::{Action, Broadcast, Core, CoreConfig, Now};
use metadata_server::quorum::PeerStatus;
use metadata_server::state::key::{self, Key};
use metadata_server::state::layers::View as _;
use protocol::access::{self, AuthorityPem, Holder, JoinRequest};
use protocol::call::{Call, Reply, Request, Response};
use protocol::identity::{ClusterId, Fingerprint, Limits, PeerIdentity, Role};
use protocol::map::ClusterMap;
use protocol::meta::{MetaError, MetaReply, MetaRequest, MetadataServers, Refusals};
use protocol::ticket::TicketSecret;
use protocol::{DataServerId, MetadataServerId, fleet};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use zab::{ChangeError, DataUuid, Membership, MembershipChange, PeerId, ProposeError, ReadError, Zxid};

pub(super) type Rows = BTreeMap<Key, Bytes>;

#[derive(Clone, Default)]
pub(super) struct Quorum {
    pub(super) membership: Membership,
    /// The servers that run, with their directories.
    present: BTreeMap<PeerId, DataUuid>,
    /// Those that have connected to a leader in this tick, and are not in sync yet.
    syncing: BTreeSet<PeerId>,
    pub(super) leader: Option<PeerId>,
    pub(super) last: Zxid,
    proposed: Vec<(Zxid, Bytes)>,
    rounds: Vec<u64>,
}

impl Quorum {
    fn voting(&self, membership: &Membership) -> Vec<PeerId> {
        self.present
            .iter()
            .filter(|(id, uuid)| membership.is_voter(**id, **uuid))
            .map(|(id, _)| *id)
            .collect()
    }

    fn changed(&self, change: &MembershipChange) -> Result<Membership, ChangeError> {
        let mut next = Membership { version: self.membership.version + 1, ..self.membership.clone() };
        let is_member = |id| self.membership.members().any(|member| member == id);
        let directory = |id| self.present.get(&id).copied().ok_or(ChangeError::Absent(id));
        match change.clone() {
            MembershipChange::Add { id, .. } if is_member(id) => return Err(ChangeError::AlreadyMember(id)),
            MembershipChange::Add { id, address } => {
                _ = (next.observers.insert(id), next.addresses.insert(id, address))
            }
            MembershipChange::Promote { id }
            | MembershipChange::Remove { id }
            | MembershipChange::Replace { id, .. }
                if !is_member(id) =>
            {
                return Err(ChangeError::NotMember(id));
            }
            MembershipChange::Promote { id } if !next.observers.remove(&id) => {
                return Err(ChangeError::AlreadyVoter(id));
            }
            MembershipChange::Promote { id } => _ = next.voters.insert(id, Some(directory(id)?)),
            MembershipChange::Remove { id } if next.voters.keys().eq([&id]) => {
                return Err(ChangeError::LastVoter(id));
            }
            MembershipChange::Remove { id } => {
                _ = (next.voters.remove(&id), next.observers.remove(&id), next.addresses.remove(&id))
            }
            MembershipChange::Replace { id, address: Some(address) } if next.addresses[&id] != address => {
                _ = next.addresses.insert(id, address)
            }
            MembershipChange::Replace { id, .. } => match next.voters.insert(id, Some(directory(id)?)) {
                None => return Err(ChangeError::NotVoter(id)),
                Some(bound) if bound == next.voters[&id] => return Err(ChangeError::NotReplaced(id)),
                Some(_) => {}
            },
        }
        let (live, voters) = (self.voting(&next).len(), next.voters.len());
        if live <= voters / 2 { Err(ChangeError::NoQuorum { live, voters }) } else { Ok(next) }
    }
}

impl Broadcast for Quorum {
    fn propose(&mut self, txn: Bytes) -> Result<Zxid, ProposeError> {
        self.last.counter += 1;
        self.proposed.push((self.last, txn));
        Ok(self.last)
    }

    fn read_index(&mut self, number: u64) -> Result<(), ReadError> {
        self.rounds.push(number);
        Ok(())
    }

    fn lease_valid(&self) -> bool {
        true
    }

    fn peers(&self) -> Vec<PeerStatus> {
        let status = |id| {
            let uuid = self.present.get(&id);
            let counts = uuid
                .filter(|_| self.leader.is_some() && !self.syncing.contains(&id))
                .map(|uuid| self.membership.is_voter(id, *uuid));
            PeerStatus { id, connected: uuid.is_some(), acknowledged: uuid.map(|_| self.last), counts }
        };
        self.membership.members().filter(|id| Some(*id) != self.leader).map(status).collect()
    }

    fn refusals(&self) -> Refusals {
        Refusals::default()
    }

    fn membership(&self) -> (Membership, bool) {
        (self.membership.clone(), self.leader.is_some())
    }

    fn change_membership(&mut self, change: &MembershipChange) -> Result<Zxid, ChangeError> {
        self.membership = self.changed(change)?;
        self.propose(Bytes::new()).map_err(|_| ChangeError::Overloaded)
    }
}

pub(super) struct Ensemble {
    pub(super) cluster: ClusterId,
    pub(super) quorum: Quorum,
    core: Core<Rows, ()>,
    /// The rows of the last checkpoint.
    disk: Rows,
    /// The data servers that its restore has given up. Its first leader is told.
    pub(super) lost: BTreeSet<DataServerId>,
    connections: u64,
    now: Now,
}

fn open(cluster: ClusterId, id: u32, rows: Rows) -> Core<Rows, ()> {
    let (id, voters, tickets) = (MetadataServerId(id), BTreeMap::new(), TicketSecret([9; 32]));
    let config =
        CoreConfig { id, cluster, voters, pool_size: 1, down_out_ms: 600_000, space_reserve: 1, tickets };

    Core::new(config, rows).expect("a state")
}

impl Ensemble {
    /// With one voter, which does not run yet.
    pub(super) fn new(
        cluster: ClusterId,
        (id, uuid): (u32, DataUuid),
        address: SocketAddr,
        rows: Rows,
        now: Now,
    ) -> Self {
        let mut membership = Membership::bound([(PeerId(id), uuid)]);
        membership.addresses.insert(PeerId(id), address.to_string());
        let core = open(cluster, id, rows.clone());
        let quorum = Quorum { membership, last: core.applied_zxid(), ..Quorum::default() };
        Self { cluster, quorum, core, disk: rows, lost: BTreeSet::new(), connections: 0, now }
    }

    /// A copy that has still to elect its leader.
    pub(super) fn fork(&mut self) -> Self {
        let (disk, quorum) = (self.rows(), Quorum { leader: None, ..self.quorum.clone() });
        Self { core: open(self.cluster, 0, disk.clone()), disk, quorum, lost: self.lost.clone(), ..*self }
    }

    pub(super) fn rows(&mut self) -> Rows {
        if let Some((writes, _)) = self.core.checkpoint() {
            for (key, value) in writes.iter() {
                match value {
                    Some(value) => self.disk.insert(key.clone(), value.clone()),
                    None => self.disk.remove(key),
                };
            }
            self.core.checkpointed(self.disk.clone());
        }
        self.disk.clone()
    }

    pub(super) fn map(&self) -> &ClusterMap {
        self.core.machine().map()
    }

    pub(super) fn is_revoked(&self, name: &str) -> bool {
        let is_listed = |name: &str| {
            self.core
                .machine()
                .committed()
                .get(&[&[key::REVOKED], name.as_bytes()].concat())
                .unwrap()
                .is_some()
        };
        access::revoking_names(name).into_iter().any(|name| is_listed(&name))
    }

    /// Lets time pass, and holds an election if the leader is gone or `is_deposed`. Returns whether the leader is new.
    pub(super) fn tick(&mut self, now: Now, present: BTreeMap<PeerId, DataUuid>, is_deposed: bool) -> bool {
        self.quorum.syncing =
            present.keys().filter(|id| !self.quorum.present.contains_key(id)).copied().collect();
        (self.now, self.quorum.present) = (now, present);
        let voting = self.quorum.voting(&self.quorum.membership);
        let voting = if voting.len() > self.quorum.membership.voters.len() / 2 { voting } else { Vec::new() };
        let before = self.quorum.leader;
        let successor = || voting.iter().find(|id| Some(**id) > before).or(voting.first()).copied();
        self.quorum.leader =
            before.filter(|leader| voting.contains(leader) && !is_deposed).or_else(successor);
        if self.quorum.leader != before {
            self.core = open(self.cluster, self.quorum.leader.map_or(0, |leader| leader.0), self.rows());
            if self.quorum.leader.is_some() {
                self.quorum.last = Zxid::new(self.quorum.last.epoch + 1, 0);
                self.core.handle_role_changed(zab::Role::Leading { epoch: self.quorum.last.epoch }, now);
            }
        }
        self.work();
        while let Some(server) = self.quorum.leader.and_then(|_| self.lost.pop_first()) {
            let request = MetaRequest::DeclareLost { nonce: server.0.into(), server };
            self.as_administrator(|own, connection| own.meta(connection, request)).expect("it is down");
        }
        self.quorum.leader != before
    }

    /// Runs the core until it has nothing to do now. Returns its last answer.
    fn work(&mut self) -> Option<Response> {
        let (mut answer, now) = (None, self.now);
        for _ in 0..100 {
            while let Some(action) = self.core.poll_action() {
                match action {
                    Action::Answer { response, .. } | Action::Admit { response, .. } => {
                        answer = Some(response)
                    }
                    Action::Fatal(why) => panic!("the metadata server stops: {why}"),
                    _ => {}
                }
            }
            let (proposed, rounds) =
                (std::mem::take(&mut self.quorum.proposed), std::mem::take(&mut self.quorum.rounds));
            if proposed.is_empty() && rounds.is_empty() {
                if self.core.next_deadline().is_none_or(|due| due > now.ms) {
                    break;
                }
                self.core.handle_tick(&mut self.quorum, now);
            }
            proposed
                .into_iter()
                .for_each(|(zxid, txn)| self.core.handle_applied(zxid, &txn, &mut self.quorum, now));
            rounds.into_iter().for_each(|number| self.core.handle_read_ready(number, &mut self.quorum, now));
        }
        answer
    }

    fn answer(&mut self) -> Response {
        self.work().unwrap_or(Err(MetaError::Overloaded))
    }

    pub(super) fn connect(&mut self, peer: &PeerIdentity) -> u64 {
        self.connections += 1;
        self.core.handle_connected(
            self.connections,
            Arc::new(peer.clone()),
            &Default::default(),
            ([10, 0, 0, 0], 1).into(),
        );
        self.connections
    }

    pub(super) fn tell_trust(&mut self, connection: Option<u64>, state: protocol::identity::TrustState) {
        self.core.handle_trust(connection, state);
    }

    pub(super) fn disconnect(&mut self, connection: u64) {
        self.core.handle_disconnected(connection);
    }

    pub(super) fn meta(&mut self, connection: u64, request: MetaRequest) -> Response {
        self.core.handle_call(connection, (), request.into(), &mut self.quorum, self.now);
        self.answer()
    }

    pub(super) fn call(&mut self, connection: u64, request: Request) -> Response {
        self.core.handle_calls_channel(connection);
        self.core.handle_call(connection, (), Call::from(request), &mut self.quorum, self.now);
        self.answer()
    }

    pub(super) fn access(&mut self, connection: u64, request: access::Request) -> Response {
        self.core.handle_access(connection, (), request, &mut self.quorum, self.now);
        self.answer()
    }

    pub(super) fn join(&mut self, request: JoinRequest, expired: Vec<fleet::Certificate>) -> Response {
        self.core.handle_join(0, request, expired, &mut self.quorum, self.now);
        self.answer()
    }

    /// Does something on a connection of the simulation's own administrator.
    pub(super) fn as_administrator<T>(&mut self, work: impl FnOnce(&mut Self, u64) -> T) -> T {
        let (cluster, name, fingerprint) = (self.cluster, "simulation".to_owned(), Fingerprint([0; 32]));
        let connection = self.connect(&PeerIdentity {
            cluster,
            role: Role::Admin,
            name,
            id: 0,
            limits: Limits::NONE,
            fingerprint,
        });
        let result = work(self, connection);
        self.disconnect(connection);
        result
    }

    pub(super) fn members(&mut self) -> MetadataServers {
        match self.as_administrator(|own, connection| own.meta(connection, MetaRequest::MetadataServers)) {
            Ok(Reply::Meta(MetaReply::MetadataServers(servers))) => servers,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn authority(&mut self) -> Option<AuthorityPem> {
        match self
            .as_administrator(|own, connection| own.access(connection, access::Request::ExportAuthority))
        {
            Ok(Reply::Access(access::Reply::Authority(pem))) => Some(pem),
            _ => None,
        }
    }

    pub(super) fn certificates(&mut self) -> Vec<Holder> {
        match self.as_administrator(|own, connection| {
            own.access(connection, access::Request::ListCertificates(None))
        }) {
            Ok(Reply::Access(access::Reply::Certificates(all))) => all,
            _ => Vec::new(),
        }
    }

    /// The certificate that the machine of `asker` has reserved for a public key.
    pub(super) fn reserved(&mut self, asker: &str, public_key: &[u8]) -> Option<Holder> {
        let (all, state) = (self.certificates(), self.core.machine().committed());
        let dates = |holder: &Holder| {
            state.get(&[&[key::DATES], holder.name.as_bytes()].concat()).unwrap().unwrap_or_default()
        };
        let is_own =
            |holder: &Holder| !holder.revoked && holder.machine.as_deref() == access::machine_of(asker);
        all.into_iter()
            .find(|holder| is_own(holder) && dates(holder).ends_with(&fleet::key_digest(public_key)))
    }
}
