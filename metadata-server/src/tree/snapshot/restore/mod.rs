//! What a [restore](protocol::snapshot::restore) has to do about each name. It only reads; `prep/restore` carries it out.
//!
//! Every decision follows from the live state and the snapshot, so an interrupted restore needs no record of its progress.
//! Nothing outside the restored path changes: an inode that is also there is copied.
//!
//! | module | job |
//! |---|---|
//! | `scope` | the restored path in both trees, and what lies in it |
//! | `origin` | telling whether a file has the snapshot's bytes |
//! | `plan` | the inode for a name, and what becomes of the one that is there |
//! | `obstacles` | flags, locks, writers, and contents that no snapshot has |

pub(super) mod obstacles;
pub(super) mod origin;
pub(super) mod plan;
pub(super) mod scope;

use crate::state::PrepError;

type Result<T> = std::result::Result<T, PrepError>;
