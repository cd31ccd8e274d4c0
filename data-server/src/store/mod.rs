//! The chunk store: objects of one data server on its local disk.
//!
//! # The model
//!
//! * **Extent files** hold contents in blocks of 4 KiB. Nothing is found there without the index.
//! * The **index** (redb) says for each object where its blocks are and what their checksums are. It is committed by
//!   checkpoints only, every few seconds or megabytes.
//! * The **journal** holds every transaction since the last checkpoint. Small contents ride in it; large ones (64 KiB
//!   and more) are written to fresh blocks first and the record switches them in.
//! * **Layers** in memory are the difference between the index and now ([`layer`]).
//!
//! A transaction is *visible* to reads when [`Store::submit`] returns, *written* when journal and extents have it in the
//! page cache (it survives `kill -9`), and *durable* after one group-committed fsync of both.
//!
//! # Invariants
//!
//! 1. What an opened store holds is a prefix of the order of submission that includes everything durable.
//! 2. No bytes leave the store that do not match the checksum made when they came in.
//! 3. Blocks of the extents are overwritten in place only with contents that are durable in the journal, and freed blocks
//!    are used again only after the freeing is durable in the index.
//! 4. A refused transaction changes nothing. A failed write or fsync ends the store until it is opened again.
//!
//! Formats are drawn in `docs/internals/FORMATS.md`.

mod alloc;
mod cold;
mod config;
mod contents;
mod core;
mod direct;
mod disk;
mod extents;
mod handle;
mod index;
mod index_file;
mod journal;
mod layer;
mod object;
mod older;
mod prep;
mod read;
mod record;
mod recover;
mod shortage;
mod sim_disk;
mod spare;
mod stage;
mod superblock;
#[cfg(test)]
mod tests;
mod types;

pub(crate) use self::core::kept_bytes;
pub(crate) use cold::ColdBlocks;
pub use config::StoreConfig;
pub use disk::{Disk, DiskFile, OsDisk};
pub use handle::{Store, Threads};
pub use sim_disk::SimDisk;
pub(crate) use superblock::{FRAGMENT_SEED, STRIPE_RECORDS};
pub(crate) use types::OBJECT_BYTES_MAX;
pub(crate) use types::Pending;
pub use types::{
    BLOCK_BYTES, Digest, LostBlock, ObjectInfo, ObjectKey, Op, Piece, Placed, Progress, Space, StoreError,
    Submitted, Ticket, Transaction,
};
