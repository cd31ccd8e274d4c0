//! The NBD protocol, fixed newstyle, without I/O. All numbers are big-endian.

mod handshake;
mod request;

pub use handshake::{Description, Handshake, Refusal, Step};
pub(crate) use request::PAYLOAD_BYTES_MAX;
pub use request::{Command, Errno, Extent, HEADER_BYTES, Request, Terms};

/// The peer has broken the protocol so that nothing after it can be understood.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Violation(pub &'static str);

impl From<Violation> for std::io::Error {
    fn from(violation: Violation) -> Self {
        Self::new(std::io::ErrorKind::InvalidData, violation.0)
    }
}

/// The id of the only metadata context, `base:allocation`.
const ALLOCATION_ID: u32 = 1;
