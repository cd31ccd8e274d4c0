//! Sessions of clients.
//!
//! `prep` changes their rows, and releases what an ended session has owned. `leader` opens, renews and expires them.

mod leader;
mod prep;

pub(crate) use leader::replies::{finished_replies, forgot_replies, kept_by_replies, stored_reply};
pub(crate) use leader::stale::{
    Mounts, announce, clear_stale_locks, end_stale_sessions, free_stale_pins, need, stale_sessions,
    stop_warnings,
};
pub(crate) use leader::{
    Attaching, Opening, begin_attach, begin_heartbeat, begin_open, client_sessions, close,
    end_session_and_note, expire_sessions, heartbeat, release_ended,
};
pub(crate) use prep::stale::{grace, has_claims, has_lock_waiters};
pub use prep::{end_session, go_on_ending, open_session, opened_by_replies, pins, release_pins};
pub(crate) use prep::{may_pin, release_owned};
