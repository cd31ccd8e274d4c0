//! S3's errors for those of the cluster.

use fs_client::client::Error;
use fs_client::client::objects::Failure;
use hyper::StatusCode;
use protocol::object::key::UPLOADS_NAME;
use protocol::object::settings::SETTINGS_BYTES_MAX;
use protocol::object::{Refusal, UPLOADS_MAX};
use s3s::{S3Error, S3ErrorCode, s3_error};

/// Why a call failed. A refusal stays one for as long as a caller may want to go on after it.
#[derive(Debug)]
pub(crate) enum Fault {
    Refused(Refusal),
    Failed(Error),
    Answer(S3Error),
}

pub(crate) type Result<T, E = Fault> = std::result::Result<T, E>;

impl Fault {
    pub(crate) fn is(&self, refusal: Refusal) -> bool {
        matches!(self, Self::Refused(own) if *own == refusal)
    }

    pub(crate) fn has_errno(&self, errno: i32) -> bool {
        matches!(self, Self::Failed(error) if error.errno() == errno)
    }

    /// The leader has answered with the wrong kind of reply.
    pub(crate) fn unexpected() -> Self {
        s3_error!(InternalError, "The metadata leader gave an answer of another kind.").into()
    }
}

impl From<Failure> for Fault {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Refused(refusal) => Self::Refused(refusal),
            Failure::Failed(error) => Self::Failed(error),
        }
    }
}

impl From<Refusal> for Fault {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<Error> for Fault {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl From<S3Error> for Fault {
    fn from(error: S3Error) -> Self {
        Self::Answer(error)
    }
}

impl From<Fault> for S3Error {
    fn from(fault: Fault) -> Self {
        match fault {
            Fault::Refused(refusal) => of_refusal(refusal),
            Fault::Failed(error) => of_error(&error),
            Fault::Answer(error) => error,
        }
    }
}

/// An error that `s3s` has no name for.
pub(crate) fn custom(code: &'static str, status: StatusCode, message: impl Into<String>) -> S3Error {
    let mut error = S3Error::with_message(S3ErrorCode::Custom(code.into()), message.into());
    error.set_status_code(status);
    error
}

pub(crate) fn quota_exceeded() -> S3Error {
    custom("QuotaExceeded", StatusCode::FORBIDDEN, "A quota of the bucket or of a directory is exceeded.")
}

fn of_refusal(refusal: Refusal) -> S3Error {
    match refusal {
        Refusal::NoSuchAccessKey => s3_error!(InvalidAccessKeyId, "The access key does not exist."),
        Refusal::NoRoot => {
            s3_error!(
                ServiceUnavailable,
                "The gateway's root directory was removed; restore it, or start the gateway again."
            )
        }
        Refusal::NoSuchBucket => s3_error!(NoSuchBucket, "The bucket does not exist."),
        Refusal::BucketExists => s3_error!(BucketAlreadyOwnedByYou, "The bucket exists."),
        Refusal::BucketNotEmpty => {
            s3_error!(BucketNotEmpty, "The bucket holds objects, or files that only a mount shows.")
        }
        Refusal::NoSuchKey => s3_error!(NoSuchKey, "The key does not exist."),
        Refusal::InvalidKey => s3_error!(
            InvalidArgument,
            "A key is a path. Its parts have 1 to 255 bytes without NUL, and none is '.' or '..'. It does not begin with \
             '{UPLOADS_NAME}', and only an empty object's key ends with a slash."
        ),
        Refusal::Obstructed => custom(
            "KeyConflict",
            StatusCode::CONFLICT,
            "Keys are paths, so 'a' and 'a/b' cannot both exist. A file, directory or link is in this key's way.",
        ),
        Refusal::ConditionFailed => {
            s3_error!(
                PreconditionFailed,
                "A condition of the request does not hold, or an append-only access key would replace an object."
            )
        }
        Refusal::Changed => s3_error!(SlowDown, "The object or upload keeps changing; try again."),
        Refusal::Protected => {
            s3_error!(
                AccessDenied,
                "The file or its directory is immutable or append-only, or the key is in .snap, which shows snapshots."
            )
        }
        Refusal::NoSuchUpload => s3_error!(NoSuchUpload, "The upload does not exist, or has ended."),
        Refusal::TooManyUploads => {
            s3_error!(InvalidRequest, "The bucket has {UPLOADS_MAX} unfinished uploads; abort some.")
        }
        Refusal::AppendOnly => s3_error!(AccessDenied, "The access key is append-only."),
        Refusal::NotPublic => {
            s3_error!(AccessDenied, "This is not public, so the request must be signed with an access key.")
        }
        Refusal::SettingsTooLarge => s3_error!(
            InvalidRequest,
            "A bucket's policy, rules and tags have at most {SETTINGS_BYTES_MAX} bytes together."
        ),
        Refusal::NeedsUpgrade => {
            s3_error!(NotImplemented, "This needs every server upgraded; run 'zabfs upgrade finish' then.")
        }
    }
}

fn of_error(error: &Error) -> S3Error {
    match error.errno() {
        libc::EDQUOT => quota_exceeded(),
        libc::ENOSPC => {
            custom("InsufficientStorage", StatusCode::INSUFFICIENT_STORAGE, "The cluster is full.")
        }
        libc::EFBIG => s3_error!(EntityTooLarge, "The object is too large for its pool."),
        libc::EPERM | libc::EACCES | libc::EROFS => s3_error!(AccessDenied, "{error}"),
        libc::EINVAL | libc::EXDEV | libc::E2BIG | libc::ENAMETOOLONG | libc::EBUSY | libc::EMLINK => {
            s3_error!(InvalidRequest, "{error}")
        }
        _ => {
            tracing::warn!("a request has failed: {error}");
            s3_error!(InternalError, "{error}")
        }
    }
}
