//! Checks a certificate against the [`Rights`] that a request declares.

#![deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use crate::core::Turn;
use crate::replica::ClientId;
use crate::state::Disk;
use crate::tree::guard::{self, Basis, Guard, Verdict};
use protocol::Errno;
use protocol::access::rights::{Effect, Reach, Rights, Senders};
use protocol::call::Request;
use protocol::meta::MetaError;

impl<D: Disk, T> Turn<'_, D, T> {
    /// Checks the client's role, then its read-only limit, then its scope. Refused roles are counted.
    pub(super) fn authorize(&mut self, client: ClientId, rights: Rights) -> Result<(), MetaError> {
        let asking = self.core.replica.clients.get(&client).ok_or(MetaError::NotAttached)?;
        let peer = &asking.peer;
        if let Some(why) = rights.senders.refusal(peer.role) {
            self.core.replica.refused.set(self.core.replica.refused.get() + 1);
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
            Reach::Cluster => self.check_scope(client, |guard| guard.global()),
            Reach::Superuser => self.check_scope(client, |guard| guard.superuser()),
        }
    }

    fn check_scope(&mut self, client: ClientId, check: fn(&Guard<'_>) -> Verdict) -> Result<(), MetaError> {
        self.in_tree(|_, cx| guard::enforce(cx, client, Basis::Committed, check)).map(drop)
    }

    /// Whether the client may be told of other clients.
    pub(super) fn sees_cluster(&mut self, client: ClientId) -> Result<bool, MetaError> {
        self.in_tree(|_, cx| guard::is_in_scope(cx, client, |guard| guard.global()))
    }

    /// Checks a call. The refusal of a call for administrators or data servers does not name the role, and is not counted.
    pub(super) fn authorize_call(&mut self, client: ClientId, request: &Request) -> Result<(), MetaError> {
        let asking = self.core.replica.clients.get(&client).ok_or(MetaError::NotAttached)?;
        let manages = asking.scope.as_ref().is_some_and(|scope| scope.manages);
        let rights = if manages { Rights::of_managers_call(request) } else { Rights::of_call(request) };
        match rights.senders.refusal(asking.peer.role) {
            Some(why) if rights.senders != Senders::Clients => Err(MetaError::Refused(why.into())),
            Some(_) | None => self.authorize(client, rights),
        }
    }
}
