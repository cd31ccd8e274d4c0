//! The search for the leader without a session: one server after another, in rounds.

use super::link::{Link, Protocol};
use crate::backoff::Backoff;
use protocol::meta::MetaError;
use protocol::transport::Endpoint;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The pauses between rounds. An election takes some 100 ms.
const ROUND_PAUSES: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(200));
/// Longer timeouts would overflow the clock.
pub(super) const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 86_400);

/// The order in which servers are asked. A server that another one names as the leader is asked next.
pub struct Search {
    deadline: Instant,
    pauses: Backoff,
    untried: VecDeque<SocketAddr>,
    /// The servers of this round that were asked. No round asks one twice, so stale referrals cause no busy loop.
    asked: BTreeSet<SocketAddr>,
    /// Every leader that a server has named. It stays in later rounds, because that server may fail.
    referrals: BTreeSet<SocketAddr>,
}

impl Search {
    /// A search that ends after `limit`.
    pub fn new(limit: Duration) -> Self {
        Self {
            deadline: Instant::now() + limit.min(TIMEOUT_MAX),
            pauses: ROUND_PAUSES,
            untried: VecDeque::new(),
            asked: BTreeSet::new(),
            referrals: BTreeSet::new(),
        }
    }

    /// Begins a round through `servers` and the leaders named so far.
    pub fn begin_round(&mut self, servers: impl IntoIterator<Item = SocketAddr>) {
        self.untried = servers.into_iter().chain(self.referrals.iter().copied()).collect();
        self.asked.clear();
    }

    /// Adds `servers` to the end of the round.
    pub fn extend_round(&mut self, servers: impl IntoIterator<Item = SocketAddr>) {
        self.untried.extend(servers);
    }

    /// The next server to ask, or `None` at the end of the round.
    pub fn next_server(&mut self) -> Option<SocketAddr> {
        std::iter::from_fn(|| self.untried.pop_front()).find(|server| self.asked.insert(*server))
    }

    /// Takes the leader's address from a server's error, if it has one.
    pub fn follow(&mut self, error: &MetaError) {
        if let MetaError::NotLeader { leader: Some((_, leader)) } = *error
            && !leader.ip().is_unspecified()
        {
            self.referrals.insert(leader);
            self.untried.push_front(leader);
        }
    }

    /// Waits between two rounds. Returns whether time is left for another.
    pub async fn pause(&mut self) -> bool {
        sleep(self.pauses.step().min(self.time_left())).await;
        !self.time_left().is_zero()
    }

    fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }
}

/// Why one server did not serve a request.
pub(super) enum Miss {
    /// The server answered with an error. The search goes on after `NotLeader` and `Overloaded`.
    Answered(MetaError),
    /// The server gave no answer.
    Unreachable(String),
    /// The leader cannot serve the request yet, so the round ends.
    Postponed(String),
    /// No server would serve the request.
    Fatal(String),
}

/// Why a search ended without an answer.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// The request was refused.
    Refused(String),
    /// The time ran out. This was the last problem.
    TimedOut(String),
}

impl Failure {
    /// The message for a search that was given `limit`.
    pub(super) fn message(self, limit: Duration) -> String {
        match self {
            Self::Refused(why) => why,
            Self::TimedOut(problem) => {
                format!("no metadata leader answered within {} s ({problem})", limit.as_secs())
            }
        }
    }
}

/// Calls `ask` with one server after another until one serves the request. `servers` gives the addresses for each round.
/// The first server is always asked, and no further one after `limit`.
pub(super) async fn find<T, F: Future<Output = Result<T, Miss>>>(
    servers: impl Fn() -> Vec<SocketAddr>,
    limit: Duration,
    mut ask: impl FnMut(SocketAddr) -> F,
) -> Result<T, Failure> {
    let mut search = Search::new(limit);
    let mut problem = "no address of a metadata server is known".to_owned();
    loop {
        search.begin_round(servers());
        while let Some(server) = search.next_server() {
            problem = match ask(server).await {
                Ok(answer) => return Ok(answer),
                Err(Miss::Answered(error @ MetaError::NotLeader { .. })) => {
                    search.follow(&error);
                    format!("{server} does not lead")
                }
                Err(Miss::Answered(error @ MetaError::Overloaded)) => error.to_string(),
                Err(Miss::Answered(error)) => return Err(Failure::Refused(error.to_string())),
                Err(Miss::Fatal(why)) => return Err(Failure::Refused(why)),
                Err(Miss::Unreachable(why)) => why,
                Err(Miss::Postponed(why)) => {
                    problem = why;
                    break;
                }
            };
            if search.time_left().is_zero() {
                break;
            }
        }
        if !search.pause().await {
            return Err(Failure::TimedOut(problem));
        }
    }
}

