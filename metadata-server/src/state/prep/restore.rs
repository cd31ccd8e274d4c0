//! The transactions that begin a new life of the cluster, on top of the rows of a backup.
//!
//! What data servers hold may be newer than the backup: bytes behind the end of files, truncations that nobody remembers
//! any more, groups that have moved. So every file in chunks is cut at the size that it had, as when the writer that held
//! it died; every member of a group is uncertain, so that the one that holds most leads once all are back; and numbers of
//! inodes and sessions that were handed out after the backup are never handed out again.

use super::{Prep, Result};
use crate::state::layers::View;
use crate::state::record::{Inode, encode};
use crate::state::{access, key};
use protocol::attr::Truncation;
use protocol::identity::Role;
use protocol::map::{DataServerInfo, Generation, PgConfig};
use protocol::{DataServerId, FileKind, InodeId, MapEpoch, PgId, SessionId};
use std::collections::BTreeSet;

/// More pools than were made after any backup: their groups are on the data servers still.
const POOLS_SINCE_BACKUP: u32 = 65_536;
/// The same for disks, which may turn up late.
const DISKS_SINCE_BACKUP: u32 = 100;

impl Prep<'_> {
    /// Begins the generation: the first transaction of all. `raise` makes of a number one that was never used.
    /// Data servers in `lost` are forgotten.
    pub fn begin_generation(
        &mut self,
        number: u64,
        lost: &BTreeSet<DataServerId>,
        raise: impl Fn(u64) -> u64,
    ) -> Result<Generation> {
        let mut counters = self.counters()?;
        counters.next_inode = raise(counters.next_inode);
        counters.next_session = raise(counters.next_session);
        self.put_counters(&counters);
        let last_pool = self.pools()?.into_iter().map(|(id, _)| id.0).max().unwrap_or(0);
        let last_pool = last_pool.max(self.load(&key::system("last_pool"))?.unwrap_or(0));
        let before: Generation = self.load(&key::system("generation"))?.unwrap_or_default();
        // Each generation since the backup has made pools and disks of its own.
        let generations = number.saturating_sub(before.number).max(1) as u32;
        let skipped = POOLS_SINCE_BACKUP.saturating_mul(generations);
        if let Some(mut authority) = access::authority(&self.draft)? {
            let next = &mut authority.next_ids[Role::Data as usize];
            *next = next.saturating_add(DISKS_SINCE_BACKUP.saturating_mul(generations));
            self.draft.put(access::authority_key(), encode(&authority));
        }
        self.draft.put(key::system("last_pool"), encode(&last_pool.saturating_add(skipped)));
        self.draft.delete(crate::state::history::History::key());
        self.end_shutdown();
        let epoch = MapEpoch(raise(self.map_epoch()?.0));
        self.draft.put(key::system("map_epoch"), encode(&epoch));
        let sessions_from = SessionId(counters.next_session);
        let generation = Generation { number, revision: self.revision, sessions_from };
        self.draft.put(key::system("generation"), encode(&generation));
        self.raise_format();
        self.restart_log()?;
        self.forget_tokens()?;
        // Whoever has the backup knows it.
        self.draft.delete(key::system("tickets"));
        // The map changes in any case, as its generation does: no session that ended with the old one has this number.
        self.draft.delete(key::map_blocked(SessionId(0)));
        self.draft.put(key::system("fence"), encode(&MapEpoch(epoch.0 + 1)));
        self.doubt_snapshots()?;
        self.doubt_servers(lost)?;
        self.doubt_groups(lost)?;
        Ok(generation)
    }

    /// No data server is up, and the lost ones are unknown.
    fn doubt_servers(&mut self, lost: &BTreeSet<DataServerId>) -> Result<()> {
        let prefix = [key::MAP, key::MAP_SERVER];
        for (row, _) in self.draft.scan(&prefix, &key::prefix_end(&prefix), usize::MAX)? {
            let Some(mut info) = self.load::<DataServerInfo>(&row)? else { continue };
            let id = DataServerId(key::number_at(&row, 2).unwrap_or_default() as u32);
            if lost.contains(&id) {
                self.draft.delete(row);
                self.draft.delete(key::map_auto_out(id));
                self.draft.put(key::map_removed(id, info.store), bytes::Bytes::new());
            } else {
                info.up = false;
                self.draft.put(row, encode(&info));
            }
        }
        if lost.is_empty() { Ok(()) } else { self.rebuild_crush() }
    }

    /// Nobody knows which member of a group holds most.
    fn doubt_groups(&mut self, lost: &BTreeSet<DataServerId>) -> Result<()> {
        let prefix = [key::PG];
        for (row, _) in self.draft.scan(&prefix, &key::prefix_end(&prefix), usize::MAX)? {
            let Some(id) = key::number_at(&row, 1) else { continue };
            let Some(mut config) = self.load::<PgConfig>(&row)? else { continue };
            // It keeps its last members, whose stores may be taken back.
            if config.in_sync.iter().any(|member| !lost.contains(&member.server)) {
                config.in_sync.retain(|member| !lost.contains(&member.server));
            }
            config.in_sync.iter_mut().for_each(|member| member.uncertain = true);
            config.learners.clear();
            self.forget_absences(PgId::from_u64(id))?;
            (config.primary, config.activated, config.version) = (None, false, self.revision);
            self.draft.put(key::pg(PgId::from_u64(id)), encode(&config));
        }
        Ok(())
    }

    /// Cuts a file in chunks at its size: objects may hold more than the backup knows, under truncations that it does
    /// not know either. Other inodes stay as they are: a file that moves to chunks later begins with a truncation.
    pub fn cut_at_size(&mut self, id: InodeId) -> Result<()> {
        let Some(mut inode) = self.find_inode(id)? else { return Ok(()) };
        if inode.attr.kind != FileKind::File || !inode.chunked {
            return Ok(());
        }
        // Where a session appended without commits, data servers are asked for the size first, and it is cut again then.
        let size = inode.open_end().map_or(inode.attr.size, |_| inode.reach);
        self.cut_uncommitted(&mut inode, size);
        self.put_inode(&inode);
        Ok(())
    }

    /// A rolled-back leader has given a file's number out again, and its objects from `offset` on may be another file's.
    pub(crate) fn disown_objects(&mut self, id: InodeId, offset: u64) -> Result<()> {
        let Some(mut inode) = self.find_inode(id)? else { return Ok(()) };
        self.cut_uncommitted(&mut inode, offset);
        self.put_inode(&inode);
        Ok(())
    }

    /// Forgets a data server of the backup that has not registered since. Its groups look for their data elsewhere.
    pub(crate) fn forget_retired(&mut self, server: DataServerId, asker: Option<&str>) -> Result<()> {
        let generation: Generation = self.load(&key::system("generation"))?.unwrap_or_default();
        let info = self.load::<DataServerInfo>(&key::map_server(server))?;
        let Some(info) = info.filter(|info| info.session < generation.sessions_from) else { return Ok(()) };
        for holder in self.certificates_of(server, asker)? {
            self.set_revoked(&holder.name, true)?;
        }
        self.forget_server(server, &info)
    }

    /// Cuts what lies past `size` and was never counted.
    pub(super) fn cut_uncommitted(&mut self, inode: &mut Inode, size: u64) {
        if inode.is_counted_exactly() {
            inode.exact_at = self.revision;
        }
        self.cut_objects_at(inode, size);
    }

    /// What lies past the committed size, in whatever chunk, is cut before anybody can see it.
    pub(super) fn cut_objects(&mut self, inode: &mut Inode) {
        self.cut_objects_at(inode, inode.attr.size);
    }

    fn cut_objects_at(&mut self, inode: &mut Inode, size: u64) {
        inode.strays = true;
        inode.truncations.retain(|t| t.size < size);
        inode.truncations.push(Truncation { seq: self.revision, size });
        inode.data_revision = self.revision;
        self.schedule_sweep(inode);
    }
}
