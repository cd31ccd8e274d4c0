//! One simulated process: its operating system, its clock, and the faults that end it.

use super::Simulation;
use super::resources::{Held, Resource};
use super::world::{CAPACITY, MOUNTPOINTS, STATE_FILES, SUPERBLOCK, System};
use crate::env::{Clock, Env, Host, Lock, Metadata, Space, Stat};
use crate::error::Result;
use crate::event::{Event, Operator};
use crate::machine::state::DEFAULT_DIR;
use futures_util::future::LocalBoxFuture;
use metadata_server::backup::encryption::Keys;
use metadata_server::backup::format::Summary;
use metadata_server::backup::inventory::Inventory;
use metadata_server::backup::restore::{Restore, Restored};
use metadata_server::backup::succession::Succession;
use metadata_server::state::machine::Machine;
use protocol::Revision;
use protocol::access::AuthorityPem;
use protocol::history::{self, Mark};
use protocol::identity::{Authority, ClusterId};
use protocol::meta::BackupHead;
use protocol::transport::HostPort;
use std::cell::{Ref, RefCell, RefMut};
use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::rc::{Rc, Weak};
use std::time::{Duration, SystemTime};

/// Something that a process does to the world.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// A change of a file that is not durable yet.
    Write,
    /// A sync, or a change that is durable at once.
    Sync,
    Service,
    /// A request that changes the cluster.
    Request,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Kill,
    PowerCut,
    LostReply,
    /// The reply is lost, and the link sends the request again.
    RepeatedRequest,
}

impl Effect {
    /// The faults that can follow it. A power cut after a write leaves what one before it does, and so does a kill after a sync.
    pub(super) fn faults(self) -> &'static [Fault] {
        match self {
            Self::Write => &[Fault::Kill],
            Self::Sync => &[Fault::PowerCut],
            Self::Service => &[Fault::Kill, Fault::PowerCut],
            Self::Request => &[Fault::Kill, Fault::PowerCut, Fault::LostReply, Fault::RepeatedRequest],
        }
    }
}

/// What a process has done.
#[derive(Default)]
pub(super) struct Trace {
    pub(super) effects: Vec<(Effect, String)>,
    pub(super) events: Vec<Event>,
}

pub(super) struct ProcessState {
    pub(super) system: usize,
    number: u64,
    simulation: Weak<Simulation>,
    /// What it holds until it ends.
    pub(super) leaked: RefCell<Vec<Held>>,
    /// The number of the effect after which a fault comes.
    fault: Option<(usize, Fault)>,
    pub(super) trace: RefCell<Trace>,
}

#[derive(Clone)]
pub(super) struct Process(Rc<ProcessState>);

impl std::ops::Deref for Process {
    type Target = ProcessState;

    fn deref(&self) -> &ProcessState {
        &self.0
    }
}

impl Process {
    pub(super) fn new(simulation: &Rc<Simulation>, system: usize, fault: Option<(usize, Fault)>) -> Self {
        Self(Rc::new(ProcessState {
            system,
            number: simulation.processes.replace(simulation.processes.get() + 1),
            simulation: Rc::downgrade(simulation),
            leaked: RefCell::default(),
            fault,
            trace: RefCell::default(),
        }))
    }

    pub(super) fn env(&self) -> Env {
        let own = Rc::new(self.clone());
        Env {
            host: own.clone(),
            cluster: own.clone(),
            metadata: own.clone(),
            clock: own.clone(),
            operator: own,
            dir: DEFAULT_DIR.into(),
            client: None,
            clients: RefCell::default(),
        }
    }

    pub(super) fn simulation(&self) -> Rc<Simulation> {
        self.simulation.upgrade().expect("a process ends with its world")
    }

    pub(super) fn take(&self, resource: Resource) -> Held {
        self.simulation().resources.take(self.system, self.number, resource)
    }

    fn view<T>(&self, look: impl FnOnce(&System) -> T) -> T {
        look(&Ref::map(self.simulation().world.borrow(), |world| &world.systems[self.system]))
    }

    fn change<T>(&self, change: impl FnOnce(&mut System, SystemTime) -> T) -> T {
        let simulation = self.simulation();
        simulation.touch(self.system);
        let now = self.now();
        change(&mut RefMut::map(simulation.world.borrow_mut(), |world| &mut world.systems[self.system]), now)
    }

