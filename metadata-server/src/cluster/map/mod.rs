//! The cluster map: data servers come and go, and placement groups change their configuration.
//!
//! | module | job |
//! |---|---|
//! | `prep`, `fence` | the rows of servers and groups; the epoch, and fenced sessions |
//! | `absence`, `stand_in`, `lost` | members that were away, were rolled back, or never return |
//! | `sessions`, `clones` | data servers' requests; two processes that claim one server |
//! | `reports` | leader memory about data servers |
//! | `leader` | publishing the map, and administrators' requests |

mod absence;
mod clones;
mod fence;
mod leader;
mod lost;
mod prep;
mod reports;
mod sessions;
mod stand_in;

pub(crate) use absence::{forget_absences, forget_absences_in, reinstate};
pub(crate) use fence::{fence_session, finish_map, map_epoch, raise_fence};
pub(crate) use leader::{
    is_lost, order_full_ratios, order_loss, order_removal, order_salvage, publish_map, scrub_status,
    subscribe, take_out_overdue,
};
pub use lost::{declare_lost, salvage};
pub use prep::{PgUpdate, Registration};
pub(crate) use prep::{all_groups, forget_server, mark_down};
pub use prep::{change_group, leave, register, remove_server, set_in, update_groups};
pub(crate) use reports::{
    DataServers, full_ratios, led_groups, outlived_since, pool_space, recovering, recovery, report_age,
    scrub_summary, shared_room, space_model,
};
pub(crate) use sessions::{
    EMPTIED, begin_data_heartbeat, begin_registration, propose_group, renew_server, take_leave,
};
pub(crate) use stand_in::{awaits_newer_copy, stands_in_for, vacate};
