//! Carries a [transfer](crate::state::transfer) of the state between two servers. Older ones get a plain [`snapshot`].
//!
//! ```text
//! leader     Hello::Transfer · Chunk (a Piece) · Chunk · … · End
//! follower   Lacks, or Holds · Holds · … and the end of its stream
//! ```

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use protocol::channel_kind;
use protocol::transport::{Connection, FrameSender};
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, OwnedMutexGuard, mpsc};
use tokio::task::spawn_blocking;
use zab::{SnapshotDescriptor, Zxid};

use super::snapshot::{self, Reception, SnapshotError, alive};
use super::state_machine::{SnapshotSink, SnapshotSource, StateError};
use super::transport::Hello;
use crate::disk_layer::{DiskLayer, PartialState, RowSource, allocated_bytes, free_bytes};
use crate::state::encode;
use crate::state::transfer::{Piece, Range, Sender, describe};

/// The file of a [`PartialState`].
pub(super) const PARTIAL: &str = "transfer.redb";
/// One changed row has about so many bytes sent again.
const RANGE_BYTES: usize = 16 << 10;
const PIECE_BYTES: usize = 256 << 10;
/// Ranges in one answer. After so many equal ones the sender shows that it is alive.
const RANGES_AT_ONCE: usize = 16;

/// The size of a state that is offered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Offer {
    pub(super) rows: u64,
    /// What it takes on the sender's disk.
    pub(super) bytes: u64,
    /// Whether its format allows split values.
    pub(super) splits: bool,
}

#[derive(Debug, Serialize, Deserialize)]
enum Answer {
    /// The receiver's disk lacks so many bytes.
    Lacks(u64),
    Holds(Vec<Range>),
}

/// How far the transfers to one follower have come.
#[derive(Debug, Default)]
pub(super) struct Progress {
    pub(super) rows: AtomicU64,
    /// Bytes that its disk lacked last time.
    pub(super) lacks: AtomicU64,
}

impl Progress {
    pub(super) fn lacks_room(&self) -> bool {
        self.lacks.load(Ordering::Relaxed) > 0
    }
}

/// Sends what the follower lacks of `source`. Never ends if that has no room: it asks again in a while.
pub(super) async fn send(
    connection: Connection,
    id: u64,
    source: RowSource,
    offer: Offer,
    progress: Arc<Progress>,
) -> Result<SnapshotDescriptor, SnapshotError> {
    let zxid = source.zxid();
    let (mut sender, mut answers) = connection.open_channel(channel_kind::ZAB).await?.split();
    sender.send(&Hello::Transfer { id, zxid, offer }, Bytes::new()).await?;
    let mut answer = answers.recv::<Answer>().await?;
    if let Some((Answer::Lacks(bytes), _)) = answer {
        progress.lacks.store(bytes, Ordering::Relaxed);
        drop(source);
        return std::future::pending().await;
    }
    progress.lacks.store(0, Ordering::Relaxed);
    let (ranges, held) = mpsc::channel(RANGES_AT_ONCE);
    let listen = async move {
        while let Some((Answer::Holds(some), _)) = answer {
            for range in some {
                // The reader may have failed.
                _ = ranges.send(range).await;
            }
            answer = answers.recv().await.ok().flatten();
        }
        drop(ranges);
        std::future::pending().await
    };
    let pieces = Pieces { layer: source.layer, zxid, sender: Sender::new(PIECE_BYTES), held, progress };
    tokio::select! {
        sent = snapshot::send_chunks(sender, id, Box::new(pieces)) => sent,
        never = listen => never,
    }
}

struct Pieces {
    layer: DiskLayer,
    zxid: Zxid,
    sender: Sender,
    held: mpsc::Receiver<Range>,
    progress: Arc<Progress>,
}

impl SnapshotSource for Pieces {
    fn zxid(&self) -> Zxid {
        self.zxid
    }

    fn next_chunk(&mut self) -> Result<Option<Bytes>, StateError> {
        for _ in 0..RANGES_AT_ONCE {
            if self.sender.is_done() {
                return Ok(None);
            }
            let piece = self.sender.step(&self.layer, || self.held.blocking_recv())?;
            self.progress.rows.store(self.sender.rows(), Ordering::Relaxed);
            if let Some(piece) = piece {
                return Ok(Some(encode(&piece)));
            }
        }
        Ok(Some(encode(&Piece::default())))
    }
}

