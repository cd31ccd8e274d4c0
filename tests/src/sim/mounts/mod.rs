//! Mounts in the simulation of whole clusters: the real `fs-client` under a model of the kernel.
//!
//! | file | what |
//! |---|---|
//! | `host`, `daemon`, `executor` | a machine; the client on its paused runtime; what runs the kernel and the processes |
//! | `link`, `routing` | the client's connections, and how their messages reach the servers |
//! | `kernel`, `scheduler`, `syscalls`, `reads`, `listing` | the kernel's caches and notifications; its threads; system calls; reads and the page cache; decoding of listings |
//! | `library` | the same calls on a machine that has the client library in place of a mount |
//! | `workloads`, `process`, `env` | what processes do; how their calls are recorded; what they share |
//! | `operator` | quotas, the trash and evictions |
//! | `snapshots` | processes that change a tree, and take, read, mirror and delete its snapshots |
//! | `accidents` | their part in a world with restores and rollbacks |
//! | `invariant` | what must hold |
//! | `history`, `models`, `mtimes`, `waits`, `silence`, `claims`, `resizes`, `mappings` | the checks that look at more than one call |
//! | `losses`, `journal`, `commits` | what a `cache=full` mount may lose: of shared files, of its private tree, in a healthy cluster |

mod accidents;
mod claims;
mod commits;
mod daemon;
mod env;
mod exclusive;
mod executor;
mod extensions;
mod grants;
mod history;
mod host;
mod invariant;
mod journal;
mod kernel;
mod library;
mod link;
mod listing;
mod losses;
mod mappings;
mod models;
mod mtimes;
mod operator;
mod permissions;
mod process;
mod reads;
mod resizes;
mod revocations;
mod routing;
mod scheduler;
mod silence;
mod snapshots;
mod syscalls;
mod timeouts;
mod views;
mod waits;
mod workloads;
mod write_through;
mod writes;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use protocol::{InodeId, SessionId};

use super::admin::address;
use super::contents::{Losses, Parcel};
use super::rounds::HEALING_MS;
use super::shape::Shape;
use super::world::{Happening, World};
use env::Env;
pub use env::MountCounts;
use host::Host;
pub use invariant::Exercised;
use routing::{Handshake, Routes};
pub(crate) use routing::{Inbound, is_mount};
use workloads::Phase;

/// The numbers of mounts among the actors.
const MOUNTS: Range<u32> = 700..710;
/// How often the phase may change, and connections to dead data servers break.
const PATROL_MS: u64 = 500;

/// The cache modes of the mounts in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Caching {
    /// All mounts have `cache=strict`
    Strict,
    /// All mounts have `cache=full`
    Full,
    /// The modes alternate
    Mixed,
}

pub(crate) enum Event {
    Wake(u32),
    Patrol,
    /// A fault of this mount, which has just sent deferred changes.
    Strike(u32),
    Handshake(Handshake),
    Inbound {
        link: u64,
        inbound: Inbound,
    },
    /// For this start of the server only.
    ToDataServer {
        from: u32,
        to: u32,
        start: u64,
        parcel: Box<Parcel>,
        payload: Bytes,
    },
}

pub(crate) struct Mounts {
    env: Rc<Env>,
    hosts: BTreeMap<u32, Host>,
    routes: Routes,
    servers: Rc<RefCell<Vec<SocketAddr>>>,
    /// While the world is busy.
    phase: Phase,
    /// Whether it is or not.
    forced_phase: Option<Phase>,
    /// The trash is on, and whether nothing leaves it by itself.
    has_trash: bool,
    keeps_removals: bool,
}

