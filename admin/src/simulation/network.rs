//! A process's requests, and the part of a metadata server's driver that answers some of them.

use super::ensemble::Ensemble;
use super::process::{Effect, Fault, Process};
use super::resources::Resource;
use crate::env::{
    Admission, Clock as _, Cluster, Credentials, Host as _, Link, Output, Pending, Reach, Request,
};
use crate::error::{Error, ErrorKind, Result};
use futures_util::future::LocalBoxFuture;
use metadata_server::backup::format::Summary;
use protocol::access::{self, JoinRequest, Joined, Token};
use protocol::call::{self, Reply, Response};
use protocol::diagnosis::Diagnosis;
use protocol::fleet::{self, Certificate};
use protocol::identity::{Authority, Identity, PeerIdentity, Role, TrustState};
use protocol::meta::{ClusterStatus, MetaError, MetaReply, MetaRequest};
use protocol::{MetadataServerId, monitor};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

/// Between two rounds of a search for the leader.
const ROUND: Duration = Duration::from_millis(250);

struct Connection {
    process: Process,
    identity: Identity,
}

impl Process {
    /// Makes one exchange with an ensemble. If that changes it, it is an effect, and its reply may be lost.
    fn exchange(
        &self,
        number: usize,
        label: &str,
        send: impl Fn(&mut Ensemble) -> Response,
    ) -> Result<Response> {
        let simulation = self.simulation();
        let send = || {
            let ensemble = &mut simulation.world.borrow_mut().ensembles[number];
            let before = ensemble.quorum.last;
            (send(ensemble), ensemble.quorum.last != before)
        };
        let (response, is_change) = send();
        match is_change.then(|| self.note(Effect::Request, label)).flatten() {
            Some(Fault::RepeatedRequest) => Ok(send().0),
            Some(_) => Err("the reply is lost".into()),
            None => Ok(response),
        }
    }

    /// Calls `attempt` until it has an answer, or the time is over.
    fn search<T>(&self, limit: Duration, attempt: impl Fn() -> Result<Option<T>>) -> Result<T> {
        self.simulation().run_interlude();
        let deadline = self.uptime() + limit;
        loop {
            if let Some(answer) = attempt()? {
                return Ok(answer);
            }
            self.simulation().pass(ROUND);
            ensure!(self.uptime() < deadline, "{}", self.simulation().word("no metadata leader answered"));
        }
    }
}

impl Cluster for Process {
    fn connect(&self, credentials: &Credentials, _: &[SocketAddr]) -> Result<Rc<dyn Link>> {
        Ok(Rc::new(Connection { process: self.clone(), identity: credentials.identity()? }))
    }

    fn admit<'a>(
        &'a self,
        token: &'a Token,
        request: &'a JoinRequest,
        expired: &'a [Vec<u8>],
    ) -> Pending<'a, Admission> {
        let simulation = self.simulation();
        let attempt = move || {
            let mut addresses =
                token.servers.iter().flat_map(|named| self.resolve(named).unwrap_or_default());
            let found =
                addresses.find_map(|server| Some((server, simulation.world.borrow().member_at(server)?.0)));
            let Some((server, number)) = found else { return Ok(None) };
            let mut sent = request.clone();
            let is_renewal = !expired.is_empty() && !request.has_keys();
            if is_renewal {
                sent.keys = [expired.concat(), Vec::new(), Vec::new(), Vec::new()];
            }
            let certificates =
                Vec::from_iter(expired.iter().filter_map(|der| Certificate::from_der(der).unwrap()));
            let holders = match self
                .exchange(number, "join", |ensemble| ensemble.join(sent.clone(), certificates.clone()))?
            {
                Ok(Reply::Access(access::Reply::Certificates(holders))) => holders,
                Err(MetaError::Refused(why)) => fail!("{}", simulation.word(&why)),
                _ => return Ok(None),
            };
            let ensemble = &mut simulation.world.borrow_mut().ensembles[number];
            let pem = ensemble.authority().expect("joining is on");
            let authority = Authority::import(&pem)?;
            let sign = |holder: access::Holder| {
                let old = expired
                    .iter()
                    .find(|der| PeerIdentity::from_certificate(der).unwrap().name == holder.name);
                let first = old.map(|der| PeerIdentity::from_certificate(der).unwrap().fingerprint);
                let signed = old.filter(|_| is_renewal).map_or_else(
                    || authority.certify_as(&holder, request.key(holder.role.unwrap()), first),
                    |der| authority.renew(der),
                );
                (holder, signed.unwrap())
            };
            let joined =
                Joined { certificates: holders.into_iter().map(sign).collect(), servers: ensemble.members() };
            Ok(Some(Admission { server, authority: pem.certificate, joined }))
        };
        Box::pin(async move { self.search(Duration::from_secs(30), attempt) })
    }

    fn is_reachable<'a>(
        &'a self,
        _: &'a Credentials,
        listen: SocketAddr,
        _: &'a [SocketAddr],
    ) -> Pending<'a, bool> {
        Box::pin(async move {
            // Otherwise the server runs already.
            let port = self.probe_port(listen).ok().map(|()| self.take(Resource::Port(listen)));
            self.leaked.borrow_mut().extend(port.filter(|_| self.simulation().flaws.keeps_tested_port));
            Ok(!self.simulation().world.borrow().systems[self.system].closed_ports.contains(&listen.port()))
        })
    }
}

