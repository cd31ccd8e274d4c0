//! The cluster map: data servers come and go, and placement groups change their configuration.

mod absence;
mod fence;
mod lost;
pub(crate) mod prep;
mod stand_in;

pub(crate) use absence::{forget_absences, forget_absences_in, reinstate};
pub(crate) use fence::{fence_session, finish_map, map_epoch, raise_fence};
pub(crate) use lost::{declare_lost, salvage};
pub(crate) use prep::{
    PgUpdate, Registration, all_groups, begin_tickets, change_group, forget_server, leave, mark_down,
    note_failure, register, remove_server, set_full_ratios, set_in, update_groups,
};
pub(crate) use stand_in::{awaits_newer_copy, stands_in_for, vacate};
