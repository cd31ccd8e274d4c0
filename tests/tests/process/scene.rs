//! What every test is given: a directory, sizes, and clusters that end with it.

use std::fs;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use cluster_tests::harness::{Cluster, MountCall, Options, is_mounted};
use cluster_tests::programs;

use crate::modes::Mode;
use crate::onlooker::Onlooker;
use crate::plan::Size;
use crate::variants::Variant;

/// Limits that only end what hangs are so many times longer than an ordinary machine needs: one for CI may have a fifth of
/// its speed.
pub(crate) const PATIENCE: u32 = 3;

/// A test's surroundings.
pub(crate) struct Scene {
    dir: PathBuf,
    size: Size,
    seed: u64,
    variant: Variant,
    onlooker: Arc<Onlooker>,
}

impl Scene {
    pub(crate) fn new(dir: &Path, size: Size, seed: u64, variant: Variant) -> Scene {
        Scene { dir: dir.to_owned(), size, seed, variant, onlooker: Arc::default() }
    }

    /// Runs a test. In mixed mode, the mount that reads along must meet no error either.
    pub(crate) fn run(&self, test: fn(&Scene) -> anyhow::Result<()>) -> anyhow::Result<()> {
        test(self).and_then(|()| self.onlooker.result())
    }

    /// Whether some mount has `cache=full`. That may change only what a test expects of durability before fsync, of the
    /// atomicity of reads, and of the timing of errors.
    pub(crate) fn defers(&self) -> bool {
        self.variant.mode != Mode::Strict
    }

    /// Whether bulk data moves to network threads.
    pub(crate) fn has_network_threads(&self) -> bool {
        self.variant.has_threads
    }

    /// Whether its mounts cannot see their callers.
    pub(crate) fn is_contained(&self) -> bool {
        self.variant.is_contained
    }

    /// The test's own directory, on a local disk.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Seed of every random choice.
    pub(crate) fn seed(&self) -> u64 {
        self.seed
    }

    /// `usual` in CI and with `--long`, `soak` with `--full`.
    pub(crate) fn size<T>(&self, usual: T, soak: T) -> T {
        if self.size == Size::Soak { soak } else { usual }
    }

    /// `ci` in CI, `long` with `--long`, `soak` with `--full`.
    pub(crate) fn sizes<T>(&self, ci: T, long: T, soak: T) -> T {
        match self.size {
            Size::Ci => ci,
            Size::Long => long,
            Size::Soak => soak,
        }
    }

    /// A new, empty directory beside the cluster.
    pub(crate) fn scratch(&self, name: &str) -> anyhow::Result<PathBuf> {
        let path = self.dir.join(name);
        fs::create_dir_all(&path).with_context(|| format!("create {}", path.display()))?;
        Ok(path)
    }

    /// A running cluster of three and three.
    pub(crate) fn cluster(&self) -> anyhow::Result<TestCluster> {
        self.cluster_with(&Options::default())
    }

    /// A running cluster.
    pub(crate) fn cluster_with(&self, options: &Options) -> anyhow::Result<TestCluster> {
        let cluster = TestCluster(self.stopped_cluster(options)?, self.onlooker.clone());
        cluster.start_all()?;
        Ok(cluster)
    }

    /// A new cluster whose mounts get the test's cache mode. Starts nothing.
    pub(crate) fn stopped_cluster(&self, options: &Options) -> anyhow::Result<Cluster> {
        let mut options = options.clone();
        options.settings.mount_caches = self.variant.mode.mount_caches(self.seed);
        options.settings.contains_mounts = self.is_contained();
        Cluster::create(&self.dir.join("cluster"), &options)
    }

    /// A running cluster of three and three with one mount: what most tests need.
    pub(crate) fn mounted(&self) -> anyhow::Result<(TestCluster, PathBuf)> {
        let cluster = self.cluster()?;
        if self.variant.mode != Mode::Mixed {
            let mountpoint = self.mount(&cluster, "mnt")?;
            return Ok((cluster, mountpoint));
        }
        let mountpoint = self.mount_with(&cluster, "mnt", "cache=full")?;
        self.onlooker.clone().start(self.mount_with(&cluster, "onlooker", "cache=strict,ro,nodev")?);
        Ok((cluster, mountpoint))
    }

    /// One more ordinary mount, at a new directory `name` beside the cluster.
    pub(crate) fn mount(&self, cluster: &Cluster, name: &str) -> anyhow::Result<PathBuf> {
        let mountpoint = self.scratch(name)?;
        cluster.mount(&MountCall::at(&mountpoint))?;
        Ok(mountpoint)
    }

    /// Likewise, with these `-o` options.
    pub(crate) fn mount_with(&self, cluster: &Cluster, name: &str, options: &str) -> anyhow::Result<PathBuf> {
        let mountpoint = self.dir.join(name);
        // A dead mount does not even say that it is a directory.
        if !is_mounted(&mountpoint) {
            self.scratch(name)?;
        }
        cluster.mount(&MountCall { options: Some(options.to_owned()), ..MountCall::at(&mountpoint) })?;
        Ok(mountpoint)
    }

    /// Runs a bash script in the test's directory. `seconds` are those of an ordinary machine.
    pub(crate) fn bash(&self, seconds: u64, script: &str) -> anyhow::Result<String> {
        programs::bash(&self.dir, Duration::from_secs(seconds) * PATIENCE, script)
    }
}

/// A cluster whose processes end with the test, whatever its outcome.
pub(crate) struct TestCluster(Cluster, Arc<Onlooker>);

impl Deref for TestCluster {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.0
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        self.1.stop();
        // The runner looks after what this misses.
        if let Err(error) = self.0.abandon() {
            eprintln!("the cluster could not be ended: {error:#}");
        }
    }
}
