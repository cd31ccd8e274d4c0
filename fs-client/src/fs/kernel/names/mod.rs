//! Names that other mounts remove or move while this kernel uses them.
//!
//! | module | job |
//! |---|---|
//! | `expiries` | names that no lease covers |
//! | `vanished`, `twins` | a lookup that another mount's rename overtakes |
//! | `references`, `moves`, `proc_scan` | `O_PATH` and bind mounts; moved directories; finding their users |
//! | `recall_deadlock` | two mounts that remove each other's cached names |

mod expiries;
mod moves;
mod proc_scan;
mod recall_deadlock;
mod references;
mod twins;
mod vanished;

pub(in crate::fs) use vanished::Named;

use super::cache::Lending;
use crate::core::detours::Detours;
use crate::core::removers::Removers;
use crate::core::unleased::Unleased;
use std::cell::RefCell;

/// What the mount knows about the kernel's names and inodes.
#[derive(Default)]
pub(in crate::fs) struct Names {
    pub(in crate::fs) lending: Lending,
    pub(in crate::fs) vanished: vanished::Vanished,
    pub(in crate::fs) twins: twins::Twins,
    pub(in crate::fs) references: references::References,
    pub(in crate::fs) moves: moves::Moves,
    pub(in crate::fs) removers: RefCell<Removers>,
    pub(in crate::fs) unleased: RefCell<Unleased>,
    detours: RefCell<Detours>,
    expiries: expiries::Expiries,
    census: proc_scan::Census,
    yielded: recall_deadlock::Yielded,
}
