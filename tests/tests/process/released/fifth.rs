//! The state that release 32d40bd1 stored: also split rows, encrypted backups, a rotated authority and an interrupted command.

use super::fourth::interrupted;
use super::second::{killed, restored_from};
use super::third::joined_with;
use super::{ENCRYPTED_BACKUP, FIFTH};
use crate::Row;

pub(crate) const TESTS: &[Row] = &[
    ("released::32d40bd1_killed_cluster_is_recovered", (120, 120), |scene| killed(scene, FIFTH)),
    ("released::32d40bd1_encrypted_backup_is_restored", (120, 120), |scene| {
        restored_from(scene, FIFTH, ENCRYPTED_BACKUP)
    }),
    ("released::32d40bd1_joined_machines_finish_a_command", (120, 120), |scene| {
        joined_with(scene, FIFTH, "zabfs doctor | grep \"'zabfs disk remove' is unfinished\"")
    }),
    ("released::32d40bd1_interrupted_work_is_finished", (120, 120), |scene| interrupted(scene, FIFTH)),
];
