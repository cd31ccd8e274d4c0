//! Members that are uncertain only because they were away when a takeover began.
//!
//! Such a member lacks nothing as long as the takeover has not ended: the group orders no operation and answers no read. So if
//! the new primary goes too, the member is certain again.

use super::version::cluster_version;
use super::{Prep, Result};
use crate::state::key;
use crate::state::layers::View;
use crate::state::record::encode;
use protocol::map::PgConfig;
use protocol::version::ABSENT_MEMBERS;
use protocol::{DataServerId, PgId};
use serde::{Deserialize, Serialize};

/// The value of [`key::ABSENT`].
#[derive(Debug, Serialize, Deserialize)]
struct Absent {
    /// Of the configuration that it holds for. Every change but the planner's ends it, a restart of a member too.
    version: u64,
    servers: Vec<DataServerId>,
}

impl Prep<'_> {
    /// The planner replaces the configuration `old` by `new`.
    pub(super) fn follow_absences(&mut self, pg: PgId, old: &PgConfig, new: &mut PgConfig) -> Result<()> {
        let known = self.load::<Absent>(&key::absent(pg))?.filter(|absent| absent.version == old.version);
        let mut servers = known.map_or_else(Vec::new, |absent| absent.servers);
        self.forget_absences(pg)?;
        if new.activated || new.interruptions != old.interruptions {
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

    pub(super) fn forget_absences(&mut self, pg: PgId) -> Result<()> {
        if self.draft.get(&key::absent(pg))?.is_some() {
            self.draft.delete(key::absent(pg));
        }
        Ok(())
    }
}
