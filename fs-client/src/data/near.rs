//! Reads from the disk of a data server on this machine: it says where the bytes are ([`Placement`]), and they are taken
//! from there. Nothing is encrypted, sent and decrypted, and the server has its hands free.
//!
//! Every block has to match the checksum that the server gave for it, so what was overwritten meanwhile, or is not that
//! server's file at all, is not taken for the bytes. Whatever fails is asked for again, as bytes this time.
//!
//! Bounds: [`READS_MAX`] files are read at once, and none is waited for longer than [`PATIENCE`]. After [`FAILURES_MAX`]
//! failures in a row (this process may not open the files, say) nothing is read like this for [`PAUSE`].

use bytes::Bytes;
use protocol::crc32c::crc32c;
use protocol::data::{IO_MAX, PLACED_BLOCK_BYTES, Placement};
use protocol::mutant;
use protocol::transport::is_own_address;
use rustix::buffer::spare_capacity;
use rustix::fs::{Advice, fadvise};
use rustix::io::{pread, retry_on_intr};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::net::IpAddr;
use std::num::NonZeroU64;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// For fewer bytes the way through a file takes longer than they do.
const BYTES_MIN: u32 = 64 << 10;
const READS_MAX: usize = 8;
const PATIENCE: Duration = Duration::from_millis(250);
const FAILURES_MAX: u32 = 3;
const PAUSE: Duration = Duration::from_secs(600);
/// The bytes begin so far behind the beginning of their buffer, which is that of a page. A buffer of malloc(3) begins 16 bytes
/// behind one, and on AMD Zen 3 the kernel copies at a tenth of its speed to a place that lies up to 31 bytes further in its page.
const LEAD_BYTES: usize = 128;

pub(super) struct NearReads {
    threads: Arc<Semaphore>,
    trust: Cell<Trust>,
    /// Whether data servers' addresses are this machine's: an entry for each that a map ever had.
    pub(super) own: RefCell<BTreeMap<IpAddr, bool>>,
}

/// Whether reading like this is worth a try.
#[derive(Clone, Copy, Debug, Default)]
struct Trust {
    /// In a row.
    failures: u32,
    paused_until: Duration,
}

impl Trust {
    fn has_failed(self, now: Duration) -> Self {
        match self.failures + 1 {
            FAILURES_MAX => Self { failures: 0, paused_until: now + PAUSE },
            failures => Self { failures, ..self },
        }
    }
}

impl Default for NearReads {
    fn default() -> Self {
        Self { threads: Arc::new(Semaphore::new(READS_MAX)), trust: Cell::default(), own: RefCell::default() }
    }
}

impl NearReads {
    /// Whether a server on this machine may say where so many bytes are.
    pub(super) fn are_wanted(&self, now: Duration, bytes: u32) -> bool {
        bytes >= BYTES_MIN && now >= self.trust.get().paused_until
    }

    /// Whether a server with this address is on this machine.
    pub(super) fn is_own(&self, address: IpAddr) -> bool {
        *self.own.borrow_mut().entry(address).or_insert_with(|| is_own_address(address))
    }

    /// The bytes; `None` if they have to be asked for.
    pub(super) async fn read(&self, now: Duration, placement: Placement, sums: Bytes) -> Option<Bytes> {
        let threads = self.threads.clone();
        let reading = async {
            let thread = threads.acquire_owned().await.map_err(io::Error::other)?;
            let read = spawn_blocking(move || {
                let bytes = read(&placement, &sums);
                drop(thread);
                bytes
            });
            read.await.map_err(io::Error::other)?
        };
        let late = || Err(io::Error::from(io::ErrorKind::TimedOut));
        match timeout(PATIENCE, reading).await.unwrap_or_else(|_| late()) {
            Ok(bytes) => {
                self.trust.set(Trust::default());
                Some(bytes)
            }
            Err(error) => {
                let trust = self.trust.get().has_failed(now);
                self.trust.set(trust);
                tracing::debug!("a data server's files could not be read from its disk: {error}");
                if trust.paused_until > now {
                    tracing::info!(
                        "reads from the disk of the data server on this machine fail ({error}); for ten minutes its bytes \
                         come through the network"
                    );
                }
                None
            }
        }
    }
}

