//! Whole metadata clusters in one thread, from one seed: the real peer, core, state machine and log store, with
//! simulated network, clocks and disks, clients that retry, and everything checked after every step.
//!
//! One seed is one world: the same seed gives the same [`Report::digest`].
//!
//! | file | what |
//! |---|---|
//! | `world`, `drive`, `storage` | the event loop; a server's driver; its log, checkpoints and snapshots |
//! | `catch_up` | a leader's archive, and transfers of its state |
//! | `cold` | reads of the state that wait for the disk |
//! | `server`, `disk`, `network` | what runs, where it writes, how it talks |
//! | `mounts` | the real client under a model of the kernel, its workloads and its invariants |
//! | `actor`, `program`, `data_server`, `reader` | clients of the plain protocol, what they do, data servers, who reads from followers |
//! | `contents` | real data servers and their clients, in the worlds of [`run_with_contents`] |
//! | `zookeeper` | the real ZooKeeper port of every server, and its clients, in the runs of [`run_with_zookeeper`] |
//! | `accidents` | restores, rollbacks and clones, in the runs of [`run_with_accidents`] |
//! | `admin`, `console` | changes of who the servers are; other calls of administrators |
//! | `shape`, `faults`, `rounds` | kinds of worlds; what goes wrong; healing and the demand for liveness |
//! | `oracle`, `linear` | what clients were told, judged |
//!
//! The named invariants are those of `zab/tests/simulation/invariants`.

mod accidents;
mod actor;
mod admin;
mod catch_up;
mod cold;
mod console;
mod contents;
mod coverage;
mod data_server;
mod disk;
mod drive;
mod faults;
mod linear;
mod mounts;
mod network;
mod oracle;
mod program;
mod reader;
mod rounds;
mod server;
mod shape;
mod storage;
mod trace;
mod world;
mod zookeeper;

pub use self::zookeeper::ZooKeeperCounts;
pub use coverage::Coverage;
pub use mounts::{Caching, Exercised, MountCounts};
pub use oracle::Decided;
pub use shape::Variant;
pub use trace::TraceMode;

use trace::Trace;
use world::World;

/// What happened, counted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Events.
    pub steps: u64,
    /// Transactions that committed.
    pub committed: u64,
    /// Transactions that were proposed.
    pub proposals: u64,
    /// Established leaders.
    pub leaders: u64,
    /// Starts of servers.
    pub boots: u64,
    /// Checkpoints that became durable.
    pub checkpoints: u64,
    /// Changes of the membership that were committed and answered.
    pub changes: u64,
    /// Snapshots installed.
    pub installs: u64,
    /// Followers that needed no snapshot, as the leader's archive had their place.
    pub archive_syncs: u64,
    /// Reads of an archive.
    pub archive_reads: u64,
    /// Transfers of a state that made use of what an earlier one had left.
    pub resumed_transfers: u64,
    /// Reads of the state that waited for the disk.
    pub cold_reads: u64,
    /// Requests to cut objects.
    pub trims: u64,
    /// Faults.
    pub faults: u64,
    /// Answers that clients got.
    pub answers: u64,
    /// Locks granted.
    pub grants: u64,
    /// Sessions ended.
    pub ended: u64,
    /// What processes on mounts did.
    pub mounts: MountCounts,
    /// The invariants of mounts that were put to the test.
    pub exercised: Exercised,
    /// The races that mounts met.
    pub races: std::collections::BTreeSet<fs_client::simulation::Race>,
    /// What ZooKeeper clients did.
    pub zookeeper: ZooKeeperCounts,
    /// Reads, writes and syncs that data servers answered.
    pub data_calls: u64,
    /// Reads among them that others than primaries answered.
    pub member_reads: u64,
    /// Power losses of data servers.
    pub power_losses: u64,
    /// Disks of data servers that were replaced or rolled back.
    pub lost_disks: u64,
    /// Data servers of a healed cluster that left because their syncs hung.
    pub hung_disks: u64,
    /// Requests of primaries to reinstate a member.
    pub reinstatements: u64,
    /// Mounts that missed the deadline of a recall.
    pub late_mounts: u64,
    /// Entries of the log that were parts of a transaction.
    pub parts: u64,
    /// An operator's accidents, by kind.
    pub accidents: std::collections::BTreeMap<&'static str, u64>,
    /// Messages by the receiver's phase.
    pub coverage: Coverage,
}

