//! A leader with data servers that do at once what their configurations ask for.

mod accidents;
mod autoscale;
mod cold;
mod failover;
mod illness;
mod snapshots;
mod space;
mod sweeps;
mod upgrade;

use super::*;
use protocol::DataServerId;
use protocol::call::{Call, Reply, Request};
use protocol::map::{ClusterMap, PgChange};
use protocol::meta::{DataServerRegistration, PoolChange, PoolSettings};
use protocol::{StoreUuid, monitor};

struct Farm {
    rig: Rig,
    admin: Owner,
    /// The connection of each data server that runs.
    servers: BTreeMap<u32, u64>,
}

fn registration(id: u32, incarnation: u64) -> DataServerRegistration {
    DataServerRegistration {
        store: StoreUuid(id.into()),
        incarnation,
        clean: true,
        starts: Vec::new(),
        address: SocketAddr::from(([127, 0, 0, 1], 9000 + id as u16)),
        host: format!("host{id}"),
        capacity: 1 << 40,
        timeout_ms: 10_000,
        positions: Vec::new(),
    }
}

impl Farm {
    /// A cluster at this protocol version with three replicas on three servers.
    fn new(version: u16) -> Farm {
        let mut rig = Rig::speaking(version, BTreeMap::new());
        let connection = rig.connect_as(Certificate::Admin);
        let open = MetaRequest::OpenSession { nonce: 1, timeout_ms: 300_000, info: Default::default() };
        let Ok(MetaReply::Session { session, .. }) = rig.answer(connection, open) else {
            panic!("no session")
        };
        let mut farm = Farm { rig, admin: Owner { connection, session }, servers: BTreeMap::new() };
        farm.set_pool(3, 2);
        (1..=3).for_each(|id| farm.start(id, version).expect("it is admitted"));
        farm.pass(1000, &[]);
        farm
    }

    fn set_pool(&mut self, size: u32, min_size: u32) {
        let settings = PoolSettings { size: Some(size), min_size: Some(min_size), ..PoolSettings::default() };
        let change = PoolChange::Set { name: "data".to_owned(), settings };
        let nonce = self.rig.asked.into();
        self.rig
            .answer(self.admin.connection, MetaRequest::ChangePool { nonce, change })
            .expect("it is changed");
    }

    fn start(&mut self, id: u32, newest: u16) -> Result<(), MetaError> {
        if let Some(old) = self.servers.remove(&id) {
            self.rig.core.handle_disconnected(old);
        }
        let connection = self.rig.connect_server(Certificate::Data, id);
        self.rig.core.handle_announced(connection, Version::up_to(newest));
        self.register(id, (connection, connection))
    }

    fn register(&mut self, id: u32, (connection, incarnation): (u64, u64)) -> Result<(), MetaError> {
        let said = registration(id, incarnation);
        self.rig.answer(connection, MetaRequest::RegisterDataServer(said))?;
        self.servers.insert(id, connection);
        Ok(())
    }

    fn map(&self) -> &ClusterMap {
        self.rig.core.machine().map()
    }

    /// Groups in which the server is an in-sync member.
    fn groups_on(&self, id: u32) -> usize {
        self.map().pgs.values().filter(|config| config.in_sync_member(DataServerId(id)).is_some()).count()
    }

    /// Calls without waiting for the quorum. Returns the token.
    fn send(&mut self, connection: u64, request: Request) -> u64 {
        self.rig.asked += 1;
        let now = self.rig.now();
        self.rig.core.handle_calls_channel(connection);
        self.rig.core.handle_call(connection, self.rig.asked, Call::from(request), &mut self.rig.quorum, now);
        self.rig.poll();
        self.rig.asked
    }

    fn call(&mut self, connection: u64, request: Request) -> Response {
        let token = self.send(connection, request);
        self.rig.settle();
        self.rig.responses.remove(&token).expect("an answer")
    }

    fn versions(&mut self, request: monitor::Request) -> version::Versions {
        match self.call(self.admin.connection, Request::Monitor(request)) {
            Ok(Reply::Monitor(monitor::Reply::Versions(versions))) => versions,
            other => panic!("{other:?}"),
        }
    }

    fn configure(&mut self, name: &str, value: &str) -> Response {
        let (name, value) = (name.to_owned(), Some(value.to_owned()));
        self.call(self.admin.connection, Request::Configure { name, value })
    }

    fn warnings(&mut self) -> String {
        match self.rig.answer(self.admin.connection, MetaRequest::Status) {
            Ok(MetaReply::Status(status)) => status.warnings.join("\n"),
            other => panic!("{other:?}"),
        }
    }

    /// Lets time pass. All servers but the `silent` ones renew their leases, and move their groups on.
    fn pass(&mut self, ms: u64, silent: &[u32]) {
        for _ in 0..ms / 100 {
            let active: BTreeMap<u32, u64> = self
                .servers
                .iter()
                .filter(|(id, _)| !silent.contains(id))
                .map(|(id, connection)| (*id, *connection))
                .collect();
            for connection in active.values() {
                self.call(*connection, Request::RenewPrimaryLease).expect("the session lives");
            }
            self.rig.pass(100, &[]);
            let map = self.map().clone();
            for (pg, config) in map.pgs {
                let Some(connection) = config.primary.and_then(|primary| active.get(&primary.0)) else {
                    continue;
                };
                let wanted = map.pools[&pg.pool].pg_num;
                let change = match config.learners.iter().find(|member| active.contains_key(&member.server.0))
                {
                    _ if !config.activated => PgChange::Activate,
                    _ if config.pg_num < wanted => {
                        let holders = config.certain().map(|member| member.server).collect();
                        PgChange::Split { pg_num: protocol::split::step(config.pg_num, wanted), holders }
                    }
                    Some(learner) => PgChange::Promote(*learner),
                    None => continue,
                };
                let _ = self
                    .rig
                    .answer(*connection, MetaRequest::ProposePg { pg, version: config.version, change });
            }
        }
    }
}
