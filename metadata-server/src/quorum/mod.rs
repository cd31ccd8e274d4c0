//! Drives [`zab::Peer`]: stores its log and record, carries its messages, feeds the state machine.
//!
//! | module | what |
//! |---|---|
//! | [`state_machine`] | what the replicated state machine must offer |
//! | `handle` | [`Quorum`]: what the rest of the server uses |
//! | `driver` | [`Driver`]: the loop of events and outputs |
//! | `transport`, `snapshot`, `transfer` | links among metadata servers; a snapshot on its way; one that can be resumed |
//! | `disk`, [`stream`] | the thread that writes, with group commit; what it does |
//! | `storage` | [`Storage`]: a server's directory, opened |
//! | [`log_store`], `log_scan`, `segment` | the transaction log, reading it back, its format |
//! | `archive` | older segments, for followers that were away |
//! | `slots` | small files replaced atomically: the record, the mark |
//! | [`files`] | the file operations that they need |
//!
//! ```text
//! let storage = Storage::open_or_create(dir, &options, membership)?;
//! let state = State::open(storage.state_path())?;                     // absent at the first start
//! let (quorum, driver) = Quorum::new(config, storage, state.applied(), endpoint)?;
//! // hand `quorum` to whoever proposes; hand it every channel of kind ZAB that is accepted
//! driver.run(state).await?;
//! ```

#[doc(hidden)]
pub mod archive;
mod disk;
mod driver;
pub mod error;
pub mod files;
mod handle;
mod log_scan;
pub mod log_store;
mod segment;
mod slots;
mod snapshot;
pub mod state_machine;
pub(crate) mod storage;
pub mod stream;
mod transfer;
mod transport;

pub use driver::Driver;
pub(crate) use driver::Space;
pub use error::{LogDamaged, StorageError};
pub use handle::{PeerStatus, Quorum, QuorumConfig, QuorumError, QuorumStatus, TXN_BYTES_MAX};
pub use log_store::LogOptions;
pub(crate) use state_machine::SNAPSHOT_CHUNK_BYTES_MAX;
pub use state_machine::{CheckpointJob, SnapshotSink, SnapshotSource, StateError, StateMachine};
pub(crate) use storage::can_lose_state;
pub use storage::{Storage, StorageOptions};

#[cfg(test)]
pub(crate) mod tests;
