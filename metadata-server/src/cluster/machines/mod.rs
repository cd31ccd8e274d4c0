//! Machines.

mod adoption;
mod maintenance;
mod prep;
mod rows;
mod shutdown;

pub(crate) use adoption::{adopt_store, store_state};
pub(crate) use maintenance::{hosts, maintain};
pub(crate) use prep::{
    certificates_of, check_in, note_backup, record_events, record_issued, rejoin, release_machine,
    require_fleet, reserve_certificate, retire, schedule_backups, take_out,
};
pub(crate) use rows::{
    backups, events, expiring, expiry_page, journal, metadata_hosts, reserved, restored_at,
};
pub(crate) use shutdown::{CLUSTER_S, MACHINE_S, Shutdown, begin_shutdown, end_shutdown};
