//! The driver of [`Users`]: finds the threads that a grace period has to wait for.

use super::FilePages;
use crate::callers::{self, SEARCH_TIMEOUT};
use crate::core::padding::{Activity, Holds, Users};
use crate::fs::ZabFs;
use std::cell::RefCell;
use std::rc::Rc;
use tokio::sync::OnceCell;
use tokio::time::timeout;

/// Those of one open file.
#[derive(Default)]
pub(super) struct FileUsers {
    known: RefCell<Users>,
    /// The machine has been searched for them.
    search: OnceCell<()>,
}

impl ZabFs {
    /// The threads that may be in the middle of a read of the file.
    pub(super) async fn awake_users(self: &Rc<Self>, node: &FilePages) -> Vec<u32> {
        let id = self.node_id(node.inode);
        let file = self.pages.get(self.file_of(id));
        let (users, with_hidden) = (&file.grace.users.known, file.openers.has_stranger.get());
        if file.opened.get() == 0 {
            return Vec::new();
        }
        self.kernel.self_calls.start_watchdog();
        let search = async || {
            let holders =
                timeout(SEARCH_TIMEOUT, self.kernel.callers().holders((id, file.inode), None, with_hidden))
                    .await
                    .ok();
            let mut users = users.borrow_mut();
            match holders {
                Some(holders) => holders.into_iter().for_each(|process| users.note_holder(process)),
                None => callers::files::all().into_iter().for_each(|process| drop(users.note(process, None))),
            }
            users.identify(.., callers::process_of);
        };
        file.grace.users.search.get_or_init(search).await;
        let doubted = users.borrow_mut().begin_check();
        if !doubted.is_empty() {
            let (fs, file) = (self.clone(), file.clone());
            let checking = tokio::task::spawn_local(async move {
                let holders =
                    fs.kernel.callers().holders((id, file.inode), Some(doubted.clone()), with_hidden).await;
                file.grace.users.known.borrow_mut().end_check(&doubted, &holders);
            });
            // Until it has ended, they count as holders.
            let _ = timeout(SEARCH_TIMEOUT, checking).await;
        }
        let processes = users.borrow().processes();
        self.kernel.callers().awake(processes).await
    }

    /// The thread has sent a request for the file.
    pub(in crate::fs) fn note_user(&self, node: &FilePages, thread: u32, holds: Option<Holds>) {
        if thread == 0 {
            return;
        }
        let mut users = node.grace.users.known.borrow_mut();
        for gone in users
            .note(thread, holds)
            .into_iter()
            .filter(|other| self.kernel.callers().activity(*other) == Activity::Gone)
        {
            users.forget(gone);
        }
        // The thread may end, and leave its descriptor to the others.
        if node.grace.users.search.initialized() {
            users.identify(thread..=thread, callers::process_of);
        }
    }
}
