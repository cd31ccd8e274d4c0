//! Putting a size in place in the kernel, before a `read` through the page cache or a `stat` relies on it.
//!
//! The kernel discards the size in a reply if other attributes of the inode arrived or were invalidated meanwhile. A `read`
//! would then end early, or run into a page's padding. And while a call extends the file, which may begin after the reply, `stat`
//! shows no larger size than the kernel has. So the mount has the kernel ask again, from a thread of its own, and watches until
//! the size is in place.

use super::grace::pauses;
use super::rivals::PROOF_TIMEOUT;
use super::write_through::Mtimes;
use super::{FilePages, WHOLE_FILE};
use crate::backoff::Backoff;
use crate::callers;
use crate::core::padding::{Handover, Sizing};
use crate::fs::ZabFs;
use crate::fuse::RequestHeader;
use crate::os;
use crate::simulation::{Race, note_race};
use protocol::{Attr, Errno, FileKind};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::timeout;

/// How long the first correction may take. Each further one gets twice as long, up to the second value.
const PATIENCE_MIN: Duration = Duration::from_millis(20);
const PATIENCE_MAX: Duration = Duration::from_secs(1);
/// After this many a fill fails. That frees its pages for a call which keeps the kernel from taking sizes.
/// A `stat` gives up its turn, for which such a call may be waiting, and begins again.
pub(super) const CORRECTIONS_MAX: u32 = 10;

pub(super) fn patience(round: u32) -> Duration {
    Backoff::new(PATIENCE_MIN, PATIENCE_MAX).nth(round)
}

/// The call for which a size is put in place.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Asker {
    /// It goes through the page cache.
    Read,
    /// It has the file's lock: `lseek`, or an append.
    Locker,
    /// It has no descriptor that the mount knows of.
    Stat,
}

impl ZabFs {
    /// The attributes for a GETATTR or STATX, in a reply that follows without a wait.
    pub(in crate::fs) async fn stat_for_kernel(
        self: &Rc<Self>,
        request: RequestHeader,
        handle: Option<u64>,
    ) -> Result<Attr, Errno> {
        if self.awaits_creator(request.node) && !callers::is_own(request.pid) {
            let _ = timeout(PROOF_TIMEOUT, Box::pin(self.outwait_creator(request.node))).await;
        }
        self.names.lending.note_acl_copy(request.node, false);
        let mut attr = self.stat_through(request, handle).await?;
        let shown = Attr { inode: self.file_of(request.node), ..attr };
        if handle.is_none() && self.settle_permissions(request, &shown).await? {
            attr = self.stat(request).await?;
        }
        let reads = handle.is_some_and(|handle| self.reads_pages(handle));
        let asker = handle.map_or(Asker::Stat, |_| if reads { Asker::Read } else { Asker::Locker });
        let may_wait = !reads && !self.is_correcting_size(request);
        if let rivals @ [_, ..] = &self.rivals(&attr)[..]
            && may_wait
        {
            Box::pin(self.outwait_rivals(attr.inode, rivals)).await;
        }
        let is_mappable = |node: Rc<FilePages>| node.mappers.get() > 0;
        let awaits_extenders =
            may_wait && !callers::is_own(request.pid) && self.pages.find(attr.inode).is_some_and(is_mappable);
        if awaits_extenders {
            self.outwait_extenders(request.node).await;
        }
        let is_correction = self.is_correcting_size(request);
        if is_correction && let overtaken @ [_, ..] = &self.overtaken_by(&attr)[..] {
            // Not for those that wait for a page: its fill may be waiting for this.
            Box::pin(self.outwait_visible(&self.pages.get(attr.inode), overtaken)).await;
        }
        let is_unproven = attr.kind == FileKind::File
            && !self.has_size(request.node, attr.size)
            && self.is_unseen_user(request.pid, attr.inode);
        if is_unproven && handle.is_some() && !reads && !self.is_guarded(attr.inode) {
            // `lseek` keeps the file's lock until it has taken the size.
            self.note_answer(request.pid, (request.node, attr.size), Sizing::Sets);
            return Ok(attr);
        }
        let is_tended = reads || self.is_guarded(attr.inode) || is_unproven;
        if !is_tended
            && let Some(node) = self.pages.find(attr.inode)
            && node.cached_pages.are_stale()
            && node.padding().below(attr.size).is_some()
        {
            // Its users hide their descriptors, and one has kept the recall's grace period from ending.
            Box::pin(self.outwait_holders(&node)).await;
        }
        if is_tended || self.may_hide(request, &attr, asker) {
            let node = self.pages.get(attr.inode);
            let (until, mut yields) = (os::boottime() + PROOF_TIMEOUT, 0);
            let agreed = loop {
                match Box::pin(self.agree_on_size(request, &node, attr, asker)).await {
                    Err(Errno::EAGAIN) if asker == Asker::Stat => attr = self.stat(request).await?,
                    // It has yielded its turn, perhaps.
                    Err(Errno::EINTR) if os::boottime() < until => {
                        yields += 1;
                        note_race(Race::ReadYieldsAgain, || reads && yields > 1);
                        attr = self.stat_through(request, handle).await?;
                    }
                    agreed => break agreed,
                }
            };
            if awaits_extenders {
                // Later ones find the size in place.
                self.outwait_extenders(request.node).await;
            }
            let latest = agreed.unwrap_or(attr);
            match Box::pin(self.hand_over(request.pid, &node, &latest)).await {
                Handover::Leave => return Ok(latest),
                Handover::Refuse => return Err(self.refuse_stores(request.node)),
                Handover::Discard => {}
            }
            match agreed {
                Ok(agreed) => attr = agreed,
                // `read` and `lseek` would use the size that the kernel keeps.
                Err(errno) if handle.is_some() => return Err(errno),
                // `stat` takes its result from the reply, whatever the kernel keeps.
                Err(_) => _ = self.kernel.invalidate_attributes(request.node),
            }
            if reads {
                self.note_reading(&node, request.pid);
                node.turns().note_read(self.has_size(request.node, attr.size));
            }
        }
        if may_wait && self.is_racing(&attr) || is_correction && !self.overtaken_by(&attr).is_empty() {
            self.kernel.invalidate_attributes(request.node);
        } else {
            self.note_offer(request.pid, &attr);
        }
        if !callers::is_own(request.pid) {
            Mtimes::note_question(self, &attr);
        }
        Ok(attr)
    }

