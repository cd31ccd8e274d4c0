//! A seeded simulation of one named lock and one queue beside their models, with lost leaders and expired sessions.

use super::coordination::{claim, lock, unlock};
use super::*;
use protocol::call::{Call, Reply, Request};
use protocol::coordination::{ClaimState, Op, Target};
use rand_chacha::ChaCha8Rng;
use rand_core::{Rng, SeedableRng};
use std::collections::{BTreeSet, VecDeque};

const CLIENTS: usize = 4;
/// The claim numbers of a client's consumer and of its fenced view.
const CONSUMER: u64 = 1;
const VIEW: u64 = 2;

/// Clients are numbered. A holder or waiter is a client and whether it is exclusive.
#[derive(Default)]
struct Model {
    holders: Vec<(usize, bool)>,
    waiters: VecDeque<(usize, bool)>,
    is_broken: bool,
    /// The holder whose token each view uses; `None` once that has left.
    views: BTreeMap<usize, Option<usize>>,
    free_records: BTreeSet<u64>,
    taken: BTreeMap<usize, u64>,
    consumers: VecDeque<usize>,
}

impl Model {
    fn unlock(&mut self, client: usize) {
        self.holders.retain(|(holder, _)| *holder != client);
        self.views.values_mut().for_each(|holder| *holder = holder.filter(|holder| *holder != client));
    }

    fn leave_queue(&mut self, client: usize, consume: bool) {
        self.consumers.retain(|consumer| *consumer != client);
        self.free_records.extend(self.taken.remove(&client).filter(|_| !consume));
    }

    fn grant(&mut self) {
        self.is_broken &= !self.holders.is_empty();
        let is_blocked = self.is_broken || self.views.values().any(Option::is_none);
        while let Some((_, exclusive)) = self.waiters.front().filter(|_| !is_blocked)
            && self.holders.iter().all(|(_, held_exclusively)| !held_exclusively && !exclusive)
        {
            self.holders.extend(self.waiters.pop_front());
        }
        while !self.free_records.is_empty()
            && let Some(consumer) = self.consumers.pop_front()
        {
            self.taken.extend(self.free_records.pop_first().map(|record| (consumer, record)));
        }
    }
}

struct World {
    rig: Rig,
    random: ChaCha8Rng,
    /// With their nonces.
    clients: [(Owner, u128); CLIENTS],
    model: Model,
    /// Every token so far, in the order of the grants.
    tokens: Vec<u64>,
}

impl World {
    fn below(&mut self, end: usize) -> usize {
        self.random.next_u32() as usize % end
    }

    /// Sometimes the leader is lost before or after it commits the request, which is then repeated.
    fn execute(&mut self, client: usize, request: impl Fn(u64) -> Request) {
        self.rig.sequence += 1;
        let request = request(self.rig.sequence);
        if self.below(8) == 0 {
            let (is_committed, rig) = (self.below(2) == 0, &mut self.rig);
            rig.asked += 1;
            let (call, now) = (Call::new(request.clone(), None), rig.now());
            rig.core.handle_calls_channel(self.clients[client].0.connection);
            rig.core.handle_call(self.clients[client].0.connection, rig.asked, call, &mut rig.quorum, now);
            if is_committed {
                rig.commit();
            }
            rig.lead();
            rig.settle();
            for (owner, nonce) in &mut self.clients {
                *owner = rig.attach(*owner, *nonce, &[]);
                rig.call(*owner, Request::Reassert(Vec::new()), None).expect("it is attached");
            }
        }
        let reply = self.rig.call(self.clients[client].0, request, None);
        assert!(matches!(reply, Ok(Reply::Meta(_) | Reply::Changed(..))), "{reply:?}");
    }

    fn coordinate(&mut self, client: usize, op: &Op) {
        self.execute(client, |sequence| Request::Coordinate {
            sequence,
            low_water: sequence,
            op: op.clone(),
        });
    }

    fn write(&mut self, client: usize, op: &WriteOp) {
        self.execute(client, |sequence| {
            Request::Meta(MetaRequest::Write { sequence, low_water: sequence, op: op.clone() })
        });
    }

