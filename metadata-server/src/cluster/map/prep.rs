//! The cluster map: data servers come and go, placement groups change configuration.

use super::absence::{follow_absences, forget_absence_of, forget_absences};
use super::stand_in::{self, follow_older_copy};
use crate::cluster::pools::PG_NUM_MAX;
use crate::cluster::{Transaction, placement};
use crate::state::{Result, Session, View, encode, history, key};
use protocol::history::store::has_passed;
use protocol::map::{DataServerInfo, Generation, Member, PgChange, PgConfig, Pool, WEIGHT_ONE};
use protocol::meta::{DataServerRegistration, FAILURE_BYTES_MAX, FullRatios, MetaError};
use protocol::ticket::TicketSecret;
use protocol::{DataServerId, PgId, Revision, SessionId};

/// A decision of the planner: valid only if the group is still at this version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PgUpdate {
    /// The group.
    pub pg: PgId,
    /// Version that the decision is based on; 0 for a group without a configuration.
    pub based_on: u64,
    /// The new configuration; its version is set by the transaction.
    pub config: PgConfig,
}

/// The length of a full [`DataServerRegistration::starts`].
const STARTS_KEPT: u64 = 64;

/// A data server's start, with its new session.
pub struct Registration<'a> {
    /// The server.
    pub server: DataServerId,
    /// Its session.
    pub session: SessionId,
    /// What it said.
    pub said: &'a DataServerRegistration,
}

/// When data servers count as full.
pub(crate) fn set_full_ratios(txn: &mut dyn Transaction, ratios: FullRatios) -> Result<()> {
    if !(1..=ratios.full).contains(&ratios.nearfull) || ratios.full > FullRatios::ONE {
        let why = "0 < nearfull_ratio <= full_ratio <= 1 must hold".to_owned();
        return Err(MetaError::Refused(why).into());
    }
    txn.put(key::system("full_ratios"), encode(&ratios));
    Ok(())
}

/// Makes the secret of this cluster's tickets, unless there is one.
pub(crate) fn begin_tickets(txn: &mut dyn Transaction, secret: TicketSecret) -> Result<()> {
    if txn.draft().get(&key::system("tickets"))?.is_none() {
        txn.put(key::system("tickets"), encode(&secret));
    }
    Ok(())
}

/// A data server is up. Its places in groups are kept if its store is the same; after an unclean stop it is
/// uncertain in all of them. Its previous session ends.
pub fn register(txn: &mut dyn Transaction, registration: &Registration<'_>) -> Result<()> {
    let Registration { server, session, said } = *registration;
    if txn.draft().get(&key::map_removed(server, said.store))?.is_some() {
        return Err(MetaError::Refused(format!(
            "data server {server} with the store {:x} was removed from the cluster or declared lost. Keep it \
             while any data is lost: 'zabfs disk add MOUNTPOINT --take-back' uses it again, or 'zabfs data take-back {server}' in \
             a cluster that was set up by hand. Otherwise start the server with an empty directory",
            said.store
        ))
        .into());
    }
    let old: Option<DataServerInfo> = txn.load(&key::map_server(server))?;
    if old.is_none() && txn.draft().get(&key::map_start(server))?.is_none() {
        check_lineage(txn, said)?;
    }
    if let Some(old) = &old
        && old.session != session
        && txn.load::<Session>(&key::session(old.session))?.is_some()
    {
        txn.end_session(old.session, true)?;
    }
    let auto_out = txn.draft().get(&key::map_auto_out(server))?.is_some();
    txn.delete(key::map_auto_out(server));
    let reweight = match &old {
        Some(old) if !auto_out => old.reweight,
        _ => WEIGHT_ONE,
    };
    let info = DataServerInfo {
        address: said.address,
        host: said.host.clone(),
        up: true,
        session,
        store: said.store,
        incarnation: said.incarnation,
        crush_weight: weight_at_start(old.as_ref().map(|old| old.crush_weight), said.capacity),
        reweight,
        failure: None,
    };
    let place = |i: &DataServerInfo| (i.host.clone(), i.crush_weight, i.reweight == 0);
    let placement_changed = old.as_ref().is_none_or(|old| place(old) != place(&info));
    txn.put(key::map_server(server), encode(&info));
    if placement_changed {
        placement::place_server(
            txn,
            server,
            Some(&info),
            old.as_ref().is_some_and(|old| old.host != info.host),
        )?;
        placement::rebuild_crush(txn)?;
    }
    let old = old.filter(|old| old.store == said.store);
    let missed = follow_start(txn, server, said)?.filter(|_| old.is_some());
    let is_copy = missed.is_some();
    if let Some(old) = &old {
        // A store remembers only its last starts.
        let remembers = said.incarnation < old.incarnation.saturating_add(STARTS_KEPT);
        follow_older_copy(txn, server, said, missed.filter(|_| remembers))?;
    }
    if is_copy {
        tracing::warn!(
            "data server {server} starts from an older copy of its store, and is brought up to date"
        );
    }
    // A disk that failed has told once what it lost, and not which: the server cannot know.
    let has_failed = old.is_some_and(|old| old.failure.is_some());
    let said = &DataServerRegistration { clean: said.clean && !has_failed && !is_copy, ..said.clone() };
    for (pg, mut config) in all_groups(txn)? {
        if rejoin(&mut config, server, said, is_copy) {
            if !said.clean {
                forget_absence_of(txn, pg, server)?;
            }
            put_group(txn, pg, config);
        }
    }
    Ok(())
}

