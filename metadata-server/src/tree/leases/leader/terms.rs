//! The [terms](protocol::terms) in the answer to a batch. They are read from committed state, so a repeated batch gets
//! what holds by then.

use super::scarcity::may_stage;
use crate::state::{Inode, StoreError, View, key, load};
use crate::tree::leases::prep::batch::Reserved;
use crate::tree::leases::prep::staging;
use crate::tree::quota::{Ledger, allowances_of, nearest_quotas};
use crate::tree::{Context, description};
use protocol::batch::{Batched, Grant};
use protocol::terms::{CAPABILITY_XATTR, GrantTerms, Staging, Terms, XATTR_BYTES_MAX, XATTRS_MAX};
use protocol::ticket::Ticket;
use protocol::{InodeId, SessionId};
use std::ops::Range;

/// Bytes of extended attributes in one reply; further grants come without.
const REPLY_XATTR_BYTES_MAX: usize = 256 << 10;

type Result<T> = std::result::Result<T, StoreError>;

/// `bytes_left` is what the reply still takes of extended attributes.
fn describe_grant(
    state: &dyn View,
    ledger: Ledger,
    grant: &Grant,
    bytes_left: &mut usize,
) -> Result<GrantTerms> {
    let (id, mut terms) = (grant.attr.inode, GrantTerms::default());
    if let Some(inode) = load::<Inode>(state, &key::inode(id))? {
        terms.quota = nearest_quotas(state, ledger, &inode)?.pop().flatten();
        terms.pool = inode.pool;
    }
    let prefix = key::prefix1(key::XATTR, id.0);
    let rows = match grant.lacks_xattrs {
        true => Vec::new(),
        false => state.scan(&prefix, &key::prefix_end(&prefix), XATTRS_MAX + 1)?,
    };
    let xattrs = rows.iter().map(|(row, value)| (&row[prefix.len()..], &value[..]));
    let xattrs = xattrs.filter(|(name, _)| !description::is_internal_xattr(name));
    let bytes: usize = xattrs.clone().map(|(name, value)| name.len() + value.len()).sum();
    if rows.len() <= XATTRS_MAX
        && bytes <= XATTR_BYTES_MAX.min(*bytes_left)
        && xattrs.clone().all(|(name, _)| name != CAPABILITY_XATTR)
    {
        *bytes_left -= bytes;
        terms.xattrs = Some(xattrs.map(|(name, value)| (name.to_vec(), value.to_vec())).collect());
    }
    Ok(terms)
}

/// The tickets are signed when the answer leaves.
pub(super) fn describe_terms(
    cx: &Context<'_>,
    session: SessionId,
    batched: &Batched,
    wanted: Range<u64>,
) -> Result<Terms> {
    let (state, mut terms) = (cx.replica.machine.committed(), Terms::default());
    let (ledger, mut bytes_left) = (Ledger::load(&state)?, REPLY_XATTR_BYTES_MAX);
    for grant in &batched.grants {
        terms.grants.push(describe_grant(&state, ledger, grant, &mut bytes_left)?);
    }
    terms.allowances = allowances_of(&state, session)?;
    let right = load::<staging::Staging>(&state, &key::staging(session))?;
    if let Some(right) = right.filter(|right| may_stage(cx, right.pool)) {
        let reserved = load::<Reserved>(&state, &key::reserved(session))?.unwrap_or_default();
        let numbers = reserved.unused().take_while(|number| *number < right.below);
        let staging = Staging {
            chunk_size: right.chunk_size,
            tickets: numbers
                .filter(|number| wanted.contains(number))
                .map(|number| (InodeId(number), Ticket::default()))
                .collect(),
        };
        terms.staging = Some(staging);
    }
    Ok(terms)
}
