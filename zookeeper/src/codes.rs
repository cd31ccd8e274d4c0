//! The numbers of ZooKeeper's protocol.
#![allow(missing_docs, reason = "the names are ZooKeeper's")]

/// Kinds of requests.
pub mod opcode {
    pub const CREATE: i32 = 1;
    pub const DELETE: i32 = 2;
    pub const EXISTS: i32 = 3;
    pub const GET_DATA: i32 = 4;
    pub const SET_DATA: i32 = 5;
    pub const GET_ACL: i32 = 6;
    pub const SET_ACL: i32 = 7;
    pub const GET_CHILDREN: i32 = 8;
    pub const SYNC: i32 = 9;
    pub const PING: i32 = 11;
    pub const GET_CHILDREN2: i32 = 12;
    pub const CHECK: i32 = 13;
    pub const MULTI: i32 = 14;
    pub const CREATE2: i32 = 15;
    pub const RECONFIG: i32 = 16;
    pub const CHECK_WATCHES: i32 = 17;
    pub const REMOVE_WATCHES: i32 = 18;
    pub(crate) const CREATE_CONTAINER: i32 = 19;
    pub const CREATE_TTL: i32 = 21;
    pub const MULTI_READ: i32 = 22;
    pub const AUTH: i32 = 100;
    pub const SET_WATCHES: i32 = 101;
    pub const SASL: i32 = 102;
    pub const GET_EPHEMERALS: i32 = 103;
    pub(crate) const GET_ALL_CHILDREN_NUMBER: i32 = 104;
    pub const SET_WATCHES2: i32 = 105;
    pub const ADD_WATCH: i32 = 106;
    pub const WHO_AM_I: i32 = 107;
    pub const CLOSE: i32 = -11;
    /// The type of a failed item of a multi, and of the end of the items.
    pub const ERROR: i32 = -1;
}

/// Request ids with a fixed meaning.
pub mod xid {
    pub const EVENT: i32 = -1;
    pub const PING: i32 = -2;
    pub const AUTH: i32 = -4;
    pub const SET_WATCHES: i32 = -8;
}

/// Results.
pub mod error {
    use protocol::znode::Error;

    pub const OK: i32 = 0;
    pub const SYSTEM: i32 = -1;
    /// An item of a multi that follows the one that failed.
    pub(crate) const NOT_TRIED: i32 = -2;
    pub const MARSHALLING: i32 = -5;
    pub const UNIMPLEMENTED: i32 = -6;
    pub const BAD_ARGUMENTS: i32 = -8;
    pub const NO_NODE: i32 = -101;
    pub const NO_AUTH: i32 = -102;
    pub const BAD_VERSION: i32 = -103;
    pub(crate) const NO_CHILDREN_FOR_EPHEMERALS: i32 = -108;
    pub const NODE_EXISTS: i32 = -110;
    pub(crate) const NOT_EMPTY: i32 = -111;
    pub const SESSION_EXPIRED: i32 = -112;
    pub(crate) const INVALID_ACL: i32 = -114;
    pub const AUTH_FAILED: i32 = -115;
    pub(crate) const NO_WATCHER: i32 = -121;
    pub const RECONFIG_DISABLED: i32 = -123;

    pub(crate) fn of(error: Error) -> i32 {
        match error {
            Error::NoNode => NO_NODE,
            Error::NodeExists => NODE_EXISTS,
            Error::NotEmpty => NOT_EMPTY,
            Error::BadVersion => BAD_VERSION,
            Error::NoAuth => NO_AUTH,
            Error::InvalidAcl => INVALID_ACL,
            Error::NoChildrenForEphemerals => NO_CHILDREN_FOR_EPHEMERALS,
            Error::BadPath | Error::BadTtl | Error::SpecialFile | Error::TooLarge => BAD_ARGUMENTS,
            _ => SYSTEM,
        }
    }
}

/// Kinds of watch events.
pub mod event {
    pub const CREATED: i32 = 1;
    pub const DELETED: i32 = 2;
    pub const DATA_CHANGED: i32 = 3;
    pub const CHILDREN_CHANGED: i32 = 4;
}
