//! Refusals of certificates as types, in both directions.

use super::close_code;
use crate::access::rotation::is_outdated_message;
use crate::identity::{PeerIdentity, Role};
use std::collections::BTreeSet;

/// The QUIC error codes of TLS alerts (RFC 9001, 4.8).
const TLS_ALERTS: std::ops::Range<u64> = 0x100..0x200;
/// The code that refuses a revoked certificate has the refuser's generation above so many bits.
const CODE_BITS: u32 = 8;
/// Most revoked servers that are remembered at once.
const SERVERS_MAX: usize = 64;

/// Why a connection was refused in a way that waiting does not cure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rejection {
    /// One side's certificate has expired, or is of another cluster or role.
    Certificate,
    /// This side's certificate is revoked.
    Revoked {
        /// The number of the refuser's generation; 0 if it has not said.
        generation: u64,
    },
    /// Both sides are of one cluster, and one has missed a rotation of its authority.
    Outdated,
}

impl Rejection {
    fn of(error: &quinn::ConnectionError) -> Option<Self> {
        let alert = |code: u64| {
            TLS_ALERTS.contains(&code).then(|| {
                if is_outdated_message(&error.to_string()) { Self::Outdated } else { Self::Certificate }
            })
        };
        match error {
            quinn::ConnectionError::TransportError(error) => alert(error.code.into()),
            quinn::ConnectionError::ConnectionClosed(close) => alert(close.error_code.into()),
            quinn::ConnectionError::ApplicationClosed(close) => {
                let code = close.error_code.into_inner();
                (code % (1 << CODE_BITS) == close_code::REVOKED.into())
                    .then_some(Self::Revoked { generation: code >> CODE_BITS })
            }
            _ => None,
        }
    }
}

/// Those of one endpoint, since they were last taken.
#[derive(Debug, Default)]
pub(super) struct Rejections {
    /// The gravest that this side has met.
    pub(super) met: Option<Rejection>,
    /// The revoked servers that this side has refused.
    pub(super) servers: BTreeSet<String>,
    pub(super) generation: u64,
}

impl Rejections {
    pub(super) fn note_failure(&mut self, error: &quinn::ConnectionError) {
        let gravity = |met: &Option<Rejection>| (matches!(met, Some(Rejection::Revoked { .. })), *met);
        self.met = std::cmp::max_by_key(self.met, Rejection::of(error), gravity);
    }

    /// Returns the code with which the revoked peer's connection is closed.
    pub(super) fn note_revoked(&mut self, peer: &PeerIdentity) -> u32 {
        if matches!(peer.role, Role::Metadata | Role::Data) && self.servers.len() < SERVERS_MAX {
            self.servers.insert(peer.name.clone());
        }
        close_code::REVOKED | (self.generation.min((u32::MAX >> CODE_BITS).into()) as u32) << CODE_BITS
    }
}
