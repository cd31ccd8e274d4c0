//! An operation and a job that exist only here get all that the pipeline and the scheduler provide.

use super::guard::{Guard, Verdict, WRITE};
use super::leases::Subjects;
use super::pipeline::{Attempt, Ending, Growth, Numbered, Operation, Sender, Waiting, run_once};
use super::{Context, Features, Prep, Step};
use crate::core::{Action, ClientId, Core};
use crate::replica::testing::{Quorum, at, config, peer};
use crate::state::key::{self, Key};
use crate::state::{PrepError, View};
use bytes::Bytes;
use protocol::access::Scope;
use protocol::batch::Batch;
use protocol::call::{Notice, QueueTicket, Reply, Request, Response};
use protocol::identity::Role;
use protocol::lease::{Fetch, Parts, Release};
use protocol::meta::{MetaError, MetaReply, MetaRequest};
use protocol::{Errno, InodeId, SessionId};
use std::collections::BTreeMap;

const ROOT: InodeId = InodeId::ROOT;
const BUDGET: usize = 1_000;
const DONE: Response = Ok(Reply::Meta(MetaReply::Done));

fn tally() -> Key {
    key::xattr(ROOT, b"user.tally")
}

/// Makes an attribute of the root longer by so many bytes.
struct Lengthen(usize);

impl Operation for Lengthen {
    type Outcome = MetaReply;
    const UPDATES_SENDER: bool = false;

    fn guard(&mut self, guard: &Guard<'_>) -> Verdict {
        guard.check(ROOT, WRITE)
    }

    fn subjects(&self) -> Subjects<'_> {
        Subjects::inode(ROOT)
    }

    fn prepare(&mut self, prep: &mut Prep<'_>, _: SessionId) -> Result<MetaReply, PrepError> {
        if self.0 == 0 {
            return Err(Errno::EINVAL.into());
        }
        let length = prep.draft.get(&tally())?.unwrap_or_default().len();
        prep.draft.put(tally(), vec![0; length + self.0].into());
        Ok(MetaReply::Done)
    }

    fn growth(&self) -> Growth {
        Growth::Limited
    }

    fn answer(self, _: &mut Context<'_>, _: Sender, attempt: Attempt<MetaReply>) -> Ending {
        Ok(Step::Say(Ok(attempt?.0)))
    }
}

/// A job whose step reads a budget of rows, and then lengthens the attribute.
fn toil<const BYTES: usize>(_: &mut Features, cx: &mut Context<'_>) {
    (0..BUDGET).for_each(|_| _ = cx.replica.machine.committed().get(&tally()));
    cx.propose(|prep| Lengthen(BYTES).prepare(prep, SessionId(0))).expect("no lease is in its way");
}

struct Leader {
    core: Core<BTreeMap<Key, Bytes>, ()>,
    quorum: Quorum,
    notices: Vec<Notice>,
}

/// The connections, each with a session.
const WRITER: ClientId = 1;
const HOLDER: ClientId = 2;
const SQUASHED: ClientId = 3;

impl Leader {
    fn new() -> Self {
        let core = Core::new(config(), BTreeMap::new()).expect("an empty state");
        let mut leader = Self { core, quorum: Quorum::default(), notices: Vec::new() };
        leader.core.handle_role_changed(zab::Role::Leading { epoch: 1 }, at(0));
        for client in [WRITER, HOLDER, SQUASHED] {
            let (mut scope, address) = (Scope::default(), ([127, 0, 0, 1], 1).into());
            scope.root_squash = client == SQUASHED;
            leader.core.handle_connected(client, peer(Role::Client, 1), &scope, address);
            let open = MetaRequest::OpenSession {
                nonce: client.into(),
                timeout_ms: 9_000,
                info: Default::default(),
            };
            leader.call(client, Request::Meta(open));
            leader.call(client, Request::Reassert(Vec::new()));
        }
        leader
    }

    /// Commits all proposals, and returns the last answer.
    fn settle(&mut self) -> Option<Response> {
        while let Some((zxid, txn)) = self.quorum.proposed.pop_front() {
            self.core.handle_applied(zxid, &txn, &mut self.quorum, at(0));
        }
        while let Some(round) = self.quorum.rounds.pop_front() {
            self.core.handle_read_ready(round, &mut self.quorum, at(0));
        }
        let mut answer = None;
        while let Some(action) = self.core.poll_action() {
            match action {
                Action::Answer { response, .. } => answer = Some(response),
                Action::Notice { notice, .. } => self.notices.push(notice),
                other => panic!("nothing else is to be done: {other:?}"),
            }
        }
        answer
    }

    fn call(&mut self, client: ClientId, request: Request) {
        self.core.handle_calls_channel(client);
        self.core.handle_call(client, (), request.into(), &mut self.quorum, at(0));
        self.settle().expect("an answer").expect("it succeeds");
    }

