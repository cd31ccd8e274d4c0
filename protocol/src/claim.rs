//! The claim of an NBD server on an image. It outlives the server's session, so the server can learn whether another client
//! has locked or written the file since.

use serde::{Deserialize, Serialize};

/// A [`Step`] travels as a new value for this extended attribute, and so needs the right to write the file. A cluster without
/// claims answers `EOPNOTSUPP`.
pub const CLAIM_XATTR: &[u8] = b"system.zabfs.claim";
/// Longest name of a server, in bytes.
pub const SERVER_BYTES_MAX: usize = 128;
/// A name that outlasts its process is followed by this, and by at most 16 bytes that tell its processes apart.
pub const PROCESS_SEPARATOR: char = '\0';

/// A change of a file's claim, for the server of this name. One that is fenced gets `EBUSY`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// It is about to lock the file. If it has the claim, this session gets it.
    Announce(String),
    /// Likewise, but it must have the claim: it has requests from before its session ended.
    Continue(String),
    /// It has locked the file.
    Take(String),
    /// Its clients have left.
    Release(String),
    /// It was serving the file that this one has replaced. It is fenced, unless [`Step::Unfence`] has come first.
    Inherit(String),
    /// No server is fenced any more.
    Unfence,
    /// It reaches the file by this path. If its guests never left another file there, this is [`Step::Inherit`].
    Reach(String, Vec<u8>),
    /// No server has guests of another file at this path any more.
    Vacate(Vec<u8>),
}

impl Step {
    /// The value for [`CLAIM_XATTR`].
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("encoding into memory does not fail")
    }
}
