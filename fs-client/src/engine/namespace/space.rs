//! Free space, as `statfs` shows it.

use super::Namespace;
use crate::meta::MetaFailure;
use crate::os;
use protocol::monitor::StateSize;
use protocol::quota::Capacity;
use protocol::{Errno, InodeId};
use std::time::Duration;

/// Inodes whose free space is remembered.
const SPACES_MAX: usize = 1024;
/// Free space is reported from memory if no server answers in this time.
const CAPACITY_TIMEOUT: Duration = Duration::from_secs(1);
/// An answer without a quota is used again for this long. The leader's figures are older than that.
const REUSED_FOR: Duration = Duration::from_millis(500);

/// The last answer about an inode.
pub(super) struct KnownSpace {
    capacity: Capacity,
    asked_at: Duration,
    /// From before the question.
    ancestry: Option<Vec<u64>>,
}

impl KnownSpace {
    fn is_current(&self, now: Duration, ancestry: Option<&Vec<u64>>) -> bool {
        let Capacity { space, bytes, inodes, .. } = self.capacity;
        now < self.asked_at + REUSED_FOR
            && space.total > 0
            && bytes.or(inodes).is_none()
            && ancestry.is_some_and(|ancestry| self.ancestry.as_ref() == Some(ancestry))
    }
}

/// The last answer about the metadata leader's state.
#[derive(Clone, Copy)]
pub(super) struct KnownState {
    size: StateSize,
    asked_at: Duration,
}

impl Namespace {
    /// The size of the leader's state, or its last known one. `None` if no leader has told it.
    pub(crate) async fn state_size(&self) -> Option<StateSize> {
        let asked_at = os::boottime();
        if self.state.get().is_none_or(|known| asked_at >= known.asked_at + REUSED_FOR)
            && let Ok(Some(size)) = tokio::time::timeout(CAPACITY_TIMEOUT, self.meta.state_size()).await
        {
            self.state.set(Some(KnownState { size, asked_at }));
        }
        self.state.get().map(|known| known.size)
    }

    /// What is known is told at once when no server answers. A leader that no data server has reported to yet says 0:
    /// then too. Only a client that never knew waits.
    pub(crate) async fn capacity(&self, at: InodeId) -> Result<Capacity, Errno> {
        let at = if crate::engine::is_alias(at) { InodeId::ROOT } else { at };
        let (asked_at, ancestry) = (os::boottime(), self.meta.ancestry(at));
        let known = match self.spaces.borrow().get(&at) {
            Some(known) if known.is_current(asked_at, ancestry.as_ref()) => return Ok(known.capacity),
            known => known.map(|known| known.capacity),
        };
        let asking = self.meta.capacity(at);
        let asked = match known {
            Some(_) => tokio::time::timeout(CAPACITY_TIMEOUT, asking).await.ok(),
            None => Some(asking.await),
        };
        let capacity = match (asked, known) {
            (Some(Ok(mut new)), Some(known)) if new.space.total == 0 => {
                new.space = known.space;
                new
            }
            (Some(Ok(new)), _) => new,
            (_, Some(known)) => return Ok(known),
            (Some(Err(failure)), None) => return Err(failure.into()),
            (None, None) => return Err(MetaFailure::Unexpected("a statfs").into()),
        };
        let mut spaces = self.spaces.borrow_mut();
        if spaces.len() >= SPACES_MAX {
            spaces.clear();
        }
        spaces.insert(at, KnownSpace { capacity, asked_at, ancestry });
        Ok(capacity)
    }
}
