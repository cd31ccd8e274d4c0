//! The backup that is restored.

use crate::machine::Server;
use crate::metadata_backup_command::{REPRIEVE_S, describe, describe_reprieve, now};
use anyhow::{Context as _, bail};
use metadata_server::backup::inventory::Inventory;
use metadata_server::backup::restore::{Home, Restore};
use metadata_server::backup::succession::Succession;
use protocol::MetadataServerId;
use protocol::access::machine_of;
use protocol::identity::Authority;
use protocol::text::{escape, escape_path};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

pub(super) struct Backup {
    pub(super) file: PathBuf,
    pub(super) inventory: Inventory,
    pub(super) authority: Authority,
    pub(super) succession: Succession,
}

impl Backup {
    /// Reads it whole. It has to be of `cluster`, and to know the `lost` machines.
    pub(super) fn open(file: &Path, cluster: Option<&str>, lost: &[String]) -> anyhow::Result<Self> {
        let (inventory, mut succession) = (Inventory::of(file)?, Succession::default());
        let pem = inventory
            .authority
            .as_ref()
            .context("the backup is from before machines could join; see 'zabfs metadata restore'")?;
        let authority = Authority::import(pem)?;
        if let Some(own) = cluster.filter(|own| authority.cluster().to_string() != *own) {
            bail!(
                "the backup is of cluster {}, and this machine of {own}; after 'zabfs leave --force' it can restore any",
                authority.cluster()
            );
        }
        if let Some(name) = lost.iter().find(|name| !inventory.machines.contains(*name)) {
            bail!("the backup knows no machine '{}'; nothing was restored", escape(name));
        }
        let is_lost = |name: &&String| lost.iter().any(|machine| machine_of(name) == Some(machine));
        succession.revoked = inventory.certificates.iter().filter(is_lost).cloned().collect();
        // A data server that is marked out now would take along what only it has.
        succession.awaited = inventory.hosts.values().filter(|host| !lost.contains(host)).cloned().collect();
        succession.reprieve_s = REPRIEVE_S;
        Ok(Self { file: file.to_owned(), inventory, authority, succession })
    }

    /// Makes `server` the only voter of a new generation.
    pub(super) fn write_to(&self, server: &Server, lost: &[String]) -> anyhow::Result<()> {
        let restore = Restore {
            file: self.file.clone(),
            cluster: self.authority.cluster(),
            homes: [(MetadataServerId(server.id), Home { dir: server.dir.clone(), address: server.listen })]
                .into(),
            lost: self
                .inventory
                .hosts
                .iter()
                .filter(|(_, host)| lost.contains(host))
                .map(|(id, _)| *id)
                .collect(),
            replace: true,
            now: now(),
        };
        let made = restore.run_as(self.succession.clone())?;
        let taken = UNIX_EPOCH + Duration::from_secs(made.backup.head.taken.seconds.unsigned_abs());
        println!(
            "Restored the metadata of {}: {}. This is generation {}.",
            humantime::format_rfc3339_seconds(taken),
            describe(&made.backup),
            made.generation.number
        );
        made.set_aside
            .iter()
            .for_each(|dir| println!("What this server had before is in {}.", escape_path(dir)));
        if self.succession.reprieve_s > 0 {
            describe_reprieve(&made.backup);
        }
        if made.backup.head.generation < self.succession.seen.generation {
            eprintln!(
                "zabfs: warning: the cluster has run from another restore since this backup. Files may have lost bytes if they \
                 were changed then, or if it ran for over a day; check them with 'zabfs fsck'"
            );
        }
        Ok(())
    }
}
