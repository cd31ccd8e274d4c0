//! Leases (`docs/internals/LEASES.md`).
//!
//! `prep` changes the replicated write leases and write-behind leases. `leader` has the read leases, the recalls and the calls that wait.

mod leader;
mod prep;

pub use leader::LEASES_MAX_DEFAULT;
pub(crate) use leader::Leases;
pub(crate) use leader::behind::{
    Subjects, begin_backup, check_change, check_creation, check_read, end_write_behind, hiding_lease,
    recall_deferred_work,
};
pub(crate) use leader::deadlines::{recall_warnings, report_writing, watch_recalls};
pub(crate) use leader::deferred::CommitBatch;
pub(crate) use leader::effects::Effects;
pub(crate) use leader::grant::{begin_fetch, begin_renewal, reassert, release_leases, update_for};
pub(crate) use leader::recall::{
    ASSUMED_HANDLE, Blocked, clear_leases, demand_write_behind, expire_leases, is_recall, note_proposal,
    notify, queue_or_leave, recall_writers, reset_leases, send_pushes, unblocked_by, wake_applied,
};
pub(crate) use leader::scarcity::watch_space;
pub(crate) use leader::subtree::{
    Deferrals, check_entering_quota, pause_write_behind, recall_allowances, recall_below, resume_write_behind,
};
pub(crate) use leader::write::ChangeLease;
pub(crate) use prep::batch::{holder, refuse, release_write_behind};
pub(crate) use prep::staging::may_be_staged;
pub use prep::{Allowed, change_lease};
pub(crate) use prep::{abandon_writer, drop_writers, recall_other_writers, write_mode, writers};
