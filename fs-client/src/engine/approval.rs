//! Makes a front end's check of permissions one step with the change, as an inode's lock does on a local disk.

use super::Change;
use crate::meta::Qualified;
use protocol::Errno;
use protocol::meta::WriteOp;
use protocol::precondition::Precondition;
use protocol::qualifier::Qualifier;

/// A change fails with ESTALE after other clients have voided so many of its checks.
const CHECKS_MAX: u32 = 1000;

/// What a check has allowed. The change fails with EAGAIN unless its preconditions are still met.
#[derive(Debug, Default)]
#[must_use]
pub(crate) struct Approval {
    preconditions: Vec<Precondition>,
    clears_setgid: bool,
}

impl From<Precondition> for Approval {
    fn from(precondition: Precondition) -> Self {
        Self { preconditions: vec![precondition], clears_setgid: false }
    }
}

impl Approval {
    pub(crate) fn and(mut self, other: impl Into<Self>) -> Self {
        let other = other.into();
        self.preconditions.extend(other.preconditions);
        self.clearing_setgid(other.clears_setgid)
    }

    /// If the user is not in the inode's group.
    pub(crate) fn clearing_setgid(self, clears: bool) -> Self {
        Self { clears_setgid: self.clears_setgid || clears, ..self }
    }
}

impl<'a> Change<'a> {
    pub(crate) fn approved(self, approval: &'a Approval) -> Self {
        Self { approval: Some(approval), ..self }
    }

    pub(super) fn clears_setgid(self) -> bool {
        self.approval.is_some_and(|approval| approval.clears_setgid)
    }

    pub(super) fn allowed_mode(self, mode: u32) -> u32 {
        if self.clears_setgid() { mode & !libc::S_ISGID } else { mode }
    }

    pub(super) fn request(self, op: WriteOp, qualifier: Option<Qualifier>) -> Qualified {
        let preconditions = self.approval.map_or_else(Vec::new, |approval| approval.preconditions.clone());
        Qualified {
            op,
            qualifier,
            preconditions,
            caller: self.caller.is_unseen().then(|| self.caller.clone()),
        }
    }
}

/// Repeats a check with its change while a precondition is not met. `attempt` is told whether it is repeated.
pub(crate) async fn rechecking<T>(attempt: impl AsyncFn(bool) -> Result<T, Errno>) -> Result<T, Errno> {
    for check in 0..CHECKS_MAX {
        match attempt(check > 0).await {
            Err(Errno::EAGAIN) => {}
            result => return result,
        }
    }
    Err(Errno::ESTALE)
}
