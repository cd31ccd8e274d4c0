//! Checks a certificate against the [`Rights`] that a request declares.

#![deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use super::scope::Basis;
use super::{ClientId, Turn};
use crate::state::layers::Disk;
use protocol::Errno;
use protocol::access::rights::{Effect, Reach, Rights, Senders};
use protocol::call::Request;
use protocol::meta::MetaError;

impl<D: Disk, T> Turn<'_, D, T> {
    /// Checks the client's role, then its read-only limit, then its scope. Refused roles are counted.
    pub(super) fn authorize(&mut self, client: ClientId, rights: Rights) -> Result<(), MetaError> {
        let asking = self.core.clients.get(&client).ok_or(MetaError::NotAttached)?;
        let peer = &asking.peer;
        if let Some(why) = rights.senders.refusal(peer.role) {
            self.core.refused.set(self.core.refused.get() + 1);
            // Only the first refusal is logged, so that a client cannot fill the log.
            if asking.refused.replace(asking.refused.get() + 1) == 0 {
                tracing::warn!("refused {peer} at {}: {why}; what follows is counted", asking.address);
            }
            return Err(MetaError::Refused(format!("{why}; the certificate has the role {}", peer.role)));
        }
        if rights.effect == Effect::Writes && peer.limits.read_only {
            return Err(Errno::EROFS.into());
        }
        match rights.reach {
            Reach::Unrestricted | Reach::Guarded => Ok(()),
            Reach::Cluster => self.guard(client, Basis::Committed, |guard| guard.global()).map(drop),
            Reach::Superuser => self.guard(client, Basis::Committed, |guard| guard.superuser()).map(drop),
        }
    }

    /// Checks a call. The refusal of a call for administrators or data servers does not name the role, and is not counted.
    pub(super) fn authorize_call(&mut self, client: ClientId, request: &Request) -> Result<(), MetaError> {
        let rights = Rights::of_call(request);
        let role = self.core.clients.get(&client).ok_or(MetaError::NotAttached)?.peer.role;
        match rights.senders.refusal(role) {
            Some(why) if rights.senders != Senders::Clients => Err(MetaError::Refused(why.into())),
            Some(_) | None => self.authorize(client, rights),
        }
    }
}