/// The problems of several servers in one line. Servers with the same problem are named together.
pub(super) fn describe<'a>(problems: impl IntoIterator<Item = (&'a SocketAddr, &'a String)>) -> String {
    let mut servers: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (server, why) in problems {
        servers.entry(why).or_default().push(server.to_string());
    }
    Vec::from_iter(servers.iter().map(|(why, servers)| format!("{}: {why}", servers.join(", ")))).join("; ")
}

/// Connects to one server.
pub(super) async fn open<P: Protocol>(endpoint: &Endpoint, server: SocketAddr) -> Result<Rc<Link<P>>, Miss> {
    Link::open(endpoint, server, drop).await.map_err(|error| Miss::Unreachable(format!("{server}: {error}")))
}

/// Sends one request. The error is the message for a server that does not answer within `limit`.
pub(super) async fn call<P: Protocol>(
    link: &Link<P>,
    request: &P,
    limit: Duration,
) -> Result<P::Response, String> {
    match timeout(limit, link.call(request)).await {
        Ok(answer) => answer.map_err(|error| format!("{}: {error}", link.address)),
        Err(_) => Err(format!("{} does not answer", link.address)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::MetadataServerId;
    use std::future::ready;

    const LIMIT: Duration = Duration::from_secs(1);

    fn server(port: u16) -> SocketAddr {
        ([127, 0, 0, 1], port).into()
    }

    #[test]
    fn a_problem_of_several_servers_is_stated_once() {
        let problems =
            BTreeMap::from([(1, "a"), (2, "b"), (3, "a")].map(|(port, why)| (server(port), why.to_owned())));
        assert_eq!(describe(&problems), "127.0.0.1:1, 127.0.0.1:3: a; 127.0.0.1:2: b");
    }

    fn refer_to(port: u16) -> Result<(), Miss> {
        Err(Miss::Answered(MetaError::NotLeader { leader: Some((MetadataServerId(1), server(port))) }))
    }

    /// Searches among the servers 1 and 2, which `answer` imitates. Also returns the servers that were asked.
    async fn run(mut answer: impl FnMut(u16) -> Result<(), Miss>) -> (Result<(), Failure>, Vec<u16>) {
        let mut asked = Vec::new();
        let ask = |server: SocketAddr| {
            asked.push(server.port());
            ready(answer(server.port()))
        };
        (find(|| vec![server(1), server(2)], LIMIT, ask).await, asked)
    }

    #[tokio::test(start_paused = true)]
    async fn the_named_leader_is_asked_next_and_at_once() {
        let began = Instant::now();
        assert_eq!(run(|port| if port == 3 { Ok(()) } else { refer_to(3) }).await, (Ok(()), vec![1, 3]));
        assert_eq!(began.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_named_leader_stays_in_later_rounds() {
        let down = || Err(Miss::Unreachable("down".into()));
        let mut answers = [refer_to(3), down(), down(), down(), down(), Ok(())].into_iter();
        assert_eq!(run(|_| answers.next().unwrap()).await, (Ok(()), vec![1, 3, 2, 1, 2, 3]));
    }

    #[tokio::test(start_paused = true)]
    async fn servers_that_name_each_other_are_asked_once_per_round() {
        let began = Instant::now();
        let timed_out = Failure::TimedOut("127.0.0.1:2 does not lead".into());
        assert_eq!(run(|port| refer_to(3 - port)).await, (Err(timed_out), [1, 2].repeat(7)));
        assert_eq!(began.elapsed(), LIMIT);
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_ends_the_search_and_a_postponement_the_round() {
        let refused = run(|_| Err(Miss::Answered(MetaError::Refused("no".into())))).await;
        assert_eq!(refused, (Err(Failure::Refused("refused: no".into())), vec![1]));
        let postponed = run(|_| Err(Miss::Postponed("later".into()))).await;
        assert_eq!(postponed, (Err(Failure::TimedOut("later".into())), vec![1; 7]));
    }
}
