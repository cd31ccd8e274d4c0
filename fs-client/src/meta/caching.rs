//! The driver of the [cache](crate::core::cache): renewals, recalls and releases.

use super::link::SessionLink;
use super::{Attachment, MetaClient, start_in_order};
use crate::backoff::Backoff;
use crate::core::behind::{Dropped, Replacement};
use crate::core::cache::{Name, Recalled, Stale, StaleName, Targets, Usage};
use crate::core::unleased::Timeout;
use crate::os;
use protocol::InodeId;
use protocol::call::{Call, Reply, Request, Response};
use protocol::lease::{Parts, Recall, WriteMode};
use protocol::meta::{MetaError, MetaReply};
use protocol::{Attr, EntryName};
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

/// How often the cache is trimmed, and the clocks are checked for a suspension.
const MAINTAIN_EVERY: Duration = Duration::from_millis(100);
/// Entries that one round of maintenance makes room for.
const EVICTIONS_PER_ROUND: usize = 1024;

/// Keeps copies of cached answers, as a mount's kernel does, and has to drop them when a lease ends.
pub(crate) trait CacheObserver {
    /// Drops an inode's attributes without blocking. `false` if a reply with them may not be consumed yet.
    fn drop_attributes(&self, inode: InodeId) -> bool;

    /// Drops a name, and what is mounted on it. It waits for the directory's lock.
    fn drop_name(self: Rc<Self>, name: Name) -> Pin<Box<dyn Future<Output = ()>>>;

    /// Has names looked up again, in the background.
    fn expire_names(self: Rc<Self>, names: Vec<StaleName>);

    /// Another session is about to remove or move a name of the inode. The recall is acknowledged after this.
    fn name_recalled(self: Rc<Self>, inode: InodeId);
    /// Drops a file's pages, in the background.
    fn drop_pages(self: Rc<Self>, inode: InodeId);

    /// Resolves when the pages that are being dropped no longer hold up their recall.
    fn pages_dropped(self: Rc<Self>, inode: InodeId) -> Pin<Box<dyn Future<Output = ()>>>;

    /// Whether a mapping may have stored into the pages, so that dropping them writes them back.
    fn may_have_dirty_pages(&self, inode: InodeId) -> bool;
}

/// Holds writes that have returned under a write-behind lease.
pub(crate) trait BufferOwner {
    /// Drains a file's buffered writes, in the background.
    fn start_drain(self: Rc<Self>, inode: InodeId);

    /// Drains all buffered writes.
    fn drain_writes(self: Rc<Self>) -> Pin<Box<dyn Future<Output = ()>>>;

    /// Makes staged files durable, as part of the session `generation`.
    fn sync_replacements(
        self: Rc<Self>,
        files: Vec<Replacement>,
        generation: u64,
    ) -> crate::simulation::LocalFuture<Result<(), String>>;

    /// Drops all buffered writes, and reports these changes as lost.
    fn lose_changes(self: Rc<Self>, dropped: Dropped);
}

impl MetaClient {
    /// Connects the session's one engine.
    pub(crate) fn set_engine(
        &self,
        buffers: Weak<dyn BufferOwner>,
        observer: Option<Weak<dyn CacheObserver>>,
    ) {
        let _ = self.buffer_owner.set(buffers);
        observer.into_iter().for_each(|observer| _ = self.observer.set(observer));
    }

    /// Limits what cached entries take.
    pub(crate) fn set_cache_bytes(&self, bytes: usize) {
        self.cache.borrow_mut().set_bytes_max(bytes);
    }

    pub(crate) fn cache_usage(&self) -> Usage {
        self.cache.borrow().usage()
    }

    /// For how long the kernel may use these attributes. `is_settled`: they show all writes of this session.
    pub(crate) fn lend_attr(
        &self,
        now: Duration,
        attr: &Attr,
        is_settled: impl FnOnce() -> bool,
    ) -> Duration {
        let is_written = self.cache.borrow().is_written(attr.inode);
        if is_written && !is_settled() {
            return Duration::ZERO;
        }
        self.lend_leased_attr(now, attr).unwrap_or_else(|| self.cache.borrow_mut().lend_attr(now, attr))
    }

    /// For how long the kernel may resolve this name by itself.
    pub(crate) fn lend_name(
        &self,
        now: Duration,
        parent: InodeId,
        name: &EntryName,
        inode: InodeId,
    ) -> Duration {
        self.cache.borrow_mut().lend_name(now, parent, name, inode)
    }

    /// For how long what needs no lease may be kept.
    pub(crate) fn until_horizon(&self) -> Duration {
        self.cache.borrow().until_horizon(os::boottime())
    }

    /// A lookup is answered with this name. `false` if no lease would tell when it ends.
    pub(crate) fn rely_on_name(&self, parent: InodeId, name: &EntryName, inode: InodeId) -> bool {
        self.cache.borrow_mut().rely_on_name(os::boottime(), parent, name, inode)
    }

    /// Whether a recall waits for the kernel's lock on `directory`.
    pub(crate) fn is_dropping_name_in(&self, directory: InodeId) -> bool {
        self.dropping.borrow().contains(&directory)
    }

