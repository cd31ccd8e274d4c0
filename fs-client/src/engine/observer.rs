//! What a front end with caches of its own has to hear from the engine.

use crate::meta::CacheObserver;
use crate::simulation::LocalFuture;
use protocol::{EntryName, InodeId};
use std::rc::{Rc, Weak};

/// A front end that caches what the engine returns, and whose writes and unlocks can return before the engine has them.
pub(crate) trait Observer: CacheObserver {
    /// The session is lost, and with it the locks that were held through these handles.
    fn session_lost(self: Rc<Self>, unlocked: &[u64]);

    /// Deferred changes were dropped, and the engine goes on taking changes.
    fn changes_lost(&self);

    /// The leader asks about a named lock of this session.
    fn named_lock_recalled(self: Rc<Self>, name: EntryName);

    /// Resolves when the file's writes that have returned have reached the engine; `None` if they have already.
    fn pending_writes(&self, inode: InodeId) -> Option<LocalFuture<()>>;

    /// Resolves when the unlocks that have returned have reached the engine.
    fn pending_unlocks(self: Rc<Self>) -> LocalFuture<()>;
}

/// The engine's observer, if it has one.
#[derive(Clone)]
pub(super) struct Observed(pub(super) Option<Weak<dyn Observer>>);

impl Observed {
    pub(super) fn get(&self) -> Option<Rc<dyn Observer>> {
        self.0.as_ref()?.upgrade()
    }

    pub(super) async fn wait_for_writes(&self, inode: InodeId) {
        if let Some(pending) = self.get().and_then(|observer| observer.pending_writes(inode)) {
            pending.await;
        }
    }

    pub(super) async fn wait_for_unlocks(&self) {
        if let Some(observer) = self.get() {
            observer.pending_unlocks().await;
        }
    }
}
