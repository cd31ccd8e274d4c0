//! Members that are uncertain only because they were away when a takeover began.
//!
//! Such a member lacks nothing as long as the takeover has not ended: the group orders no operation and answers no read. So if
//! the new primary goes too, the member is certain again.
//!
//! After that it still lacks nothing that was acknowledged, until the group has `min_size` certain members. So it is also
//! certain again if the primary resigns, as one does that cannot read the last writes.

use super::version::cluster_version;
use super::{Prep, Result};
use crate::state::key;
use crate::state::layers::View;
use crate::state::record::encode;
use protocol::map::{Member, PgConfig};
use protocol::version::ABSENT_MEMBERS;
use protocol::{DataServerId, PgId, PoolId};
use serde::{Deserialize, Serialize};

/// The value of [`key::ABSENT`].
#[derive(Debug, Serialize, Deserialize)]
struct Absent {
    /// Of the last configuration of the takeover. Every change but the planner's ends that, a restart of a member too.
    version: u64,
    servers: Vec<DataServerId>,
}

impl Prep<'_> {
    /// The planner replaces the configuration `old` by `new`.
    pub(super) fn follow_absences(&mut self, pg: PgId, old: &PgConfig, new: &mut PgConfig) -> Result<()> {
        let known = self.load::<Absent>(&key::absent(pg))?;
        let is_doubted = |member: &Member| new.in_sync_member(member.server).is_some_and(|now| now.uncertain);
        let is_interrupted = new.interruptions != old.interruptions;
        let mut servers = match known {
            Some(absent) if absent.version == old.version => absent.servers,
            Some(_) if !is_interrupted && !old.certain().any(is_doubted) => return Ok(()),
            _ => Vec::new(),
        };
        self.forget_absences(pg)?;
        if new.activated || is_interrupted {
            return Ok(());
        }
        if new.primary.is_none() {
            let absent = new.in_sync.iter_mut().filter(|member| servers.contains(&member.server));
            absent.for_each(|member| member.uncertain = false);
            return Ok(());
        }
        let is_doubted =
            |server: &DataServerId| new.in_sync_member(*server).is_some_and(|member| member.uncertain);
        servers.extend(old.certain().map(|member| member.server));
        servers.retain(is_doubted);
        if !servers.is_empty() && cluster_version(&self.draft)? >= ABSENT_MEMBERS {
            self.draft.put(key::absent(pg), encode(&Absent { version: self.revision, servers }));
            self.raise_format();
        }
        Ok(())
    }

    /// The primary resigns: makes the absent members certain, so that one of them can lead.
    pub(super) fn recall_absent(&self, pg: PgId, config: &mut PgConfig) -> Result<()> {
        let servers = self.load::<Absent>(&key::absent(pg))?.map_or_else(Vec::new, |absent| absent.servers);
        let absent = config.in_sync.iter_mut().filter(|member| servers.contains(&member.server));
        absent.for_each(|member| member.uncertain = false);
        Ok(())
    }

    /// The pool's groups may take writes without their absent members from now on.
    pub(super) fn forget_absences_in(&mut self, pool: PoolId) -> Result<()> {
        let [first, end] = [0, u32::MAX].map(|seed| key::absent(PgId { pool, seed }));
        self.draft.scan(&first, &end, usize::MAX)?.into_iter().for_each(|(row, _)| self.draft.delete(row));
        Ok(())
    }

    pub(super) fn forget_absences(&mut self, pg: PgId) -> Result<()> {
        if self.draft.get(&key::absent(pg))?.is_some() {
            self.draft.delete(key::absent(pg));
        }
        Ok(())
    }
}
