//! Which servers a machine is to run, and whether each can start. The caller has the processes.

use crate::cluster::shutdown;
use crate::env::{Env, Lock};
use crate::error::{Error, ErrorKind};
use crate::event::{Event, Operator};
use crate::machine::disks::stores;
use crate::machine::state::{CLUSTER_FILE, Machine, Server};
use crate::machine::{address, certificates, service};
use crate::plan::{Catch as _, Facts, Plan, Wait};
use futures_util::future::LocalBoxFuture;
use protocol::fleet::Shutdown;
use protocol::identity::Role;
use protocol::settings::{METRICS_PORT, Values, ZOOKEEPER_PORT};
use protocol::text::escape_path;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

/// Between two machines that restart their servers for a changed setting.
const RESTART_STAGGER: Duration = Duration::from_secs(4);
/// How long a machine that stops waits for mounts.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// One server that is to run. It is restarted when this changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Duty {
    /// Metadata or data.
    pub role: Role,
    /// The server's number.
    pub id: u32,
    /// Its directory.
    pub dir: PathBuf,
    /// Its UDP address.
    pub listen: SocketAddr,
    /// The machine's `cluster.json`.
    pub cluster_file: PathBuf,
    /// The machine's name.
    pub host: String,
    /// A disk's place on the machine, by its UDP port, which it keeps when others come and go.
    pub index: u16,
    /// The TCP port of its metrics, by the cluster's settings.
    pub metrics_port: Option<u16>,
    /// Likewise for ZooKeeper's clients.
    pub zookeeper_port: Option<u16>,
    restarts: u32,
}

/// The decisions of `zabfs serve`. Only one exists for a machine. It needs a local runtime.
pub struct Supervision {
    env: Env,
    _lock: Lock,
    machine: Machine,
    settings: Values,
    /// When changed settings take effect here.
    settings_due: Option<Duration>,
}

impl Supervision {
    /// Begins to supervise the machine in `dir`.
    ///
    /// # Errors
    /// It has not joined, or another process supervises it.
    pub fn begin(dir: &Path, operator: Rc<dyn Operator>) -> LocalBoxFuture<'_, Result<Self, Error>> {
        Box::pin(async { Self::within(Env::real(Some(dir), operator)?).await })
    }

    pub(crate) async fn within(env: Env) -> Result<Self, Error> {
        let is_free = |facts: &Facts| {
            let dir = &facts.machine()?.dir;
            if service::is_served(facts)? {
                facts.wait(Wait::new("serve", service::TEST_TIMEOUT))?;
                fail!("another 'zabfs serve' runs for {}", escape_path(dir));
            }
            Ok(())
        };
        let lock = loop {
            env.drive(is_free).await?;
            match env.take_lock(service::SERVE) {
                // A command has tested the lock at that moment.
                Err(error) if error.kind() == ErrorKind::Busy => {}
                taken => break taken?,
            }
        };
        // The upkeep tries again, and reports the cause.
        _ = env.drive(address::follow_name).await;
        Ok(Self {
            _lock: lock,
            machine: env.machine()?.unwrap_or_default(),
            settings: env.settings(),
            settings_due: None,
            env,
        })
    }

    /// The servers that are to run now, the data servers first; `None` once the machine has left its cluster. A disk may hang, so
    /// disks are looked at only if a server `is_starting`.
    pub fn duties(&mut self, is_starting: bool) -> LocalBoxFuture<'_, Option<Vec<Duty>>> {
        Box::pin(async move {
            match self.env.machine() {
                Ok(None) if !self.machine.has_servers() => return None,
                // A file that is being edited stops nothing.
                Ok(None) | Err(_) => {}
                Ok(Some(machine)) if !is_starting => self.machine = machine,
                Ok(Some(machine)) => {
                    if let Err(error) = self.env.drive(stores::follow_moves).await {
                        self.env.operator.report(Event::Warning(format!(
                            "cannot look for disks that have moved: {error}"
                        )));
                    }
                    self.machine = self.env.machine().ok().flatten().unwrap_or(machine);
                }
            }
            self.follow_settings();
            let is_paused =
                self.env.drive(|facts| service::is_held(facts, service::PAUSE)).await.unwrap_or(false);
            Some(duties(&self.machine, &self.settings, is_paused))
        })
    }

    /// Machines take turns, in the order of their metadata servers.
    fn follow_settings(&mut self) {
        let (settings, now) = (self.env.settings(), self.env.clock.uptime());
        if settings == self.settings {
            self.settings_due = None;
            return;
        }
        let listed = self.env.cluster_file().map(|file| file.metadata).unwrap_or_default();
        let place =
            self.machine.metadata.as_ref().and_then(|own| listed.iter().position(|one| one.id == own.id));
        let turn = place.unwrap_or_else(|| {
            listed.len() + self.machine.disks().next().map_or(0, |disk| disk.id as usize % 8)
        });
        if *self.settings_due.get_or_insert(now + RESTART_STAGGER * turn as u32) <= now {
            self.settings = settings;
        }
    }

    /// Checks a server before its start. The caller keeps the lock until the server has ended.
    ///
    /// # Errors
    /// It must not start now.
    pub fn admit<'a>(&'a self, duty: &'a Duty) -> LocalBoxFuture<'a, Result<Option<Lock>, Error>> {
        Box::pin(async {
            self.env.drive(|facts| check(facts, duty)).await?;
            let lock = (duty.role == Role::Metadata).then(|| self.env.take_lock(service::METADATA));
            lock.transpose().map_err(|error| error.prefixed("a command uses its directory"))
        })
    }

    /// Has mounts commit their deferred work before the machine's servers stop. Returns whether a leader has answered.
    pub fn announce_stop(&self) -> LocalBoxFuture<'_, bool> {
        Box::pin(async { self.env.drive(|facts| announce_stop(facts, &self.machine)).await.unwrap_or(false) })
    }
}

