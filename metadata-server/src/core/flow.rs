//! Follows a request from step to step, and keeps it while it waits for a transaction, a quorum round or the next turn.

use super::edge::{action_of, outgoing};
use super::{Action, Core, Turn};
use crate::cluster::{self, access, machines};
use crate::replica::{self, ClientId, Handover, Loan, Next, Pace, Then, Wait};
use crate::state::Disk;
use crate::tree;
use protocol::call::{Call, Reply, Response};
use protocol::meta::{MetaError, MetaReply, MetaRequest, MetaResponse};
use zab::ReadError;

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
    },
    /// A machine without a certificate, by the number that the driver gave its request.
    Joiner(u64),
    /// A background job, which gets no answer.
    Job,
}

impl<T> Asker<T> {
    /// The connection; 0, which none has, for the leader's own work.
    pub(super) fn client(&self) -> ClientId {
        match self {
            Self::Client { client, .. } => *client,
            Self::Joiner(_) | Self::Job => 0,
        }
    }
}

pub(super) type Flow = replica::Flow<Resume>;
pub(super) type Step = replica::Step<Resume>;

/// Where a request goes on.
pub(super) enum Resume {
    /// At the edge, as it was held when it arrived.
    Call(Box<Call>),
    Access(Box<protocol::access::Request>),
    /// At the edge, as it has waited for the cluster to be formed.
    Formed(Box<MetaRequest>),
    Cluster(Then<cluster::Features>),
    Tree(Then<tree::Features>),
    /// The answer is the applied revision.
    Sync,
}

impl From<Resume> for Step {
    fn from(resume: Resume) -> Self {
        Self::Then(Pace::Budgeted, resume)
    }
}

impl<D: Disk, T> Core<D, T> {
    /// Queues an action behind the messages that were sent before it.
    fn act(&mut self, action: Action<T>) {
        self.outputs.extend(std::iter::from_fn(|| self.replica.poll_message()).map(action_of));
        self.outputs.push_back(action);
    }

    pub(super) fn respond(&mut self, asker: Asker<T>, response: Response) {
        match asker {
            Asker::Client { client, token } => {
                let response = response.and_then(|reply| outgoing(&mut self.replica, client, reply));
                self.act(Action::Answer { token, response });
            }
            Asker::Joiner(number) => self.act(Action::Admit { number, response }),
            Asker::Job => {}
        }
    }

    pub(super) fn reply(&mut self, token: T, response: MetaResponse) {
        self.act(Action::Answer { token, response: response.map(Reply::Meta) });
    }
}