/// The place of the partial state. The threads of a transfer that was given up may still be using it.
#[derive(Clone)]
pub(super) struct Inbox(Arc<Mutex<PathBuf>>);

impl Inbox {
    pub(super) fn new(directory: &Path) -> Inbox {
        Inbox(Arc::new(Mutex::new(directory.join(PARTIAL))))
    }

    /// Removes the partial state, which a server that is in sync does not need.
    pub(super) async fn clear(self) {
        let path = self.0.lock_owned().await;
        // As a rule there is none.
        _ = spawn_blocking(move || std::fs::remove_file(&*path)).await;
    }

    /// Receives a state, and leaves `reserve` bytes of the disk free. Calls `progress` now and then.
    pub(super) async fn receive(
        self,
        reception: Reception,
        (offer, mut answers): (Offer, FrameSender),
        reserve: u64,
        progress: impl Fn(),
    ) -> Result<SnapshotDescriptor, SnapshotError> {
        let target = reception.path.clone();
        let open = async {
            let path = Arc::new(self.0.lock_owned().await);
            spawn_blocking(move || Sink::open(path, target, offer, reserve)).await
        };
        let sink = match alive(open, &progress).await.map_err(|_| SnapshotError::ThreadGone)? {
            Err(SnapshotError::NoRoom { lacks }) => {
                answers.send(&Answer::Lacks(lacks), Bytes::new()).await?;
                answers.finish().await?;
                return Err(SnapshotError::NoRoom { lacks });
            }
            sink => sink?,
        };
        let (view, path) = (sink.state.file.view().map_err(StateError::from)?, sink.path.clone());
        let (ranges, mut described) = mpsc::channel(1);
        spawn_blocking(move || {
            describe_all(view, &ranges);
            drop(path);
        });
        let tell = async move {
            while let Some(some) = described.recv().await
                && answers.send(&Answer::Holds(some), Bytes::new()).await.is_ok()
            {}
            // A broken channel ends the reception too.
            _ = answers.finish().await;
            drop(described);
            std::future::pending().await
        };
        tokio::select! {
            received = reception.run(Box::new(sink), progress) => received,
            never = tell => never,
        }
    }
}

/// Stops at what cannot be read: everything from there on is sent.
fn describe_all(view: DiskLayer, ranges: &mpsc::Sender<Vec<Range>>) {
    let next = |from: &[u8]| describe(&view, from, RANGE_BYTES).ok().flatten();
    let mut all = std::iter::successors(next(&[]), |range| next(&range.end));
    let batches = std::iter::from_fn(|| Some(all.by_ref().take(RANGES_AT_ONCE).collect::<Vec<_>>()));
    _ = batches.take_while(|some| !some.is_empty()).try_for_each(|some| ranges.blocking_send(some));
}

struct Sink {
    state: PartialState,
    /// After the state, which is closed first.
    path: Arc<OwnedMutexGuard<PathBuf>>,
    target: PathBuf,
    rows: u64,
    reserve: u64,
}

impl Sink {
    fn open(
        path: Arc<OwnedMutexGuard<PathBuf>>,
        target: PathBuf,
        offer: Offer,
        reserve: u64,
    ) -> Result<Sink, SnapshotError> {
        check_room(&path, reserve.saturating_add(offer.bytes.saturating_sub(allocated_bytes(&path))))?;
        Ok(Sink { state: PartialState::open(&path, offer.splits)?, path, target, rows: offer.rows, reserve })
    }
}

fn check_room(path: &Path, bytes: u64) -> Result<(), SnapshotError> {
    match path.parent().and_then(free_bytes) {
        Some(free) if free < bytes => Err(SnapshotError::NoRoom { lacks: bytes - free }),
        _ => Ok(()),
    }
}

impl SnapshotSink for Sink {
    fn write(&mut self, chunk: Bytes) -> Result<(), StateError> {
        let piece: Piece = postcard::from_bytes(&chunk)?;
        if piece.from >= piece.to {
            return Ok(());
        }
        check_room(&self.path, self.reserve)?;
        self.state.replace(piece).inspect_err(|_| {
            if self.state.file.is_damaged() {
                _ = std::fs::remove_file(&**self.path);
            }
        })
    }

    fn finish(self: Box<Self>, zxid: Zxid) -> Result<(), StateError> {
        self.state.finish(zxid, self.rows).inspect_err(|_| _ = std::fs::remove_file(&**self.path))?;
        Ok(std::fs::rename(&**self.path, &self.target)?)
    }
}
