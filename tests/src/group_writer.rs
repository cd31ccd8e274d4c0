//! A thread that overwrites blocks in every placement group, and measures its longest write.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};

use crate::harness::wait_until;

/// Bytes of a chunk, and chunks of the file: four for each group of a small cluster.
const CHUNK: u64 = 4 << 20;
const CHUNKS: u64 = 128;

/// See the module. Every block is read before it is written again, and must be as it was left.
#[derive(Debug)]
pub struct GroupWriter {
    shared: Arc<Shared>,
    thread: JoinHandle<anyhow::Result<()>>,
}

#[derive(Debug, Default)]
struct Shared {
    stop: AtomicBool,
    writes: AtomicU64,
    longest_us: AtomicU64,
}

impl GroupWriter {
    /// Makes the file, and starts.
    pub fn start(path: &Path) -> anyhow::Result<Self> {
        let file = File::create_new(path).with_context(|| format!("create {}", path.display()))?;
        (0..CHUNKS).try_for_each(|number| file.write_all_at(&block(number), number * CHUNK))?;
        file.sync_all()?;
        let shared = Arc::new(Shared::default());
        let own = shared.clone();
        Ok(Self { shared, thread: thread::spawn(move || write_on(&file, &own)) })
    }

    /// Waits for the call in progress, and returns the longest one since it was last asked.
    pub fn take_stall(&self, limit: Duration) -> anyhow::Result<Duration> {
        let before = self.shared.writes.load(Ordering::Acquire);
        wait_until("a write to return", limit, || {
            let has_returned =
                self.shared.writes.load(Ordering::Acquire) > before || self.thread.is_finished();
            if has_returned { Ok(()) } else { Err("it still waits") }
        })?;
        Ok(Duration::from_micros(self.shared.longest_us.swap(0, Ordering::AcqRel)))
    }

    /// Stops. Fails if any call did.
    pub fn finish(self) -> anyhow::Result<()> {
        self.shared.stop.store(true, Ordering::Release);
        self.thread.join().map_err(|_| anyhow!("a writer panicked"))?
    }
}

fn block(number: u64) -> Vec<u8> {
    number.to_le_bytes().repeat(512)
}

fn write_on(file: &File, shared: &Shared) -> anyhow::Result<()> {
    let mut found = block(0);
    for number in (CHUNKS..).take_while(|_| !shared.stop.load(Ordering::Acquire)) {
        let (offset, began) = (number % CHUNKS * CHUNK, Instant::now());
        file.read_exact_at(&mut found, offset).context("read from the mount")?;
        ensure!(found == block(number - CHUNKS), "write {} is not what a read finds", number - CHUNKS);
        file.write_all_at(&block(number), offset).context("write to the mount")?;
        shared.longest_us.fetch_max(began.elapsed().as_micros() as u64, Ordering::AcqRel);
        shared.writes.fetch_add(1, Ordering::Release);
    }
    Ok(())
}
