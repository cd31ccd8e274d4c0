//! Applies a client's [`Scope`](protocol::access::Scope) to its requests, and counts the refusals.
//!
//! A check runs in the step that reads or changes the state, against the same state: committed for reads, speculative
//! for changes.

use super::{Denial, Guard, Verdict, is_allowed};
use crate::replica::ClientId;
use crate::state::View;
use crate::tree::Context;
use protocol::Errno;
use protocol::meta::MetaError;
use protocol::text::escape;

/// The state that a check reads.
#[derive(Clone, Copy)]
pub(crate) enum Basis {
    Committed,
    Proposed,
}

/// `None` for a client without limits.
fn consult<V>(
    cx: &Context<'_>,
    client: ClientId,
    basis: Basis,
    check: impl FnOnce(&Guard<'_>) -> Verdict<V>,
) -> Verdict<Option<V>> {
    let Some(asking) = cx.replica.clients.get(&client) else { return Ok(None) };
    let Some(scope) = &asking.scope else { return Ok(None) };
    let session = asking.session.unwrap_or_default();
    let run = |state: &dyn View| check(&Guard::new(state, scope, session)?).map(Some);
    match basis {
        Basis::Committed => run(&cx.replica.machine.committed()),
        Basis::Proposed => run(&cx.replica.machine.proposed()),
    }
}

fn deny(cx: &mut Context<'_>, client: ClientId, denial: Denial) -> MetaError {
    match denial {
        Denial::Gone => Errno::ENOENT.into(),
        Denial::Store(error) => cx.replica.store_failed(&error),
        Denial::Squashed(errno) => {
            cx.replica.access_refusals.squashed += 1;
            errno.into()
        }
        Denial::Outside => {
            cx.replica.access_refusals.outside_subtree += 1;
            let subtree = cx
                .replica
                .scope(client)
                .and_then(|scope| scope.subtree.clone())
                .unwrap_or_else(|| "/".into());
            let why = format!(
                "the request is outside the subtree {} that the certificate is limited to",
                escape(&subtree)
            );
            if let Some(asking) = cx.replica.clients.get(&client)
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

/// Refuses what `check` denies. `None` for a client without limits.
pub(crate) fn enforce<V>(
    cx: &mut Context<'_>,
    client: ClientId,
    basis: Basis,
    check: impl FnOnce(&Guard<'_>) -> Verdict<V>,
) -> Result<Option<V>, MetaError> {
    consult(cx, client, basis, check).map_err(|denial| deny(cx, client, denial))
}

/// Whether `check` allows it. Nothing is counted.
pub(crate) fn is_in_scope(
    cx: &mut Context<'_>,
    client: ClientId,
    check: impl FnOnce(&Guard<'_>) -> Verdict,
) -> Result<bool, MetaError> {
    let allowed = is_allowed(consult(cx, client, Basis::Committed, check));
    cx.replica.stored(allowed)
}

/// Drops the items that `keep` rejects.
pub(crate) fn retain_in_scope<V>(
    cx: &mut Context<'_>,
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
    enforce(cx, client, Basis::Proposed, filter).map(drop)
}