/// Reads and compares. `sums` as in [`Placement`].
fn read(placement: &Placement, sums: &[u8]) -> io::Result<Bytes> {
    let malformed = || io::Error::new(io::ErrorKind::InvalidData, "it says something impossible");
    let bytes_of = |blocks: u32| blocks as usize * PLACED_BLOCK_BYTES;
    let (skip, length) = (placement.skip as usize, placement.length as usize);
    let total: usize = placement.parts.iter().map(|part| bytes_of(part.blocks)).sum();
    if total > IO_MAX as usize + PLACED_BLOCK_BYTES || skip + length > total {
        return Err(malformed());
    }
    let mut bytes = Vec::with_capacity(LEAD_BYTES + total);
    bytes.resize(LEAD_BYTES, 0);
    let mut sums = sums.chunks_exact(4);
    for part in &placement.parts {
        let (from, wanted) = (bytes.len(), bytes_of(part.blocks));
        let Some((path, offset)) = &part.at else {
            bytes.resize(from + wanted, 0);
            continue;
        };
        // Whatever may be there by now: neither following links nor waiting for the other end of a pipe.
        let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
        let file = OpenOptions::new().read(true).custom_flags(flags).open(path)?;
        // At once: otherwise the disk is asked for 128 KiB, then for the next.
        let _ = fadvise(&file, *offset, NonZeroU64::new(wanted as u64), Advice::WillNeed);
        read_onto(&file, *offset, wanted, &mut bytes)?;
        for block in bytes[from..].chunks_exact(PLACED_BLOCK_BYTES) {
            let sum = sums.next().ok_or_else(malformed)?;
            if crc32c(block).to_le_bytes() != sum && !mutant!("near-read-not-verified") {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "a block does not match its checksum",
                ));
            }
        }
    }
    Ok(Bytes::from(bytes).slice(LEAD_BYTES + skip..LEAD_BYTES + skip + length))
}

/// Appends so many bytes of a file.
fn read_onto(file: &File, offset: u64, wanted: usize, bytes: &mut Vec<u8>) -> io::Result<()> {
    let (from, end) = (bytes.len(), bytes.len() + wanted);
    // The last part, mostly the only one, needs no zeros before it. Any other would fill the rest of the buffer too.
    if end == bytes.capacity() {
        retry_on_intr(|| pread(file, spare_capacity(&mut *bytes), offset))?;
    }
    let done = bytes.len();
    bytes.resize(end, 0);
    file.read_exact_at(&mut bytes[done..], offset + (done - from) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::data::PlacedPart;

    const BLOCK: usize = PLACED_BLOCK_BYTES;

    /// A file of three blocks of 1, 2 and 3, and where the second and a hole behind it are.
    fn placed(dir: &tempfile::TempDir) -> (String, Placement, Vec<u8>) {
        let path = dir.path().join("extents").to_str().expect("a plain name").to_owned();
        let contents = [[1; BLOCK], [2; BLOCK], [3; BLOCK]].concat();
        std::fs::write(&path, contents).expect("writes");
        let parts = vec![
            PlacedPart { at: Some((path.clone(), BLOCK as u64)), blocks: 1 },
            PlacedPart { at: None, blocks: 1 },
        ];
        let placement = Placement { parts, skip: 4000, length: 196 };
        (path, placement, crc32c(&[2; BLOCK]).to_le_bytes().to_vec())
    }

    #[test]
    fn bytes_come_from_the_file_and_holes_are_zeros() {
        let dir = tempfile::tempdir().expect("a directory");
        let (_, placement, sums) = placed(&dir);
        let bytes = read(&placement, &sums).expect("reads");
        assert_eq!(bytes, [vec![2; 96], vec![0; 100]].concat());
        let parts = placement.parts.iter().rev().cloned().collect();
        let bytes = read(&Placement { parts, ..placement }, &sums).expect("reads");
        assert_eq!(bytes, [vec![0; 96], vec![2; 100]].concat());
    }

    #[test]
    fn what_was_overwritten_or_is_gone_is_not_taken_for_the_bytes() {
        let dir = tempfile::tempdir().expect("a directory");
        let (path, placement, sums) = placed(&dir);
        std::fs::write(&path, [9; 3 * BLOCK]).expect("writes");
        assert_eq!(read(&placement, &sums).map_err(|e| e.kind()), Err(io::ErrorKind::InvalidData));
        std::fs::write(&path, [2; BLOCK + 7]).expect("writes");
        assert_eq!(read(&placement, &sums).map_err(|e| e.kind()), Err(io::ErrorKind::UnexpectedEof));
        std::fs::remove_file(&path).expect("removes");
        assert_eq!(read(&placement, &sums).map_err(|e| e.kind()), Err(io::ErrorKind::NotFound));
    }

    #[test]
    fn impossible_places_are_refused() {
        let dir = tempfile::tempdir().expect("a directory");
        let (_, placement, sums) = placed(&dir);
        let kind = |placement: &Placement, sums: &[u8]| read(placement, sums).map_err(|e| e.kind());
        let refused = Err(io::ErrorKind::InvalidData);
        assert_eq!(kind(&Placement { length: 9000, ..placement.clone() }, &sums), refused);
        assert_eq!(kind(&placement, &sums[..3]), refused, "a checksum is missing");
        let huge = PlacedPart { at: None, blocks: u32::MAX };
        assert_eq!(kind(&Placement { parts: vec![huge], ..placement }, &sums), refused);
    }

    #[test]
    fn after_failures_in_a_row_it_is_left_alone_for_a_while() {
        let second = Duration::from_secs(1);
        let near = NearReads::default();
        for _ in 0..FAILURES_MAX {
            assert!(near.are_wanted(second, IO_MAX));
            near.trust.set(near.trust.get().has_failed(second));
        }
        assert!(!near.are_wanted(PAUSE, IO_MAX));
        assert!(near.are_wanted(PAUSE + second, IO_MAX));
        assert!(!near.are_wanted(PAUSE + second, BYTES_MIN - 1), "too few bytes");
    }
}