/// Remembers this start. Returns the one that was remembered before, if its store does not know that.
fn follow_start(
    txn: &mut dyn Transaction,
    server: DataServerId,
    said: &DataServerRegistration,
) -> Result<Option<u64>> {
    let before: Option<u64> = txn.load(&key::map_start(server))?;
    if let Some(start) = said.starts.last() {
        txn.put(key::map_start(server), encode(start));
    }
    Ok(before.filter(|before| !has_passed(&said.starts, *before)))
}

/// Within one life of a cluster, a store that holds data has registered before. One that never did, with a new cluster, belongs to a
/// life whose metadata was lost: others would take its place here, and it would be told to delete what it holds.
fn check_lineage(txn: &dyn Transaction, said: &DataServerRegistration) -> Result<()> {
    let holds_data = said.positions.iter().any(|(_, held)| held.at.version > 0);
    let generation: Generation = txn.load(&key::system("generation"))?.unwrap_or_default();
    if !holds_data || generation.number > 0 {
        return Ok(());
    }
    let prefix = [key::MAP, key::MAP_SERVER];
    for (row, _) in txn.draft().scan(&prefix, &key::prefix_end(&prefix), usize::MAX)? {
        if txn.load::<DataServerInfo>(&row)?.is_some_and(|info| info.store == said.store) {
            return Ok(());
        }
    }
    Err(MetaError::Behind { revision: Revision(txn.revision()) }.into())
}

/// A data server's session ended.
pub(crate) fn mark_down(txn: &mut dyn Transaction, server: DataServerId, session: SessionId) -> Result<()> {
    let Some(mut info) = txn.load::<DataServerInfo>(&key::map_server(server))? else { return Ok(()) };
    if info.session == session {
        info.up = false;
        txn.put(key::map_server(server), encode(&info));
    }
    Ok(())
}

/// A data server ends its session: because it cannot go on, if it says why.
pub fn leave(
    txn: &mut dyn Transaction,
    server: DataServerId,
    session: SessionId,
    why: Option<&str>,
) -> Result<()> {
    txn.end_session(session, false)?;
    // Whether one that was stopped lost anything it says itself when it comes back.
    why.map_or(Ok(()), |why| note_failure(txn, server, why, |info| info.session == session))
}

/// Keeps why a server cannot work until it registers again, unless another start of it than the one that `is_meant` has.
pub(crate) fn note_failure(
    txn: &mut dyn Transaction,
    server: DataServerId,
    why: &str,
    is_meant: impl FnOnce(&DataServerInfo) -> bool,
) -> Result<()> {
    if let Some(mut info) = txn.load::<DataServerInfo>(&key::map_server(server))?.filter(is_meant) {
        info.failure = Some(why[..why.floor_char_boundary(FAILURE_BYTES_MAX)].to_owned());
        txn.put(key::map_server(server), encode(&info));
    }
    Ok(())
}

/// Takes a server out of placement or back in. `automatic` decisions end when the server returns.
pub fn set_in(
    txn: &mut dyn Transaction,
    server: DataServerId,
    in_cluster: bool,
    automatic: bool,
) -> Result<()> {
    let Some(mut info) = txn.load::<DataServerInfo>(&key::map_server(server))? else {
        return Err(MetaError::Refused(format!("there is no data server {server}")).into());
    };
    if automatic && !in_cluster && info.up {
        // It came back while this was being decided.
        return Ok(());
    }
    info.reweight = if in_cluster { WEIGHT_ONE } else { 0 };
    txn.put(key::map_server(server), encode(&info));
    match automatic && !in_cluster {
        true => txn.put(key::map_auto_out(server), bytes::Bytes::new()),
        false => txn.delete(key::map_auto_out(server)),
    }
    placement::rebuild_crush(txn)
}