impl Mounts {
    pub(crate) fn new(seed: u64, shape: &Shape, is_traced: bool) -> Self {
        let env = Rc::new(Env::new(seed, shape.mount_think_ms, shape.losses.is_some(), is_traced));
        if shape.has_snapshots {
            env.album.get_or_init(|| Rc::new(snapshots::Album::new(env.chance(500))));
        }
        let servers = Rc::default();
        let is_full = |id: u32| match shape.caching {
            Caching::Mixed => u64::from(id) % 2 == seed % 2,
            caching => caching == Caching::Full,
        };
        let is_library = |id: u32| shape.has_library && u64::from(id) % 3 == seed / 2 % 3;
        let hosts: BTreeMap<u32, Host> = MOUNTS
            .take(shape.mounts)
            .map(|id| (id, Host::new(id, (is_full(id), is_library(id)), &env, &servers)))
            .collect();
        if shape.caching != Caching::Strict {
            env.journals.borrow_mut().extend(hosts.keys().map(|id| (*id, Rc::default())));
        }
        Self {
            env,
            hosts,
            routes: Routes::default(),
            servers,
            phase: Phase::Quiet,
            forced_phase: None,
            has_trash: false,
            keeps_removals: false,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.hosts.len()
    }

    pub(crate) fn counts(&self) -> MountCounts {
        *self.env.counts.borrow()
    }

    pub(crate) fn exercised(&self) -> Exercised {
        self.env.exercised.borrow().clone()
    }

    pub(crate) fn races(&self) -> std::collections::BTreeSet<fs_client::simulation::Race> {
        self.env.races.borrow().clone()
    }

    /// Calls that have succeeded on each mount.
    pub(crate) fn completed(&self) -> impl Iterator<Item = u64> {
        self.hosts.values().map(|host| host.status.completed.get())
    }

    pub(crate) fn are_idle(&self) -> bool {
        self.are_idle_but(None)
    }

    pub(crate) fn are_idle_but(&self, except: Option<u32>) -> bool {
        self.hosts.iter().all(|(id, host)| Some(*id) == except || host.is_idle())
    }

    pub(crate) fn describe(&self) -> impl Iterator<Item = String> {
        self.hosts.values().map(Host::describe)
    }

    pub(crate) fn session_timeouts(&self) -> impl Iterator<Item = (u32, u64)> {
        self.hosts.iter().map(|(id, host)| (*id, host.session_timeout_ms))
    }

    /// The files that processes had to themselves, and whether they were removed.
    pub(crate) fn private_files(&self) -> Vec<(InodeId, bool)> {
        self.hosts.values().flat_map(|host| host.owned.inodes.borrow().clone()).collect()
    }

    pub(crate) fn count_recall(&self) {
        self.env.counts.borrow_mut().recalls += 1;
    }

    pub(crate) fn session_ended(&self, session: SessionId, time: u64) {
        self.env.history.borrow_mut().ended.entry(session).or_insert(time);
    }
}

impl World {
    pub(crate) fn mount_ids(&self) -> Vec<u32> {
        self.mounts.hosts.keys().copied().collect()
    }

    fn host(&mut self, id: u32) -> &mut Host {
        self.mounts.env.time.set(self.time);
        self.mounts.hosts.get_mut(&id).expect("a mount of this world")
    }

    pub(crate) fn start_mounts(&mut self) {
        self.schedule(1, Happening::Mount(Event::Patrol));
        self.mount_ids().into_iter().for_each(|id| self.schedule(1, Happening::Mount(Event::Wake(id))));
    }

    pub(crate) fn mount_event(&mut self, event: Event) -> Result<(), String> {
        match event {
            Event::Wake(id) => {
                let time = self.time;
                let host = self.host(id);
                // Otherwise an earlier wake-up has replaced this one.
                if host.scheduled.is_some_and(|at| at != time) {
                    return Ok(());
                }
                host.scheduled = None;
                self.step_mount(id)
            }
            Event::Patrol => {
                self.patrol();
                self.check_quota()?;
                self.check_uncovered_files()?;
                self.evict_some()
            }
            Event::Strike(id) => {
                self.strike(id);
                Ok(())
            }
            Event::Handshake(handshake) => self.complete_handshake(handshake),
            Event::Inbound { link, inbound } => self.deliver_to_mount(link, inbound),
            Event::ToDataServer { from, to, start, parcel, payload } if self.start_of(to) == Some(start) => {
                self.happen(Happening::Parcel { from, to, parcel, payload })
            }
            Event::ToDataServer { .. } => Ok(()),
        }
    }

    fn patrol(&mut self) {
        self.schedule_in(PATROL_MS, Happening::Mount(Event::Patrol));
        self.mounts.servers.replace(self.ids().into_iter().map(address).collect());
        self.break_dead_links();
        if self.rng.chance(70) {
            let solo = Phase::Solo(self.rng.pick(&self.mount_ids()));
            let phase = self.rng.pick(&[Phase::Quiet, Phase::Quiet, solo, Phase::Contended]);
            self.log(|| format!("the mounts' phase is {phase:?}"));
            self.mounts.phase = phase;
        }
    }

    fn step_mount(&mut self, id: u32) -> Result<(), String> {
        let (env, time) = (self.mounts.env.clone(), self.time);
        let phase = if self.is_busy_time { self.mounts.phase } else { Phase::Idle };
        env.phase.set(self.mounts.forced_phase.unwrap_or(phase));
        env.is_chaos.set(self.is_chaos);
        env.trusts_only_syncs.set(self.oracle.ledger.trusts_only_syncs);
        if self.shape.losses == Some(Losses::PowerEverywhere) {
            env.power_losses.set(self.counts.power_losses + self.counts.lost_disks);
        }
        let host = self.host(id);
        let before = host.session();
        let endpoint = host.step();
        let renewed = host.session().filter(|session| Some(*session) != before);
        let promise = renewed.map(|session| (session.id, host.clock.time_of(session.valid_until)));
        let at = host.wakes_at().max(time + 1);
        if host.scheduled.is_none_or(|scheduled| at < scheduled) {
            host.scheduled = Some(at);
            self.schedule(at, Happening::Mount(Event::Wake(id)));
        }
        for line in env.lines.iter().flat_map(RefCell::take) {
            self.log(|| line);
        }
        env.failure.take().map_or(Ok(()), Err)?;
        promise.map_or(Ok(()), |(session, until)| self.oracle.confirmed(session, until))?;
        endpoint.map_or(Ok(()), |endpoint| self.send_outbound(&endpoint))?;
        self.strike_new_snapshot()?;
        for object in env.changed.take() {
            for other in self.mount_ids().into_iter().filter(|other| *other != id) {
                self.host(other).spawn(|process| workloads::follow(process, object));
                self.step_mount(other)?;
            }
        }
        Ok(())
    }