    /// Has the kernel believe at least the file's present size, for the mappings of the processes `users`.
    pub(super) async fn show_growth(
        self: &Rc<Self>,
        node: &Rc<FilePages>,
        users: &[u32],
    ) -> Result<(), Errno> {
        let (id, pid) = (self.node_id(node.inode), users.last().copied().unwrap_or_default());
        let size = self.attr(self.node_id(self.file_of(id))).await?.size;
        if self.falls_short(id, size) {
            let request = RequestHeader { unique: 0, node: id, uid: 0, gid: 0, pid };
            self.raise_size(request, node, size, Asker::Stat).await?;
        }
        self.outwait_extenders(id).await;
        Ok(())
    }

    /// Whether the caller might be shown a smaller size than this one.
    fn may_hide(&self, request: RequestHeader, attr: &Attr, asker: Asker) -> bool {
        asker == Asker::Stat
            && attr.kind == FileKind::File
            && self.falls_short(request.node, attr.size)
            && !callers::is_own(request.pid)
    }

    pub(super) fn reads_pages(&self, handle: u64) -> bool {
        self.handles.file(handle).is_ok_and(|file| file.reads_pages.get())
    }

    /// The attributes at a moment when the kernel would neither take the file for shorter, nor show padding.
    async fn agree_on_size(
        self: &Rc<Self>,
        request: RequestHeader,
        node: &Rc<FilePages>,
        mut attr: Attr,
        asker: Asker,
    ) -> Result<Attr, Errno> {
        let (id, reads) = (request.node, asker == Asker::Read);
        let is_unseen = !self.kernel.callers().sees_threads(request.pid);
        // Without a cached descriptor, a visible caller may put the size in place itself.
        let is_settled = self.has_size(id, attr.size)
            || node.readers.get() == 0
                && !is_unseen
                && self.untaken_end(id) <= attr.size
                && !self.may_hide(request, &attr, asker);
        if !reads && is_settled && node.padding().below(attr.size).is_none() {
            self.sizes().note_writes_taken(id);
            return Ok(attr);
        }
        if node.cached_pages.is_corrected() && callers::is_own(request.pid) {
            // Whoever waits for this may have the turn, or the lock of a page.
            let may_be_cut =
                self.known_sizes().answers.of(id).any(|answer| answer.is_forced() && answer.zeroes());
            let lowers = !may_be_cut && node.padding().lowers(attr.size);
            if !lowers && !self.clear_padding(node, attr.size).await {
                self.kernel.invalidate_attributes(id);
            }
            return Ok(attr);
        }
        if reads && node.readers.get() > 0 && node.cached_pages.are_stale() {
            // A recall is held up by one page, and has left those after it. `stat` goes on, but a `read` would show them.
            let _ = self.invalidate(node.clone(), WHOLE_FILE).await;
        }
        let (_turn, mut is_old) = match node.grace.turn.try_lock() {
            Ok(turn) => (turn, false),
            Err(_) => {
                node.grace.queued.update(|count| count + 1);
                let turn = node.grace.turn.lock().await;
                node.grace.queued.update(|count| count - 1);
                (turn, true)
            }
        };
        if is_unseen && node.cached_pages.correction.try_lock().is_err() {
            // Discarding this answer would discard the correction's too.
            drop(node.cached_pages.correction.lock().await);
            is_old = true;
        }
        if reads || self.untaken_end(id) > attr.size {
            is_old |= self.outwait_writers(node, attr.size).await;
        }
        // A write that is answered from now on may simply be later than the attributes.
        let earlier_end = self.unproven_end(node);
        if is_old {
            attr = self.stat(request).await?;
        }
        if self.unproven_end(node).min(earlier_end).is_some_and(|end| end > attr.size) && node.is_guarded() {
            return Err(node.openers.refusal());
        }
        self.sizes().note_writes_taken(id);
        if is_unseen && !reads && !node.is_guarded() {
            attr = self.forget_cut_size(request, node, attr).await?;
        } else if reads || is_unseen {
            attr = self.forget_larger_size(request, node, attr).await?;
        } else {
            self.drop_stale_end(node, attr.size).await;
        }
        let raised = self.raise_size(request, node, attr.size, asker).await;
        if reads && raised == Err(Errno::EIO) {
            tracing::warn!(inode = %node.inode, "the kernel keeps an old size; a read fails instead of ending early");
        }
        Ok(raised?.unwrap_or(attr))
    }

