//! Entries and attributes in a view, whose sizes the kernel can be made to discard.

use super::ViewFile;
use crate::callers;
use crate::core::padding::{Handover, Offer, Sizing, ViewSize};
use crate::fs::kernel::pages::corrections::{CORRECTIONS_MAX, patience};
use crate::fs::kernel::pages::grace::pauses;
use crate::fs::kernel::pages::rivals::PROOF_TIMEOUT;
use crate::fs::{ViewId, ZabFs};
use crate::fuse::Entry;
use crate::fuse::notify::Known;
use protocol::{Attr, Errno, FileKind};
use std::rc::Rc;
use tokio::time::timeout;

/// A GETATTR or STATX of a file in a view.
#[derive(Clone, Copy)]
pub(super) struct Stat {
    pub(super) view: ViewId,
    pub(super) id: u64,
    pub(super) thread: u32,
    /// It is that of `lseek`, which uses the size that the kernel keeps.
    pub(super) has_lock: bool,
    /// [`ViewSize::ended`] at its arrival.
    pub(super) ended: u64,
}

impl ZabFs {
    /// The entry is in a reply that follows without a wait.
    pub(in crate::fs) fn lend_in_view(&self, thread: u32, directory: u64, entry: &Entry, is_lookup: bool) {
        let (id, Attr { inode, size, kind, .. }, sizes) = (entry.node, entry.attr, &self.pages.view_sizes);
        if kind != FileKind::File || crate::engine::is_alias(inode) {
            return;
        }
        let first = sizes.with_file(id, |file| file.directory);
        let file = ViewFile { inode, directory, size: ViewSize::new(size), has_loose_size: false };
        sizes.0.borrow_mut().entry(id).or_insert(file);
        let is_forced = !is_lookup || self.offer_in_view(thread, (id, size), Sizing::Offers) == Known::No;
        if is_forced {
            sizes.with(id, |known| known.note_offered(size));
            self.note_creator(thread, directory, (id, size));
        }
        if first.is_some_and(|first| is_forced || first != directory) {
            self.pages.creations.borrow_mut().note_found(id);
        }
    }

    /// The size is in such a reply. `No`: the kernel should discard it, but has no inode yet.
    pub(in crate::fs) fn offer_in_view(&self, thread: u32, (id, size): (u64, u64), sizing: Sizing) -> Known {
        let pending = self.pages.answers.borrow().pending(id, size);
        let can_be_awaited = sizing == Sizing::Sets || self.callers.sees_threads(thread);
        match self.pages.view_sizes.with(id, |known| known.offer(size, pending, can_be_awaited)) {
            Some(Offer::Discarded) => return self.kernel.invalidate_attributes(id),
            Some(Offer::Awaited) => self.note_answer(thread, (id, size), sizing),
            Some(Offer::Harmless) | None => {}
        }
        Known::Yes
    }

    /// Returns when the reply with these attributes may follow.
    pub(super) async fn stat_in_view(self: &Rc<Self>, stat: Stat, attr: &Attr) -> Result<(), Errno> {
        let (Stat { id, thread, has_lock, .. }, sizes) = (stat, &self.pages.view_sizes);
        let is_reached = callers::is_own(thread) || self.correct_in_view(stat, attr).await;
        self.views.check_open(stat.view)?;
        if !is_reached && !has_lock && !self.callers.sees_threads(thread) && !self.is_overlapped(stat) {
            let is_mappable = self.pages.find(attr.inode).is_some_and(|node| node.mappers.get() > 0);
            match sizes.with(id, |size| size.hand_over(attr.size, is_mappable)) {
                Some(Handover::Refuse) => return Err(self.refuse_stores(id)),
                Some(Handover::Leave) => {
                    sizes.with(id, |size| size.note_offered(attr.size));
                    self.note_loose_size(id);
                    return Ok(());
                }
                Some(Handover::Discard) | None => {}
            }
        }
        self.offer_in_view(thread, (id, attr.size), if has_lock { Sizing::Sets } else { Sizing::Offers });
        Ok(())
    }

    /// Whether one of the view's own calls may have outdated its size.
    fn is_overlapped(&self, stat: Stat) -> bool {
        self.pages.view_sizes.with(stat.id, |size| size.begun()) != Some(stat.ended)
    }

    /// Returns when no extension can hide this size, and it is in place unless that can be left to the caller. False if the
    /// file cannot be reached.
    async fn correct_in_view(self: &Rc<Self>, stat: Stat, attr: &Attr) -> bool {
        let (Stat { view, id, thread, .. }, sizes) = (stat, &self.pages.view_sizes);
        let (mut wanted, mut current, mut backoff) = (attr.size, attr.size, pauses());
        let (mut contends, mut is_reached) = (false, true);
        if self.awaits_creator(id) {
            let _ = timeout(PROOF_TIMEOUT, self.outwait_creator(id)).await;
        }
        for round in (0..).take_while(|_| self.views.check_open(view).is_ok()) {
            let Some(begun) = sizes.with(id, |size| size.begun()) else { break };
            let pending = || self.pages.answers.borrow().pending(id, current);
            let is_in_place = || sizes.with(id, |size| size.has(current, pending())) == Some(true);
            let falls_short =
                || !is_in_place() && sizes.with(id, |size| size.falls_short(wanted)) == Some(true);
            while falls_short() && sizes.with(id, |size| size.ended() < begun) == Some(true) {
                backoff.wait().await;
            }
            let is_left_to_caller =
                !stat.has_lock && self.callers.sees_threads(thread) && !pending().has_rival;
            let may_exceed = is_left_to_caller || self.is_overlapped(stat) || round >= CORRECTIONS_MAX;
            if is_in_place() || may_exceed && !falls_short() {
                break;
            }
            let is_proven = self.outwait_rivals_in_view(id, &Attr { size: current, ..*attr }).await;
            let range = wanted..=if may_exceed { u64::MAX } else { current };
            // What the kernel is seen to have must not change by an answer that is on its way.
            self.kernel.invalidate_attributes(id);
            let correcting =
                self.self_calls.correct_view_size((id, attr.inode), thread, range.clone(), patience(round));
            let Some(believed) = correcting.await else {
                is_reached = self.self_calls.reaches_in_view((id, attr.inode)).await;
                break;
            };
            sizes.with(id, |size| size.note_seen(believed, begun));
            if range.contains(&believed) || !is_proven {
                break;
            }
            let Ok(latest) = self.attr(self.node_id(attr.inode)).await else { break };
            (wanted, current) = (wanted.min(latest.size), latest.size);
            if !std::mem::replace(&mut contends, true) {
                sizes.with(id, |size| size.count_contender(1));
            }
            backoff.wait().await;
        }
        sizes.with(id, |size| size.count_contender(-i32::from(contends)));
        is_reached
    }

    /// False if an unseen caller has yet to show that it has woken. The lock that would prove it may be held by whoever asks.
    async fn outwait_rivals_in_view(self: &Rc<Self>, id: u64, attr: &Attr) -> bool {
        let rivals: Vec<_> = self.pages.answers.borrow().rivals(id, attr.size).collect();
        self.outwait_seen(&self.pages.get(self.inode(id)), &rivals).await;
        let is_proven =
            || !rivals.iter().any(|rival| rival.thread == 0 && self.pages.answers.borrow().is_untaken(rival));
        if !is_proven() {
            let _ = timeout(PROOF_TIMEOUT, self.self_calls.knock_in_view((id, attr.inode))).await;
        }
        is_proven()
    }
}
