//! Kinds of worlds: what a seed stands for.

use zab::{Config, PeerId};

use super::contents::Losses;
use super::mounts::Caching;
use super::network::Weather;
use crate::simulation::rng::Rng;

/// Choices that go with every kind of world.
#[derive(Clone, Copy, Debug, Default)]
pub struct Variant {
    /// The cache modes of the mounts. Without it the seed chooses.
    pub caching: Option<Caching>,
    /// A client of the library works beside two mounts.
    pub has_library: bool,
    /// Snapshots are taken, read, mirrored and deleted. It needs contents.
    pub has_snapshots: bool,
    /// No server fails, and the workloads that starve threads run again and again.
    pub is_overloaded: bool,
}

/// What kind of world a seed stands for.
#[derive(Clone, Debug)]
pub(crate) struct Shape {
    pub(crate) voters: u32,
    pub(crate) observers: u32,
    /// Directories are bound to ids by the peers themselves.
    pub(crate) is_unbound: bool,
    /// Of the plain protocol.
    pub(crate) clients: u32,
    pub(crate) mounts: usize,
    pub(crate) caching: Caching,
    /// One of the mounts is a client of the library instead.
    pub(crate) has_library: bool,
    pub(crate) has_snapshots: bool,
    pub(crate) is_overloaded: bool,
    /// The metadata is restored and rolled back, in place of the usual rounds.
    pub(crate) has_accidents: bool,
    pub(crate) data_servers: u32,
    pub(crate) zab: Config,
    pub(crate) weather: Weather,
    pub(crate) sync_max_ms: u64,
    pub(crate) has_drift: bool,
    /// A metadata server's budget of work.
    pub(crate) turn_rows: u64,
    /// A read of the state that is not in memory takes so many budgets.
    pub(crate) read_budgets: u64,
    pub(crate) checkpoint_bytes: u64,
    /// What servers keep of older log; `None` if they have no archive.
    pub(crate) archive_bytes: Option<u64>,
    /// Between two calls of a client's program.
    pub(crate) think_ms: u64,
    /// The same for a process on a mount.
    pub(crate) mount_think_ms: u64,
    pub(crate) chaos_ms: u64,
    pub(crate) fault_every_ms: u64,
    /// Administrators change who the servers are.
    pub(crate) is_changing: bool,
    /// Data servers hold contents, and lose this.
    pub(crate) losses: Option<Losses>,
    pub(crate) zookeeper_clients: u32,
    /// Of a thousand batches of deferred changes, how many get their mount killed or cut off.
    pub(crate) strikes_per_mille: u64,
}

impl Shape {
    /// What a row of work costs. A budget takes 10 ms at most, as on a real server, so small ones stand for slow machines.
    pub(crate) fn row_ns(&self) -> u64 {
        10_000_000 / self.turn_rows.max(1_000)
    }

    pub(crate) fn with(
        self,
        Variant { caching, has_library, has_snapshots, is_overloaded }: Variant,
    ) -> Self {
        let mounts = if has_library { 3 } else { self.mounts };
        // The servers are beside the point there.
        let (archive_bytes, read_budgets) =
            if is_overloaded { (None, 0) } else { (self.archive_bytes, self.read_budgets) };
        Self {
            archive_bytes,
            read_budgets,
            caching: caching.unwrap_or(self.caching),
            has_library,
            has_snapshots,
            is_overloaded,
            mounts,
            ..self
        }
    }
}

