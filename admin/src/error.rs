//! Errors. Callers decide by the kind, and only show the text.

use std::fmt::{self, Display};

pub(crate) type Result<T = ()> = std::result::Result<T, Error>;

/// The class of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// The command's checks have failed, and it has changed nothing.
    Refused,
    /// The certificate is revoked.
    Revoked,
    /// A certificate has expired, or is of another cluster or role.
    Rejected,
    /// This side or the server has missed a rotation of the authority.
    Outdated,
    /// Something is in use, and may be free soon.
    Busy,
    /// A restored cluster runs, but lacks data or is outranked; or a rotation still waits for holders.
    Incomplete,
    /// Any other failure.
    Failed,
}

/// A failed command or request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    kind: ErrorKind,
    text: String,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, text: impl Display) -> Self {
        Self { kind, text: text.to_string() }
    }

    /// The error's class.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Whether a certificate is the cause, which waiting does not cure.
    pub fn is_rejection(&self) -> bool {
        matches!(self.kind, ErrorKind::Revoked | ErrorKind::Rejected | ErrorKind::Outdated)
    }

    pub(crate) fn is_revoked(&self) -> bool {
        self.kind == ErrorKind::Revoked
    }

    /// Gives a plain failure a more specific kind.
    pub(crate) fn classify(self, kind: ErrorKind) -> Self {
        if self.kind == ErrorKind::Failed { Self { kind, ..self } } else { self }
    }

    pub(crate) fn prefixed(self, context: impl Display) -> Self {
        Self::new(self.kind, format_args!("{context}: {self}"))
    }
}

impl Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for Error {}

macro_rules! plain_failures {
    ($($cause:ty),*) => {$(
        impl From<$cause> for Error {
            fn from(cause: $cause) -> Self {
                Self::new(ErrorKind::Failed, cause)
            }
        }
    )*};
}

plain_failures!(
    String,
    &str,
    std::io::Error,
    serde_json::Error,
    protocol::identity::IdentityError,
    metadata_server::backup::BackupError
);

/// Says what was being done when an error occurred.
pub(crate) trait Context {
    type Output;
    fn context(self, context: impl Display) -> Self::Output;
}

impl<T, E: Into<Error>> Context for std::result::Result<T, E> {
    type Output = Result<T>;
    fn context(self, context: impl Display) -> Result<T> {
        self.map_err(|error| error.into().prefixed(context))
    }
}

/// Returns a plain failure with a formatted text.
macro_rules! fail {
    ($($text:tt)*) => { return Err($crate::error::Error::from(format!($($text)*)).into()) };
}

/// Fails unless the condition holds.
macro_rules! ensure {
    ($condition:expr, $($text:tt)*) => {
        let holds: bool = $condition;
        if !holds {
            fail!($($text)*);
        }
    };
}
