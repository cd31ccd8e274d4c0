//! Reads from the disk of a data server on this machine: it says where the bytes are ([`Placement`]), and they are taken
//! from there. Nothing is encrypted, sent and decrypted, and the server has its hands free.
//!
//! Every block has to match the checksum that the server gave for it, so what was overwritten meanwhile, or is not that
//! server's file at all, is not taken for the bytes. Whatever fails is asked for again, as bytes this time.
//!
//! Bytes that are read for the first time go from the disk to the reader's buffer past the page cache, which takes a fifth of
//! the processor's time and displaces nothing. Only their first page is left there; who finds it reads through the cache.
//!
//! Bounds: [`READS_MAX`] files are read at once, and none is waited for longer than [`PATIENCE`]. After [`FAILURES_MAX`]
//! failures in a row (this process may not open the files, say) nothing is read like this for [`PAUSE`].

use crate::buffer::{Buffer, Buffers};
use crate::simulation;
use bytes::Bytes;
use protocol::crc32c::crc32c;
use protocol::data::{IO_MAX, PLACED_BLOCK_BYTES, Placement};
use protocol::transport::is_own_address;
use rustix::fs::{Advice, OFlags, fadvise, fcntl_setfl};
use rustix::io::{Errno, ReadWriteFlags, preadv2};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::{self, IoSliceMut};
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
/// Buffers begin so far before a page: with a sector, as disks want it, but not with the page. A buffer of malloc(3) begins 16 bytes
/// behind one, and on AMD Zen 3 the kernel copies at a tenth of its speed to a place that lies up to 31 bytes further in its page.
const LEAD_BYTES: usize = 2048;

pub(super) struct NearReads {
    threads: Arc<Semaphore>,
    buffers: Buffers,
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
        Self {
            threads: Arc::new(Semaphore::new(READS_MAX)),
            buffers: Buffers::before_a_page(LEAD_BYTES).in_huge_pages(),
            trust: Cell::default(),
            own: RefCell::default(),
        }
    }
}

impl NearReads {
    /// Whether a server on this machine may say where so many bytes are.
    pub(super) fn are_wanted(&self, now: Duration, bytes: u32) -> bool {
        bytes >= BYTES_MIN && now >= self.trust.get().paused_until && simulation::machine().is_none()
    }

    /// Whether a server with this address is on this machine.
    pub(super) fn is_own(&self, address: IpAddr) -> bool {
        *self
            .own
            .borrow_mut()
            .entry(address)
            .or_insert_with(|| simulation::machine().is_none() && is_own_address(address))
    }

    /// The bytes; `None` if they have to be asked for.
    pub(super) async fn read(&self, now: Duration, placement: Placement, sums: Bytes) -> Option<Bytes> {
        let (threads, buffers) = (self.threads.clone(), self.buffers.clone());
        let reading = async {
            let thread = threads.acquire_owned().await.map_err(io::Error::other)?;
            let read = spawn_blocking(move || {
                let bytes = read(&buffers, &placement, &sums);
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
fn read(buffers: &Buffers, placement: &Placement, sums: &[u8]) -> io::Result<Bytes> {
    let malformed = || io::Error::new(io::ErrorKind::InvalidData, "it says something impossible");
    let bytes_of = |blocks: u32| blocks as usize * PLACED_BLOCK_BYTES;
    let (skip, length) = (placement.skip as usize, placement.length as usize);
    let total: usize = placement.parts.iter().map(|part| bytes_of(part.blocks)).sum();
    if total > IO_MAX as usize + PLACED_BLOCK_BYTES || skip + length > total {
        return Err(malformed());
    }
    let (mut buffer, mut from) = (buffers.take(), 0);
    let mut sums = sums.as_chunks::<4>().0.iter();
    for part in &placement.parts {
        let bytes = &mut buffer.space()[from..from + bytes_of(part.blocks)];
        from += bytes.len();
        let Some((path, offset)) = &part.at else {
            bytes.fill(0);
            continue;
        };
        read_part(path, *offset, bytes)?;
        for block in bytes.as_chunks::<PLACED_BLOCK_BYTES>().0 {
            let sum = sums.next().ok_or_else(malformed)?;
            if crc32c(block).to_le_bytes() != *sum {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "a block does not match its checksum",
                ));
            }
        }
    }
    let copied = |buffer: Buffer| Bytes::copy_from_slice(buffer.received(total));
    Ok(buffers.lend(buffer, total).unwrap_or_else(copied).slice(skip..skip + length))
}

/// Fills `bytes` from a file. Hints that are refused only make it slower.
fn read_part(path: &str, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
    // Whatever may be there by now: neither following links nor waiting for the other end of a pipe.
    let file = OpenOptions::new().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)?;
    let will_need = |bytes: usize| fadvise(&file, offset, NonZeroU64::new(bytes as u64), Advice::WillNeed);
    // The kernel is to read nothing ahead of the look at the first byte.
    let _ = fadvise(&file, 0, None, Advice::Random);
    let first = preadv2(&file, &mut [IoSliceMut::new(&mut [0])], offset, ReadWriteFlags::NOWAIT);
    if first == Err(Errno::AGAIN) && fcntl_setfl(&file, OFlags::DIRECT).is_ok() {
        let _ = will_need(1);
        match file.read_exact_at(bytes, offset) {
            // This disk wants buffers aligned further.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => fcntl_setfl(&file, OFlags::empty())?,
            read => return read,
        }
    }
    let _ = will_need(bytes.len());
    file.read_exact_at(bytes, offset)
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::data::PlacedPart;

    const BLOCK: usize = PLACED_BLOCK_BYTES;

    fn read(placement: &Placement, sums: &[u8]) -> io::Result<Bytes> {
        super::read(&NearReads::default().buffers, placement, sums)
    }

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
    fn bytes_that_are_not_in_the_page_cache_are_the_same() {
        let dir = tempfile::tempdir().expect("a directory");
        let (path, placement, sums) = placed(&dir);
        let file = std::fs::File::open(path).expect("opens");
        file.sync_all().expect("syncs");
        fadvise(&file, 0, None, Advice::DontNeed).expect("is a file");
        for _ in 0..2 {
            assert_eq!(read(&placement, &sums).expect("reads"), [vec![2; 96], vec![0; 100]].concat());
        }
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