    fn lengthen(
        &mut self,
        client: ClientId,
        sequence: u64,
        ticket: Option<QueueTicket>,
        bytes: usize,
    ) -> Response {
        let numbered = Numbered { client, sequence, low_water: 0, waiting: Waiting::Queued(ticket) };
        self.core.route_to(client, &mut self.quorum, at(0), |cx| run_once(cx, numbered, Lengthen(bytes)));
        self.settle().expect("an answer")
    }

    fn length(&self) -> usize {
        self.core.machine().committed().get(&tally()).expect("memory").unwrap_or_default().len()
    }
}

#[test]
fn a_retry_has_no_second_effect() {
    let mut leader = Leader::new();
    assert_eq!([1, 1, 2].map(|sequence| leader.lengthen(WRITER, sequence, None, 5)), [DONE; 3]);
    assert_eq!(leader.length(), 10);
}

#[test]
fn the_guard_refuses_a_limited_client() {
    let mut leader = Leader::new();
    assert_eq!(leader.lengthen(SQUASHED, 1, None, 5), Err(Errno::EACCES.into()));
    assert_eq!((leader.length(), leader.core.access_refusals().squashed), (0, 1));
}

#[test]
fn a_full_disk_refuses_growth() {
    let mut leader = Leader::new();
    leader.core.handle_disk(0);
    assert_eq!(leader.lengthen(WRITER, 1, None, 600 << 10), DONE);
    assert_eq!(leader.lengthen(WRITER, 2, None, 600 << 10), Err(Errno::ENOSPC.into()));
}

#[test]
fn a_change_waits_for_a_read_lease() {
    let mut leader = Leader::new();
    leader.call(HOLDER, Request::Fetch(Fetch::Attributes(ROOT)));
    let Ok(Reply::Queued(queued)) = leader.lengthen(WRITER, 1, None, 5) else { panic!("it is not queued") };
    let Some(Notice::Recall(recall)) = leader.notices.pop() else { panic!("nothing is recalled") };
    let mut release = Release::default();
    release.leases.push(recall);
    leader.call(HOLDER, Request::Release(release));
    assert_eq!((leader.length(), leader.notices.pop()), (0, Some(Notice::Retry(queued.ticket))));
    assert_eq!(leader.lengthen(WRITER, 1, Some(queued.ticket), 5), DONE);
}

#[test]
fn even_an_error_waits_for_deferred_changes() {
    let (mut leader, [mut takes, mut returns]) = (Leader::new(), [(); 2].map(|()| Batch::default()));
    (takes.wanted, takes.reserve, returns.returns) = (vec![(ROOT, 0)], true, vec![(ROOT, Parts::NONE)]);
    leader.call(
        HOLDER,
        Request::ExtendedBatch { sequence: 1, low_water: 0, batch: takes, extras: Default::default() },
    );
    let Ok(Reply::Queued(queued)) = leader.lengthen(WRITER, 1, None, 0) else { panic!("it is not queued") };
    leader.call(
        HOLDER,
        Request::ExtendedBatch { sequence: 2, low_water: 0, batch: returns, extras: Default::default() },
    );
    assert_eq!(leader.notices, [Notice::ReturnWriteBehind(Some(ROOT)), Notice::Retry(queued.ticket)]);
    assert_eq!(leader.lengthen(WRITER, 1, Some(queued.ticket), 0), Err(MetaError::Errno(Errno::EINVAL)));
}

#[test]
fn jobs_that_spend_the_budget_take_turns() {
    let mut leader = Leader::new();
    leader.core.set_turn_rows(BUDGET as u64);
    leader.core.add_busy_job("ones", toil::<1>);
    leader.core.add_busy_job("tens", toil::<10>);
    let lengths = [(); 4].map(|()| {
        assert_eq!(leader.core.next_deadline(), Some(0));
        leader.core.handle_tick(&mut leader.quorum, at(0));
        leader.settle();
        leader.length()
    });
    assert_eq!(lengths, [1, 11, 12, 22]);
}

#[test]
fn an_operation_spends_the_budget_of_later_requests() {
    let mut leader = Leader::new();
    leader.core.set_turn_rows(leader.core.work() + 1);
    assert_eq!(leader.lengthen(WRITER, 1, None, 5), DONE);
    leader.core.handle_calls_channel(HOLDER);
    leader.core.handle_call(HOLDER, (), Request::Settings.into(), &mut leader.quorum, at(0));
    assert_eq!(leader.settle(), None, "it is held");
    leader.core.handle_tick(&mut leader.quorum, at(0));
    assert!(matches!(leader.settle(), Some(Ok(Reply::Settings(_)))));
}
