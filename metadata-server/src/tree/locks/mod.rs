//! `flock`, POSIX locks and named locks: one replicated table of holders and waiters for each resource.

mod inquiries;
mod prep;

pub(crate) use inquiries::Inquiries;
pub(crate) use prep::{
    break_lock, cancel_wait, fence, grant_waiters, is_broken, keep_locks, lock, lock_table, release_session,
    remove_contender, return_locks, stop_waiting, unlock,
};
