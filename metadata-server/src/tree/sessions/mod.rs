//! Sessions of clients.
//!
//! `prep` changes their rows, and releases what an ended session has owned. `leader` opens, renews and expires them.

mod prep;

pub(crate) use prep::stale::{grace, grant_grace, has_claims, has_lock_waiters, is_awaited, make_stale};
pub(crate) use prep::{
    end_session, go_on_ending, may_pin, open_session, opened_by_replies, pins, release_owned, release_pins,
    set_scope,
};