impl Counts {
    /// Adds another world's.
    pub fn add(&mut self, other: &Counts) {
        let mine = [
            &mut self.steps,
            &mut self.committed,
            &mut self.proposals,
            &mut self.leaders,
            &mut self.boots,
            &mut self.checkpoints,
            &mut self.installs,
            &mut self.changes,
            &mut self.trims,
            &mut self.faults,
            &mut self.answers,
            &mut self.grants,
            &mut self.ended,
            &mut self.data_calls,
            &mut self.member_reads,
            &mut self.power_losses,
            &mut self.lost_disks,
            &mut self.hung_disks,
            &mut self.reinstatements,
            &mut self.late_mounts,
            &mut self.parts,
            &mut self.cold_reads,
            &mut self.archive_syncs,
            &mut self.archive_reads,
            &mut self.resumed_transfers,
        ];
        let theirs = [
            other.steps,
            other.committed,
            other.proposals,
            other.leaders,
            other.boots,
            other.checkpoints,
            other.installs,
            other.changes,
            other.trims,
            other.faults,
            other.answers,
            other.grants,
            other.ended,
            other.data_calls,
            other.member_reads,
            other.power_losses,
            other.lost_disks,
            other.hung_disks,
            other.reinstatements,
            other.late_mounts,
            other.parts,
            other.cold_reads,
            other.archive_syncs,
            other.archive_reads,
            other.resumed_transfers,
        ];
        mine.into_iter().zip(theirs).for_each(|(mine, theirs)| *mine += theirs);
        other.accidents.iter().for_each(|(kind, count)| *self.accidents.entry(kind).or_default() += count);
        self.mounts.add(&other.mounts);
        self.exercised.add(&other.exercised);
        self.races.extend(&other.races);
        self.zookeeper.add(&other.zookeeper);
        self.coverage.add(&other.coverage);
    }
}

/// What a world did.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// Of everything that happened, in its order.
    pub digest: u64,
    /// Simulated time in milliseconds.
    pub simulated_ms: u64,
    /// Events and their kinds.
    pub counts: Counts,
    /// Histories of clients.
    pub decided: Decided,
}

/// Something that must not be.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The world.
    pub seed: u64,
    /// What it is.
    pub what: String,
    /// The kind of world.
    pub shape: String,
    /// The last things that happened, if they were kept.
    pub trace: Vec<String>,
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for line in &self.trace {
            writeln!(f, "{line}")?;
        }
        writeln!(f, "seed {}: {}", self.seed, self.what)?;
        write!(f, "world: {}", self.shape)
    }
}

/// Lives through the world of `seed` until `simulated_ms` have passed, at least one round of faults and healing. Without
/// a choice in `variant`, the seed chooses the cache modes of the mounts.
///
/// # Errors
/// Something that must not be, with the end of its trace.
pub fn run(seed: u64, simulated_ms: u64, variant: Variant, mode: TraceMode) -> Result<Report, Box<Failure>> {
    live(seed, &shape::shape(seed).with(variant), simulated_ms, mode)
}

/// As [`run`], with data servers that hold contents, and clients that read, write and sync them.
///
/// # Errors
/// Something that must not be, with the end of its trace.
pub fn run_with_contents(
    seed: u64,
    simulated_ms: u64,
    variant: Variant,
    mode: TraceMode,
) -> Result<Report, Box<Failure>> {
    live(seed, &shape::shape_with_contents(seed).with(variant), simulated_ms, mode)
}

/// As [`run`], with an exported directory and ZooKeeper clients.
///
/// # Errors
/// A violated invariant, with the end of its trace.
pub fn run_with_zookeeper(
    seed: u64,
    simulated_ms: u64,
    variant: Variant,
    mode: TraceMode,
) -> Result<Report, Box<Failure>> {
    live(seed, &shape::shape_with_zookeeper(seed).with(variant), simulated_ms, mode)
}

/// As [`run`], with full mounts that are often killed or cut off while they have deferred changes.
///
/// # Errors
/// A violated invariant, with the end of its trace.
pub fn run_with_losses(
    seed: u64,
    simulated_ms: u64,
    variant: Variant,
    mode: TraceMode,
) -> Result<Report, Box<Failure>> {
    live(seed, &shape::shape_with_losses(seed).with(variant), simulated_ms, mode)
}

/// A cluster with contents whose metadata is restored and rolled back, and whose servers are cloned.
///
/// # Errors
/// A violated invariant, with the end of its trace.
pub fn run_with_accidents(
    seed: u64,
    simulated_ms: u64,
    variant: Variant,
    mode: TraceMode,
) -> Result<Report, Box<Failure>> {
    live(seed, &shape::shape_with_accidents(seed).with(variant), simulated_ms, mode)
}

fn live(seed: u64, shape: &shape::Shape, simulated_ms: u64, mode: TraceMode) -> Result<Report, Box<Failure>> {
    let described = format!("{shape:?}");
    let mut world = World::new(seed, shape.clone(), Trace::new(mode));
    let result = world.live(simulated_ms);
    world.counts.answers = world.oracle.answers;
    world.counts.grants = world.oracle.grants;
    world.counts.ended = world.oracle.expired;
    world.counts.mounts = world.mounts.counts();
    world.counts.exercised = world.mounts.exercised();
    world.counts.races = world.mounts.races();
    world.counts.zookeeper = world.zookeeper.counts();
    world.counts.data_calls = world.oracle.ledger.calls;
    world.counts.member_reads = world.oracle.ledger.member_reads;
    match result {
        Ok(()) => Ok(Report {
            digest: world.digest,
            simulated_ms: world.time,
            counts: world.counts,
            decided: world.oracle.decided,
        }),
        Err(_) if mode == TraceMode::Off => live(seed, shape, simulated_ms, TraceMode::Keep),
        Err(what) => {
            let what = format!("after {} ms: {what}", world.time);
            Err(Box::new(Failure { seed, what, shape: described, trace: world.trace.into_lines() }))
        }
    }
}
