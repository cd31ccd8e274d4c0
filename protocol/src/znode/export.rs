//! Choosing the directory that is ZooKeeper's `/`. For administrators.
//!
//! [`Step::Begin`] switches the export's rules on for mounts. The administrator's client then walks the directory,
//! checks names and link counts, and adopts every entry. Znodes are served after [`Step::Finish`].

use crate::{Attr, InodeId};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Most entries of one [`Step::Adopt`]. Their contents may take [`DATA_BYTES_MAX`](super::DATA_BYTES_MAX) together.
pub const ADOPTED_MAX: usize = 1024;

/// One step. Each may be repeated, and each is answered with the [`Export`] after it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Step {
    /// Changes nothing. Any client may ask.
    Show,
    /// Chooses a directory other than the root. Refused once another one is served.
    Begin(InodeId),
    /// Takes existing files over. `EAGAIN` if one has changed since its contents were read.
    Adopt(Vec<Adoption>),
    /// Serves the directory that was chosen. This cannot be undone.
    Finish(InodeId),
    /// Gives up a directory that is not served yet.
    Abort(InodeId),
}

/// An existing entry other than a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Adoption {
    /// Its attributes, from before its contents were read.
    pub attr: Attr,
    /// All bytes of a file in chunks that is small enough to be inline.
    pub contents: Option<Bytes>,
}

/// The exported directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Export {
    /// Its inode.
    pub directory: InodeId,
    /// Whether its znodes are served.
    pub is_served: bool,
}

impl Export {
    /// An export with these fields.
    pub fn new(directory: InodeId, is_served: bool) -> Self {
        Self { directory, is_served }
    }
}
