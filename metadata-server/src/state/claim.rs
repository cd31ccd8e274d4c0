//! The record of a file's [claim](protocol::claim). Pure.

use protocol::claim::{SERVER_BYTES_MAX, Step};
use protocol::{Errno, SessionId};
use serde::{Deserialize, Serialize};

/// Fenced servers that a file remembers. Each that is killed and has no lasting name stays one.
const FENCED_MAX: usize = 256;

/// The value of [`CLAIM_XATTR`](protocol::claim::CLAIM_XATTR).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claim {
    /// The server whose clients have not left, and its last session.
    holder: Option<(String, SessionId)>,
    /// Oldest first.
    fenced: Vec<String>,
    /// An administrator has lifted the fences, and no server has taken the claim since.
    is_unfenced: bool,
}

impl Claim {
    pub(crate) fn session(&self) -> Option<SessionId> {
        self.holder.as_ref().map(|(_, session)| *session)
    }

    fn is_held_by(&self, server: &str) -> bool {
        self.holder.as_ref().is_some_and(|(name, _)| name == server)
    }

    pub(crate) fn apply(&mut self, session: SessionId, step: Step) -> Result<(), Errno> {
        match step {
            Step::Take(server) | Step::Inherit(server) if server.len() > SERVER_BYTES_MAX => {
                return Err(Errno::EINVAL);
            }
            Step::Announce(server) | Step::Take(server) if self.fenced.contains(&server) => {
                return Err(Errno::EBUSY);
            }
            Step::Announce(server) | Step::Continue(server) | Step::Take(server)
                if self.is_held_by(&server) =>
            {
                self.holder = Some((server, session));
            }
            Step::Announce(_) => {}
            Step::Continue(_) => return Err(Errno::EBUSY),
            Step::Take(server) => {
                self.fence_holder();
                (self.holder, self.is_unfenced) = (Some((server, session)), false);
            }
            Step::Release(server) => drop(self.holder.take_if(|holder| *holder == (server, session))),
            Step::Inherit(server) if self.is_unfenced || self.is_held_by(&server) => {}
            Step::Inherit(server) => self.fence(server),
            Step::Unfence => (self.fenced, self.is_unfenced) = (Vec::new(), true),
            _ => return Err(Errno::EINVAL),
        }
        assert!(!self.fenced.iter().any(|server| self.is_held_by(server)), "a fenced server has no claim");
        Ok(())
    }

    /// Another client has used the file while the holder had no lock.
    pub(crate) fn fence_holder(&mut self) {
        if let Some((server, _)) = self.holder.take() {
            self.fence(server);
        }
    }

    /// Takes over the fences of the file that this one replaces.
    pub(crate) fn succeed(&mut self, old: Self) {
        for server in old.fenced {
            if !self.is_held_by(&server) {
                self.fence(server);
            }
        }
    }

    fn fence(&mut self, server: String) {
        self.fenced.retain(|other| *other != server);
        self.fenced.push(server);
        self.fenced.drain(..self.fenced.len().saturating_sub(FENCED_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lifting_a_fence_admits_new_clients_but_no_old_request() {
        let mut claim = Claim::default();
        let mut step = |session, step: fn(String) -> Step, server: &str| {
            claim.apply(SessionId(session), step(server.into())).is_ok()
        };
        assert!(step(1, Step::Take, "a") && step(2, Step::Continue, "a"));
        assert!(step(3, Step::Take, "b") && step(3, Step::Release, "b"));
        assert!(!step(4, Step::Continue, "a") && !step(4, Step::Announce, "a") && !step(4, Step::Take, "a"));
        assert!(step(5, |_| Step::Unfence, "") && !step(4, Step::Continue, "a"));
        assert!(step(4, Step::Inherit, "a") && step(4, Step::Take, "a"));
        assert!(step(3, Step::Announce, "b"), "it has released the claim in time");
        assert!(step(3, Step::Inherit, "b") && !step(3, Step::Announce, "b"));
    }
}
