//! Watched paths, and the size of the change log.

use crate::state::{Result, StoreError, View, encode, key, load};
use crate::tree::Prep;
use crate::tree::coordination::changes::{Log, Watched, change_key, log_key, logged_since, watched_key};
use protocol::coordination::watch::{RETENTION_S, normalize};
use protocol::{Errno, Timestamp};

/// Most watched paths of the cluster.
const PATHS_MAX: u32 = 4096;
/// The leader trims the log when it takes more.
const LOG_BYTES_MAX: u64 = 16 << 20;
/// What a row takes beside its value.
pub(super) const ROW_BYTES: u64 = 32;
/// Most rows that one transaction trims.
const TRIMMED_MAX: usize = 16_384;
/// Most paths that expire in one transaction.
const EXPIRED_MAX: usize = 256;

/// Whether [`tend_log`] has work.
pub(crate) fn is_log_due(state: &dyn View, now: Timestamp) -> std::result::Result<bool, StoreError> {
    let log: Log = load(state, &log_key())?.unwrap_or_default();
    Ok(if log.paths == 0 {
        log.bytes > 0
    } else {
        log.bytes > LOG_BYTES_MAX || log.next_expiry <= now.seconds
    })
}

pub(super) fn watch(prep: &mut Prep<'_>, path: &[u8]) -> Result<()> {
    if normalize(path).as_deref() != Some(path) {
        return Err(Errno::EINVAL.into());
    }
    let mut log: Log = prep.load(&log_key())?.unwrap_or_default();
    let since = logged_since(&prep.draft, path)?.unwrap_or(prep.revision);
    let watched = Watched { since, expires: prep.time.seconds + RETENTION_S };
    if log.paths >= PATHS_MAX && prep.draft.get(&watched_key(path))?.is_none() {
        let now = prep.time;
        forget_paths(prep, &mut log, |watched| watched.is_idle(now))?;
    }
    log.next_expiry = if log.paths == 0 { watched.expires } else { log.next_expiry.min(watched.expires) };
    log.paths += u32::from(prep.draft.get(&watched_key(path))?.is_none());
    if log.paths > PATHS_MAX {
        return Err(Errno::ENOSPC.into());
    }
    prep.draft.put(watched_key(path), encode(&watched));
    prep.draft.put(log_key(), encode(&log));
    Ok(())
}

/// Forgets paths that are no longer watched, and deletes the oldest changes of a log that is too large or unused.
pub(crate) fn tend_log(prep: &mut Prep<'_>) -> Result<()> {
    let mut log: Log = prep.load(&log_key())?.unwrap_or_default();
    if log.next_expiry <= prep.time.seconds {
        let now = prep.time.seconds;
        forget_paths(prep, &mut log, |watched| watched.expires <= now)?;
    }
    let wanted = if log.paths == 0 { 0 } else { LOG_BYTES_MAX / 16 * 15 };
    let limit = (log.bytes.saturating_sub(wanted).div_ceil(ROW_BYTES) as usize).min(TRIMMED_MAX);
    let rows = prep.draft.scan(&change_key(log.trimmed_through + 1), &[key::CHANGE + 1], limit)?;
    if rows.len() < limit {
        log.bytes = rows.iter().map(|(_, value)| value.len() as u64 + ROW_BYTES).sum();
    }
    for (row, value) in rows {
        if log.bytes <= wanted {
            break;
        }
        log.bytes = log.bytes.saturating_sub(value.len() as u64 + ROW_BYTES);
        log.trimmed_through = key::number_at(&row, 1).unwrap_or(log.trimmed_through);
        prep.draft.delete(row);
    }
    prep.draft.put(log_key(), encode(&log));
    Ok(())
}

fn forget_paths(prep: &mut Prep<'_>, log: &mut Log, is_meant: impl Fn(Watched) -> bool) -> Result<()> {
    let (mut expired, mut kept) = (0, Vec::new());
    for (row, _) in prep.draft.scan(&[key::WATCHED], &[key::WATCHED + 1], usize::MAX)? {
        let Some(watched) = prep.load::<Watched>(&row)? else { continue };
        if is_meant(watched) && expired < EXPIRED_MAX {
            expired += 1;
            prep.draft.delete(row);
        } else {
            kept.push(watched.expires);
        }
    }
    (log.paths, log.next_expiry) = (kept.len() as u32, kept.into_iter().min().unwrap_or(i64::MAX));
    Ok(())
}

/// After a restore, watchers have seen changes that the backup lacks.
pub(crate) fn restart_log(prep: &mut Prep<'_>) -> Result<()> {
    if let Some(log) = prep.load::<Log>(&log_key())? {
        prep.draft.put(log_key(), encode(&Log { restored_at: prep.revision, ..log }));
    }
    Ok(())
}