impl Connection {
    /// The ensemble and the number of the first of these servers that runs, or of its leader if it `follows_referrals`.
    fn reach(&self, servers: &[SocketAddr], follows_referrals: bool) -> Result<Option<(usize, u32)>> {
        let (simulation, me) = (self.process.simulation(), self.identity.me());
        let world = simulation.world.borrow();
        let running = Vec::from_iter(servers.iter().filter_map(|server| world.member_at(*server)));
        let leader = |(number, _): &(usize, u32)| {
            Some((*number, world.ensembles[*number].quorum.leader.filter(|_| follows_referrals)?.0))
        };
        let Some((number, id)) = running.iter().find_map(leader).or(running.first().copied()) else {
            return Ok(None);
        };
        let own = self.identity.trust_state();
        let server = world
            .servers()
            .find(|server| server.duty.id == id && world.member_at(server.duty.listen) == Some((number, id)));
        // A cross-certificate lets a holder of the new authority pass for one of the old.
        let is_distrusted =
            server.and_then(|server| world.trust_of(server)).is_some_and(|(trust, theirs)| {
                let reaches = |from: TrustState, to: TrustState| {
                    (to.oldest..=to.newest).contains(&from.issuer) || from.oldest == to.newest
                };
                let is_same = |number| {
                    trust
                        .fingerprint(number)
                        .zip(self.identity.trust().fingerprint(number))
                        .is_none_or(|(a, b)| a == b)
                };
                !reaches(own, theirs) || !reaches(theirs, own) || !is_same(own.newest)
            });
        match &world.ensembles[number] {
            _ if is_distrusted => {
                Err(Error::new(ErrorKind::Outdated, simulation.word("it is of another authority")))
            }
            ensemble if ensemble.cluster != me.cluster => {
                Err(Error::new(ErrorKind::Rejected, simulation.word("it is of another cluster")))
            }
            ensemble if ensemble.is_revoked(&me.name) => {
                Err(Error::new(ErrorKind::Revoked, simulation.word("it has been revoked")))
            }
            _ => Ok(Some((number, id))),
        }
    }

    /// The answer of server `id`. Only the leader has a core, so a follower's answers are made of the leader's.
    fn serve(&self, ensemble: &mut Ensemble, id: u32, request: &Request) -> Response {
        let (me, leads) = (self.identity.me(), ensemble.quorum.leader == Some(zab::PeerId(id)));
        let (not_leader, own) = (MetaError::NotLeader { leader: None }, self.identity.certificate());
        let authority = |ensemble: &mut Ensemble| {
            ensemble.authority().map(|pem| Authority::import(&pem).unwrap()).ok_or(not_leader.clone())
        };
        let connection = ensemble.connect(me);
        let mut response = match request.clone() {
            Request::Meta(request @ (MetaRequest::Status | MetaRequest::MetadataServers)) => {
                ensemble.meta(connection, request)
            }
            Request::Monitor(request @ monitor::Request::Status) => {
                ensemble.call(connection, call::Request::Monitor(request))
            }
            _ if ensemble.is_revoked(&me.name) => Err(not_leader),
            Request::Access(access::Request::Renew) => authority(ensemble)
                .map(|authority| Reply::Access(access::Reply::Certificate(authority.renew(&own).unwrap()))),
            Request::Access(access::Request::Fleet(fleet::Request::Sign(key))) => {
                let holder = ensemble.reserved(&me.name, &key).ok_or(not_leader.clone())?;
                let certificate = authority(ensemble)?.certify(&holder, &key).unwrap();
                Ok(Reply::Access(access::Reply::Fleet(fleet::Reply::Certified(holder, certificate))))
            }
            _ if !leads => Err(not_leader),
            Request::Access(access::Request::Fleet(fleet::Request::CheckIn(_))) => ensemble.access(
                connection,
                access::Request::Fleet(fleet::Request::CheckIn(Certificate::from_der(&own).unwrap())),
            ),
            Request::Access(request) => ensemble.access(connection, request),
            Request::Meta(request) => ensemble.meta(connection, request),
            Request::Monitor(request) => ensemble.call(connection, call::Request::Monitor(request)),
            Request::Configure(name, value) => {
                let nonce = ensemble.quorum.last.counter.into();
                ensemble.meta(
                    connection,
                    MetaRequest::OpenSession { nonce, timeout_ms: 10_000, info: Default::default() },
                )?;
                let changed = ensemble.call(
                    connection,
                    call::Request::Configure { name: name.into(), value: value.map(Into::into) },
                );
                ensemble.meta(connection, MetaRequest::CloseSession).and(changed)
            }
        };
        ensemble.disconnect(connection);
        match &mut response {
            Ok(Reply::Meta(MetaReply::Status(status))) => status.answered_by = MetadataServerId(id),
            Ok(Reply::Monitor(monitor::Reply::Status(status, _))) => {
                status.answered_by = MetadataServerId(id)
            }
            Ok(Reply::Meta(MetaReply::MetadataServers(servers))) => servers.settled &= leads,
            _ => {}
        }
        response
    }

