//! The backup that is restored.

use crate::machine::state::Server;
use crate::plan::{Facts, Plan, action, timestamp};
use metadata_server::backup::inventory::Inventory;
use metadata_server::backup::restore::{Home, Restore};
use metadata_server::backup::succession::Succession;
use protocol::MetadataServerId;
use protocol::access::{AuthorityPem, machine_of};
use protocol::identity::{ClusterId, PeerIdentity};
use protocol::text::{escape, escape_path};
use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

/// Numbers of metadata servers that may have been given out since the backup.
const IDS_SINCE_BACKUP: u32 = 100;

pub(super) struct Backup<'a> {
    pub(super) file: &'a Path,
    pub(super) inventory: &'a Inventory,
    pub(super) authority: &'a AuthorityPem,
    pub(super) cluster: ClusterId,
    /// The machines that are lost for good.
    lost: &'a [String],
}

impl<'a> Backup<'a> {
    /// Reads it whole. It has to know the `lost` machines.
    pub(super) fn open(facts: &'a Facts, file: &'a Path, flags: &'a super::Flags) -> Plan<Self> {
        let (inventory, lost) = (facts.inventory(file, &flags.keys)?, &flags.lost[..]);
        let authority = inventory
            .authority
            .as_ref()
            .ok_or("the backup is from before machines could join; see 'zabfs metadata restore'")?;
        Ok(Self {
            file,
            inventory,
            authority,
            cluster: PeerIdentity::from_pem(&authority.certificate)?.cluster,
            lost,
        })
    }

    /// Refuses a backup of another cluster than `own`, or one that does not know a lost machine.
    pub(super) fn check(&self, own: Option<&str>) -> Plan {
        if let Some(own) = own.filter(|own| self.cluster.to_string() != *own) {
            fail!(
                "the backup is of cluster {}, and this machine of {own}; after 'zabfs leave --force' it can restore any",
                self.cluster
            );
        }
        match self.lost.iter().find(|name| !self.inventory.machines.contains(*name)) {
            Some(name) => fail!("the backup knows no machine '{}'; nothing was restored", escape(name)),
            None => Ok(()),
        }
    }

    /// A number that no metadata server has had.
    pub(super) fn unused_id(&self) -> u32 {
        self.inventory.next_metadata_id + IDS_SINCE_BACKUP
    }

    /// The hosts whose data servers the restored cluster waits for. One that was marked out would take along what only it has.
    pub(super) fn awaited(&self) -> BTreeSet<String> {
        self.inventory.hosts.values().filter(|host| !self.lost.contains(host)).cloned().collect()
    }

    /// Makes `server` the only voter of a new generation. `succession` has what only this machine knows.
    pub(super) fn write_to(&self, facts: &Facts, server: &Server, mut succession: Succession) -> Plan {
        let is_lost = |name: &&String| self.lost.iter().any(|machine| machine_of(name) == Some(machine));
        succession.revoked.extend(self.inventory.certificates.iter().filter(is_lost).cloned());
        (succession.awaited, succession.reprieve_s) = (self.awaited(), Succession::REPRIEVE_S);
        let restore = Restore {
            file: self.file.to_owned(),
            cluster: self.cluster,
            homes: [(MetadataServerId(server.id), Home { dir: server.dir.clone(), address: server.listen })]
                .into(),
            lost: self
                .inventory
                .hosts
                .iter()
                .filter(|(_, host)| self.lost.contains(host))
                .map(|(id, _)| *id)
                .collect(),
            replace: true,
            now: timestamp(facts.now()?),
        };
        let seen = succession.seen;
        let made = facts.once(action::restore(restore, succession))?;
        let taken = humantime::format_rfc3339_seconds(
            UNIX_EPOCH + Duration::from_secs(made.backup.head.taken.seconds.unsigned_abs()),
        );
        facts.done(format_args!(
            "Restored the metadata of {taken}: {}. This is generation {}.",
            made.backup, made.generation.number
        ))?;
        made.set_aside.iter().try_for_each(|dir| {
            facts.done(format_args!("What this server had before is in {}.", escape_path(dir)))
        })?;
        made.reprieve_advice().map_or(Ok(()), |advice| facts.done(advice))?;
        if made.backup.head.generation < seen.generation {
            facts.warn(
                "the cluster has run from another restore since this backup. Files may have lost bytes if they were changed then, or \
                 if it ran for over a day; check them with 'zabfs fsck'",
            )?;
        }
        Ok(())
    }
}