    /// As [`forget_larger_size`](Self::forget_larger_size), unless the file has only grown since `attr`. Then no correction
    /// is needed.
    async fn forget_cut_size(
        self: &Rc<Self>,
        request: RequestHeader,
        node: &Rc<FilePages>,
        attr: Attr,
    ) -> Result<Attr, Errno> {
        let largest = self.bounds(request.node).map_or(0, |given| given.size_max);
        if largest <= attr.size || self.untaken_end(request.node) > attr.size {
            return Ok(attr);
        }
        let current = self.stat(request).await?;
        if largest <= current.size {
            note_race(Race::OutgrownUnseenStat, || true);
            Ok(current)
        } else {
            self.forget_larger_size(request, node, current).await
        }
    }

    /// If the kernel discards the answer and the file grows, a `read` would end at a size from before a truncation.
    async fn forget_larger_size(
        self: &Rc<Self>,
        request: RequestHeader,
        node: &Rc<FilePages>,
        mut attr: Attr,
    ) -> Result<Attr, Errno> {
        let id = request.node;
        for round in 0..CORRECTIONS_MAX {
            let exceeds = |size| self.known_sizes().may_exceed(id, size);
            if !exceeds(attr.size) || self.untaken_end(id) > attr.size {
                break;
            }
            let correcting = node.cached_pages.correction.lock().await;
            let believed = self.lower_size(request, node, attr.size, round).await;
            drop(correcting);
            attr = self.stat(request).await?;
            if believed.is_none() {
                break;
            }
        }
        Ok(attr)
    }

    /// Returns when the kernel believes at least `size`, and has no padding below it. If the file is cut meanwhile, that holds
    /// for the attributes that are returned. A `stat` gets `EAGAIN` if the kernel may take the size later.
    async fn raise_size(
        self: &Rc<Self>,
        request: RequestHeader,
        node: &Rc<FilePages>,
        mut size: u64,
        asker: Asker,
    ) -> Result<Option<Attr>, Errno> {
        let (id, mut cut) = (request.node, None);
        let size_min = || self.bounds(id).map_or(u64::MAX, |given| given.size_min);
        let is_patient = asker == Asker::Stat && !callers::is_own(request.pid);
        let (file, mut backoff) = ((id, self.file_of(id)), pauses());
        for round in 0..CORRECTIONS_MAX {
            if node.is_guarded() && !self.clear_padding(node, size).await {
                return Err(node.openers.refusal());
            }
            // One at a time: meanwhile `size_min` says nothing.
            let raising = node.cached_pages.raising.lock().await;
            let before = size_min();
            if before >= size {
                return Ok(cut);
            }
            self.sizes().amend(id, |given| given.size_min = u64::MAX);
            let (wanted, patience) = (size..=u64::MAX, patience(round));
            let believed = match asker {
                Asker::Stat => {
                    self.kernel.self_calls.correct_size_anyhow(file, request.pid, wanted, patience).await
                }
                _ => self.kernel.self_calls.correct_size(file, request.pid, wanted, patience).await,
            };
            self.sizes().amend(id, |given| given.size_min = given.size_min.min(believed.unwrap_or(before)));
            drop(raising);
            match believed {
                None if !self.kernel.callers().sees(request.pid) => return Err(Errno::EIO),
                Some(believed) if believed < size => {}
                _ => return Ok(cut),
            }
            node.outwait_resizes().await;
            // The kernel takes no size that a write overtakes.
            if is_patient && round > 0 {
                node.turns().contest();
            }
            if asker != Asker::Read {
                self.outwait_forced(node).await;
            } else if !self.outwait_forced_in_turn(node).await {
                return Err(node.openers.refusal());
            }
            let attr = self.stat(request).await?;
            if attr.size < size {
                (size, cut) = (attr.size, Some(attr));
            } else if is_patient && self.rivals(&attr).iter().any(|rival| rival.thread == 0) {
                // The lock that would prove that answer may be held by this very caller.
                return Err(Errno::EIO);
            } else if node.is_guarded() {
                // The next attempt gives the kernel this size.
                self.clear_padding(node, attr.size).await;
            }
            if is_patient && round > 0 {
                backoff.wait().await;
            }
        }
        Err(match asker {
            // A truncation may have begun whose request has not arrived.
            Asker::Read => node.openers.refusal(),
            _ if is_patient => Errno::EAGAIN,
            _ => Errno::EIO,
        })
    }