/// Forgets a server that no group needs. Its store is remembered, so that it does not come back with what it
/// held then.
pub fn remove_server(txn: &mut dyn Transaction, server: DataServerId) -> Result<()> {
    let Some(info) = txn.load::<DataServerInfo>(&key::map_server(server))? else {
        let removed = [&[key::MAP, key::MAP_REMOVED], &u64::from(server.0).to_be_bytes()[..]].concat();
        if !txn.draft().scan(&removed, &key::prefix_end(&removed), 1)?.is_empty() {
            // Asked again, as a leader ended before it could say that this was done.
            return Ok(());
        }
        return Err(MetaError::Refused(format!("there is no data server {server}")).into());
    };
    if info.up && info.reweight > 0 {
        let why = format!("data server {server} is up and in: 'zabfs data drain {server}' empties it first");
        return Err(MetaError::Refused(why).into());
    }
    let groups = all_groups(txn)?;
    let member = |c: &&PgConfig| c.member(server).is_some();
    let only = |c: &&PgConfig| {
        c.in_sync_member(server).is_some() && !c.certain().any(|member| member.server != server)
    };
    let held = groups.iter().map(|(_, c)| c).filter(member).count();
    if held > 0 {
        let only = groups.iter().map(|(_, c)| c).filter(only).count();
        return Err(MetaError::Refused(format!(
            "data server {server} still belongs to {held} placement groups, and {only} of them have no other \
             complete copy: 'zabfs data drain {server}' empties it, 'zabfs recovery wait' waits for the others"
        ))
        .into());
    }
    if info.up {
        txn.end_session(info.session, true)?;
    }
    forget_server(txn, server, &info)
}

pub(crate) fn forget_server(
    txn: &mut dyn Transaction,
    server: DataServerId,
    info: &DataServerInfo,
) -> Result<()> {
    txn.delete(key::map_server(server));
    txn.delete(key::map_auto_out(server));
    txn.delete(key::map_class(server));
    txn.delete(key::map_start(server));
    txn.delete(history::acceptance_key(server));
    txn.delete(stand_in::older_key(server));
    txn.put(key::map_removed(server, info.store), bytes::Bytes::new());
    placement::place_server(txn, server, None, false)?;
    placement::rebuild_crush(txn)
}

/// Carries out the planner's decisions, except those that came too late. Says how many it carried out.
pub fn update_groups(txn: &mut dyn Transaction, updates: &[PgUpdate]) -> Result<usize> {
    let mut done = 0;
    for update in updates {
        let old = group(txn, update.pg)?.unwrap_or_default();
        // A pool may have gone while the plan was made, and its groups must not come back.
        let has_pool = txn.load::<Pool>(&key::map_pool(update.pg.pool))?.is_some();
        if old.version == update.based_on && has_pool {
            let mut config = update.config.clone();
            follow_absences(txn, update.pg, &old, &mut config)?;
            put_group(txn, update.pg, config);
            done += 1;
        }
    }
    Ok(done)
}

/// The configuration, if it has that version and that primary.
pub(super) fn group_led_by(
    txn: &dyn Transaction,
    from: DataServerId,
    pg: PgId,
    version: u64,
) -> Result<PgConfig> {
    let config = group(txn, pg)?.unwrap_or_default();
    if config.version != version {
        return Err(MetaError::PgChanged { version: config.version }.into());
    }
    if config.primary != Some(from) {
        return Err(MetaError::Refused(format!("server {from} is not the primary of group {pg}")).into());
    }
    Ok(config)
}

/// Carries out a primary's wish, by compare-and-set.
pub fn change_group(
    txn: &mut dyn Transaction,
    from: DataServerId,
    pg: PgId,
    version: u64,
    change: &PgChange,
) -> Result<()> {
    let mut config = group_led_by(txn, from, pg, version)?;
    let pool: Option<Pool> = txn.load(&key::map_pool(pg.pool))?;
    let min_size = pool.map_or(1, |p| p.min_size) as usize;
    if *change == PgChange::Resign {
        resign(txn, &mut config, from)?;
    } else if let PgChange::Split { pg_num, holders } = change {
        split(txn, pg, &mut config, *pg_num, holders)?;
    } else {
        apply_change(&mut config, from, change, min_size)
            .map_err(|why| MetaError::Refused(format!("group {pg}: {why}")))?;
    }
    if config.activated && config.certain().count() >= min_size {
        forget_absences(txn, pg)?;
    }
    put_group(txn, pg, config);
    Ok(())
}