fn duties(machine: &Machine, settings: &Values, is_paused: bool) -> Vec<Duty> {
    let port = |name, offset: u16| settings.of(name).parse::<u16>().ok()?.checked_add(offset);
    let duty = |role, server: &Server| {
        let index = if role == Role::Data {
            server.listen.port().saturating_sub(machine.first_data_port())
        } else {
            0
        };
        Duty {
            role,
            id: server.id,
            dir: server.dir.clone(),
            listen: server.listen,
            cluster_file: machine.dir.join(CLUSTER_FILE),
            host: machine.name.clone(),
            index,
            metrics_port: port(METRICS_PORT, if role == Role::Data { index.saturating_add(1) } else { 0 }),
            zookeeper_port: port(ZOOKEEPER_PORT, 0).filter(|_| role == Role::Metadata),
            restarts: machine.restarts,
        }
    };
    let data =
        machine.disks().filter(|disk| !machine.retired.contains(&disk.id)).map(|disk| duty(Role::Data, disk));
    let metadata = machine.metadata.iter().filter(|_| machine.following.is_none() && !is_paused);
    data.chain(metadata.map(|server| duty(Role::Metadata, server))).collect()
}

fn check(facts: &Facts, duty: &Duty) -> Plan {
    let server = Server { id: duty.id, dir: duty.dir.clone(), listen: duty.listen };
    let cure = match duty.role {
        Role::Data => {
            format!("'zabfs disk add' if it has moved, and 'zabfs disk replace {}' if it is dead", server.id)
        }
        _ => "'zabfs machine rebuild'".to_owned(),
    };
    ensure!(
        facts.is_present(&server)?,
        "{} is missing; mount its disk, or see {cure}",
        escape_path(&server.identity_dir())
    );
    let ip = server.listen.ip();
    ensure!(
        facts.is_own_address(ip)?,
        "{ip} is not an address of this machine; see 'zabfs machine set-address'"
    );
    if let Ok(Some(owner)) = certificates::other_owner(facts, &server).caught()? {
        fail!(
            "{owner} has taken its disk over; 'zabfs disk add {}' takes it back",
            escape_path(server.mountpoint())
        );
    }
    facts.superseded(&server.dir)?.map_or(Ok(()), |why| Err(why.into()))
}

fn announce_stop(facts: &Facts, machine: &Machine) -> Plan<bool> {
    for server in machine.servers() {
        if facts.is_present(server)? {
            let cluster = facts.cluster().by(&server.identity_dir());
            return match shutdown::prepare(facts, &cluster, Shutdown::Machine, STOP_TIMEOUT).caught()? {
                Ok(None) => Ok(true),
                Ok(Some(left)) => {
                    facts.warn(format_args!("the servers stop, although {left}")).map(|()| true)
                }
                Err(why) => facts
                    .done(format_args!("the servers stop without waiting for mounts: {why}"))
                    .map(|()| false),
            };
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::settings::Setting;

    #[test]
    fn every_server_gets_its_own_port() {
        let server = |id, port| Server { id, dir: "/d".into(), listen: ([10, 0, 0, 1], port).into() };
        let mut machine = Machine { metadata: Some(server(1, 7101)), ..Machine::default() };
        [server(1, 7201), server(9, 7203)].into_iter().for_each(|disk| machine.put_disk(disk));
        let set = |name, value: &str| (Setting::named(name).unwrap(), value.to_owned());
        let settings: Values = [set(METRICS_PORT, "9701"), set(ZOOKEEPER_PORT, "2181")].into_iter().collect();
        let all = duties(&machine, &settings, false);
        let ports =
            Vec::from_iter(all.iter().flat_map(|duty| [duty.metrics_port, duty.zookeeper_port]).flatten());
        assert_eq!(ports, [9702, 9704, 9701, 2181]);
    }
}
