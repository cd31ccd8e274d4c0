//! The record of a file's [claim](protocol::claim). Pure.

mod prep;

pub(crate) use prep::{change, note_locks, note_replacement, note_write};

use protocol::claim::{PROCESS_SEPARATOR, SERVER_BYTES_MAX, Step};
use protocol::crc32c::crc32c;
use protocol::{Errno, InodeId, SessionId};
use serde::{Deserialize, Serialize};

/// Fenced servers that a file remembers. Each that is killed and has no lasting name stays one.
const FENCED_MAX: usize = 256;
const SUPERSEDED_MAX: usize = 16;
const PROCESS_BYTES_MAX: usize = 17;
/// Claimed paths that the cluster remembers.
const PLACES_MAX: usize = 8192;

/// What all processes of a server have in common.
fn name_of(server: &str) -> &str {
    server.split_once(PROCESS_SEPARATOR).map_or(server, |(name, _)| name)
}

/// The value of [`CLAIM_XATTR`](protocol::claim::CLAIM_XATTR).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claim {
    /// The server whose clients have not left, and its last session.
    holder: Option<(String, SessionId)>,
    /// Oldest first.
    fenced: Vec<String>,
    /// An administrator has lifted the fences, and no server has taken the claim since.
    is_unfenced: bool,
    /// Processes that have lost the claim to another of their name. They have ended, unless two servers share that name.
    superseded: Vec<String>,
}

impl Claim {
    pub(crate) fn session(&self) -> Option<SessionId> {
        self.holder.as_ref().map(|(_, session)| *session)
    }

    fn is_held_by(&self, server: &str) -> bool {
        self.holder.as_ref().is_some_and(|(holder, _)| name_of(holder) == name_of(server))
    }

    fn is_fenced(&self, server: &String) -> bool {
        self.superseded.contains(server) || self.fenced.iter().any(|name| name == name_of(server))
    }

    pub(crate) fn apply(&mut self, session: SessionId, step: Step) -> Result<(), Errno> {
        match step {
            Step::Announce(server) | Step::Take(server) | Step::Inherit(server)
                if name_of(&server).len() > SERVER_BYTES_MAX
                    || server.len() > SERVER_BYTES_MAX + PROCESS_BYTES_MAX =>
            {
                return Err(Errno::EINVAL);
            }
            Step::Announce(server) | Step::Take(server) if self.is_fenced(&server) => {
                return Err(Errno::EBUSY);
            }
            Step::Announce(server) | Step::Continue(server) | Step::Take(server)
                if self.holder.as_ref().is_some_and(|(holder, _)| *holder == server) =>
            {
                self.holder = Some((server, session));
            }
            Step::Announce(server) | Step::Take(server) if self.is_held_by(&server) => {
                self.superseded.extend(self.holder.replace((server, session)).map(|(earlier, _)| earlier));
                self.superseded.drain(..self.superseded.len().saturating_sub(SUPERSEDED_MAX));
            }
            Step::Announce(_) => {}
            Step::Continue(_) => return Err(Errno::EBUSY),
            Step::Take(server) => {
                self.fence_holder();
                (self.holder, self.is_unfenced) = (Some((server, session)), false);
            }
            Step::Release(server) => drop(self.holder.take_if(|holder| *holder == (server, session))),
            Step::Inherit(server) if self.is_unfenced || self.is_held_by(&server) => {}
            Step::Inherit(server) => self.fence(&server),
            Step::Unfence => {
                *self = Self { holder: self.holder.take(), is_unfenced: true, ..Self::default() }
            }
            _ => return Err(Errno::EINVAL),
        }
        assert!(!self.fenced.iter().any(|server| self.is_held_by(server)), "a fenced server has no claim");
        Ok(())
    }

    /// Another client has used the file while the holder had no lock.
    pub(crate) fn fence_holder(&mut self) {
        if let Some((server, _)) = self.holder.take() {
            self.fence(&server);
        }
    }

    /// Takes over the fences of the file that this one replaces.
    pub(crate) fn succeed(&mut self, old: Self) {
        for server in old.fenced {
            if !self.is_held_by(&server) {
                self.fence(&server);
            }
        }
    }

    fn fence(&mut self, server: &str) {
        self.fenced.retain(|other| other != name_of(server));
        self.fenced.push(name_of(server).to_owned());
        self.fenced.drain(..self.fenced.len().saturating_sub(FENCED_MAX));
    }
}

/// The same attribute of the root: the file that each named server has claimed at each path. It tells a server that an image
/// was replaced while it was down. Name and path are kept as checksums, as a mistake only causes a fence.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Places(Vec<((u32, u32), InodeId)>);

impl Places {
    /// Takes a step on the `claim` of a file.
    pub(crate) fn apply(
        &mut self,
        file: InodeId,
        claim: &mut Claim,
        session: SessionId,
        step: Step,
    ) -> Result<(), Errno> {
        let sum = |server: &str| crc32c(name_of(server).as_bytes());
        if let Step::Vacate(path) = step {
            self.0.retain(|((_, own), old)| *own != crc32c(&path) || *old == file);
            return Ok(());
        }
        let Step::Reach(server, path) = step else {
            let is_left = matches!(step, Step::Release(_) | Step::Unfence);
            claim.apply(session, step)?;
            let has_guests = |own| {
                claim
                    .holder
                    .iter()
                    .map(|(server, _)| server)
                    .chain(&claim.fenced)
                    .any(|server| sum(server) == own)
            };
            self.0.retain(|((own, _), old)| !is_left || *old != file || has_guests(*own));
            return Ok(());
        };
        let key = (sum(&server), crc32c(&path));
        if self.0.contains(&(key, file)) || !server.contains(PROCESS_SEPARATOR) {
            return Ok(());
        }
        if self.0.extract_if(.., |(own, _)| *own == key).count() > 0 {
            claim.apply(session, Step::Inherit(server.clone()))?;
        }
        if claim.is_held_by(&server) || claim.is_fenced(&server) {
            self.0.push((key, file));
            self.0.drain(..self.0.len().saturating_sub(PLACES_MAX));
        }
        Ok(())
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

    #[test]
    fn of_two_processes_with_one_name_the_earlier_is_fenced() {
        let mut claim = Claim::default();
        let mut step = |process, step: fn(String) -> Step| {
            claim.apply(SessionId(process), step(format!("a\0{process}"))).is_ok()
        };
        assert!(step(1, Step::Take) && step(2, Step::Announce) && step(2, Step::Continue));
        assert!(!step(1, Step::Continue) && step(2, Step::Release) && !step(1, Step::Announce));
        assert!(step(3, |_| Step::Unfence) && step(1, Step::Take));
    }

    #[test]
    fn a_new_file_fences_only_a_server_whose_guest_never_left_the_old_one() {
        let (mut places, mut claims) = (Places::default(), vec![Claim::default(); 4]);
        let mut step = |file: usize, step: fn(String) -> Step| {
            let reach = || Step::Reach("a\0p".into(), b"image".into());
            [reach(), step("a\0p".into()), reach()]
                .into_iter()
                .all(|step| places.apply(InodeId(file as u64), &mut claims[file], SessionId(1), step).is_ok())
        };
        assert!(step(0, Step::Take) && step(0, Step::Release) && step(1, Step::Announce));
        assert!(step(1, Step::Take) && !step(2, Step::Announce));
        assert!(step(2, |_| Step::Unfence) && step(2, Step::Take));
        assert_eq!(
            places.apply(InodeId(3), &mut claims[3], SessionId(2), Step::Vacate(b"image".into())),
            Ok(())
        );
        assert_eq!(places, Places::default());
    }
}