    /// Records an effect, and checks the invariants. A kill or a power cut unwinds from here; another fault is returned.
    pub(super) fn note(&self, effect: Effect, label: impl std::fmt::Display) -> Option<Fault> {
        let number = self.trace.borrow().effects.len();
        self.trace.borrow_mut().effects.push((effect, label.to_string()));
        self.simulation().check_invariants();
        match self.fault.filter(|(after, _)| *after == number)?.1 {
            fault @ (Fault::Kill | Fault::PowerCut) => std::panic::resume_unwind(Box::new(fault)),
            fault => Some(fault),
        }
    }

    fn write(
        &self,
        name: &str,
        path: &Path,
        change: impl FnOnce(&mut System, SystemTime) -> io::Result<()>,
    ) -> io::Result<()> {
        self.change(change)?;
        self.note(Effect::Write, format_args!("{name} {}", path.display()));
        Ok(())
    }

    fn backup(&self, file: &Path) -> Result<Rc<(super::ensemble::Rows, Inventory)>> {
        let number: usize = self.read(file)?.parse().map_err(|_| "the backup is damaged")?;
        Ok(self.simulation().world.borrow().data.backups[number].clone())
    }

    /// Writes a backup of an ensemble.
    pub(super) fn write_backup(&self, ensemble: usize, file: &Path) -> Summary {
        let (number, summary) = self.simulation().world.borrow_mut().back_up(ensemble);
        self.change(|system, now| system.disk.put(file, Some(&number.to_string()), now));
        self.note(Effect::Sync, format_args!("back up {}", file.display()));
        summary
    }
}

impl Host for Process {
    fn read(&self, path: &Path) -> io::Result<String> {
        let text = self.view(|system| system.disk.read(path).map(str::to_owned))?;
        if text.len() > 1 << 20 {
            return Err(io::Error::new(ErrorKind::InvalidData, "it is longer than 1 MiB"));
        }
        protocol::text::decode(text.as_bytes())
    }

    fn stat(&self, path: &Path) -> io::Result<Stat> {
        self.view(|system| {
            let device = MOUNTPOINTS
                .iter()
                .position(|mountpoint| path.starts_with(mountpoint))
                .map_or(0, |index| index as u64 + 1);
            let (modified, text) = (system.disk.modified(path)?, system.disk.read(path));
            Ok(Stat { is_dir: text.is_err(), device, bytes: text.map_or(0, str::len) as u64, modified })
        })
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        self.view(|system| system.disk.list(dir))
    }

    fn absolute(&self, path: &Path) -> io::Result<PathBuf> {
        Ok(Path::new("/").join(path))
    }

    fn canonical(&self, path: &Path) -> io::Result<PathBuf> {
        self.stat(path).map(|_| path.components().collect())
    }

    fn space(&self, path: &Path) -> io::Result<Space> {
        self.stat(path).map(|_| Space { bytes: CAPACITY, free: self.view(|system| system.free_bytes) })
    }

    fn is_mountpoint(&self, path: &Path) -> io::Result<bool> {
        Ok(MOUNTPOINTS.iter().any(|mountpoint| path == Path::new(mountpoint)))
    }

    fn is_on_zabfs(&self, path: &Path) -> bool {
        path.starts_with("/mnt")
    }

    fn create(&self, path: &Path, text: &str, _: u32) -> io::Result<()> {
        let is_discarded =
            self.simulation().flaws.discards_journal && path.to_string_lossy().contains("unfinished-");
        let text = if is_discarded {
            r#"{"version": 1, "key": "", "command": "", "is_exclusive": false, "intent": null}"#
        } else {
            text
        };
        self.write("create", path, |system, now| system.disk.create(path, Some(text), now))
    }

    fn create_dir(&self, path: &Path, _: u32) -> io::Result<()> {
        self.write("create", path, |system, now| system.disk.create(path, None, now))
    }

