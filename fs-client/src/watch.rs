//! tokio's `watch` channel, except that receivers are woken in the order in which they began to wait.
//!
//! tokio wakes them in a random order that stable builds cannot seed, and a simulated mount must be reproducible. For the
//! same reason every `select!` of the client is `biased`.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use tokio::sync::watch::error::RecvError;
use tokio::sync::{Notify, watch};

/// A sender and its first receiver.
pub(crate) fn channel<T>(value: T) -> (Sender<T>, Receiver<T>) {
    let sender = Sender::new(value);
    let receiver = sender.subscribe();
    (sender, receiver)
}

#[derive(Debug, Default)]
pub(crate) struct Sender<T> {
    value: watch::Sender<T>,
    /// Dropped after `value`, so that the receivers that it wakes find the channel closed.
    changed: NotifyOnDrop,
}

#[derive(Debug, Default)]
struct NotifyOnDrop(Arc<Notify>);

impl Drop for NotifyOnDrop {
    fn drop(&mut self) {
        self.0.notify_waiters();
    }
}

impl<T> Sender<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { value: watch::Sender::new(value), changed: NotifyOnDrop::default() }
    }

    pub(crate) fn borrow(&self) -> watch::Ref<'_, T> {
        self.value.borrow()
    }

    pub(crate) fn subscribe(&self) -> Receiver<T> {
        Receiver { value: self.value.subscribe(), changed: self.changed.0.clone() }
    }

    /// A receiver for the public interface.
    pub(crate) fn subscribe_unordered(&self) -> watch::Receiver<T> {
        self.value.subscribe()
    }

    pub(crate) fn send_replace(&self, value: T) {
        self.send_modify(|old| *old = value);
    }

    pub(crate) fn send_modify(&self, modify: impl FnOnce(&mut T)) {
        self.value.send_modify(modify);
        self.changed.0.notify_waiters();
    }

    pub(crate) fn send_if_modified(&self, modify: impl FnOnce(&mut T) -> bool) {
        if self.value.send_if_modified(modify) {
            self.changed.0.notify_waiters();
        }
    }

    /// Resolves when no receiver is left.
    pub(crate) async fn closed(&self) {
        self.value.closed().await;
    }
}

/// Dereferences to tokio's receiver for the methods that do not wait.
#[derive(Clone, Debug)]
pub(crate) struct Receiver<T> {
    value: watch::Receiver<T>,
    changed: Arc<Notify>,
}

impl<T> Receiver<T> {
    pub(crate) async fn changed(&mut self) -> Result<(), RecvError> {
        loop {
            let changed = self.changed.notified();
            if self.value.borrow_and_update().has_changed() {
                return Ok(());
            }
            self.value.has_changed()?;
            changed.await;
        }
    }

    pub(crate) async fn wait_for(
        &mut self,
        mut condition: impl FnMut(&T) -> bool,
    ) -> Result<watch::Ref<'_, T>, RecvError> {
        while !condition(&self.value.borrow_and_update()) {
            self.changed().await?;
        }
        Ok(self.value.borrow())
    }
}

impl<T> Deref for Receiver<T> {
    type Target = watch::Receiver<T>;

    fn deref(&self) -> &Self::Target {
        &self.value
    }
}

impl<T> DerefMut for Receiver<T> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.value
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::task::{JoinSet, yield_now};

    #[tokio::test]
    async fn receivers_wake_in_order_and_see_the_last_value_of_a_closed_channel() {
        let sender = Sender::new(0);
        let mut tasks = JoinSet::new();
        for index in 0..20 {
            let mut receiver = sender.subscribe();
            tasks.spawn(async move {
                assert!(receiver.wait_for(|value| *value == 1).await.is_ok());
                assert!(receiver.changed().await.is_err());
                index
            });
        }
        yield_now().await;
        sender.send_replace(1);
        drop(sender);
        assert_eq!(tasks.join_all().await, Vec::from_iter(0..20));
    }
}
