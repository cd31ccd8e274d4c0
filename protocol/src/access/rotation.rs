//! Replacing the cluster's authority.
//!
//! A rotation has two steps. First every holder gets a [`ca.pem`](crate::identity::Trust) with both authorities, and a certificate
//! of the new one. Then `ca.pem` loses the old one.

use super::AuthorityPem;
use crate::identity::TrustState;
use serde::{Deserialize, Serialize};

/// Most names that [`Request::Behind`] leaves out.
pub const WITHOUT_MAX: usize = 1024;

/// A request to the leader. All may be repeated. They are for administrators unless stated otherwise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// For anyone → [`Reply::Trust`]
    Trust,
    /// Stores an authority that the present one has cross-signed → [`Reply::Done`]
    Begin(AuthorityPem),
    /// Drops the predecessor of the authority with this number → [`Reply::Done`]
    Finish(u32),
    /// Replaces the secrets that a thief has, and ends all tokens and clients' sessions → [`Reply::AccessKeys`]
    Recover {
        /// For a cluster that stores its authority. The servers have to trust it already.
        authority: Option<AuthorityPem>,
        /// The new secret of the tickets. The same one again changes nothing.
        tickets: crate::ticket::TicketSecret,
    },
    /// A page of the holders that have not reached a goal → [`Reply::Behind`]
    Behind {
        /// If it has one authority, clients that are away do not count.
        goal: TrustState,
        /// Machines and certificates that do not count.
        without: Vec<String>,
        /// From the page before.
        after: Option<String>,
    },
}

/// The result of a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// It is committed.
    Done,
    /// The cluster's `ca.pem`, if it stores its authority.
    Trust(Option<String>),
    /// The names of the S3 access keys, whose secrets the cluster cannot replace by itself.
    AccessKeys(Vec<String>),
    /// Some of the holders that are behind, and where the next page begins.
    Behind(Vec<Laggard>, Option<String>),
}

/// A holder that has not reached a goal.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Laggard {
    /// Its machine or host; empty if that is not known.
    pub host: String,
    /// The name of its certificate, or else its role and number.
    pub name: String,
    /// Why it is behind.
    pub cause: Cause,
}

impl Laggard {
    /// A value with these fields.
    pub fn new(host: &str, name: &str, cause: Cause) -> Self {
        Self { host: host.to_owned(), name: name.to_owned(), cause }
    }

    /// Whether an operator means it by this name.
    pub fn is_named(&self, name: &str) -> bool {
        // A server is `data-4` in the status, and `HOST.data-4` among the certificates.
        let prefix = format!("{}.", self.host);
        let [own, given] = [&self.name, name].map(|name| name.strip_prefix(&prefix).unwrap_or(name));
        self.host == name || own == given
    }
}

/// The end of the message with which a handshake fails if one side has missed a rotation. Peers recognise that case by this text, so
/// it must not change.
pub(crate) const RETURN: &str = "run `zabfs token create` on a server and `zabfs join TOKEN` on that machine, which keeps its data; \
    if it was set up by hand, copy its new tls directory there";

/// Whether an error message says that one side of a handshake has missed a rotation.
pub fn is_outdated_message(message: &str) -> bool {
    message.contains(RETURN)
}

/// Why a holder is behind.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Cause {
    /// Only from a leader of protocol 26: it runs this older release.
    OldRelease(String),
    /// It runs, and does not have the new files.
    OldFiles,
    /// It is not connected.
    Away,
    /// It has this session, and is not connected.
    Silent(crate::SessionId),
}
