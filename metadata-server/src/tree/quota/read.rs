//! Reads of quotas, and of the leases under which a tree's totals may lag.

use super::tree::{Ancestors, is_within, oldest_link, quotas_above};
use super::{Ledger, Quota, Result};
use crate::state::{Inode, View, key, row};
use crate::tree::files::locate;
use protocol::quota::{Allowance, Report};
use protocol::{InodeId, SessionId};
use std::collections::BTreeSet;

/// Quotas in one page of a list.
const PAGE_MAX: usize = 128;

/// What the quotas above an inode allow of bytes and of inodes. Reservations count as free, because they are recalled before
/// a change is refused.
pub(crate) fn allowances(state: &dyn View, id: InodeId) -> Result<(Option<Allowance>, Option<Allowance>)> {
    let Some(inode) = row::<Inode>(state, &key::inode(id))? else { return Ok((None, None)) };
    let quotas = quotas_above(state, &inode)?;
    let bytes = quotas.iter().filter_map(|(_, quota)| Some((quota.limits.bytes?, quota.used.totals().bytes)));
    let inodes =
        quotas.iter().filter_map(|(_, quota)| Some((quota.limits.inodes?, quota.used.totals().inodes())));
    Ok((Allowance::of(bytes), Allowance::of(inodes)))
}

/// A page of the quotas of directories that have a name, and where the next one starts. One that does not decode has no
/// limits.
pub(crate) fn list(state: &dyn View, after: InodeId) -> Result<(Vec<Report>, Option<InodeId>)> {
    let from = key::quota(InodeId(after.0.saturating_add(1)));
    let rows = state.scan(&from, &[key::QUOTA + 1], PAGE_MAX)?;
    let directory = |row: &key::Key| InodeId(key::number_at(row, 1).unwrap_or_default());
    let mut reports = Vec::new();
    for (at, value) in &rows {
        let mut report = Report::default();
        report.directory = directory(at);
        let inode = row::<Inode>(state, &key::inode(report.directory))?;
        if inode.is_some_and(|inode| inode.attr.nlink > 0) {
            report.path = locate(state, report.directory)?.map(|location| location.path);
            if let Ok(Quota { limits, used }) = postcard::from_bytes(value) {
                (report.limits, report.totals) = (limits, used.totals());
            }
            reports.push(report);
        }
    }
    Ok((reports, rows.last().filter(|_| rows.len() == PAGE_MAX).map(|(row, _)| directory(row))))
}

/// The files below `top` that have an append reservation, each with its session, which may have ended.
pub(crate) fn reservations(state: &dyn View, top: InodeId) -> Result<Vec<(SessionId, InodeId)>> {
    let (mut below, mut found) = (Ancestors::new(state, |directory| Ok(directory == top)), Vec::new());
    for table in [key::HOLD, key::MEASURE] {
        for (held, _) in state.scan(&[table], &[table + 1], usize::MAX)? {
            let id = InodeId(key::number_at(&held, 1).unwrap_or_default());
            if let Some(inode) = row::<Inode>(state, &key::inode(id))?
                && let Some(session) = inode.open_end()
                && let Some(home) = oldest_link(state, &inode)?
                && below.nearest(home)?.is_some()
            {
                found.push((session, id));
            }
        }
    }
    Ok(found)
}

/// The sessions other than `except` that have a write-behind lease at or below `top`.
pub(crate) fn deferring_sessions(
    state: &dyn View,
    top: InodeId,
    except: Option<SessionId>,
) -> Result<BTreeSet<SessionId>> {
    let (ledger, mut found) = (Ledger::load(state)?, BTreeSet::new());
    let mut below = Ancestors::new(state, |directory| Ok(directory == top));
    for (leased, holder) in state.scan(&[key::WRITE_BEHIND], &[key::WRITE_BEHIND + 1], usize::MAX)? {
        let id = InodeId(key::number_at(&leased, 1).unwrap_or_default());
        if let Ok(holder) = postcard::from_bytes::<SessionId>(&holder)
            && Some(holder) != except
            && !found.contains(&holder)
            && let Some(inode) = row::<Inode>(state, &key::inode(id))?
            && is_within(&mut below, ledger, &inode)?
        {
            found.insert(holder);
        }
    }
    Ok(found)
}
