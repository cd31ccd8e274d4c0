//! What is cached of one inode.

use super::listing::Listing;
use super::xattrs::CachedXattrs;
use protocol::lease::Parts;
use protocol::{Attr, EntryName, FileView, InodeId, Layout, MapEpoch};
use std::num::NonZeroU64;
use std::time::Duration;

/// Estimated bytes of an entry's place in the map, and of a link in its vector and in the index.
const ENTRY_OVERHEAD: usize = 64;
const LINK_OVERHEAD: usize = 184;
const _: () = assert!(size_of::<Entry>() <= 256, "the allocator's next size is a quarter larger");

#[derive(Default)]
pub(super) struct Entry {
    /// Of its newest grant.
    pub(super) number: u64,
    pub(super) body: Option<Body>,
    pub(super) name: NameLease,
    /// The names that the kernel may know it by.
    pub(super) links: Vec<Link>,
    /// The kernel may have pages of it that somebody uses.
    pub(super) has_pages: bool,
    /// The body's tenure when the file was last closed with current pages.
    pub(super) kept_pages: Option<NonZeroU64>,
    /// Until when the kernel may use its attributes, and one of its links; zero if it has none.
    pub(super) attr_until: Duration,
    pub(super) name_until: Duration,
    /// Recalls that are being carried out.
    pub(super) recalls: u32,
    /// It was used since eviction last came by.
    pub(super) is_used: bool,
}

/// The name part of a lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum NameLease {
    #[default]
    None,
    Held,
    /// Not served any more, and not released until the kernel has dropped the links.
    Withdrawn,
}

pub(super) struct Link {
    pub(super) parent: InodeId,
    pub(super) name: EntryName,
    pub(super) cookie: u64,
    /// In whole seconds, until when a call may be using it that has looked it up; zero if none has.
    pub(super) found_until: u64,
}

/// What the body part of a lease covers.
pub(super) struct Body {
    pub(super) attr: Attr,
    pub(super) data_revision: u64,
    pub(super) parent: InodeId,
    pub(super) map_epoch: MapEpoch,
    /// Equal numbers mean that nobody, this session included, has changed the inode in between.
    pub(super) tenure: u64,
    /// The low bits of the first tenure since another session may have changed it. Its user looks every second.
    pub(super) since: u32,
    pub(super) view: Option<Box<FileView>>,
    /// Whether it is known to have no extended attributes.
    pub(super) lacks_xattrs: bool,
    pub(super) xattrs: Option<Box<CachedXattrs>>,
    pub(super) listing: Option<Box<Listing>>,
}

impl Entry {
    pub(super) fn bytes(&self) -> usize {
        let links: usize = self.links.iter().map(|link| LINK_OVERHEAD + 2 * link.name.as_bytes().len()).sum();
        let view = self.body.as_ref().and_then(|body| body.view.as_deref()).map_or(0, |view| {
            let inline = if let Layout::Inline(bytes) = &view.layout { bytes.len() } else { 0 };
            size_of::<FileView>() + ENTRY_OVERHEAD + inline
        });
        let listing = self.body.as_ref().and_then(|body| body.listing.as_deref()).map_or(0, Listing::bytes);
        let xattrs =
            self.body.as_ref().and_then(|body| body.xattrs.as_deref()).map_or(0, |xattrs| xattrs.bytes);
        size_of::<Self>() + ENTRY_OVERHEAD + links + view + listing + xattrs
    }

    pub(super) fn is_in_kernel(&self, now: Duration) -> bool {
        now < self.attr_until.max(self.named_until())
    }

    /// Until when the kernel may use one of its links, with or without a timeout.
    pub(super) fn named_until(&self) -> Duration {
        self.links
            .iter()
            .map(|link| Duration::from_secs(link.found_until))
            .fold(self.name_until, Duration::max)
    }

    /// The parts that this session or its kernel rely on.
    pub(super) fn parts(&self, now: Duration) -> Parts {
        Parts::NAME.only_if(self.name != NameLease::None)
            | Parts::BODY.only_if(self.body.is_some() || now < self.attr_until)
            | Parts::PAGES.only_if(self.has_pages)
    }
}