    /// A recall's invalidation may be held up by a fill, and leave the page in which another mount has cut the file.
    async fn drop_stale_end(self: &Rc<Self>, node: &Rc<FilePages>, size: u64) {
        if node.readers.get() > 0 && node.cached_pages.are_stale() {
            self.drop_end(node, size).await;
        }
    }

    /// Drops the page in which the file now ends. The kernel would cut it in place, while a reader may be copying it.
    pub(super) async fn drop_end(self: &Rc<Self>, node: &Rc<FilePages>, size: u64) {
        let end = size..size.saturating_add(1);
        let is_locked = || node.padding().is_filling(end.clone());
        if !is_locked() {
            let mut dropping = self.invalidate(node.clone(), end.clone());
            // A fill that has the page by now may be waiting for the caller, and so may all threads that invalidate.
            let waiting =
                async { while timeout(PATIENCE_MIN, &mut dropping).await.is_err() && !is_locked() {} };
            let _ = timeout(PATIENCE_MAX, waiting).await;
        }
    }

    /// One attempt to have the kernel believe at most `end`, under the lock `correction`. Returns what it believes.
    pub(super) async fn lower_size(
        self: &Rc<Self>,
        request: RequestHeader,
        node: &Rc<FilePages>,
        end: u64,
        round: u32,
    ) -> Option<u64> {
        let id = request.node;
        self.drop_stale_end(node, end).await;
        let before = self.bounds(id).map_or(0, |given| given.size_max);
        // The kernel discards the attributes that are on their way to it.
        let untaken = self.untaken_end(id);
        self.sizes().amend(id, |given| given.size_max = untaken);
        self.kernel.invalidate_attributes(id);
        let (file, since) = ((id, self.file_of(id)), node.padding().mark());
        let mut believed =
            self.kernel.self_calls.correct_size(file, request.pid, 0..=u64::MAX, Duration::ZERO).await;
        if let Some(size) = believed.filter(|size| *size > end) {
            node.padding().set_lowering(Some((size, since)));
            believed = self.kernel.self_calls.correct_size(file, request.pid, 0..=end, patience(round)).await;
            node.padding().set_lowering(None);
        }
        self.sizes().amend(id, |given| given.size_max = given.size_max.max(believed.unwrap_or(before)));
        believed
    }

    /// An append has taken effect, which the kernel takes to end at `end`. If other mounts have appended too, that is a size
    /// which the file never had, and cached reads would end there.
    pub(in crate::fs) async fn correct_append(self: &Rc<Self>, request: RequestHeader, end: u64) {
        let node = self.pages.get(self.inode(request.node));
        if node.readers.get() == 0 {
            return;
        }
        let (committed, size) = self.engine.files.last_sizes(node.inode);
        if size > end {
            // The bytes are written, whatever becomes of this.
            let _ = self.raise_size(request, &node, size, Asker::Locker).await;
        } else if committed.is_some() && size < end {
            // The file was cut. No fill may reach up to the pages that the writer drops when it wakes, unless it ends there.
            let correcting = node.cached_pages.correction.lock().await;
            self.lower_size(request, &node, size, 0).await;
            drop(correcting);
            node.padding().note(size);
        }
    }

    /// Whether a GETATTR is that of a correction. It must not wait for pages, which wait for it.
    pub(in crate::fs) fn is_correcting_size(&self, request: RequestHeader) -> bool {
        self.pages
            .find(self.inode(request.node))
            .is_some_and(|node| node.cached_pages.correction.try_lock().is_err())
            && callers::is_own(request.pid)
    }
}
