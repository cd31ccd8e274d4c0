//! Members that are uncertain only because they were away when a takeover began.
//!
//! Such a member lacks nothing as long as the takeover has not ended: the group orders no operation and answers no read. So if
//! the new primary goes too, the member is certain again.
//!
//! After that it still lacks nothing that was acknowledged, until the group has `min_size` certain members. So a primary
//! that cannot read the last writes may have it *reinstated*, and hand over to it. If the primary goes, the member may ask
//! for that itself.

use super::prep::{group, group_led_by, put_group};
use crate::cluster::Transaction;
use crate::state::{Result, View, encode, key, or_default};
use protocol::failover::Reinstatement;
use protocol::map::PgConfig;
use protocol::{DataServerId, PgId, PoolId};
use serde::{Deserialize, Serialize};

/// The value of [`key::ABSENT`].
#[derive(Debug, Default, Serialize, Deserialize)]
struct Absent {
    /// Of the last configuration of the takeover. Every change but the planner's ends that, a restart of a member too.
    version: u64,
    servers: Vec<DataServerId>,
    /// Those of takeovers that have ended.
    #[serde(deserialize_with = "or_default")]
    earlier: Vec<DataServerId>,
}

/// The planner replaces the configuration `old` by `new`.
pub(super) fn follow_absences(
    txn: &mut dyn Transaction,
    pg: PgId,
    old: &PgConfig,
    new: &mut PgConfig,
) -> Result<()> {
    let Absent { version, mut servers, mut earlier } = absences(txn, pg)?;
    let takes_over = !new.activated && new.interruptions == old.interruptions;
    if version != old.version || !takes_over {
        earlier.append(&mut servers);
    }
    earlier.retain(|server| is_uncertain(old, *server));
    if new.primary.is_none() {
        make_certain(new, &servers);
    } else if takes_over {
        servers.extend(old.certain().map(|member| member.server));
    }
    servers.retain(|server| is_uncertain(new, *server));
    let version = txn.revision();
    keep_absences(txn, pg, &Absent { version, servers, earlier })
}

/// Makes the member certain and begins a takeover. False if it may lack acknowledged writes.
pub(crate) fn reinstate(txn: &mut dyn Transaction, from: DataServerId, asked: Reinstatement) -> Result<bool> {
    let Reinstatement { pg, version, server, .. } = asked;
    let mut config = match group(txn, pg)? {
        Some(config) if (config.primary, config.version, from) == (None, version, server) => config,
        _ => group_led_by(txn, from, pg, version)?,
    };
    let Absent { servers, earlier, .. } = absences(txn, pg)?;
    if !is_uncertain(&config, server) || !(servers.contains(&server) || earlier.contains(&server)) {
        return Ok(false);
    }
    make_certain(&mut config, &[server]);
    config.activated = false;
    put_group(txn, pg, config);
    Ok(true)
}

/// The server may have lost writes.
pub(super) fn forget_absence_of(txn: &mut dyn Transaction, pg: PgId, server: DataServerId) -> Result<()> {
    let mut absent = absences(txn, pg)?;
    absent.servers.retain(|other| *other != server);
    absent.earlier.retain(|other| *other != server);
    keep_absences(txn, pg, &absent)
}

fn absences(txn: &dyn Transaction, pg: PgId) -> Result<Absent> {
    Ok(txn.load(&key::absent(pg))?.unwrap_or_default())
}

fn keep_absences(txn: &mut dyn Transaction, pg: PgId, absent: &Absent) -> Result<()> {
    if absent.servers.is_empty() && absent.earlier.is_empty() {
        return forget_absences(txn, pg);
    }
    txn.put(key::absent(pg), encode(absent));
    txn.raise_format();
    Ok(())
}

/// The pool's groups may take writes without their absent members from now on.
pub(crate) fn forget_absences_in(txn: &mut dyn Transaction, pool: PoolId) -> Result<()> {
    let [first, end] = [0, u32::MAX].map(|seed| key::absent(PgId { pool, seed }));
    txn.draft().scan(&first, &end, usize::MAX)?.into_iter().for_each(|(row, _)| txn.delete(row));
    Ok(())
}

pub(crate) fn forget_absences(txn: &mut dyn Transaction, pg: PgId) -> Result<()> {
    if txn.draft().get(&key::absent(pg))?.is_some() {
        txn.delete(key::absent(pg));
    }
    Ok(())
}

fn is_uncertain(config: &PgConfig, server: DataServerId) -> bool {
    config.in_sync_member(server).is_some_and(|member| member.uncertain)
}

fn make_certain(config: &mut PgConfig, servers: &[DataServerId]) {
    let named = config.in_sync.iter_mut().filter(|member| servers.contains(&member.server));
    named.for_each(|member| member.uncertain = false);
}
