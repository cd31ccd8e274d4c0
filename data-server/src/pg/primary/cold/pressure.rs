//! Conversion on disks that are running out of space. It hurries, and writers wait for it.

use super::{Turn, has_plenty_of_room, scan};
use crate::pg::cold::{Layout, Urgency};
use crate::pg::group::Group;
use crate::pg::primary::Primary;
use crate::pg::types::Context;
use protocol::DataServerId;
use protocol::cold::Fullness;
use protocol::replication::Room;

/// Writes wait for a full server until nothing was freed there for so many times `Settings::retry_ms`.
const PATIENCE_FACTOR: u64 = 10;

fn members(g: &Group) -> impl Iterator<Item = DataServerId> {
    g.config().in_sync.iter().map(|member| member.server)
}

/// Decides which chunks count as cold. From `nearfull_ratio` on those are ever younger ones, and from the backfill limit on all.
pub(super) fn follow(Turn { p, g, cx }: &mut Turn<'_, '_>, layout: &Layout) {
    let (head, mut fullest, mut aged) = (g.copy.head().sequence, Fullness::Plenty, 0);
    if let Some((_, policy)) = layout.wanted() {
        aged = g.copy.ages.cold_upto(cx.unix_s, head, policy.after_s);
        // The members tell of their room sooner than the leader does.
        let told = if has_plenty_of_room(p, cx) { Fullness::Plenty } else { Fullness::BackfillFull };
        fullest = members(g).map(|server| layout.fullness(server)).fold(told, Fullness::max);
        for server in members(g).filter(|server| layout.fullness(*server) == Fullness::Full) {
            g.cold.note_full(server, cx.now);
        }
    }
    let (reached, cold) = (p.cold.cold_upto.clamp(aged.min(head), head), &mut p.cold);
    let is_caught_up = !scan::is_behind(cold) && !cold.queue.has(Urgency::Conversion);
    cold.cold_upto = match fullest {
        Fullness::Plenty => aged,
        Fullness::NearlyFull if is_caught_up => reached + (head - reached).div_ceil(2),
        Fullness::NearlyFull => reached,
        _ => head,
    };
    cold.is_hurried = fullest != Fullness::Plenty;
    cold.scan.forget_after(cold.cold_upto);
}

/// The members had room for a write, or have freed a replica.
pub(in crate::pg::primary) fn note_room(g: &Group) {
    g.cold.note_room(members(g));
}

/// Whether a write that finds no space is to be sent again, because conversion may be about to free some.
pub(in crate::pg::primary) fn expects_room(p: &Primary, g: &Group, cx: &Context<'_>) -> bool {
    let converts = g.cold.layout(g.copy.pg.pool).is_some_and(|layout| layout.wanted().is_some());
    let full = p.peers.iter().filter(|(_, peer)| peer.room == Room::Full && !peer.waits_for_room());
    let mut full = Vec::from_iter(full.map(|(server, _)| *server));
    // The own store also refuses a write that would cross its limit.
    full.extend((full.is_empty() || cx.store.room() == Room::Full).then_some(g.me.server));
    let is_recent =
        |server| cx.now.since(g.cold.note_full(server, cx.now)) < PATIENCE_FACTOR * g.settings.retry_ms;
    converts && full.into_iter().all(is_recent)
}