    fn symlink(&self, target: &Path, path: &Path) -> io::Result<()> {
        self.create(path, &target.to_string_lossy(), 0)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.write("rename", from, |system, _| system.disk.rename(from, to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        if path.ends_with(SUPERBLOCK) {
            self.simulation().check_deletion(self.system, path);
        }
        self.write("remove", path, |system, _| system.disk.remove(path))
    }

    fn remove_tree(&self, dir: &Path) -> io::Result<()> {
        self.stat(dir)?;
        self.view(|system| system.disk.walk(dir)).iter().try_for_each(|path| self.remove(path))
    }

    fn sync(&self, path: &Path) -> io::Result<()> {
        let is_discarded = self.simulation().flaws.discards_syncs;
        let was_dirty =
            self.change(|system, _| if is_discarded { Ok(true) } else { system.disk.sync(path) })?;
        if was_dirty {
            self.note(Effect::Sync, format_args!("sync {}", path.display()));
        }
        Ok(())
    }

    fn lock(&self, path: &Path, waits: bool) -> io::Result<Lock> {
        self.stat(path)?;
        if self.is_locked(path) {
            assert!(!waits, "no process pauses while it holds {}", path.display());
            return Err(ErrorKind::WouldBlock.into());
        }
        Ok(Lock(Box::new(self.take(Resource::Lock(path.to_owned())))))
    }

    fn is_locked(&self, path: &Path) -> bool {
        let simulation = self.simulation();
        let is_held = simulation.resources.is_held(self.system, &Resource::Lock(path.to_owned()));
        is_held || simulation.world.borrow().is_locked_by_server(self.system, path)
    }

    /// Ed25519, since a debug build takes a hundred times as long for the default algorithm.
    fn generate_key(&self) -> Result<String> {
        Ok(rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap().serialize_pem())
    }

    fn generate_authority(&self) -> Result<AuthorityPem> {
        let cluster = ClusterId(u128::from(self.simulation().world.borrow_mut().next_number()).to_be_bytes());
        Ok(Authority::replacement(cluster, 0, &self.generate_key()?)?.export())
    }

    fn program(&self) -> io::Result<PathBuf> {
        Ok("/usr/local/bin/zabfs".into())
    }

    fn systemctl(&self, arguments: &[&str]) -> Result {
        if ["enable", "start", "restart"].contains(&arguments[0]) {
            self.simulation().check_service_start(self.number);
        }
        match arguments[0] {
            "enable" | "start" => self.change(|system, _| system.is_served = true),
            "restart" | "stop" | "disable" => {
                self.simulation().stop_serving(self.system, arguments[0] == "restart")
            }
            _ => return Ok(()),
        }
        self.change(|system, _| {
            system.is_enabled = (system.is_enabled || arguments[0] == "enable") && arguments[0] != "disable"
        });
        self.note(Effect::Service, arguments[0]);
        Ok(())
    }

    fn is_own_address(&self, ip: IpAddr) -> bool {
        ip.is_loopback() || self.view(|system| system.ip == ip)
    }

    /// `nN` is the name of the system N.
    fn resolve(&self, address: &HostPort) -> Result<Vec<SocketAddr>> {
        let named = || {
            let number: usize = address.to_string().strip_prefix('n')?.split(':').next()?.parse().ok()?;
            Some(SocketAddr::new(
                self.simulation().world.borrow().systems.get(number - 1)?.ip,
                address.port(),
            ))
        };
        Ok(vec![address.literal().or_else(named).ok_or("there is no such host")?])
    }

    fn probe_port(&self, address: SocketAddr) -> io::Result<()> {
        let is_served = self.view(|system| system.servers.iter().any(|server| server.duty.listen == address));
        match is_served || self.simulation().resources.is_held(self.system, &Resource::Port(address)) {
            _ if !self.is_own_address(address.ip()) => Err(ErrorKind::AddrNotAvailable.into()),
            true => Err(ErrorKind::AddrInUse.into()),
            false => Ok(()),
        }
    }

    fn source_address(&self, peer: SocketAddr) -> Option<IpAddr> {
        Some(if peer.ip().is_loopback() { peer.ip() } else { self.view(|system| system.ip) })
    }
}

impl Clock for Process {
    fn now(&self) -> SystemTime {
        self.simulation().world.borrow().wall()
    }

    fn uptime(&self) -> Duration {
        self.simulation().world.borrow().data.uptime
    }

    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move { self.simulation().pass(duration) })
    }
}

impl Operator for Process {
    fn report(&self, event: Event) {
        self.trace.borrow_mut().events.push(event);
    }

    fn serve(&self, _: &Path) {
        self.simulation().check_service_start(self.number);
        self.change(|system, _| (system.is_served, system.is_foreground) = (true, true));
        self.note(Effect::Service, "serve");
    }
}

fn summarize(rows: &super::ensemble::Rows) -> Summary {
    let machine = Machine::open(rows.clone()).unwrap();
    let (progress, generation) = (machine.progress(), machine.map().generation.number);
    let head = BackupHead {
        cluster: [0; 16],
        generation,
        revision: Revision(progress.revision),
        zxid: (progress.zab_epoch, progress.counter),
        state_format: u32::MAX,
        taken: progress.time,
        directories: Vec::new(),
    };
    Summary { head, rows: rows.len() as u64, bytes: 0 }
}