/// The world that a seed stands for.
pub(crate) fn shape(seed: u64) -> Shape {
    let mut rng = Rng::new(seed ^ 0x005e_edc0_de00);
    let heartbeat_ms = rng.pick(&[50, 100, 200, 400]);
    let election_timeout_ms = heartbeat_ms * rng.between(5, 10);
    let log_window_bytes = rng.pick(&[0, 5_000, 50_000]);
    let inflight_bytes_max = (1 << 20) + rng.between(1 << 10, 200 << 10);
    let zab = Config {
        heartbeat_ms,
        election_timeout_ms,
        // Not drawn, so that the worlds of older seeds stay as they were.
        silence_max_ms: election_timeout_ms * (1 + seed % 3),
        election_finalize_ms: rng.between(1, 20),
        sync_timeout_ms: 5_000,
        lease_margin_ms: (election_timeout_ms / 10).max(5),
        disk_probe_ms: 1_000,
        disk_stall_ms: rng.between(1_000, 3_000),
        spare_gather_ms: heartbeat_ms / 5,
        inflight_entries_max: rng.between(2, 40) as usize,
        inflight_bytes_max,
        message_bytes_max: rng.between(500, 50_000),
        txn_bytes_max: 1 << 20,
        log_window_bytes,
        log_bytes_max: log_window_bytes + inflight_bytes_max + rng.between(50_000, 1_000_000),
        // Not drawn either.
        log_pinned_bytes_max: 300_000 << (seed % 4),
        deliver_at_once: 1 + (seed % 5) as usize,
        reads_max: 100,
        lease_reads: rng.chance(700),
        ..Config::new(PeerId(0))
    };
    let weather = Weather {
        // A round trip must fit into the timeouts, with room for the rest.
        delay_max_ms: rng.pick(&[1, 3, 15, 60]).min(election_timeout_ms / 6),
        loss: rng.pick(&[0, 0, 2, 20]),
        repeat: rng.pick(&[0, 0, 20]),
        reorder: rng.pick(&[0, 0, 0, 10]),
    };
    Shape {
        voters: rng.pick(&[3, 3, 5]),
        observers: rng.pick(&[0, 0, 1, 2]),
        is_unbound: rng.chance(200),
        clients: rng.between(2, 3) as u32,
        mounts: rng.pick(&[2, 2, 3]),
        data_servers: rng.pick(&[0, 0, 3]),
        zab,
        weather,
        sync_max_ms: rng.pick(&[0, 2, 10, 40]),
        has_drift: rng.chance(500),
        checkpoint_bytes: rng.pick(&[2_000, 20_000, 200_000]),
        think_ms: rng.pick(&[50, 200, 800]),
        mount_think_ms: rng.pick(&[100, 300, 800]),
        chaos_ms: rng.between(20_000, 120_000),
        fault_every_ms: rng.pick(&[500, 2_000, 6_000]),
        is_changing: rng.chance(500),
        losses: None,
        zookeeper_clients: 0,
        strikes_per_mille: 40,
        has_library: false,
        has_snapshots: false,
        is_overloaded: false,
        has_accidents: false,
        caching: rng.pick(&[Caching::Strict, Caching::Full, Caching::Mixed]),
        turn_rows: rng.pick(&[150, 1_000, metadata_server::core::TURN_ROWS_DEFAULT]),
        archive_bytes: rng.pick(&[None, Some(0), Some(30_000), Some(30_000), Some(300_000), Some(300_000)]),
        read_budgets: rng.pick(&[0, 1, 2, 3]),
    }
}

/// The same with data servers that hold contents. Other clients leave the time to theirs.
pub(crate) fn shape_with_contents(seed: u64) -> Shape {
    let mut rng = Rng::new(seed ^ 0x000d_a7a0);
    Shape {
        clients: 1,
        think_ms: 800,
        fault_every_ms: rng.pick(&[1_000, 3_000, 6_000]),
        data_servers: rng.between(3, 5) as u32,
        losses: Some(rng.pick(&[Losses::OneBadMachine, Losses::PowerEverywhere])),
        ..shape(seed)
    }
}

/// As [`shape`], with ZooKeeper clients. The other clients do little.
pub(crate) fn shape_with_zookeeper(seed: u64) -> Shape {
    Shape { clients: 1, mounts: 2, mount_think_ms: 800, zookeeper_clients: 3, ..shape(seed) }
}

/// As [`shape`], with full mounts that lose their deferred changes often. Other faults are rare, so that mounts defer.
pub(crate) fn shape_with_losses(seed: u64) -> Shape {
    Shape {
        clients: 1,
        caching: Caching::Full,
        fault_every_ms: 15_000,
        strikes_per_mille: 250,
        ..shape(seed)
    }
}

/// As [`shape_with_contents`], with an operator's accidents.
pub(crate) fn shape_with_accidents(seed: u64) -> Shape {
    Shape {
        has_accidents: true,
        observers: 0,
        is_unbound: false,
        is_changing: false,
        mounts: 2,
        ..shape_with_contents(seed)
    }
}
