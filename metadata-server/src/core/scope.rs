//! Applies a client's [`Scope`] to its requests, and counts the refusals.
//!
//! A check runs in the step that reads or changes the state, against the same state: committed for reads, speculative
//! for changes.

use super::change::Change;
use super::{ClientId, Core, Turn};
use crate::state::layers::{Disk, View};
use crate::tree::guard::{Denial, Guard, Verdict, is_allowed};
use protocol::Errno;
use protocol::access::Scope;
use protocol::meta::MetaError;
use protocol::text::escape;
use std::sync::Arc;

/// The state that a check reads.
#[derive(Clone, Copy)]
pub(super) enum Basis {
    Committed,
    Proposed,
}

impl<D: Disk, T> Core<D, T> {
    /// `None` for a client without limits.
    pub(super) fn scope(&self, client: ClientId) -> Option<Arc<Scope>> {
        self.clients.get(&client)?.scope.clone()
    }

    /// `None` for a client without limits.
    fn consult<V>(
        &self,
        client: ClientId,
        basis: Basis,
        check: impl FnOnce(&Guard<'_>) -> Verdict<V>,
    ) -> Verdict<Option<V>> {
        let Some(asking) = self.clients.get(&client) else { return Ok(None) };
        let Some(scope) = &asking.scope else { return Ok(None) };
        let session = asking.session.unwrap_or_default();
        let run = |state: &dyn View| check(&Guard::new(state, scope, session)?).map(Some);
        match basis {
            Basis::Committed => run(&self.machine.committed()),
            Basis::Proposed => run(&self.machine.proposed()),
        }
    }

    fn deny(&mut self, client: ClientId, denial: Denial) -> MetaError {
        match denial {
            Denial::Gone => Errno::ENOENT.into(),
            Denial::Store(error) => self.store_failed(&error),
            Denial::Squashed(errno) => {
                self.access_refusals.squashed += 1;
                errno.into()
            }
            Denial::Outside => {
                self.access_refusals.outside_subtree += 1;
                let subtree =
                    self.scope(client).and_then(|scope| scope.subtree.clone()).unwrap_or_else(|| "/".into());
                let why = format!(
                    "the request is outside the subtree {} that the certificate is limited to",
                    escape(&subtree)
                );
                if let Some(asking) = self.clients.get(&client)
                    && asking.refused.replace(asking.refused.get() + 1) == 0
                {
                    tracing::warn!(
                        "refused {} at {}: {why}; what follows is counted",
                        asking.peer,
                        asking.address
                    );
                }
                MetaError::Refused(why)
            }
        }
    }
}

impl<D: Disk, T> Turn<'_, D, T> {
    /// Refuses what `check` denies. `None` for a client without limits.
    pub(super) fn guard<V>(
        &mut self,
        client: ClientId,
        basis: Basis,
        check: impl FnOnce(&Guard<'_>) -> Verdict<V>,
    ) -> Result<Option<V>, MetaError> {
        self.core.consult(client, basis, check).map_err(|denial| self.core.deny(client, denial))
    }

    /// Whether `check` allows it. Nothing is counted.
    pub(super) fn is_in_scope(
        &mut self,
        client: ClientId,
        check: impl FnOnce(&Guard<'_>) -> Verdict,
    ) -> Result<bool, MetaError> {
        let allowed = is_allowed(self.core.consult(client, Basis::Committed, check));
        self.core.stored(allowed)
    }

    /// Drops the items that `keep` rejects.
    pub(super) fn retain_in_scope<V>(
        &mut self,
        client: ClientId,
        items: &mut Vec<V>,
        keep: impl Fn(&Guard<'_>, &V) -> Verdict<bool>,
    ) -> Result<(), MetaError> {
        let filter = |guard: &Guard<'_>| {
            for item in std::mem::take(items) {
                if keep(guard, &item)? {
                    items.push(item);
                }
            }
            Ok(())
        };
        self.guard(client, Basis::Proposed, filter).map(drop)
    }

    /// Returns whether a write lease that the change asks for may be one for writing.
    pub(super) fn guard_change(&mut self, client: ClientId, change: Change<'_>) -> Result<bool, MetaError> {
        let check = |guard: &Guard<'_>| {
            match change {
                Change::Lease(change, ..) => return guard.lease(change),
                Change::Plain(op) | Change::Called(op, _, None, _) => guard.change(op)?,
                Change::Called(op, _, Some(qualifier), _) => guard.qualified_change(op, qualifier)?,
                Change::Znodes(..) | Change::Objects(..) => guard.superuser()?,
                Change::Batch(batch, ..) => guard.batch(batch)?,
                Change::Coordination(op, _) => guard.coordinate(op)?,
            }
            Ok(true)
        };
        Ok(self.guard(client, Basis::Proposed, check)?.unwrap_or(true))
    }
}