impl super::world::World {
    /// Returns the number of the backup, which is all that its file has.
    fn back_up(&mut self, number: usize) -> (usize, Summary) {
        let (mut inventory, now) = (Inventory::default(), self.now());
        let rows = self.ensembles[number].rows();
        // Only a leader answers, and the ensemble may have none.
        let (voter, cluster) = ((1, zab::DataUuid(1)), self.ensembles[number].cluster);
        let mut copy =
            super::ensemble::Ensemble::new(cluster, voter, ([10, 0, 0, 0], 1).into(), rows.clone(), now);
        copy.tick(now, [(zab::PeerId(voter.0), voter.1)].into(), false);
        for (id, info) in &copy.map().data_servers {
            inventory.hosts.insert(*id, info.host.clone());
            inventory.addresses.insert(info.address.ip());
        }
        for holder in copy.certificates() {
            inventory.machines.extend(holder.machine);
            inventory.certificates.insert(holder.name);
            inventory.next_metadata_id = inventory.next_metadata_id.max(holder.id + 1);
        }
        inventory.authority = copy.authority();
        let summary = summarize(&rows);
        self.data.backups.push(Rc::new((rows, inventory)));
        (self.data.backups.len() - 1, summary)
    }
}

impl Metadata for Process {
    fn inventory(&self, backup: &Path, _: &Keys) -> Result<Inventory> {
        Ok(self.backup(backup)?.1.clone())
    }

    fn is_encrypted(&self, _: &Path) -> bool {
        false
    }

    fn generation(&self, backup: &Path) -> Option<u64> {
        Some(summarize(&self.backup(backup).ok()?.0).head.generation)
    }

    fn damage(&self, backup: &Path) -> Result<Option<String>> {
        Ok(self.backup(backup).err().map(|error| error.to_string()))
    }

    fn salvage(&self, dir: &Path, backup: &Path) -> Result {
        let record = self.simulation().world.borrow().record(self.system, dir);
        ensure!(self.stat(&dir.join(Restore::MARKER)).is_err(), "a restore was interrupted");
        self.write_backup(record.ok_or("it has no metadata")?.0, backup);
        Ok(())
    }

    /// Takes the same steps as the real one, each of which is durable.
    fn restore(&self, restore: &Restore, mut succession: Succession) -> Result<Restored> {
        let (simulation, (id, home)) =
            (self.simulation(), restore.homes.first_key_value().expect("one server"));
        assert!(
            self.view(|system| system.servers.iter().all(|server| server.duty.dir != home.dir)),
            "the server runs"
        );
        let (backup, mark_file) = (self.backup(&restore.file)?, home.dir.join(history::FILE));
        let kept = self.read(&mark_file).ok().and_then(|text| Mark::from_text(&text, restore.cluster));
        succession.seen = succession.seen.max(kept.unwrap_or_default());
        let rows = succession.restore_rows(backup.0.clone(), restore.now)?;
        let (generation, revision) =
            Machine::open(rows.clone()).map(|new| (new.map().generation, new.progress().revision)).unwrap();
        let mark = Mark {
            restored_at: generation.revision,
            generation: generation.number,
            revision,
            ..Mark::default()
        };
        let step = |name: &str, change: &dyn Fn(&mut System, SystemTime)| {
            self.change(change);
            self.note(Effect::Service, format_args!("restore: {name}"));
        };
        step("marker", &|system, now| system.disk.put(home.dir.join(Restore::MARKER), None, now));
        step("mark", &|system, now| system.disk.put(&mark_file, Some(&mark.to_text(restore.cluster)), now));
        step("set aside", &|system, _| {
            STATE_FILES.iter().for_each(|name| system.disk.erase(home.dir.join(name)))
        });
        {
            let mut world = simulation.world.borrow_mut();
            let (directory, number, now) = (world.next_number(), world.ensembles.len(), world.now());
            let mut ensemble = super::ensemble::Ensemble::new(
                restore.cluster,
                (id.0, zab::DataUuid(directory.into())),
                home.address,
                rows,
                now,
            );
            ensemble.lost.clone_from(&restore.lost);
            world.ensembles.push(ensemble);
            world.write_state(self.system, &home.dir, number, directory);
        }
        step("state", &|_, _| ());
        step("end", &|system, _| system.disk.erase(home.dir.join(Restore::MARKER)));
        let set_aside = vec![home.dir.join("before-restore-1")];
        Ok(Restored { backup: summarize(&backup.0), generation, revision, sessions: 0, files: 0, set_aside })
    }

    fn superseded(&self, dir: &Path) -> Option<&'static str> {
        self.stat(&dir.join("superseded")).ok().map(|_| "the cluster was restored without this machine")
    }
}
