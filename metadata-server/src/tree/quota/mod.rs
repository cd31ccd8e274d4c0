//! Recursive totals and quotas: their rows, and reading them.
//!
//! A change does not update every directory above it. It adds to the *pending* row of one directory, and the leader later
//! moves pending amounts up the tree, many at a time. For every directory that has a name,
//!
//! ```text
//! totals + pending = its own files + the sum over its subdirectories of (one directory + their totals)
//! ```
//!
//! so the true totals of a directory are its totals row plus the pending rows at and below it. A quota's row has the true
//! totals at all times.
//!
//! | module | job |
//! |---|---|
//! | `tree` | where an inode counts, and which directories are above it |
//! | `pending` | adding up pending rows |
//! | `read` | the answers to requests |
//!
//! `prep` has the changes, and `leader` serves the requests.

mod leader;
mod pending;
mod prep;
pub(super) mod read;
mod tree;

pub(crate) use leader::{count_totals, first_quotas, serve, tend_totals};
pub(crate) use pending::fold;
pub(crate) use prep::allowance::{
    allow_lease, allowances_of, draw_allowances, is_buffered, renew_allowances,
};
pub(crate) use prep::background::restart_count;
pub(crate) use prep::quota::{check_link_quota, check_move_quota, check_quotas, fits_reservation, put_quota};
pub(crate) use prep::{account, link_age, put_ledger, set_link_age};
pub(crate) use tree::{Ancestors, LINKS_MAX, is_within, nearest_quotas, oldest_link};

use crate::state::{Found, Inode, StoreError, View, find, key};
use protocol::quota::{Limits, Totals};
use protocol::{FileKind, InodeId};
use serde::{Deserialize, Serialize};
use std::ops::{Add, AddAssign, Neg, Sub};

type Result<T> = std::result::Result<T, StoreError>;

/// Totals, or a change of them. Sums wrap, so that a damaged row stops nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Usage {
    /// Two sparse files can exceed 64 bits.
    pub(crate) bytes: i128,
    /// Bytes of append reservations past the files' sizes.
    pub(crate) reserved: i128,
    pub(crate) files: i64,
    pub(crate) directories: i64,
}

impl Usage {
    pub(crate) const ZERO: Self = Self { bytes: 0, reserved: 0, files: 0, directories: 0 };
    pub(crate) const DIRECTORY: Self = Self { directories: 1, ..Self::ZERO };

    /// What the inode itself counts for.
    pub(crate) fn of(inode: &Inode) -> Self {
        match inode.attr.kind {
            FileKind::Directory => Self::DIRECTORY,
            FileKind::File => {
                let reserved = inode.open_end().map_or(0, |_| inode.reach - inode.attr.size);
                Self { bytes: inode.attr.size.into(), reserved: reserved.into(), files: 1, directories: 0 }
            }
            _ => Self { files: 1, ..Self::ZERO },
        }
    }

    /// What counts against a limit on bytes.
    pub(crate) fn charged(self) -> i128 {
        self.bytes.wrapping_add(self.reserved)
    }

    pub(crate) fn inodes(self) -> i128 {
        i128::from(self.files) + i128::from(self.directories)
    }

    pub(crate) fn totals(self) -> Totals {
        let clamp = |count: i128| u64::try_from(count.max(0)).unwrap_or(u64::MAX);
        Totals::new(clamp(self.bytes), clamp(self.files.into()), clamp(self.directories.into()))
    }
}

impl Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.wrapping_add(other.bytes),
            reserved: self.reserved.wrapping_add(other.reserved),
            files: self.files.wrapping_add(other.files),
            directories: self.directories.wrapping_add(other.directories),
        }
    }
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl Sub for Usage {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.wrapping_sub(other.bytes),
            reserved: self.reserved.wrapping_sub(other.reserved),
            files: self.files.wrapping_sub(other.files),
            directories: self.directories.wrapping_sub(other.directories),
        }
    }
}

impl Neg for Usage {
    type Output = Self;

    fn neg(self) -> Self {
        Self::ZERO - self
    }
}

/// The value of [`key::QUOTA`]. It lasts as long as the directory's inode, so also in the trash.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Quota {
    pub(crate) limits: Limits,
    pub(crate) used: Usage,
}

/// How far the tree has been counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Phase {
    /// No inode is counted, and the rows of an earlier count are being deleted. A state from before format 9 starts here.
    #[default]
    Clearing,
    /// The inodes with numbers in `next..end` are not counted yet.
    Counting {
        next: u64,
        end: u64,
    },
    Complete,
}

/// The value of [`key::ledger`].
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Ledger {
    pub(crate) phase: Phase,
    /// Rows of [`key::QUOTA`]. Without any, no change looks for one.
    pub(crate) quotas: u32,
}

impl Ledger {
    pub(crate) fn load(state: &dyn View) -> Result<Self> {
        Ok(match find(state, &key::ledger())? {
            Found::Value(ledger) => ledger,
            Found::Absent => Self::default(),
            // Counting the tree rebuilds it. Quotas stay in force meanwhile.
            Found::Broken => {
                tracing::error!("the ledger of totals and quotas does not decode; the tree is counted again");
                Self { phase: Phase::Clearing, quotas: protocol::quota::QUOTAS_MAX }
            }
        })
    }

    /// Whether the totals include the inode.
    pub(crate) fn counts(self, id: InodeId) -> bool {
        match self.phase {
            Phase::Clearing => false,
            Phase::Counting { next, end } => !(next..end).contains(&id.0),
            Phase::Complete => true,
        }
    }
}
