//! Warnings about votes, space and placement groups.

use crate::cluster::map::{self, EMPTIED, awaits_newer_copy, stands_in_for};
use crate::cluster::placement::Planner;
use crate::cluster::{Context, machines};
use crate::replica::REFUSED;
use crush::CrushMap;
use protocol::diagnosis::{Code, Codes};
use protocol::map::Pool;
use protocol::meta::{DataServerReport, FullRatios, MetadataMember};
use protocol::{DataServerId, MetadataServerId};
use std::collections::{BTreeMap, BTreeSet};

/// That a server came back empty is said while it is being filled, for an hour at most.
const EMPTIED_SAID_MS: u64 = 3_600_000;
/// Pairs of data servers that do not reach each other: more are not named.
const CUT_OFF_SAID_MAX: usize = 8;

/// Only the leader knows whose acknowledgements count.
pub(super) fn vote_warnings(cx: &Context<'_>) -> Vec<String> {
    let peers = cx.quorum.peers();
    let counts = |id: MetadataServerId| {
        let peer = peers.iter().find(|peer| peer.id.0 == id.0);
        peer.is_none_or(|peer| !peer.connected || peer.counts != Some(false))
    };
    let members = machines::metadata_members(cx).members.into_iter();
    let silent = members.filter(|member| member.votes && !counts(member.id));
    silent.map(|MetadataMember { id, .. }| {
            format!(
                "the vote of metadata server {id} does not count: it is being brought up to date, or lost its directory \
                 (then `zabfs metadata replace {id}`)"
            )
        }).collect()
}

/// Only a server that refuses writes is called full.
pub(super) fn space_warnings(cx: &Context<'_>, ratios: FullRatios, codes: &mut Codes) -> Vec<String> {
    let map = cx.replica.machine.map();
    let warning = |(id, report): (&DataServerId, &DataServerReport)| {
        let is_up = map.data_servers.get(id).is_some_and(|server| server.up);
        let percent = report.used as f64 * 100.0 / report.capacity.max(1) as f64;
        if !is_up || report.capacity == 0 {
            return None;
        }
        if report.is_full(ratios) {
            let is_exhausted = report.disk.is_some_and(|disk| disk.growth == 0);
            let cause = if is_exhausted {
                "its file system has no room".to_owned()
            } else {
                format!("{percent:.1} %")
            };
            let warning = format!(
                "data server {id} is full ({cause}): writes that need space on it are refused with ENOSPC; delete \
                 files, add data servers or take it out"
            );
            return Some(codes.note(Code::Full, warning));
        }
        if report.used < ratios.nearfull_at(report.capacity) {
            let (used, room) = map::shared_room(&cx.servers.reports, map, report.disk?);
            return (used > 0 && used >= ratios.nearfull_at(room)).then(|| {
                let percent = used as f64 * 100.0 / room as f64;
                format!("data server {id} is nearly full ({percent:.1} % of what its file system has room for); delete files or add data servers")
            });
        }
        Some(if report.used >= ratios.backfill_until(report.capacity) {
            format!(
                "data server {id} is nearly full ({percent:.1} %), and recovery may have to wait for room there; delete files or add \
                 data servers"
            )
        } else {
            format!("data server {id} is nearly full ({percent:.1} %); delete files or add data servers")
        })
    };
    let mut warnings = Vec::from_iter(cx.servers.reports.iter().filter_map(warning));
    if cx.replica.room.is_short() {
        let (state, code) =
            if cx.replica.room.is_full() { ("full", Some(Code::Full)) } else { ("nearly full", None) };
        let id = cx.replica.config.id;
        warnings.push(codes.note(code, format!("the disk of metadata server {id} is {state}: {REFUSED}")));
    }
    warnings
}

pub(super) fn placement_warnings(cx: &Context<'_>, crush: &CrushMap) -> Vec<String> {
    let (map, in_reach) = (cx.replica.machine.map(), crush.devices_in_reach());
    let servers =
        map.data_servers.iter().filter(|(id, info)| info.reweight > 0 && !in_reach.contains(&(id.0 as i32)));
    let strays = servers.map(|(id, info)| {
        format!(
            "data server {id} on host {} gets no data, as no rule of the CRUSH map reaches it: 'zabfs crush get', \
             'zabfs crush move' and 'zabfs crush set' give it a place",
            crush::host_name(&info.host)
        )
    });
    let pools = map.pools.values().filter(|pool| crush.rule(pool.rule).is_none());
    let unplaced = pools.map(|Pool { name, .. }| {
        format!("no data server is left of the class that pool '{name}' takes: give one that class, or the pool another")
    });
    let is_filled =
        |id: &&DataServerId| map.pgs.values().any(|config| config.learners.iter().any(|m| m.server == **id));
    let emptied =
        cx.servers.emptied.iter().filter(|(_, at)| cx.now.ms.saturating_sub(**at) < EMPTIED_SAID_MS);
    let emptied = emptied.map(|(id, _)| id).filter(is_filled).map(|id| format!("data server {id} {EMPTIED}"));
    strays.chain(unplaced).chain(emptied).collect()
}

/// What keeps groups from being well, and does not show in their states.
pub(super) fn group_warnings(cx: &Context<'_>, planner: &Planner, codes: &mut Codes) -> Vec<String> {
    let map = cx.replica.machine.map();
    let crowded = planner.crowded().iter().filter(|_| cx.replica.is_leader()).filter_map(|(pool, groups)| {
        let Pool { name, size, .. } = map.pools.get(pool)?;
        Some(format!(
            "{groups} placement groups of pool '{name}' keep a copy on a server that is out, or in a failure domain that \
             has another, as its rule finds no {size} places: add data servers elsewhere, or lower the pool's size"
        ))
    });
    let running = |id: &DataServerId| map.data_servers.get(id).filter(|info| info.up);
    let members = map.pgs.values().flat_map(|config| &config.in_sync);
    let replaced = members.filter_map(|m| {
        let store = running(&m.server).map(|info| info.store).filter(|store| *store != m.store)?;
        Some((m.server, (stands_in_for(m, store), awaits_newer_copy(m, store))))
    });
    let replaced: BTreeMap<DataServerId, (bool, bool)> = replaced.collect();
    let waits = map::led_groups(&cx.servers.reports, map)
        .filter_map(|(primary, _, report)| Some((primary, report.waits_for?)));
    let waits: BTreeSet<_> =
        waits.filter(|(_, member)| running(member).is_some() && !replaced.contains_key(member)).collect();
    let cut_off = waits.iter().take(CUT_OFF_SAID_MAX).map(|(primary, member)| {
        format!("writes wait, as data server {member} runs and does not answer data server {primary}: check the network between them")
    });
    let replaced = replaced.iter().map(|(id, stand_in)| match stand_in {
        (false, _) => format!(
            "placement groups wait for the store that data server {id} had before it began anew: put that back, or give it \
             up with 'zabfs data lost {id}'"
        ),
        (true, true) => format!(
            "the disk of data server {id} was rolled back, and placement groups wait for what it had: put the newer disk \
             back, or start all data servers and run 'zabfs data lost {id}' and 'zabfs data salvage'"
        ),
        (true, false) => format!(
            "placement groups have moved from data server {id} to a disk that the restored metadata does not know: start \
             or mount that, and run 'zabfs disk add' for it; or give them up with 'zabfs data lost {id}'"
        ),
    });
    crowded.chain(cut_off).chain(replaced.map(|warning| codes.note(Code::StoreMissing, warning))).collect()
}