    fn observer(&self) -> Option<Rc<dyn CacheObserver>> {
        self.observer.get()?.upgrade()
    }

    pub(super) fn buffer_owner(&self) -> Option<Rc<dyn BufferOwner>> {
        self.buffer_owner.get()?.upgrade()
    }

    /// Expires the kernel's caches if the machine was suspended since the last call.
    fn notice_suspension(&self) {
        let stale = self.cache.borrow_mut().compare_clocks(os::boottime(), os::suspended());
        self.drop_stale(stale);
    }

    /// The same, and also if the horizon has passed.
    pub(crate) fn notice_lapses(&self) {
        self.notice_suspension();
        let lapsed = self.cache.borrow_mut().lapse(os::boottime());
        self.drop_stale(lapsed);
    }

    pub(super) fn drop_stale(&self, stale: Stale) {
        let Some(observer) = self.observer() else { return };
        self.drop_attributes(stale.attributes);
        stale.pages.into_iter().for_each(|inode| observer.clone().drop_pages(inode));
        if !stale.names.is_empty() {
            observer.expire_names(stale.names);
        }
    }

    pub(super) fn drop_attributes(&self, inodes: Vec<InodeId>) {
        let Some(observer) = self.observer() else { return };
        for inode in inodes.into_iter().filter(|inode| !observer.drop_attributes(*inode)) {
            let observer = observer.clone();
            self.cache.borrow_mut().keep_lent(inode);
            spawn_local(async move { insist_on_drop(&*observer, inode, Duration::MAX).await });
        }
    }

    /// A change is about to be sent.
    pub(super) fn begin_change(self: &Rc<Self>, targets: &mut Targets) {
        let lent = self.cache.borrow_mut().begin_change(targets);
        self.drop_attributes(lent);
        self.send_releases();
    }

    /// A change has its final answer.
    pub(super) fn end_change(&self, targets: &Targets, response: &Response) {
        // The cache is about to forget the names that it has moved.
        self.notice_lapses();
        if let Ok(Reply::BatchedWithTerms(batched, terms) | Reply::BatchedWithTail(batched, terms, _)) =
            response
        {
            self.batch_committed(batched, terms);
        }
        // `None` if the change has not taken effect.
        let effect = match response {
            Ok(
                Reply::Changed(_, update) | Reply::Leased(_, update) | Reply::LeasedWithStamp(_, update, _),
            ) => Some(update.as_ref()),
            Ok(Reply::BatchedWithTail(.., tail)) => Some(tail.1.as_ref()),
            Ok(Reply::Queued(_) | Reply::BatchedWithTerms(..)) | Err(_) => None,
            Ok(_) => Some(None),
        };
        if let Some(update) = effect.filter(|_| self.writes_behind()) {
            self.behind.change(|core| match update {
                Some(update) => core.follow(os::boottime(), self.attachments(), targets, update),
                None => core.doubt(self.attachments(), targets),
            });
        }
        let mut cache = self.cache.borrow_mut();
        if let (Ok(Reply::Leased(grant, _) | Reply::LeasedWithStamp(grant, ..)), Some(inode)) =
            (response, targets.subject())
        {
            self.note_fence(grant.fence);
            cache.set_written(inode, grant.mode != WriteMode::None);
        }
        let lent = match effect {
            Some(Some(update)) => {
                self.note_fence(update.stamp.fence);
                cache.follow(os::boottime(), targets, update)
            }
            Some(None) => cache.doubt(targets),
            None => Vec::new(),
        };
        cache.end_change(targets);
        drop(cache);
        self.drop_attributes(lent);
        self.send_releases();
    }

    /// Tells the leader what was given up. If that is lost, so is the attachment, and the next one names what is left.
    pub(super) fn send_releases(&self) {
        while let Some(mut release) = { self.cache.borrow_mut().poll_release() } {
            let Some(Attachment { link, number }) = self.attachment.borrow().clone() else { continue };
            let attachment = self.attachment.subscribe();
            start_in_order(async move {
                let mut backoff = Backoff::short();
                loop {
                    match link.call(&Request::Release(release.clone()).into()).await {
                        Ok(Ok(_)) => return,
                        // Only the pins that it frees are left. Its handles may be closed by now, and its leases held again.
                        Ok(Err(MetaError::Overloaded)) => {
                            release.open.clear();
                            release.unpin.extend(release.leases.drain(..).map(|lease| lease.inode));
                        }
                        _ => return link.mark_broken(),
                    }
                    backoff.wait().await;
                    // The next attachment frees them, and numbers its leases anew.
                    if attachment.borrow().as_ref().is_none_or(|current| current.number != number) {
                        return;
                    }
                }
            });
        }
    }

