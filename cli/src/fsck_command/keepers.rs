//! Finds the trash entries and snapshots that keep removed files.

use crate::admin_client::{Admin, WRONG_KIND};
use anyhow::{Result, bail};
use fs_client::meta::MetaClient;
use fs_client::meta::znodes::Znodes;
use protocol::coordination::watch::User;
use protocol::snapshot::{self, DESCRIBED_MAX};
use protocol::text::escape;
use protocol::{InodeId, trash};
use std::collections::BTreeMap;

/// So many keepers of one file are named.
const NAMED_MAX: usize = 3;

/// What keeps one file.
#[derive(Default)]
pub(super) struct Keepers {
    named: Vec<String>,
    more: usize,
}

impl Keepers {
    fn add(&mut self, keeper: impl FnOnce() -> String) {
        if self.named.len() < NAMED_MAX { self.named.push(keeper()) } else { self.more += 1 }
    }

    pub(super) fn text(&self) -> String {
        let more = (self.more > 0).then(|| format!("{} more", self.more));
        Vec::from_iter(self.named.iter().cloned().chain(more)).join(", ")
    }
}

type Found = BTreeMap<InodeId, Keepers>;

/// The keepers of those files that have any.
pub(super) async fn find(admin: &Admin, files: &[InodeId]) -> Result<Found> {
    let mut found = Found::new();
    if !files.is_empty() {
        let (addresses, name) = (admin.metadata_addresses().to_vec(), crate::help::session_name());
        let znodes = Znodes::connect_as(admin.endpoint.clone(), addresses, &name).await?;
        let in_trash = in_trash(znodes.session(), files, &mut found).await;
        let in_snapshots = in_snapshots(znodes.session(), files, &mut found).await;
        znodes.close().await;
        in_trash.and(in_snapshots)?;
    }
    Ok(found)
}

/// `files` are sorted.
async fn in_trash(meta: &MetaClient, files: &[InodeId], found: &mut Found) -> Result<()> {
    let mut next = Some(0);
    while let Some(after) = next {
        let (root, action) =
            (User { uid: 0, gids: vec![0] }, trash::Action::List { path: b"/".to_vec(), after });
        let trash::Reply::Entries(entries, last) = meta.trash(trash::Request { user: root, action }).await?
        else {
            bail!(WRONG_KIND)
        };
        for entry in entries.iter().filter(|entry| files.binary_search(&entry.inode).is_ok()) {
            found.entry(entry.inode).or_default().add(|| format!("{} in the trash", escape(&entry.path)));
        }
        next = last;
    }
    Ok(())
}

async fn in_snapshots(meta: &MetaClient, files: &[InodeId], found: &mut Found) -> Result<()> {
    let mut next = Some(0);
    while let Some(after) = next {
        let snapshot::Reply::Snapshots(page) = meta.snapshot(snapshot::Request::List { after }).await? else {
            bail!(WRONG_KIND)
        };
        for (one, inodes) in
            page.items.iter().flat_map(|one| files.chunks(DESCRIBED_MAX).map(move |inodes| (one, inodes)))
        {
            let request = snapshot::Request::Describe { snapshot: one.id, inodes: inodes.to_vec() };
            // It may be unfinished, or deleted by now.
            let Ok(snapshot::Reply::Described(described)) = meta.snapshot(request).await else { continue };
            for file in described.iter().flatten() {
                let Some((_, name)) = &file.link else { continue };
                found.entry(file.attr.inode).or_default().add(|| {
                    let (name, snapshot) = (escape(name.as_bytes()), escape(one.name.as_bytes()));
                    format!("{name} in snapshot {snapshot} of {}", escape(&one.path))
                });
            }
        }
        next = page.next;
    }
    Ok(())
}