/// The group's objects are shared out: the child comes into being with the same members. The pool has at least that
/// many groups then, also one that a backup restored as it was before.
fn split(
    txn: &mut dyn Transaction,
    pg: PgId,
    config: &mut PgConfig,
    pg_num: u32,
    holders: &[DataServerId],
) -> Result<()> {
    let Some(mut pool) = txn.load::<Pool>(&key::map_pool(pg.pool))? else {
        return Err(MetaError::Refused(format!("the pool of group {pg} does not exist")).into());
    };
    let from = config.pg_num;
    let Some(child) = config.divide(pg.seed, pg_num, holders).filter(|_| pg_num <= PG_NUM_MAX) else {
        let why = format!("group {pg} is at {from} groups and cannot be split for {pg_num}");
        return Err(MetaError::Refused(why).into());
    };
    if pg_num > pool.pg_num {
        pool.pg_num = pg_num;
        txn.put(key::map_pool(pg.pool), encode(&pool));
    }
    let Some((seed, child)) = child else { return Ok(()) };
    let child_pg = PgId { pool: pg.pool, seed };
    if group(txn, child_pg)?.is_some() {
        let why = format!("group {child_pg} exists, group {pg} cannot be split into it");
        return Err(MetaError::Refused(why).into());
    }
    put_group(txn, child_pg, child);
    Ok(())
}

/// Another certain member that is up becomes primary.
fn resign(txn: &dyn Transaction, config: &mut PgConfig, from: DataServerId) -> Result<()> {
    for member in config.deputies(from).copied().collect::<Vec<_>>() {
        let info: Option<DataServerInfo> = txn.load(&key::map_server(member.server))?;
        if info.is_some_and(|i| i.up && (i.store, i.incarnation) == (member.store, member.incarnation)) {
            config.primary = Some(member.server);
            config.activated = false;
            return Ok(());
        }
    }
    Err(MetaError::Refused(format!("no other member can replace server {from}")).into())
}

pub(crate) fn all_groups(txn: &dyn Transaction) -> Result<Vec<(PgId, PgConfig)>> {
    let prefix = [key::PG];
    let mut groups = Vec::new();
    for (key, _) in txn.draft().scan(&prefix, &key::prefix_end(&prefix), usize::MAX)? {
        if let (Some(id), Some(config)) = (key::number_at(&key, 1), txn.load(&key)?) {
            groups.push((PgId::from_u64(id), config));
        }
    }
    Ok(groups)
}

pub(super) fn group(txn: &dyn Transaction, pg: PgId) -> Result<Option<PgConfig>> {
    txn.load(&key::pg(pg))
}

pub(super) fn put_group(txn: &mut dyn Transaction, pg: PgId, mut config: PgConfig) {
    config.version = txn.revision();
    txn.put(key::pg(pg), encode(&config));
}

/// 1.0 per TiB as in Ceph, between a thousandth (so that tiny test servers count) and 100.
fn crush_weight(capacity: u64) -> u32 {
    let weight = (u128::from(capacity) * u128::from(WEIGHT_ONE)) >> 40;
    (weight as u64).clamp(u64::from(WEIGHT_ONE) / 1000, u64::from(WEIGHT_ONE) * 100) as u32
}

/// A capacity that is what the file system has free differs from start to start. Up to a tenth that moves no data.
fn weight_at_start(old: Option<u32>, capacity: u64) -> u32 {
    let new = crush_weight(capacity);
    old.filter(|old| old.abs_diff(new) <= old / 10).unwrap_or(new)
}

/// Updates a server's place after its start. `true` if the configuration changed. An older copy of a store counts its starts anew.
fn rejoin(config: &mut PgConfig, server: DataServerId, said: &DataServerRegistration, is_copy: bool) -> bool {
    let mut changed = false;
    let same = |m: &Member| {
        m.server == server && m.store == said.store && (m.incarnation != said.incarnation || is_copy)
    };
    for member in config.in_sync.iter_mut().filter(|m| same(m)) {
        member.incarnation = said.incarnation;
        member.uncertain |= !said.clean;
        changed = true;
    }
    for member in config.learners.iter_mut().filter(|m| same(m)) {
        member.incarnation = said.incarnation;
        changed = true;
    }
    // Whatever the earlier start of this server prepared as primary has to be completed first, and not by one that
    // may have lost some of it.
    if changed && config.primary == Some(server) {
        config.activated = false;
        if config.in_sync_member(server).is_none_or(|member| member.uncertain) {
            config.primary = None;
        }
    }
    changed
}

