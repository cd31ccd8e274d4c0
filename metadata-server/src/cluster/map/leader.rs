//! The leader publishes the map, takes absent servers out, and serves administrators' requests about lost ones.

use super::lost::{declare_lost, salvage};
use super::prep::{remove_server, set_full_ratios, set_in};
use super::reports::{self, led_groups};
use crate::cluster::{Context, Flow, Step, cold, machines};
use crate::replica::{ClientId, Kind, Message, Next, done};
use crate::state::refused;
use protocol::call::Notice;
use protocol::map::MapDelta;
use protocol::meta::{FullRatios, MetaReply, Push};
use protocol::{DataServerId, MapEpoch, identity};
use std::cell::LazyCell;

pub(crate) fn subscribe(cx: &mut Context<'_>, client: ClientId, known: MapEpoch) -> Flow {
    if let Some(client) = cx.replica.clients.get_mut(&client) {
        client.is_subscribed = true;
    }
    let map = cx.replica.machine.map();
    let is_newer = map.epoch > known;
    Ok(Next::Reply(if is_newer { MetaReply::Map(map.clone()) } else { MetaReply::Unchanged }))
}

pub(crate) fn publish_map(cx: &mut Context<'_>, delta: &MapDelta) {
    cx.replan();
    cx.servers.census.handle_map(cx.replica.machine.map(), delta);
    let Some(change) = cx.replica.machine.take_map_change() else { return };
    // Data servers alone turn away whom it blocks, and thousands may be on the list.
    let others = LazyCell::new(|| MapDelta { blocked: None, ..delta.clone() });
    let for_data = LazyCell::new(|| change.encode());
    let for_others = LazyCell::new(|| change.clone().without_blocked().encode());
    let subscribed = cx.replica.clients.iter().filter(|(_, c)| c.is_subscribed);
    let subscribed: Vec<_> =
        subscribed.map(|(id, c)| (*id, c.peer.role == identity::Role::Data, c.prefers_map_changes)).collect();
    cx.replica.charge(subscribed.len() * (1 + delta.pgs.len() / 64));
    for (client, is_data, prefers_changes) in subscribed {
        if prefers_changes {
            let notice = Notice::MapChange(if is_data { for_data.clone() } else { for_others.clone() });
            cx.replica.send(Message::Notice { client, notice });
        } else {
            cx.replica.push(client, Push::Map(if is_data { delta.clone() } else { others.clone() }));
        }
    }
}

pub(crate) fn take_out_overdue(cx: &mut Context<'_>) {
    let overdue = reports::overdue(
        &mut cx.servers.down_since,
        cx.now.ms,
        cx.replica.machine.map(),
        cx.replica.config.down_out_ms,
    );
    if overdue.is_empty() || machines::is_stop_planned(cx, cx.now.wall.seconds) {
        return;
    }
    let spared = machines::servers_in_maintenance(cx.replica);
    for server in overdue.into_iter().filter(|server| !spared.contains(server)) {
        tracing::warn!("data server {server} stays away: its groups are copied to others");
        if let Err(error) = cx.propose(|txn| set_in(txn, server, false, true)) {
            tracing::warn!("data server {server} cannot be taken out now: {error}; trying again");
        }
    }
}

pub(crate) fn scrub_status(cx: &Context<'_>) -> Flow {
    let groups = led_groups(&cx.servers.reports, cx.replica.machine.map());
    let scrubs = groups.map(|(server, pg, report)| (pg, server, report)).collect();
    Ok(Next::Reply(MetaReply::Scrubs(scrubs)))
}

pub(crate) fn order_loss(cx: &mut Context<'_>, nonce: u128, server: DataServerId) -> Flow {
    tracing::warn!("an administrator says that data server {server} will not come back");
    let declared = |report| Step::Say(Ok(MetaReply::DeclaredLost(report)));
    let event = |_: &_| (Kind::Repair, format!("the store of data server {server} is declared lost"));
    let is_awaited = cold::is_awaited(cx, server);
    cx.change_and_note(|txn| declare_lost(txn, nonce, server, is_awaited), event, declared)
}

pub(crate) fn order_removal(cx: &mut Context<'_>, server: DataServerId) -> Flow {
    let obstacle = cold::removal_obstacle(cx, server);
    cx.change(|txn| remove_server(txn, server).and(obstacle.map_or(Ok(()), refused)), done)
}

pub(crate) fn order_salvage(cx: &mut Context<'_>, nonce: u128, or_empty: bool) -> Flow {
    tracing::warn!("an administrator has groups go on that lost all their members");
    let reports = cx.servers.reports.clone();
    let salvaged = |report| Step::Say(Ok(MetaReply::Salvaged(report)));
    let event = |_: &_| (Kind::Repair, "placement groups without members are salvaged".to_owned());
    cx.change_and_note(|txn| salvage(txn, nonce, or_empty, &reports), event, salvaged)
}

/// Whether nobody will answer for a group unless it is salvaged.
pub(crate) fn is_lost(cx: &Context<'_>, pg: protocol::PgId) -> bool {
    cx.servers.is_lost(cx.replica, cx.now.ms, pg)
}

pub(crate) fn order_full_ratios(cx: &mut Context<'_>, ratios: FullRatios) -> Flow {
    tracing::info!("an administrator changes when data servers are full: {ratios:?}");
    cx.change(|txn| set_full_ratios(txn, ratios), done)
}