impl<D: Disk, T> Turn<'_, D, T> {
    /// Runs `work` in the cluster, and queues the steps that its jobs leave.
    pub(super) fn in_cluster<V>(
        &mut self,
        work: impl FnOnce(&mut cluster::Features, &mut cluster::Context<'_>) -> V,
    ) -> V {
        let Core { replica, cluster, tree, held, waiters, .. } = &mut *self.core;
        let loan = Loan { replica, quorum: self.quorum, now: self.now, has_held_requests: !held.is_empty() };
        let value = cluster.run(loan, tree, work);
        waiters.extend(
            cluster.waits.drain(..).map(|(zxid, step)| (zxid, Asker::Job, step.map(Resume::Cluster))),
        );
        value
    }

    /// Takes a request's step in the cluster.
    pub(super) fn cluster(
        &mut self,
        step: impl FnOnce(&mut cluster::Features, &mut cluster::Context<'_>) -> cluster::Flow,
    ) -> Flow {
        Ok(self.in_cluster(step)?.map(Resume::Cluster))
    }

    /// Runs `work` in the namespace, and queues the steps that its jobs leave.
    pub(super) fn in_tree<V>(
        &mut self,
        work: impl FnOnce(&mut tree::Features, &mut tree::Context<'_>) -> V,
    ) -> V {
        let Core { replica, cluster, tree, held, waiters, .. } = &mut *self.core;
        let loan = Loan { replica, quorum: self.quorum, now: self.now, has_held_requests: !held.is_empty() };
        let value = tree.run((loan, &cluster.servers), work);
        waiters.extend(tree.waits.drain(..).map(|(zxid, step)| (zxid, Asker::Job, step.map(Resume::Tree))));
        value
    }

    /// Takes a request's step in the namespace.
    pub(super) fn tree(
        &mut self,
        step: impl FnOnce(&mut tree::Features, &mut tree::Context<'_>) -> tree::Flow,
    ) -> Flow {
        Ok(self.in_tree(step)?.map(Resume::Tree))
    }

    /// Follows a request until it is answered or waits.
    pub(super) fn go_on(&mut self, asker: Asker<T>, mut next: Flow) {
        loop {
            let zxid = self.core.replica.last_proposed;
            let step = match next {
                Ok(Next::Reply(reply)) => return self.finish(asker, Ok(reply)),
                Ok(Next::Answer(reply)) => return self.core.respond(asker, Ok(reply)),
                Err(error) => return self.finish(asker, Err(error)),
                Ok(Next::HandOver(handover)) => return self.hand_over(asker, handover),
                Ok(Next::Wait(Wait::Slice, step)) => return self.core.held.push_front((asker, step)),
                Ok(Next::Wait(..)) if !self.core.is_leader() => return self.refuse(asker),
                Ok(Next::Wait(Wait::Round, step)) => return self.await_round(asker, step),
                Ok(Next::Wait(Wait::Applied, step)) => step,
            };
            if zxid > self.core.applied_zxid() {
                debug_assert!(self.core.waiters.back().is_none_or(|(last, ..)| *last <= zxid));
                return self.core.waiters.push_back((zxid, asker, step));
            }
            next = self.step(asker.client(), step);
        }
    }

    fn await_round(&mut self, asker: Asker<T>, step: Step) {
        self.core.next_read += 1;
        let asked = match step.pace() == Pace::Heartbeat && self.is_unhurried(asker.client()) {
            true => self.quorum.read_index_soon(self.core.next_read),
            false => self.quorum.read_index(self.core.next_read),
        };
        match asked {
            Ok(()) => _ = self.core.reads.insert(self.core.next_read, (asker, step)),
            Err(ReadError::NotLeading) => self.refuse(asker),
            Err(ReadError::Overloaded) => self.finish(asker, Err(MetaError::Overloaded)),
        }
    }

    /// Whether the last heartbeat of the connection's session was not long ago.
    fn is_unhurried(&self, client: ClientId) -> bool {
        let clock = || self.core.replica.clocks.get(&self.core.replica.clients.get(&client)?.session?);
        clock().is_some_and(|clock| self.now.ms.saturating_sub(clock.heard) < UNHURRIED_MS)
    }

    pub(super) fn not_leader(&mut self) -> MetaError {
        self.in_cluster(|_, cx| machines::not_leader(cx))
    }

    /// This server does not lead.
    pub(super) fn refuse(&mut self, asker: Asker<T>) {
        let error = self.not_leader();
        self.finish(asker, Err(error));
    }

    fn hand_over(&mut self, asker: Asker<T>, handover: Handover) {
        let action = match (handover, asker) {
            (Handover::ReadAt(at_least, op), asker) => return self.read_when_there(asker, at_least, op),
            (Handover::Backup(at_least), Asker::Client { client, token }) => {
                Action::Backup { client, token, at_least }
            }
            (Handover::BackupNext, Asker::Client { client, token }) => Action::BackupNext { client, token },
            (_, Asker::Joiner(_) | Asker::Job) => unreachable!("only a connection asks for a backup"),
        };
        self.core.act(action);
    }

    pub(super) fn finish(&mut self, asker: Asker<T>, response: MetaResponse) {
        self.core.respond(asker, response.map(Reply::Meta));
    }

    /// One step of a request of `client`.
    fn step(&mut self, client: ClientId, step: Step) -> Flow {
        match step {
            Step::Say(response) => response.map(Next::Reply),
            Step::Answer(reply) => Ok(Next::Answer(reply)),
            Step::Then(_, resume) => match resume {
                Resume::Call(call) => self.begin_call(client, *call),
                Resume::Access(request) => self.cluster(|_, cx| access::begin_access(cx, client, *request)),
                Resume::Formed(request) => self.route(client, *request),
                Resume::Cluster(then) => self.cluster(|features, cx| then.run(features, cx)),
                Resume::Tree(then) => self.tree(|features, cx| then.run(features, cx)),
                Resume::Sync => Ok(Next::Reply(MetaReply::Revision(self.core.replica.revision()))),
            },
        }
    }

    /// What a request has waited for has come.
    pub(super) fn resume_request(&mut self, asker: Asker<T>, step: Step) {
        if step.pace() == Pace::Budgeted && self.core.holds_requests() {
            return self.core.held.push_back((asker, step));
        }
        self.take_step(asker, step);
    }

    pub(super) fn take_step(&mut self, asker: Asker<T>, step: Step) {
        let next = self.step(asker.client(), step);
        self.go_on(asker, next);
    }

    /// Goes on with everything that waited for what is applied by now.
    pub(super) fn ring(&mut self) {
        let applied = self.core.applied_zxid();
        while self.core.waiters.front().is_some_and(|(zxid, ..)| *zxid <= applied) {
            let Some((_, asker, step)) = self.core.waiters.pop_front() else { return };
            self.resume_request(asker, step);
        }
    }
}
