//! Why a call failed.

use protocol::Errno;
use protocol::text::escape_path;
use std::path::Path;
use std::{fmt, io};

/// The result of a call.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The session was closed, or its thread has failed.
pub(super) const CLOSED: Errno = Errno(libc::ENOTCONN);

/// A failed call: the error number that a mount would give, and a sentence that names the call and the cause.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    errno: Errno,
    message: String,
}

impl Error {
    pub(super) fn new(errno: Errno, message: impl Into<String>) -> Self {
        Self { errno, message: message.into() }
    }

    fn of(errno: Errno, what: fmt::Arguments<'_>) -> Self {
        match errno {
            CLOSED => Self::new(errno, format!("cannot {what}: the client is closed")),
            _ => Self::new(errno, format!("cannot {what}: {errno}")),
        }
    }

    /// The error number, such as `libc::ENOENT`.
    pub fn errno(&self) -> i32 {
        self.errno.0
    }

    /// The standard library's class of the error number.
    pub fn kind(&self) -> io::ErrorKind {
        io::Error::from_raw_os_error(self.errno.0).kind()
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::new(error.kind(), error)
    }
}

/// Names the call in its error.
pub(super) trait Context<T> {
    fn context(self, verb: &str) -> Result<T>;
    fn at(self, verb: &str, path: &Path) -> Result<T>;
    fn between(self, verb: &str, from: &Path, to: &Path) -> Result<T>;
}

impl<T> Context<T> for Result<T, Errno> {
    fn context(self, verb: &str) -> Result<T> {
        self.map_err(|errno| Error::of(errno, format_args!("{verb}")))
    }

    fn at(self, verb: &str, path: &Path) -> Result<T> {
        self.map_err(|errno| Error::of(errno, format_args!("{verb} '{}'", escape_path(path))))
    }

    fn between(self, verb: &str, from: &Path, to: &Path) -> Result<T> {
        self.map_err(|errno| {
            Error::of(errno, format_args!("{verb} '{}' to '{}'", escape_path(from), escape_path(to)))
        })
    }
}