    fn step(&mut self, number: u64) {
        let (client, choice, flag) = (self.below(CLIENTS), self.below(20), self.below(2) == 0);
        let model = &self.model;
        let holds = model.holders.iter().any(|(holder, _)| *holder == client);
        let waits = model.waiters.iter().any(|(waiter, _)| *waiter == client);
        let consumes = model.taken.contains_key(&client) || model.consumers.contains(&client);
        let first_holder = model.holders.first().filter(|_| !model.is_broken).map(|(holder, _)| *holder);
        match (choice, first_holder) {
            (0..7, _) if holds => {
                self.write(client, &unlock());
                self.model.unlock(client);
            }
            (0..7, _) if !waits => {
                self.coordinate(client, &lock(flag));
                self.model.waiters.push_back((client, flag));
            }
            (7, Some(_)) => {
                self.write(client, &WriteOp::BreakLock { name: name("n") });
                self.model.is_broken = true;
            }
            (8..11, _) if model.views.contains_key(&client) => {
                self.coordinate(client, &Op::Release { number: VIEW, consume: false });
                self.model.views.remove(&client);
            }
            (8, Some(holder)) => {
                let token = self.rig.holders(self.clients[client].0)[0].1;
                self.coordinate(client, &claim(VIEW, Target::Token(name("n"), token)));
                self.model.views.insert(client, Some(holder));
            }
            (11..13, _) => {
                self.coordinate(client, &Op::Enqueue(name("q"), number.to_string().into()));
                self.model.free_records.insert(number);
            }
            (13..19, _) if consumes => {
                self.coordinate(client, &Op::Release { number: CONSUMER, consume: flag });
                self.model.leave_queue(client, flag);
            }
            (13..19, _) => {
                self.coordinate(client, &claim(CONSUMER, Target::Record(name("q"))));
                self.model.consumers.push_back(client);
            }
            (19, _) if flag => self.expire(client, u128::from(number) + 100),
            _ => {}
        }
        self.model.grant();
    }

    fn expire(&mut self, client: usize, next_nonce: u128) {
        let others = self.clients.iter().enumerate().filter(|(other, _)| *other != client);
        let living: Vec<Owner> = others.map(|(_, (owner, _))| *owner).collect();
        self.rig.renew_for(3 * u64::from(TIMEOUT_MS), &living);
        self.clients[client] = (self.rig.mount(next_nonce), next_nonce);
        self.model.unlock(client);
        self.model.waiters.retain(|(waiter, _)| *waiter != client);
        self.model.views.remove(&client);
        self.model.leave_queue(client, false);
    }

    fn check(&mut self, at: &str) {
        let (model, rig) = (&self.model, &mut self.rig);
        let (sessions, tokens): (Vec<_>, Vec<_>) = rig.holders(self.clients[0].0).into_iter().unzip();
        let expected = model.holders.iter().filter(|_| !model.is_broken);
        assert_eq!(
            sessions,
            expected.map(|(holder, _)| self.clients[*holder].0.session).collect::<Vec<_>>(),
            "{at}"
        );
        for token in tokens {
            if !self.tokens.contains(&token) {
                assert!(self.tokens.last() < Some(&token), "tokens rise: {at}");
                self.tokens.push(token);
            }
        }
        for (client, (owner, _)) in self.clients.iter().enumerate() {
            let consumer = match model.taken.get(&client) {
                Some(record) => ClaimState::Granted(record.to_string().into()),
                None if model.consumers.contains(&client) => ClaimState::Waiting,
                None => ClaimState::Ended,
            };
            assert!(rig.is_claim(*owner, CONSUMER, consumer), "consumer {client}: {at}");
            let is_open = !model.is_broken && model.views.get(&client).is_some_and(Option::is_some);
            assert_eq!(rig.is_claim(*owner, VIEW, ClaimState::Ended), !is_open, "view {client}: {at}");
        }
        assert_eq!(rig.rows(key::RECORD), model.free_records.len() + model.taken.len(), "{at}");
    }
}

#[test]
fn locks_views_and_queues_follow_their_models() {
    let mut grants = 0;
    for seed in 0..100 {
        let mut rig = Rig::new();
        let clients = [1, 2, 3, 4].map(|nonce| (rig.mount(nonce), nonce));
        let random = ChaCha8Rng::seed_from_u64(seed);
        let mut world = World { rig, random, clients, model: Model::default(), tokens: Vec::new() };
        for number in 0..200 {
            world.step(number);
            world.check(&format!("seed {seed}, step {number}"));
        }
        grants += world.tokens.len();
    }
    assert!(grants > 500, "only {grants} grants");
}