    // ---- faults ---------------------------------------------------------------------------------------------------

    pub(crate) fn mount_fault(&mut self) {
        let id = self.rng.pick(&self.mount_ids());
        let longest = self.rng.pick(&[300, 4_000, 6_000, 15_000, 30_000]);
        let until = self.time + self.rng.between(1, longest);
        if !self.host(id).runs() {
            return;
        }
        let what = match self.rng.below(100) {
            0..30 => {
                self.host(id).freeze(until);
                "is frozen"
            }
            30..45 => {
                self.host(id).suspend(until);
                let lasted_ms = until - self.time;
                self.host(id).spawn(|process| workloads::look_after_suspension(process, lasted_ms));
                if self.rng.chance(700) {
                    // Its network takes a while to come back.
                    self.cut_off_mount(id, until + 3_000);
                }
                "is suspended"
            }
            45..60 => {
                self.kill_mount(id, until);
                "is killed and gone"
            }
            60..85 => {
                self.cut_off_mount(id, until);
                "reaches no metadata server"
            }
            _ => {
                self.links_of(id).into_iter().for_each(|link| self.break_connection(link));
                "loses its connections"
            }
        };
        self.log(|| format!("mount {id} {what} until {until}"));
    }

    /// Random faults rarely meet deferred work, so some batches bring their own: a kill, or a lost session.
    fn strike(&mut self, id: u32) {
        if !self.is_chaos || !self.host(id).runs() {
            return;
        }
        self.counts.faults += 1;
        if self.rng.chance(500) {
            self.log(|| format!("mount {id} is killed while it defers"));
            self.kill_mount(id, self.time + 100);
        } else {
            self.log(|| format!("mount {id} is cut off while it defers"));
            let until = self.time + self.host(id).session_timeout_ms + 3_000;
            self.cut_off_mount(id, until);
        }
    }

    fn links_of(&self, mount: u32) -> Vec<u64> {
        self.mounts
            .routes
            .links
            .values()
            .filter(|link| link.endpoint.mount == mount)
            .map(|link| link.id)
            .collect()
    }

    fn kill_mount(&mut self, id: u32, until: u64) {
        self.host(id).kill(until);
        for link in self.links_of(id) {
            self.forget_link(link);
            self.break_connection(link);
        }
    }

    fn cut_off_mount(&mut self, id: u32, until: u64) {
        self.ids().into_iter().for_each(|server| self.network.cut_off(id, server));
        self.schedule(until, Happening::Reconnect);
    }

    // ---- rounds ---------------------------------------------------------------------------------------------------

    fn wait_for_mounts(&mut self, what: &str, is_done: impl Fn(&Mounts) -> bool) -> Result<(), String> {
        let end = self.time + HEALING_MS;
        while !is_done(&self.mounts) {
            self.wait(end, what)?;
        }
        Ok(())
    }

    fn wait_for_idle_mounts(&mut self) -> Result<(), String> {
        self.wait_for_mounts("the calls of mounts do not end", Mounts::are_idle)
    }

    /// Makes the files that the processes share in the next round.
    pub(crate) fn prepare_mounts(&mut self) -> Result<(), String> {
        // Writes that were not synced are not linearizable where every data server loses its power.
        let with_chunks = self.shape.losses == Some(Losses::OneBadMachine);
        self.host(MOUNTS.start).spawn(|process| workloads::prepare(process, with_chunks));
        self.wait_for_mounts("the shared files are not made", |mounts| mounts.env.tree.get().is_some())
    }

    /// Judges the round's histories. No call is in progress.
    pub(crate) fn judge_mounts(&mut self) -> Result<(), String> {
        self.mounts.env.tree.set(None);
        let env = self.mounts.env.clone();
        let verdicts = env.history.borrow_mut().judge(&mut env.exercised.borrow_mut())?;
        for (verdict, calls) in verdicts {
            self.mix(calls as u64);
            self.oracle.note(verdict, calls, String::new)?;
        }
        Ok(())
    }
}