    /// Gives every sentence of a reply the simulation's wording.
    fn reword(&self, mut reply: Reply) -> Reply {
        let simulation = self.process.simulation();
        let warnings = |status: &mut ClusterStatus| {
            status.warnings.iter_mut().for_each(|text| *text = simulation.word(text))
        };
        let text = match &mut reply {
            Reply::Meta(MetaReply::Status(status)) => {
                warnings(status);
                None
            }
            Reply::Monitor(monitor::Reply::Status(status, codes)) => {
                warnings(status);
                codes.0.iter_mut().for_each(|(text, _)| *text = simulation.word(text));
                None
            }
            Reply::Meta(MetaReply::MetadataServers(servers)) => {
                servers.refused.as_mut().map(|refused| &mut refused.why)
            }
            Reply::Access(access::Reply::Fleet(fleet::Reply::History(standing))) => {
                standing.objection.as_mut()
            }
            _ => None,
        };
        text.into_iter().for_each(|text| *text = simulation.word(text));
        reply
    }

    fn send(&self, servers: &[SocketAddr], request: &Request, reach: Reach) -> Result<Reply> {
        let (limit, searches) = match reach {
            Reach::Leader(limit) | Reach::LeaderWithin(limit) => (limit, true),
            Reach::Server(_) => (Duration::ZERO, false),
        };
        // The names of the request's variants, without any key or secret.
        let text = format!("{request:?}");
        let label = text.split(|c: char| !c.is_alphabetic() && c != '(').next().unwrap_or_default();
        if let Request::Access(access::Request::Fleet(fleet::Request::Adopt(adoption))) = request {
            self.process.simulation().check_adoption(self.process.system, adoption.server);
        }
        self.process.search(limit, || {
            let Some((number, id)) = self.reach(servers, searches)? else { return Ok(None) };
            let (simulation, asks_trust) = (self.process.simulation(), label.ends_with("Behind"));
            let followers =
                if asks_trust { simulation.world.borrow_mut().tell_trust(number) } else { Vec::new() };
            let response = self.process.exchange(number, label, |ensemble| self.serve(ensemble, id, request));
            followers.into_iter().for_each(|connection| {
                simulation.world.borrow_mut().ensembles[number].disconnect(connection)
            });
            match response? {
                Ok(reply) => Ok(Some(self.reword(reply))),
                Err(MetaError::NotLeader { .. } | MetaError::Overloaded) => Ok(None),
                Err(error) => fail!("{}", self.process.simulation().word(&error.to_string())),
            }
        })
    }
}

impl Link for Connection {
    fn identity(&self) -> &Identity {
        &self.identity
    }

    fn ask<'a>(&'a self, servers: &'a [SocketAddr], request: Request, reach: Reach) -> Pending<'a, Reply> {
        Box::pin(async move { self.send(servers, &request, reach) })
    }

    fn diagnose<'a>(&'a self, servers: &'a [SocketAddr], _: Duration) -> Pending<'a, Diagnosis> {
        Box::pin(async move {
            match self.send(
                servers,
                &Request::Monitor(monitor::Request::Status),
                Reach::Leader(Duration::ZERO),
            )? {
                Reply::Monitor(monitor::Reply::Status(status, codes)) => Ok((*status, codes)),
                other => panic!("{other:?}"),
            }
        })
    }

    fn answers(&self, address: SocketAddr, role: Role, id: u32) -> LocalBoxFuture<'_, bool> {
        let is_it = move |server: &super::world::Server| {
            (server.duty.listen, server.holder.role, server.holder.id) == (address, role, id)
        };
        Box::pin(async move {
            let simulation = self.process.simulation();
            !simulation.flaws.hides_originals && simulation.world.borrow().servers().any(is_it)
        })
    }

    fn back_up<'a>(&'a self, servers: &'a [SocketAddr], output: Output<'a>) -> Pending<'a, Summary> {
        Box::pin(async move {
            self.send(servers, &Request::Meta(MetaRequest::Sync), Reach::Leader(ROUND))
                .map_err(|error| error.classify(ErrorKind::Busy))?;
            Ok(self.process.write_backup(self.reach(servers, true)?.expect("it has answered").0, output.file))
        })
    }
}
