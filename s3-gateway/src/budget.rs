//! Limits on the bytes in flight.

use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Bytes that buffers of one kind may have together.
#[derive(Clone)]
pub(crate) struct Budget(Arc<Semaphore>);

/// A part of a budget, until it is dropped.
#[derive(Default)]
pub(crate) struct Share(Option<OwnedSemaphorePermit>);

impl Budget {
    pub(crate) fn new(bytes: usize) -> Self {
        Self(Arc::new(Semaphore::new(bytes)))
    }

    /// Waits, in the order of arrival. `bytes` is less than the whole budget.
    pub(crate) async fn take(&self, bytes: usize) -> Share {
        Share(self.0.clone().acquire_many_owned(bytes as u32).await.ok())
    }

    pub(crate) fn try_take(&self, bytes: usize) -> Option<Share> {
        let mut share = Share::default();
        self.try_raise(&mut share, bytes).then_some(share)
    }

    /// Makes a share of this budget at least so large, if that needs no waiting.
    pub(crate) fn try_raise(&self, share: &mut Share, bytes: usize) -> bool {
        let missing = bytes.saturating_sub(share.0.as_ref().map_or(0, OwnedSemaphorePermit::num_permits));
        let Ok(mut more) = self.0.clone().try_acquire_many_owned(missing as u32) else { return false };
        share.0.take().into_iter().for_each(|earlier| more.merge(earlier));
        share.0 = Some(more);
        true
    }
}

impl Share {
    /// The same bytes, which hold the share until their last clone is dropped.
    pub(crate) fn attach(self, bytes: Bytes) -> Bytes {
        struct Charged(Bytes, #[expect(dead_code, reason = "it is held for its drop")] Share);
        impl AsRef<[u8]> for Charged {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }
        Bytes::from_owner(Charged(bytes, self))
    }
}