    pub(super) fn recall(self: &Rc<Self>, recall: Recall) {
        self.notice_lapses();
        let recalled = self.cache.borrow_mut().begin_recall(os::boottime(), recall);
        let (client, attachment) = (self.clone(), self.attachments());
        start_in_order(async move {
            if let Some(observer) = client.observer() {
                client.clear_observer(observer.clone(), recall.inode, recalled).await;
                if recall.parts.has(Parts::NAME) {
                    let left = client.cache.borrow().names_in_kernel(recall.inode);
                    observer.clone().expire_names(left);
                    observer.name_recalled(recall.inode);
                }
            }
            let is_current = client.attachments() == attachment;
            client.cache.borrow_mut().end_recall(os::boottime(), recall, is_current);
            client.send_releases();
        });
    }

    /// Returns when the kernel has dropped what was recalled, or its timeouts have passed.
    async fn clear_observer(&self, observer: Rc<dyn CacheObserver>, inode: InodeId, recalled: Recalled) {
        if recalled.pages {
            observer.clone().drop_pages(inode);
            observer.clone().pages_dropped(inode).await;
        }
        if let Some(until) = recalled.attributes {
            insist_on_drop(&*observer, inode, until).await;
            if os::boottime() >= until {
                // A starved caller may take them yet.
                self.drop_attributes(vec![inode]);
            }
        }
        let Some(until) = recalled.names else { return };
        while let Some(name) = { self.cache.borrow().name_in_kernel(inode) } {
            self.dropping.borrow_mut().push(name.0);
            // It goes on after the timeout, for a caller that was stopped before it took its reply.
            let dropping = spawn_local(observer.clone().drop_name(name.clone()));
            if timeout(until.saturating_sub(os::boottime()), dropping).await.is_err() {
                observer.clone().expire_names(vec![(name.clone(), inode, Timeout::None)]);
            }
            let mut directories = self.dropping.borrow_mut();
            if let Some(index) = directories.iter().position(|directory| *directory == name.0) {
                directories.swap_remove(index);
            }
            self.cache.borrow_mut().name_dropped(inode, &name);
        }
    }

    /// Names the leases that outlive the last attachment. It has to precede everything else on the new one.
    pub(super) fn reassert(self: &Rc<Self>, link: &Rc<SessionLink>) {
        self.notice_lapses();
        let (leases, stale) = self.cache.borrow_mut().attach(os::boottime());
        self.drop_stale(stale);
        start_in_order(self.clone().renew(link.clone(), Request::Reassert(leases).into()));
    }

    /// Extends the session and its read leases. A link on which that fails is given up.
    pub(super) async fn renew(self: Rc<Self>, link: Rc<SessionLink>, call: Call) {
        let (attachment, sent) = (self.attachments(), os::boottime());
        let is_reassertion = matches!(call.request, Request::Reassert(_));
        let answer = if is_reassertion { link.call(&call).await } else { link.call_past(&call).await };
        match answer {
            Ok(Ok(Reply::Meta(session))) => self.note_session(sent, &session),
            Ok(Ok(Reply::Renewed(renewed))) => {
                self.note_session(sent, &renewed.session);
                let MetaReply::Session { timeout_ms, .. } = renewed.session else { return };
                let term = Duration::from_millis(timeout_ms.into());
                if self.attachments() == attachment
                    && self.is_current(&link)
                    && !self.cache.borrow_mut().renew(
                        os::boottime(),
                        sent,
                        term,
                        renewed.recalled,
                        renewed.limit,
                    )
                {
                    self.abandon_link(&link);
                }
                self.progress.notify_waiters();
            }
            Ok(Ok(_)) => {}
            Ok(Err(MetaError::SessionExpired)) => self.expired_on(&link),
            Ok(Err(MetaError::NotLeader { leader })) => {
                self.learn(leader.map(|(_, address)| address));
                self.abandon_link(&link);
            }
            Ok(Err(error)) if !is_reassertion && error != MetaError::NotAttached => {
                tracing::debug!(%error, "a heartbeat was not taken");
            }
            Ok(Err(_)) | Err(_) if self.attachments() != attachment => {}
            Ok(Err(_)) | Err(_) => self.abandon_link(&link),
        }
    }
}

/// Returns when the inode's attributes are dropped, or time out at `until`.
async fn insist_on_drop(observer: &dyn CacheObserver, inode: InodeId, until: Duration) {
    let mut backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(16));
    while !observer.drop_attributes(inode) && os::boottime() < until {
        backoff.wait().await;
    }
}

/// Trims the cache, drops pages at the horizon, and expires the kernel's caches after a suspension, during which its
/// timeouts stood still.
pub(super) async fn maintain(client: Rc<MetaClient>) {
    while !client.closing.get() {
        client.notice_lapses();
        let now = os::boottime();
        let observer = client.observer();
        let may_be_dirty = |inode| observer.as_ref().is_some_and(|kernel| kernel.may_have_dirty_pages(inode));
        let lapsed = client.cache.borrow_mut().lapse_pages(now, may_be_dirty);
        client.drop_stale(lapsed);
        client.cache.borrow_mut().evict(now, EVICTIONS_PER_ROUND);
        client.cache.borrow_mut().announce_lasting();
        client.send_releases();
        sleep(MAINTAIN_EVERY).await;
    }
}