fn apply_change(
    config: &mut PgConfig,
    from: DataServerId,
    change: &PgChange,
    min_size: usize,
) -> std::result::Result<(), String> {
    match change {
        PgChange::Activate => {
            if !config.certain().any(|member| member.server == from) {
                return Err(format!("server {from} is no certain member and cannot serve"));
            }
            config.activated = true;
        }
        PgChange::Resign => return Err("who takes over is not decided here".into()),
        PgChange::Split { .. } => return Err("two groups are not decided here".into()),
        PgChange::Drop(server) => {
            if *server == from {
                return Err("a primary cannot drop itself".into());
            }
            let remaining = config.certain().filter(|m| m.server != *server).count();
            let counts = config.in_sync_member(*server).is_some();
            if counts && remaining < min_size {
                return Err(format!("without server {server} fewer than {min_size} members would remain"));
            }
            config.in_sync.retain(|m| m.server != *server);
            config.learners.retain(|m| m.server != *server);
        }
        PgChange::Promote(learner) => {
            let Some(at) = config.learners.iter().position(|m| m == learner) else {
                return Err(format!("server {} is not a learner with that start", learner.server));
            };
            let member = config.learners.remove(at);
            config.in_sync.push(Member { uncertain: false, ..member });
        }
        PgChange::MakeCertain(member) => {
            let found = config.in_sync.iter_mut().find(|m| m.server == member.server);
            match found {
                Some(own) if own.incarnation == member.incarnation && own.store == member.store => {
                    own.uncertain = false;
                }
                _ => return Err(format!("server {} is not a member with that start", member.server)),
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::StoreUuid;

    fn member(server: u32, uncertain: bool) -> Member {
        Member {
            server: DataServerId(server),
            store: StoreUuid(u128::from(server)),
            incarnation: 1,
            uncertain,
        }
    }

    fn group() -> PgConfig {
        let in_sync = (1..=3).map(|server| member(server, false)).collect();
        let primary = Some(DataServerId(1));
        PgConfig { version: 1, primary, in_sync, activated: true, pg_num: 4, ..PgConfig::default() }
    }

    fn start(server: u32, incarnation: u64, clean: bool) -> DataServerRegistration {
        DataServerRegistration {
            store: StoreUuid(u128::from(server)),
            incarnation,
            clean,
            address: "127.0.0.1:1".parse().expect("an address"),
            host: "h".into(),
            capacity: 0,
            timeout_ms: 1000,
            starts: Vec::new(),
            positions: vec![],
        }
    }

    #[test]
    fn a_primary_that_may_have_lost_something_is_none_any_more() {
        let mut config = group();
        assert!(!rejoin(&mut config, DataServerId(1), &start(1, 1, false), false), "the same start again");
        assert!(rejoin(&mut config, DataServerId(1), &start(1, 2, false), false));
        assert_eq!((config.primary, config.activated), (None, false));
        assert_eq!(config.certain().count(), 2, "it keeps its place");
        assert!(apply_change(&mut config, DataServerId(1), &PgChange::Activate, 2).is_err());

        let mut config = group();
        assert!(rejoin(&mut config, DataServerId(1), &start(1, 2, true), false));
        assert_eq!((config.primary, config.activated), (Some(DataServerId(1)), false), "nothing was lost");
        assert_eq!(apply_change(&mut config, DataServerId(1), &PgChange::Activate, 2), Ok(()));
    }

    #[test]
    fn a_server_with_another_store_does_not_come_back_to_its_place() {
        let mut config = group();
        let wiped = DataServerRegistration { store: StoreUuid(9), ..start(2, 2, true) };
        assert!(!rejoin(&mut config, DataServerId(2), &wiped, false));
        assert_eq!(config.in_sync[1], member(2, false), "it is the old start's until the planner looks");
    }

    #[test]
    fn a_group_keeps_enough_members_that_know_everything() {
        let mut config = group();
        let drop = |server| PgChange::Drop(DataServerId(server));
        assert!(apply_change(&mut config, DataServerId(1), &drop(1), 2).is_err(), "not itself");
        assert_eq!(apply_change(&mut config, DataServerId(1), &drop(3), 2), Ok(()));
        assert!(apply_change(&mut config, DataServerId(1), &drop(2), 2).is_err());
        let learner = member(4, false);
        assert!(apply_change(&mut config, DataServerId(1), &PgChange::Promote(learner), 2).is_err());
        config.learners.push(learner);
        let other_start = Member { incarnation: 2, ..learner };
        assert!(apply_change(&mut config, DataServerId(1), &PgChange::Promote(other_start), 2).is_err());
        assert_eq!(apply_change(&mut config, DataServerId(1), &PgChange::Promote(learner), 2), Ok(()));
        assert_eq!(apply_change(&mut config, DataServerId(1), &drop(2), 2), Ok(()));
    }
}
